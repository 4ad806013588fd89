"""Retraining runs on an in-memory lake: promotion, manifests and crash recovery."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.config import Config, from_dict
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.lake import Version
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.optimizer_state import OptimizerState, read_optimizer_state
from sparkdl.lake.run.runner import RetrainResult
from sparkdl.lake.validation.statistics import ReferenceStatistics
from sparkdl.optim import SGD, Adam
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from sparkdl.train import TrainState
from tests.support.lakes import ROWS, TABLES, Findings, Tables, day, run_night
from tests.support.stores import run_until_killed

pytestmark = pytest.mark.usefixtures("one_core")

PHASES = ["3: listing the lake's partitions", "checking the new rows", "evaluating the new version", "publishing"]


def make_lake() -> Tables:
    return Tables({number: day(number) for number in range(1, 9)})


@pytest.fixture
def lake() -> Tables:
    return make_lake()


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return from_dict(TABLES, folder=str(tmp_path))


@pytest.fixture
def registry(config: Config) -> Registry:
    assert config.registry is not None
    return Registry(LocalFiles(), config.registry.path, config.registry.name)


@pytest.fixture
def retrain(tmp_path: Path, registry: Registry, lake: Tables) -> Callable[..., RetrainResult]:
    def run(as_of: int, force: bool = False, from_scratch: bool = False, **sections: Any) -> RetrainResult:
        tables = {name: {**TABLES.get(name, {}), **keys} for name, keys in sections.items()}
        changed = from_dict(TABLES | tables, folder=str(tmp_path))
        return run_night(changed, registry, lake, as_of, force, from_scratch)

    return run


@pytest.fixture(scope="module")
def snapshots(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copies of a registry, in the folder "3" after its run for partition 3, and in "4" after the next run."""
    folder = tmp_path_factory.mktemp("snapshots")
    config = from_dict(TABLES, folder=str(folder))
    registry = Registry(LocalFiles(), config.registry.path, config.registry.name)
    for as_of in (3, 4):
        run_night(config, registry, make_lake(), as_of)
        shutil.copytree(registry.root, folder / str(as_of))
    return folder


@pytest.fixture
def after_one_run(snapshots: Path, registry: Registry) -> None:
    shutil.copytree(snapshots / "3", registry.root)


@pytest.fixture
def after_two_runs(snapshots: Path, registry: Registry) -> None:
    shutil.copytree(snapshots / "4", registry.root)


def current(registry: Registry) -> Version:
    """The production version."""
    result = registry.get_production_version()
    assert result is not None
    return result


def trained_on(registry: Registry) -> dict[str, int | None]:
    """The partitions that the production version was trained on, and their rows."""
    text = json.loads(registry.files.read_bytes(f"{current(registry).folder}/manifest.json"))
    text.pop("crc32")
    return {partition.value: partition.rows for partition in Manifest.from_json(text).partitions}


def test_each_run_trains_on_new_partitions(
    retrain: Callable[..., RetrainResult], registry: Registry, capsys: pytest.CaptureFixture[str]
) -> None:
    first = retrain(3)
    assert [line for line in capsys.readouterr().err.splitlines() if line in PHASES] == PHASES
    assert (first.decision, first.record["version"], trained_on(registry)) == ("promoted", "000001", {"1": 60, "2": 60})
    assert str(first).startswith("3: version 000001 was promoted. accuracy ")
    second = retrain(5)
    assert second.record["evaluation"]["score"]["rows"] == ROWS
    assert (second.record["rows"], second.record["window"]["new"]) == (2 * ROWS, 3)
    assert trained_on(registry) == {"1": 60, "2": 60, "3": 60, "4": 60}
    version = current(registry)
    assert (version.name, version.parent, version.about["replaces"]) == ("000002", "000001", "000001")
    models = [sparkdl.load(registry.version(name).model_path) for name in ("1", "2")]
    assert models[0].data.preprocess.to_json() == models[1].data.preprocess.to_json()  # scaling stays
    assert [record["decision"] for record in read_all_run_records(registry)] == ["promoted", "promoted"]
    assert not Path(registry.root, "work").exists()
    assert [*second.record["seconds"]] == ["plan", "check", "read", "train", "evaluate", "publish"]


@pytest.mark.usefixtures("after_two_runs")
def test_completed_run_is_repeated_only_with_force(retrain: Callable[..., RetrainResult], registry: Registry) -> None:
    again = retrain(4)
    assert (again.repeated, len(registry.versions()), len(read_all_run_records(registry))) == (True, 2, 2)
    assert str(again).endswith("Use --force (force=True in Python) to repeat it.")
    forced = retrain(4, force=True)
    version = registry.version(forced.record["version"])
    assert (version.name, version.parent, version.about["replaces"]) == ("000003", "000001", "000002")
    with pytest.raises(DataError, match=r"000003 is as of 4, later than 3, .* rollback .*blobs --to"):
        retrain(3, force=True)
    assert "stopped" in [record["decision"] for record in read_all_run_records(registry)]


