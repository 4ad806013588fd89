"""Hyperparameter search without Spark: results, failures and resumption."""

from __future__ import annotations

import os
import signal
import sys
import threading
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import BestModel, Training, nn
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, Interrupted, ModelFormatError, TrainingError
from sparkdl.fitting.run.verdict import allow_for_selection
from sparkdl.optim import Adam, Cosine
from sparkdl.samplers import Trial
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.records import encode_checksummed_json
from sparkdl.tuning import (
    Evolution,
    GridSearch,
    PopulationBased,
    RandomSearch,
    SearchResult,
    SuccessiveHalving,
    Uniform,
    search,
)
from sparkdl.tuning.journal import TrialJournal, TrialRecord
from sparkdl.tuning.scheduler import TrialScheduler
from sparkdl.tuning.search import run_search
from sparkdl.tuning.settings import TrialSettings
from tests.support.reference import blobs
from tests.support.search_cases import SPACE, SPEC, fragile

ROWS = blobs(48)
EPOCHS = Training(epochs=4, seed=2)


def search_blobs(space: Any = None, net: Any = "mlp", rows: Any = ROWS, **settings: Any) -> SearchResult:
    given: dict[str, Any] = {"training": EPOCHS, "slots": 2, "sampler": RandomSearch(3)} | settings
    return search(rows, net, SPEC, SPACE if space is None else space, **given)


@pytest.mark.usefixtures("one_core")
def test_best_settings_reproduce_best_model(tmp_path: Path) -> None:
    """The weights are bitwise equal, although the trial was trained in two stages."""
    halving = SuccessiveHalving(4, reduction=2, rungs=2)
    result = search_blobs(sampler=halving, schedule=Cosine())
    pasted = tomllib.loads(result.to_toml())
    assert pasted["training"]["best_model"] == {"monitor": "val_loss"}
    model = sparkdl.fit(
        ROWS,
        nn.zoo.mlp(result.model.data.shape, 3, pasted.get("model", {}).get("hidden", (128,))),
        SPEC,
        optimizer=Adam(pasted.get("optimizer", {}).get("lr", 0.001)),
        schedule=Cosine(),
        training=Training(epochs=4, seed=2, batch_size=pasted["training"].get("batch_size", 32)),
        callbacks=[BestModel("val_loss")],
        workers=1,
    )
    np.testing.assert_array_equal(result.model.params, model.params)
    assert result.model.history["val_loss"] == model.history["val_loss"]
    assert result.best.score == min(model.history["val_loss"])
    assert result.best.epochs == 4


@pytest.mark.usefixtures("one_core")
def test_results_are_a_table_with_the_best_first() -> None:
    rows = blobs(160)
    result = search_blobs(rows=rows)
    results = result.results
    assert list(results.columns) == ["trial", "val_loss", "val_accuracy", "epochs", "seconds", *SPACE, "error"]
    assert sorted(results["trial"]) == list(range(3))
    assert list(results["val_loss"]) == sorted(results["val_loss"])
    lines = repr(result).splitlines()  # as a notebook shows it
    assert len(lines) == 4
    accuracy = f"{result.best.figures['val_accuracy']:.4f}"
    assert lines[1].split()[:4] == [str(result.best.trial.number), f"{result.best.score:.4f}", accuracy, "4/4"]
    assert result.model.evaluate(rows)["accuracy"] > 0.6


@pytest.mark.parametrize("net", ["mlp", nn.zoo.mlp])
@pytest.mark.usefixtures("one_core")
@pytest.mark.quick_sample
def test_winning_baseline_reports_its_values(net: Any) -> None:
    space = {"optimizer.lr": [1e-9], "model.hidden": [[4]], "training.batch_size": [16], "loss.label_smoothing": [0.5]}
    result = search_blobs(space, net, sampler=RandomSearch(2), monitor="val_accuracy", rows=blobs(160))
    assert result.best.trial.values == {}
    assert result.results.loc[0, list(space)].to_list() == [0.001, (128,), 32, 0.0]
    assert str(result).splitlines()[1].split()[-4:] == ["0.001", "[128]", "32", "0.0"]
    assert tomllib.loads(result.to_toml()) == {
        "model": {"hidden": [128]} | ({"name": "mlp"} if net == "mlp" else {}),
        "loss": {"name": "softmax_cross_entropy", "label_smoothing": 0.0},
        "optimizer": {"name": "adam", "lr": 0.001},
        "training": {"batch_size": 32, "best_model": {"monitor": "val_accuracy"}},
    }


