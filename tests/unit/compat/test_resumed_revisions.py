"""A run that an earlier release began keeps its features and its examples."""

import datetime as dt
import json
from contextlib import contextmanager

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import tuning
from sparkdl.__main__ import main
from sparkdl.apps.forecasting.task import Forecasting
from sparkdl.apps.recommendation import histories
from sparkdl.apps.recommendation.task import Recommendation
from sparkdl.errors import ConfigError
from sparkdl.storage.records import encode_checksummed_json
from tests.support.task_cases import CASES

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

ABSENT_SETTINGS = {"0.4.0": ("run", "training.effort"), "0.5.0": ("run",)}
VERSIONS = {"0.4.0": 5, "0.5.0": 7}


def rewrite_settings(folder, release):
    for path in [*folder.glob("search.json"), *folder.glob("step-*/state.json")]:
        stored = json.loads(path.read_text())
        del stored["crc32"]
        for key in ABSENT_SETTINGS[release]:
            stored["about"].get("settings", stored["about"]).pop(key, None)
        about = stored["about"]
        about.pop("inferred", None)
        if about.pop("resolved", None):
            about["data"]["spec"]["defaults_version"] = VERSIONS[release]
        else:
            about["data.defaults_version"] = VERSIONS[release]
        path.write_bytes(encode_checksummed_json(stored, allow_nan=True))


def omit_state(patch, task, *names):
    fit_state = task.fit_state

    def fit_earlier_state(*args):
        fitted = fit_state(*args)
        return task(fitted.source, {k: v for k, v in fitted.state.items() if k not in names}, fitted.arrays)

    patch.setattr(task, "fit_state", fit_earlier_state)


@contextmanager
def imitate(release, folder):
    with pytest.MonkeyPatch.context() as patch:
        if release == "0.4.0":
            patch.setattr(Forecasting, "_normalize_keys", lambda self, rows: rows)
            omit_state(patch, Forecasting, "expects_walks", "normalizes_keys")
            omit_state(patch, Recommendation, "window")
        yield
    rewrite_settings(folder, release)


def search(rows, spec, folder, count):
    options = {"sampler": {"name": "random", "trials": count}, "training": {"epochs": 1}, "folder": folder}
    return tuning.search(rows, "tabular", spec, {"optimizer.lr": tuning.LogUniform(1e-3, 1e-2)}, **options).records


def fit(rows, spec, folder, count):
    return sparkdl.fit(rows, "tabular", spec, training={"epochs": count}, checkpoints=folder, workers=1).history


@pytest.mark.parametrize("run", [search, fit])
@pytest.mark.parametrize("release", ABSENT_SETTINGS)
@pytest.mark.parametrize("task", ["forecasting", "recommendation"])
def test_a_run_continues_repeatedly_but_only_on_the_same_rows(tmp_path, monkeypatch, task, release, run):
    spec = CASES[task].spec
    rows = CASES[task].make_rows(240, 0).to_pandas()
    if task == "recommendation":
        monkeypatch.setattr(histories, "MAX_EVENTS", spec.window - 1)
    elif release == "0.4.0":
        rows["key"] = ["a" + " " * key for key in rows["key"]]
    with imitate(release, tmp_path):
        run(rows, spec, tmp_path, 1)
    for count in (2, 3):
        assert len(run(rows, spec, tmp_path, count)) == count
    with pytest.raises(ConfigError, match="another"):
        run(rows[:-5], spec, tmp_path, 4)


@pytest.mark.parametrize("release", ABSENT_SETTINGS)
@pytest.mark.parametrize("value", [dt.timedelta(hours=1), dt.time(1), 1.5], ids=str)
def test_train_keeps_the_features_of_the_checkpoint(tmp_path, release, value):
    x = np.random.default_rng(0).normal(size=100)
    pd.DataFrame({"x": x, "wait": value, "y": 2 * x}).to_parquet(tmp_path / "rows.parquet")
    command = ["train", f"--data={tmp_path}/rows.parquet", "--label=y", f"--output={tmp_path}/model", "--overwrite"]
    command += [f"--set=checkpoint.folder={tmp_path}/steps", "--set=training.backend=threads"]

    def train(epochs, *flags):
        code = main([*command, f"--set=training.epochs={epochs}", *flags])
        return code or sparkdl.load(tmp_path / "model").data.spec.features

    assert train(1, "--exclude=wait") == ("x",)
    rewrite_settings(tmp_path / "steps", release)
    assert train(2) == train(3) == ("x",)
    assert train(1, "--set=checkpoint.resume=never") == ("x", "wait")


@pytest.mark.parametrize(("given", "later_rows"), [({}, 3), ({"min_category_count": 1}, 1)])
def test_only_the_resumed_search_keeps_the_rare_categories_of_its_weights(tmp_path, monkeypatch, given, later_rows):
    x = np.random.default_rng(0).normal(size=200)
    rows = pd.DataFrame({"x": x, "shop": ["main"] * 160 + [f"shop {i // 2}" for i in range(40)], "y": 2 * x})
    spec = sparkdl.DataSpec(["x", "shop"], "y", task="regression", valid_fraction=0.25, **given)

    def resume():
        options = {"sampler": "grid", "training": {"epochs": 1}, "folder": tmp_path / "search"}
        return tuning.search(rows, "tabular", spec, {"optimizer.lr": [0.01]}, **options).model

    with monkeypatch.context() as patch:
        patch.setattr("sparkdl.data.spec.MIN_STORED_ROWS", 1)
        expected = resume().predict(rows)
    path = tmp_path / "search" / "search.json"
    stored = json.loads(path.read_text())
    del stored["crc32"], stored["about"]["run"], stored["about"]["data.reading"]
    stored["about"] |= {"data.defaults_version": 10, "data.revision": 5}
    path.write_bytes(encode_checksummed_json(stored, allow_nan=True))
    model = resume()
    np.testing.assert_allclose(model.predict(rows), expected, atol=1e-5)
    model.save(tmp_path / "model")
    assert sparkdl.load(tmp_path / "model").data.spec.min_stored_rows == later_rows