def test_run_without_new_data_raises_and_is_recorded(retrain: Callable[..., RetrainResult], registry: Registry) -> None:
    retrain(8)
    with pytest.raises(DataError, match=r"No new data .* 9"):
        retrain(9)
    assert [record["decision"] for record in read_all_run_records(registry)] == ["promoted", "stopped"]
    assert len(registry.versions()) == 1


def test_worse_version_is_not_promoted(retrain: Callable[..., RetrainResult], registry: Registry, lake: Tables) -> None:
    retrain(4)
    lake |= {4: day(4, flipped=True), 5: day(5, flipped=True), 6: day(6)}
    bad = retrain(6, training={"epochs": 10})
    assert bad.decision == "kept"
    assert "version 000002 was not promoted: it is worse with a probability of 100%. Version 000001 stays" in str(bad)
    assert trained_on(registry) == {"1": 60, "2": 60, "3": 60}
    lake |= {4: day(4), 5: day(5)}
    assert retrain(7).record["rows"] == 3 * ROWS  # the next run has all that is new since the production version
    assert trained_on(registry) == {str(d): 60 for d in range(1, 7)}


@pytest.mark.usefixtures("after_two_runs")
def test_next_run_starts_from_the_rolled_back_version(
    retrain: Callable[..., RetrainResult], registry: Registry, lake: Tables
) -> None:
    retrain(5)
    registry.rollback("1", accept_data=True)
    lake[2] = day(20)  # ingested again
    assert retrain(6).record["window"]["fresh"] == 4
    version = current(registry)
    assert (version.parent, trained_on(registry)) == ("000001", {str(d): 60 for d in range(1, 6)})


@pytest.mark.usefixtures("after_two_runs")
def test_crash_recovery_does_not_undo_a_rollback(retrain: Callable[..., RetrainResult], registry: Registry) -> None:
    """The run for partition 4 crashed after promoting its version but before writing its record."""
    for path in Path(registry.root, "nights").glob("4-*.json"):
        path.unlink()
    registry.rollback()
    again = retrain(4)
    assert (again.decision, current(registry).name) == ("kept", "000001")
    assert "version 000001 was promoted after it" in str(again)
    registry.rollback("2")
    assert "Version 000002 is now in production." not in str(retrain(4))
    assert "Version 000002 is now in production." in str(retrain(3))


@pytest.mark.usefixtures("after_one_run")
def test_incompatible_label_or_metric_is_rejected_before_training(
    retrain: Callable[..., RetrainResult], registry: Registry
) -> None:
    with pytest.raises(ConfigError, match=r"predicts 'y', but data.label is 'z'. Use a different registry.name"):
        retrain(5, data={"features": ["x"], "label": "z"}, from_scratch=True)
    with pytest.raises(ConfigError, match=r"evaluation.metric: r2 .* SoftmaxCrossEntropy"):
        retrain(5, evaluation={"metric": "r2"})
    Path(current(registry).folder, "manifest.json").write_text("{")
    with pytest.raises(ModelFormatError, match=r"version 000001 is damaged: .*manifest.json.* registry rollback"):
        retrain(5)


@pytest.mark.usefixtures("after_one_run")
def test_failed_check_stops_the_run(retrain: Callable[..., RetrainResult], registry: Registry, lake: Tables) -> None:
    lake.stops = ("x has no values.",)
    with pytest.raises(DataError, match="Data checks stopped the run for 4: x has no values"):
        retrain(4)
    assert read_all_run_records(registry)[-1]["checks"]["stops"] == ["x has no values."]
    lake.stops = ()
    assert retrain(4).decision == "promoted"


@pytest.mark.usefixtures("after_one_run")
def test_changed_features_require_from_scratch(retrain: Callable[..., RetrainResult], registry: Registry) -> None:
    with pytest.raises(ConfigError, match=r"differ from version 000001\. .* --from-scratch"):
        retrain(5, data={"features": ["x"]})
    result = retrain(5, data={"features": ["x"]}, from_scratch=True)
    version = registry.version(result.record["version"])
    assert (version.parent, version.about["replaces"]) == (None, "000001")
    assert result.record["rows"] == 4 * ROWS


@pytest.mark.usefixtures("after_two_runs")
def test_rollback_during_a_run_prevents_promotion(
    retrain: Callable[..., RetrainResult], registry: Registry, lake: Tables, monkeypatch: pytest.MonkeyPatch
) -> None:
    check = lake.check_data_quality

    def meanwhile(*args: Any) -> Findings:
        registry.rollback()
        return check(*args)

    monkeypatch.setattr(lake, "check_data_quality", meanwhile)
    result = retrain(5)
    assert (result.decision, result.record["version"]) == ("kept", "000003")
    assert "version 000001 was promoted during this run" in str(result)


