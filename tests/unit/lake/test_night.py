"""Nights over a small lake in memory: what serves afterwards, what it was trained on, and what a killed run leaves."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.config import Config, from_dict
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.run_records import all_records
from sparkdl.lake.registry.store import Registry, Version
from sparkdl.lake.run.optimizer_state import OptimizerState
from sparkdl.lake.run.runner import Night
from sparkdl.optim import SGD, Adam
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.tensors import unpack
from sparkdl.train import Run
from tests.support.lakes import ROWS, TABLES, Found, Tables, day, run_night
from tests.support.stores import Killed

PHASES = ["3: listing the lake's partitions", "checking the new rows", "comparing the versions", "publishing"]


@pytest.fixture
def lake() -> Tables:
    return Tables({number: day(number) for number in range(1, 9)})


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return from_dict(TABLES, folder=str(tmp_path))


@pytest.fixture
def registry(config: Config) -> Registry:
    assert config.registry is not None
    return Registry(LocalFiles(), config.registry.path, config.registry.name)


@pytest.fixture
def night(tmp_path: Path, registry: Registry, lake: Tables) -> Callable[..., Night]:
    def run(as_of: int, force: bool = False, anew: bool = False, **sections: Any) -> Night:
        tables = {name: {**TABLES.get(name, {}), **keys} for name, keys in sections.items()}
        changed = from_dict(TABLES | tables, folder=str(tmp_path))
        return run_night(changed, registry, lake, as_of, force, anew)

    return run


def current(registry: Registry) -> Version:
    """The version in service."""
    found = registry.current()
    assert found is not None
    return found


def trained_on(registry: Registry) -> dict[str, int | None]:
    """The partitions that the version in service was trained on, and their rows."""
    text = json.loads(registry.files.read_bytes(f"{current(registry).folder}/manifest.json"))
    text.pop("crc32")
    return {partition.value: partition.rows for partition in Manifest.from_json(text).partitions}


def test_every_night_trains_on_what_is_new(
    night: Callable[..., Night], registry: Registry, capsys: pytest.CaptureFixture[str]
) -> None:
    first = night(3)
    assert [line for line in capsys.readouterr().err.splitlines() if line in PHASES] == PHASES
    assert (first.decision, first.record["version"], trained_on(registry)) == ("promoted", "000001", {"1": 60, "2": 60})
    assert str(first).startswith("3: version 000001 is in service. accuracy ")
    second = night(5)
    assert second.record["evaluation"]["score"]["rows"] == ROWS
    assert (second.record["rows"], second.record["window"]["new"]) == (2 * ROWS, 3)
    assert trained_on(registry) == {"1": 60, "2": 60, "3": 60, "4": 60}
    version = current(registry)
    assert (version.name, version.parent, version.about["replaces"]) == ("000002", "000001", "000001")
    models = [sparkdl.load(registry.version(name).model) for name in ("1", "2")]
    assert models[0].data.preprocess.to_json() == models[1].data.preprocess.to_json()  # scaling stays
    assert [record["decision"] for record in all_records(registry)] == ["promoted", "promoted"]
    assert not Path(registry.root, "work").exists()
    assert [*second.record["seconds"]] == ["plan", "check", "read", "train", "evaluate", "publish"]


def test_a_night_that_was_done_is_not_repeated_unless_forced(night: Callable[..., Night], registry: Registry) -> None:
    night(3)
    night(4)
    again = night(4)
    assert (again.repeated, len(registry.versions()), len(all_records(registry))) == (True, 2, 2)
    assert str(again).endswith("Nothing was trained now; --force repeats it.")
    forced = night(4, force=True)
    version = registry.version(forced.record["version"])
    assert (version.name, version.parent, version.about["replaces"]) == ("000003", "000001", "000002")
    with pytest.raises(DataError, match=r"000003 in service is as of 4, later than 3, .* rollback .*blobs --to"):
        night(3, force=True)
    assert "stopped" in [record["decision"] for record in all_records(registry)]


def test_nothing_new_is_an_error_that_is_on_record(night: Callable[..., Night], registry: Registry) -> None:
    night(8)
    with pytest.raises(DataError, match="nothing is new up to 9 since"):
        night(9)
    assert [record["decision"] for record in all_records(registry)] == ["promoted", "stopped"]
    assert len(registry.versions()) == 1


def test_a_worse_version_does_not_serve(night: Callable[..., Night], registry: Registry, lake: Tables) -> None:
    night(4)
    lake |= {4: day(4, turned=True), 5: day(5, turned=True), 6: day(6)}
    bad = night(6, training={"epochs": 30})
    assert bad.decision == "kept"
    assert "version 000002 does not serve: it is worse with a probability of 100%. Version 000001 stays" in str(bad)
    assert trained_on(registry) == {"1": 60, "2": 60, "3": 60}
    lake |= {4: day(4), 5: day(5)}
    assert night(7).record["rows"] == 3 * ROWS  # the next night has all that is new since the version in service
    assert trained_on(registry) == {str(d): 60 for d in range(1, 7)}


def test_after_a_rollback_the_next_night_goes_on_from_there(
    night: Callable[..., Night], registry: Registry, lake: Tables
) -> None:
    for as_of in (3, 4, 5):
        night(as_of)
    registry.rollback("1")
    lake[2] = day(20)  # ingested again
    assert night(6).record["window"]["fresh"] == 4
    version = current(registry)
    assert (version.parent, trained_on(registry)) == ("000001", {str(d): 60 for d in range(1, 6)})


def test_what_an_operator_has_taken_back_stays_back(night: Callable[..., Night], registry: Registry) -> None:
    """The run for night 4 died between putting its version in service and its record, and is repeated later."""
    night(3)
    night(4)
    for path in Path(registry.root, "nights").glob("4-*.json"):
        path.unlink()
    registry.rollback()
    again = night(4)
    assert (again.decision, current(registry).name) == ("kept", "000001")
    assert "version 000001 was put in service after it" in str(again)
    registry.rollback("2")
    assert "Now version 000002 is in service." not in str(night(4))
    assert "Now version 000002 is in service." in str(night(3))


def test_other_labels_and_metrics_are_refused_before_training(night: Callable[..., Night], registry: Registry) -> None:
    night(3)
    with pytest.raises(ConfigError, match=r"predicts 'y', and data.label is 'z'. Give the new model a registry.name"):
        night(5, data={"features": ["x"], "label": "z"}, anew=True)
    with pytest.raises(ConfigError, match=r"evaluation.metric: r2 compares values, which SoftmaxCrossEntropy does not"):
        night(5, evaluation={"metric": "r2"})
    Path(current(registry).folder, "manifest.json").write_text("{")
    with pytest.raises(ModelFormatError, match=r"version 000001 is damaged: .*manifest.json.* registry rollback"):
        night(5)


def test_a_check_stops_the_night(night: Callable[..., Night], registry: Registry, lake: Tables) -> None:
    night(3)
    lake.stops = ("x has no values.",)
    with pytest.raises(DataError, match="the checks of 4 stop the night: x has no values"):
        night(4)
    assert all_records(registry)[-1]["checks"]["stops"] == ["x has no values."]
    lake.stops = ()
    assert night(4).decision == "promoted"


def test_other_features_need_a_start_anew(night: Callable[..., Night], registry: Registry) -> None:
    night(3)
    with pytest.raises(ConfigError, match=r"Or leave the weights of version 000001 alone: --anew\."):
        night(5, data={"features": ["x"]})
    found = night(5, data={"features": ["x"]}, anew=True)
    version = registry.version(found.record["version"])
    assert (version.parent, version.about["replaces"]) == (None, "000001")
    assert found.record["rows"] == 4 * ROWS


def test_an_operator_decides_while_a_night_trains(
    night: Callable[..., Night], registry: Registry, lake: Tables, monkeypatch: pytest.MonkeyPatch
) -> None:
    night(3)
    night(4)
    check = lake.check

    def meanwhile(*args: Any) -> Found:
        registry.rollback()
        return check(*args)

    monkeypatch.setattr(lake, "check", meanwhile)
    found = night(5)
    assert (found.decision, found.record["version"]) == ("kept", "000003")
    assert "version 000001 was put in service while it was trained" in str(found)


@pytest.mark.parametrize("kept", [True, False])
def test_the_optimizer_goes_on_where_it_is_kept(night: Callable[..., Night], registry: Registry, kept: bool) -> None:
    """Adam counts its updates: 2 epochs over so many minibatches of 20 rows a night."""
    settings = {"registry": {"optimizer_state": kept}}
    night(3, **settings)
    night(5, **settings)
    files = [Path(registry.version(name).folder, "optimizer.safetensors") for name in ("1", "2")]
    assert [file.exists() for file in files] == [kept, kept]
    if kept:
        updates = [2 * days * ROWS // 20 for days in (2, 2)]
        assert [int(unpack(file.read_bytes())["t"][0]) for file in files] == [updates[0], sum(updates)]


def test_slots_follow_their_parameters_and_grow_with_them() -> None:
    def fit(units: int, before: Any = None, optimizer: Any = None) -> tuple[Run, OptimizerState]:
        model = nn.Model(nn.Dense(units), nn.SoftmaxCrossEntropy(), (2,))
        size = model.layout.num_trainable
        run, state = Run(np.zeros(size), (optimizer or Adam()).init(np.zeros(size))), OptimizerState(before)
        state.know(SimpleNamespace(model=model))  # type: ignore[arg-type]
        state.begin(run)
        return run, state

    run, state = fit(2)
    run.opt_state["m"][:], run.opt_state["t"][:] = np.arange(1, 7), 9  # W (2, 2), b (2,)
    state.end(run)
    before = unpack(state.to_bytes())
    grown, _ = fit(3, before)
    assert (grown.opt_state["m"].tolist(), grown.opt_state["t"].tolist()) == ([1, 2, 0, 3, 4, 0, 5, 6, 0], [9])
    other, _ = fit(2, before, SGD(momentum=0.9))
    assert not any(slot.any() for slot in other.opt_state.values())


@pytest.mark.long
def test_a_night_killed_at_any_write_is_finished_by_the_next_run(
    night: Callable[..., Night], registry: Registry, lake: Tables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its result has the same bits as that of an undisturbed one."""
    config = from_dict(TABLES | {"training": {**TABLES["training"], "epochs": 1}}, folder=str(tmp_path))
    night(3)
    rest = Path(registry.root).parent
    shutil.copytree(registry.root, rest / "before")
    expected = sparkdl.load(registry.version(str(night(5, training={"epochs": 1}).record["version"])).model).params
    died = 0
    while True:
        name, calls = f"killed-{died + 1}", Calls(died + 1)
        shutil.copytree(rest / "before", rest / name)
        again = Registry(registry.files, str(rest), name)
        with monkeypatch.context() as patched, suppress(Killed):
            for change in ("create", "write_bytes", "delete", "rename"):
                patched.setattr(LocalFiles, change, calls.counted(getattr(LocalFiles, change)))
            run_night(config, again, lake, 5)
        if calls.count < calls.dies_at:
            break
        died += 1
        for path in Path(again.root).rglob("*lock"):
            path.write_text(json.dumps({**json.loads(path.read_text()), "born": "of a process that has ended"}))
        assert len(again.versions()) - 1 == ("000002" in [version.name for version in again.versions()])
        run_night(config, again, lake, 5)
        assert sparkdl.load(current(again).model).params.tobytes() == expected.tobytes()
        assert trained_on(again) == {str(number): ROWS for number in range(1, 5)}
        assert [record["decision"] for record in all_records(again) if record["as_of"] == "5"] == ["promoted"]
        left = {path.name for path in Path(again.root).iterdir() if not path.name.endswith("lock")}
        assert left == {"index.html", "nights", "nights.json", "serving", "versions"}
    assert died > 20


class Calls:
    """Counts changes of the disk; the process dies before the one with this number."""

    def __init__(self, dies_at: int) -> None:
        self.dies_at, self.count = dies_at, 0

    def counted(self, act: Callable[..., Any]) -> Callable[..., Any]:
        def change(*args: Any) -> Any:
            self.count += 1
            if self.count >= self.dies_at:
                raise Killed
            return act(*args)

        return change