def test_notebook_prints_one_line_per_trial(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    search_blobs(sampler=RandomSearch(2), training={"epochs": 1})
    assert capsys.readouterr() == ("", "")  # non-interactive output is throttled
    shell = SimpleNamespace(config={"IPKernelApp": {}})
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    search_blobs(sampler=RandomSearch(2), training={"epochs": 1})
    out, err = capsys.readouterr()
    assert [line.split()[:2] for line in sorted(out.splitlines())] == [["trial", "0"], ["trial", "1"]]
    assert err == ""


@pytest.mark.usefixtures("one_core")
def test_same_seed_gives_the_same_trials_on_any_slots() -> None:
    one, three = (search_blobs(slots=slots, training=Training(epochs=1, seed=2)) for slots in (1, 3))
    assert [(r.trial, r.score) for r in one.records] == [(r.trial, r.score) for r in three.records]
    other = search_blobs(training=Training(epochs=1, seed=3))
    assert {r.trial.values.get("optimizer.lr") for r in other.records} != {
        r.trial.values.get("optimizer.lr") for r in one.records
    }


@pytest.mark.long
def test_failed_trials_are_recorded_and_search_continues() -> None:
    """Trials run in processes, and one process is killed."""
    ways = ["diverges", "killed", "cannot be built", "well"]
    result = search_blobs({"model.how": ways}, fragile, sampler=GridSearch(), backend="processes")
    assert result.best.trial.values["model.how"] == "well"
    errors = {r.trial.values["model.how"]: r.error for r in result.records}
    assert errors["well"] is None
    assert "must be finite" in str(errors["diverges"])
    assert errors["killed"] == "the trial process ended with exit code -9"
    assert "there is no such network" in str(errors["cannot be built"])
    assert "3 failed; trial " in str(result)


def test_search_space_can_supply_required_builder_argument() -> None:
    def build(in_shape: nn.Shape, classes: int, units: int) -> nn.Layer:
        return nn.Sequential((nn.Dense(units), nn.ReLU(), nn.Dense(classes)))

    result = search_blobs({"model.units": [3, 5]}, build, sampler=RandomSearch(2))
    assert {r.trial.values["model.units"] for r in result.records} == {3, 5}
    assert result.settings["model"]["units"] in (3, 5)


def test_search_raises_if_all_trials_fail() -> None:
    with pytest.raises(TrainingError, match=r"All 2 trials have failed. trial 0: .*no such network.*; trial 1: "):
        search_blobs({"model.how": ["cannot be built", "diverges"]}, fragile, sampler=GridSearch())


def interrupt_after(records: list[TrialRecord], count: int, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Build an `on_trial` callback that sends SIGINT after `count` trials and waits until it has been handled."""
    handled, stop = threading.Event(), TrialScheduler.stop
    monkeypatch.setattr(TrialScheduler, "stop", lambda self, reason: (stop(self, reason), handled.set()))

    def on_trial(record: TrialRecord) -> None:
        records.append(record)
        if len(records) == count:
            os.kill(os.getpid(), signal.SIGINT)
            assert handled.wait(60)

    return on_trial


@pytest.mark.long
@pytest.mark.parametrize("sampler", [SuccessiveHalving(8, reduction=2, rungs=3), PopulationBased(4, 2)], ids=str)
def test_interrupted_search_resumes_without_repeating_trials(
    sampler: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    common: dict[str, Any] = {"sampler": sampler, "slots": 1}
    whole, first, second = search_blobs(**common), list[TrialRecord](), list[TrialRecord]()
    with pytest.raises(Interrupted, match="the search was interrupted after 5 trials") as caught:
        search_blobs(**common, folder=str(tmp_path / "search"), on_trial=interrupt_after(first, 5, monkeypatch))
    assert caught.value.result.stop_reason == "interrupted"
    result = search_blobs(**common, folder=str(tmp_path / "search"), on_trial=second.append)
    assert result.stop_reason is None
    keys = [record.trial.key for record in (*first, *second)]
    assert len(set(keys)) == len(keys)
    assert [(r.trial, r.score) for r in result.records] == [(r.trial, r.score) for r in whole.records]
    np.testing.assert_array_equal(result.model.params, whole.model.params)
    again = search_blobs(**common, folder=str(tmp_path / "search"), on_trial=lambda record: pytest.fail("it was over"))
    np.testing.assert_array_equal(again.model.params, whole.model.params)
    assert {p.name for p in (tmp_path / "search").iterdir()} == {"best", "search.json"}


@pytest.mark.usefixtures("one_core")
def test_folder_of_another_search_is_rejected(tmp_path: Path) -> None:
    folder = str(tmp_path / "search")
    search_blobs(folder=folder, sampler=RandomSearch(1))
    assert len(search_blobs(folder=folder, sampler=RandomSearch(2)).records) == 2  # a search can be extended
    with pytest.raises(ConfigError, match=r"holds another search: training.epochs was 4, is 5"):
        search_blobs(folder=folder, training=Training(epochs=5, seed=2))
    with pytest.raises(ConfigError, match=r"data.rows was .*, is "):
        search_blobs(folder=folder, rows=blobs(58))
    with pytest.raises(ConfigError, match=r"tune.space.optimizer.lr was .*, is "):
        search_blobs({**SPACE, "optimizer.lr": [0.1]}, folder=folder)
    (tmp_path / "search" / "search.json").write_text("{}")
    with pytest.raises(ModelFormatError, match=r"The search in .* cannot be read"):
        search_blobs(folder=folder)


@pytest.mark.parametrize(
    ("space", "settings", "message"),
    [
        ({"optimizer.lrr": [0.1]}, {}, "unknown key optimizer.lrr; did you mean optimizer.lr?"),
        ({"optimiser.lr": [0.1]}, {}, "unknown key optimiser.lr; did you mean optimizer?"),
        ({"optimizer.lr": Uniform(-1, 1)}, {}, "optimizer.lr must be a number > 0; got -1"),
        ({"training.batch_size": Uniform(1, 9)}, {}, "training.batch_size must be an integer >= 1; got 1.0"),
        ({"model.units": [8]}, {}, "unknown key model.units"),
        ({"model.units": [8]}, {"net": fragile}, "unknown key model.units; valid keys: how"),
        ({"model.units": [8]}, {"net": nn.Dense(3)}, "already built"),
        ({"loss.label_smoothing": [0.1]}, {}, "set monitor"),
        ({}, {}, "search space is empty"),
        (SPACE, {"monitor": "val_acc", "mode": "max"}, "must name one of loss, accuracy, val_loss, val_accuracy"),
        (SPACE, {"spec": sparkdl.DataSpec(("features",), "label")}, "Set data.valid_fraction"),
    ],
    ids=lambda value: None if isinstance(value, dict) else value[:30],
)
def test_invalid_search_is_rejected_before_any_trial(space: Any, settings: dict[str, Any], message: str) -> None:
    given = {"net": "mlp", "spec": SPEC} | settings
    with pytest.raises(ConfigError, match=message.replace("?", r"\?")):
        search(ROWS, given.pop("net"), given.pop("spec"), space, **given)


def test_journal_from_newer_release_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "search.json").write_bytes(encode_checksummed_json({"format_version": 2, "about": {}, "records": []}))
    with pytest.raises(ModelFormatError, match="version 2"):
        TrialJournal(LocalFiles(), str(tmp_path), {})


def test_journal_masks_storage_password_and_resumes_after_rotation(tmp_path: Path) -> None:
    old, new = ({"tune.sampler.storage": f"postgresql://me:made-up-{i}@localhost/db"} for i in (1, 2))
    path = tmp_path / "search.json"
    path.write_bytes(encode_checksummed_json({"format_version": 1, "about": old, "records": []}))
    TrialJournal(LocalFiles(), str(tmp_path), new).add_trial_record(TrialRecord(Trial(0, {})))
    assert "made-up" not in path.read_text()
    assert len(TrialJournal(LocalFiles(), str(tmp_path), new).records) == 1


def test_search_accepts_dicts_and_paths(tmp_path: Path) -> None:
    net, sampler = {"name": "mlp", "hidden": [5]}, {"name": "random", "trials": 2}
    outcome = search_blobs(
        {"optimizer.lr": [0.1]}, net, sampler=sampler, training={"epochs": 1}, metrics="f1", folder=tmp_path
    )
    assert [record.epochs for record in outcome.records] == [1, 1]
    assert outcome.model.model.layout.shapes()["dense_1/b"] == (5,)
    assert "val_f1" in outcome.best.figures
    assert (tmp_path / "search.json").exists()


def test_oversized_grid_is_rejected() -> None:
    space = {f"optimizer.{name}": Uniform(0.1, 0.9) for name in ("lr", "beta1", "beta2")}
    with pytest.raises(ConfigError, match=r"grid points in tune\.space must be at most"):
        search_blobs(space, sampler=GridSearch(1000))


def people(rows: int = 240) -> pa.Table:
    rng = np.random.default_rng(0)
    age, job = rng.integers(18, 80, rows), rng.choice([*"abc"], rows)
    return pa.table({"age": age, "job": job, "y": np.where((age > 50) | (job == "a"), "yes", "no")})


def test_search_keeps_unsearched_preset_defaults() -> None:
    table, spec = people(), sparkdl.DataSpec(("age", "job"), "y")
    space = {"optimizer.lr": [0.02], "model.members": [2], "model.hidden": [8]}
    result = search(table, "tabular", spec, space, sampler=GridSearch(), training=Training(epochs=2))
    assert result.monitor == "val_log_loss"
    pasted = tomllib.loads(result.to_toml())
    assert pasted["optimizer"] == {
        "name": "adamw",
        "lr": 0.02,
        "exclude": ["members_*"],
        "beta2": 0.95,
        "weight_decay": 0.1,
        "rates": {"table_embedding_*/numbers/w": 2.0, "table_embedding_*/numbers/l": 5.0, "member_dense_*/b": 10.0},
    }
    config = from_dict(
        {"data": {"train": "x", "features": ["age", "job"], "label": "y"}, "training": {"epochs": 2}} | pasted
    )
    again = run_search(TrialSettings.from_config(config), from_dict_tune(["training.seed", 0]), table)
    np.testing.assert_array_equal(again.model.params, result.model.params)


def from_dict_tune(choice: Sequence[Any]) -> Any:
    """Build a TuneConfig with a single trial."""
    key, value = choice
    table = {"sampler": "grid", "space": {key: [value]}}
    return from_dict({"data": {"train": "x", "features": ["x"], "label": "y"}, "tune": table}).tune


@pytest.mark.usefixtures("one_core")
def test_networks_evolve_from_the_given_one(digits_folder: Path) -> None:
    spec = sparkdl.DataSpec(("pixels",), "label", shape=(8, 8, 1), scale=1 / 16, valid_fraction=0.2)
    net = nn.Sequential((nn.Conv2D(4, 3), nn.ReLU(), nn.MaxPool2D(2), nn.Flatten(), nn.Dense(10)))
    training = Training(epochs=1, batch_size=64, steps_per_epoch=2)
    sampler = Evolution(8, population=4)
    result = search(str(digits_folder / "train.parquet"), net, spec, {}, sampler=sampler, training=training, slots=2)
    networks = [r.trial.values["model.layers"] for r in result.records]
    assert len({str(layers) for layers in networks}) > 4
    assert all(layers[-1] == {"kind": "dense", "units": 10} for layers in networks)
    layers = tomllib.loads(result.to_toml())["model"]["layers"]
    assert [layer["kind"] for layer in layers] == [
        nn.layer.config_name_of(type(layer)) for layer in result.model.model.net.layers
    ]  # type: ignore[attr-defined]


@pytest.mark.usefixtures("one_core")
def test_several_workers_share_a_trial() -> None:
    one, two = (search_blobs(workers=workers, sampler=RandomSearch(2)) for workers in (1, 2))
    assert [r.score for r in two.records] == pytest.approx([r.score for r in one.records], rel=1e-4)


@pytest.mark.parametrize("key", ["optimizer.lr", "training.epochs", "model.dropout"])
@pytest.mark.quick_sample
def test_search_space_errors_use_the_syntax_of_the_caller(key: str) -> None:
    with pytest.raises(ConfigError, match=rf"^space: {key} must be .*; got True"):
        search_blobs({key: [True]})
    config = from_dict({"data": {"train": "x", "features": ["x"], "label": "y"}, "model": {"name": "mlp"}})
    with pytest.raises(ConfigError, match=rf"^tune\.space: {key} must be .*; got true"):
        TrialSettings.from_config(config).with_overrides({key: True})


def test_trial_threads_do_not_inherit_the_callers_numpy_error_state() -> None:
    """A harmless underflow would otherwise fail a trial. `on_trial` runs in the trial's thread."""
    modes = []
    with np.errstate(under="raise"):
        search_blobs(sampler=RandomSearch(2), on_trial=lambda record: modes.append(np.geterr()["under"]))
    assert modes == ["ignore", "ignore"]


def test_the_verdict_allows_for_the_choice_among_the_trials():
    x = np.random.default_rng(0).normal(size=200)
    rows = pa.table({"x": x, "y": (x > 0).astype(int)})
    spec = {"features": ["x"], "label": "y", "valid_fraction": 0.5}
    model = sparkdl.tuning.search(rows, "mlp", spec, {"optimizer.lr": [0.01, 0.1]}, sampler="grid").model
    assert model.verdict.beats_baseline
    assert "these rows chose it among 2 trials" in str(model.verdict)
    scores = {"metrics": {"loss": 0.63, "accuracy": 0.6}, "baseline": {"loss": 0.68, "accuracy": 0.5}}
    lucky = replace(model, verdict=replace(model.verdict, rows=100, sample_rows=100, **scores))
    single, chosen = (allow_for_selection(lucky, trials).verdict for trials in (1, 50))
    assert (single.beats_baseline, chosen.beats_baseline) == (True, False)
    assert "0.50 to 0.69" in str(single)
    assert "0.44 to 0.74" in str(chosen)