def test_optimizer_state_carries_over_only_when_enabled(
    retrain: Callable[..., RetrainResult], registry: Registry, snapshots: Path
) -> None:
    """Adam counts its updates: each run has 2 epochs with minibatches of 20 rows."""
    for as_of in (3, 5):
        retrain(as_of, registry={"optimizer_state": True})
    files = [Path(registry.version(name).folder, "optimizer.safetensors") for name in ("1", "2")]
    updates = [2 * days * ROWS // 20 for days in (2, 2)]
    assert [int(from_safetensors(file.read_bytes())["t"][0]) for file in files] == [updates[0], sum(updates)]
    assert not list(snapshots.rglob("optimizer.safetensors"))


def test_optimizer_state_grows_with_its_parameters() -> None:
    def fit(units: int, before: Any = None, optimizer: Any = None) -> tuple[TrainState, OptimizerState]:
        model = nn.Model(nn.Dense(units), nn.SoftmaxCrossEntropy(), (2,))
        size = model.layout.num_trainable
        run, state = TrainState(np.zeros(size), (optimizer or Adam()).init(np.zeros(size))), OptimizerState(before)
        state.set_layout(SimpleNamespace(model=model))  # type: ignore[arg-type]
        state.begin(run)
        return run, state

    run, state = fit(2)
    run.opt_state["m"][:], run.opt_state["t"][:] = np.arange(1, 7), 9  # W (2, 2), b (2,)
    state.end(run)
    before = from_safetensors(state.to_bytes())
    grown, _ = fit(3, before)
    assert (grown.opt_state["m"].tolist(), grown.opt_state["t"].tolist()) == ([1, 2, 0, 3, 4, 0, 5, 6, 0], [9])
    other, _ = fit(2, before, SGD(momentum=0.9))
    assert not any(slot.any() for slot in other.opt_state.values())


@pytest.mark.long
def test_run_killed_at_any_write_is_finished_by_the_next(
    retrain: Callable[..., RetrainResult],
    registry: Registry,
    lake: Tables,
    tmp_path: Path,
) -> None:
    """Its result has the same bits as that of an undisturbed one."""
    config = from_dict(TABLES | {"training": {**TABLES["training"], "epochs": 1}}, folder=str(tmp_path))
    retrain(3)
    rest = Path(registry.root).parent
    shutil.copytree(registry.root, rest / "before")
    expected = sparkdl.load(
        registry.version(str(retrain(5, training={"epochs": 1}).record["version"])).model_path
    ).params
    died = 0
    while True:
        name = f"killed-{died + 1}"
        shutil.copytree(rest / "before", rest / name)
        again = Registry(registry.files, str(rest), name)
        if not run_until_killed(partial(run_night, config, again, lake, 5), died + 1, again.root):
            break
        died += 1
        assert len(again.versions()) - 1 == ("000002" in [version.name for version in again.versions()])
        run_night(config, again, lake, 5)
        assert sparkdl.load(current(again).model_path).params.tobytes() == expected.tobytes()
        assert trained_on(again) == {str(number): ROWS for number in range(1, 5)}
        assert [record["decision"] for record in read_all_run_records(again) if record["as_of"] == "5"] == ["promoted"]
        left = {path.name for path in Path(again.root).iterdir() if not path.name.endswith("lock")}
        assert left == {"index.html", "nights", "nights.json", "serving", "versions"}
    assert died > 20


@pytest.mark.parametrize(
    "name", ["versions/000001/version.json", "versions/000001/manifest.json", "serving/000001.json", "nights/3-1.json"]
)
@pytest.mark.usefixtures("after_one_run")
def test_newer_format_is_rejected_and_not_skipped(
    retrain: Callable[..., RetrainResult], registry: Registry, name: str
) -> None:
    path = Path(registry.root, name)
    record = json.loads(path.read_text())
    del record["crc32"]
    record["format_version"] += 1
    path.write_text(json.dumps(record))
    with pytest.raises(ModelFormatError, match=path.name):
        retrain(3 if name.startswith("nights") else 4)


def test_newer_statistics_optimizer_state_and_lock_are_rejected(registry: Registry) -> None:
    with pytest.raises(ModelFormatError, match="statistics"):
        ReferenceStatistics.from_json(ReferenceStatistics().to_json() | {"format_version": 2})
    registry.files.write_bytes(
        f"{registry.root}/state", to_safetensors({"t": np.ones(1)}, metadata={"format_version": "2"})
    )
    with pytest.raises(ModelFormatError, match="state"):
        read_optimizer_state(registry.files, f"{registry.root}/state")
    registry.files.write_bytes(f"{registry.root}/lock", b'{"format_version": 2}')
    with pytest.raises(ConfigError, match="format version 2"), registry.lock():
        pass
