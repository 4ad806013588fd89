"""A program's own task keeps its name when a later release adds a built-in task of that name."""

import sys

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.data import DataInfo
from sparkdl.data.spec import REPLACEABLE_TASKS, REPLACED_TASKS
from sparkdl.errors import ConfigError
from sparkdl.tasks import register_task
from sparkdl.tasks.registry import BUILT_IN, TASKS, get_task
from tests.support.rating_task import Rating

RESERVED_SINCE_REGISTRATION = {
    *("classification", "multilabel", "quantile", "regression", "forecasting"),
    *("recommendation", "anomaly", "autoencoder", "reconstruction", "text_pairs"),
}


@pytest.fixture
def forget_tasks():
    before = dict(TASKS.data)

    def forget():
        TASKS.data.update(before)
        REPLACED_TASKS.clear()

    yield forget
    forget()


def fit(task):
    x = np.random.default_rng(0).normal(size=80)
    rows = pa.table({"x": x, "note": ["a", "b"] * 40, "y": np.rint(3 + x).clip(1, 5)})
    return sparkdl.fit(rows, "mlp", label="y", task=task, training={"epochs": 1}, workers=1), rows


def test_every_later_built_in_task_can_be_replaced():
    assert set(REPLACEABLE_TASKS) == BUILT_IN - RESERVED_SINCE_REGISTRATION


@pytest.mark.parametrize("name", REPLACEABLE_TASKS)
def test_a_task_with_a_later_built_in_name_trains_as_under_any_other_name(name, forget_tasks, tmp_path, caplog):
    own = register_task(type("Own", (Rating,), {"name": name}))
    assert f"Own replaces the built-in task {name!r}" in caplog.text
    model, rows = fit(name)
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    assert isinstance(get_task(loaded.data), own)
    np.testing.assert_array_equal(loaded.predict(rows), fit("rating")[0].predict(rows))

    stored = loaded.data.to_json()
    forget_tasks()  # as on an executor
    spec = DataInfo.from_json(stored).spec
    assert (spec.has_masks, spec.has_steps, spec.has_answers) == (False, False, False)
    with pytest.raises(ConfigError, match="first import the module that registers it"):
        get_task(DataInfo.from_json(stored))


@pytest.mark.parametrize("name", REPLACEABLE_TASKS)
def test_an_earlier_release_stored_only_custom_tasks_under_these_names(name):
    stored = fit("rating")[0].data.to_json()
    stored["spec"]["task"] = name
    del stored["reading"]["preserves_images"]
    if name == "segmentation":
        del stored["reading"]
    with pytest.raises(ConfigError, match="first import the module that registers it"):
        get_task(DataInfo.from_json(stored))


def test_a_model_of_the_built_in_task_does_not_get_the_replacement(forget_tasks):
    stored = fit("rating")[0].data.to_json()
    stored["spec"]["task"] = "tagging"
    assert DataInfo.from_json(stored).spec.has_steps
    register_task(type("Own", (Rating,), {"name": "tagging"}))
    with pytest.raises(ConfigError, match="needs the built-in task 'tagging'"):
        DataInfo.from_json(stored)


def test_the_task_may_be_an_unregistered_object_or_be_registered_after_the_spec(forget_tasks):
    own = type("Own", (Rating,), {"name": "tagging"})
    rows = fit("rating")[1]
    options = {"training": {"epochs": 1}, "workers": 1}
    by_object = sparkdl.fit(rows, "mlp", sparkdl.DataSpec(["x"], "y", task=own()), **options)
    spec = sparkdl.DataSpec(["x"], "y", task="tagging")
    register_task(own)
    np.testing.assert_array_equal(sparkdl.fit(rows, "mlp", spec, **options).predict(rows), by_object.predict(rows))


def test_a_configuration_imports_the_module_that_replaces_a_task(forget_tasks, tmp_path, monkeypatch):
    (tmp_path / "own_tagging.py").write_text(
        "from sparkdl.tasks import register_task\n"
        "from tests.support.rating_task import Rating\n"
        "register_task(type('Own', (Rating,), {'name': 'tagging'}))\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    data = {"train": "rows.csv", "features": ["x"], "label": "y", "task": "tagging"}
    config = from_dict({"data": data}, allow_code=["own_tagging"])
    del sys.modules["own_tagging"]
    assert config.loss == Rating.default_loss
    assert not config.data.spec.has_steps


def make_recordings(classes=("up", "down")):
    steps = np.random.default_rng(0).normal(size=(24, 6, 2))
    return pa.table({"x": steps.tolist(), "y": np.where(steps[..., 0] > 0, *classes).tolist()})


def test_a_model_in_memory_keeps_its_built_in_task(forget_tasks, tmp_path):
    rows = make_recordings()
    trained = sparkdl.fit(rows, label="y", epochs=1, workers=1)
    trained.save(tmp_path / "before")
    loaded = sparkdl.load(tmp_path / "before")
    register_task(type("Own", (Rating,), {"name": "tagging"}))
    trained.save(tmp_path / "trained")
    loaded.save(tmp_path / "loaded")
    forget_tasks()
    assert sparkdl.load(tmp_path / "trained").data.spec.has_steps
    assert sparkdl.load(tmp_path / "loaded").data.spec.has_steps


@pytest.mark.parametrize(
    ("name", "network", "columns", "classes"),
    [
        ("tagging", "lstm_classifier", {"spec": sparkdl.DataSpec(["x"], "y")}, (1, 2)),
        ("segmentation", "unet", {"spec": sparkdl.DataSpec(["x"], "y")}, (1, 2)),
        ("segmentation", "unet", {"label": "y"}, ("up", "down")),
    ],
)
def test_an_inferred_task_is_never_the_replacement(name, network, columns, classes, forget_tasks):
    register_task(type("Own", (Rating,), {"name": name}))
    with pytest.raises(ConfigError, match=f"needs the built-in task {name!r}"):
        sparkdl.fit(make_recordings(classes), network, **columns, epochs=1, workers=1)


@pytest.mark.parametrize("network", [None, "lstm_classifier"])
def test_a_program_with_its_own_tagging_task_still_reads_lists_as_sets_of_tags(network, forget_tasks, tmp_path):
    register_task(type("Own", (Rating,), {"name": "tagging"}))
    rows = make_recordings()
    assert sparkdl.fit(rows, network, label="y", epochs=1, workers=1).targets == ("down", "up")
    pq.write_table(rows, tmp_path / "rows.parquet")
    paths = [f"--data={tmp_path / 'rows.parquet'}", f"--output={tmp_path / 'model'}"]
    assert main(["train", *paths, "--label=y", "--set=training.epochs=1"]) == 0
    assert sparkdl.load(tmp_path / "model").targets == ("down", "up")


def test_the_command_line_trains_the_replacement_that_the_user_names(forget_tasks, tmp_path):
    own = register_task(type("Own", (Rating,), {"name": "tagging"}))
    pq.write_table(fit("rating")[1], tmp_path / "rows.parquet")
    paths = [f"--data={tmp_path / 'rows.parquet'}", f"--output={tmp_path / 'model'}"]
    assert main(["train", *paths, "--label=y", "--set=data.task=tagging", "--set=training.epochs=1"]) == 0
    assert isinstance(get_task(sparkdl.load(tmp_path / "model").data), own)
