"""Dedicated parameter servers do not affect what the training workers compute."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from test_averaging_contract import SPEC, Interrupted, train
from test_free_contract import Fails, Slow, StopAt

from sparkdl import Callback, CheckpointPlan, DataSpec, nn
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.optim import Adam
from sparkdl.strategies import AllReduce, ParameterServer
from sparkdl.train import TrainState
from tests.contract.rotation import in_rotation
from tests.support.reference import blobs, lasting_threads, mlp

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

WAYS: list[Any] = [
    pytest.param({"consistency": "bsp"}, id="bsp"),
    pytest.param({"consistency": "bsp", "backup": 1}, id="backup"),
    pytest.param({"consistency": "ssp", "staleness": 1}, id="ssp"),
    pytest.param({"consistency": "bsp", "update_on": "workers", "window": 4}, id="window"),
    pytest.param({"consistency": "ssp", "update_on": "workers", "window": 3}, id="ssp-window"),
    pytest.param({"consistency": "async"}, id="async"),
    pytest.param({"consistency": "async", "update_on": "workers", "window": 4}, id="downpour"),
    pytest.param({"consistency": "async", "group": 2}, id="group"),
]


@pytest.fixture(autouse=True)
def _no_threads_are_left() -> Iterator[None]:
    before = lasting_threads()
    yield
    assert lasting_threads() <= before


def dedicated(way: dict[str, Any], servers: int = 2) -> ParameterServer:
    return ParameterServer(servers=servers, dedicated=True, **way)


@pytest.mark.parametrize("group", [1, 2])
@pytest.mark.parametrize("given", [{}, {"update_on": "workers", "window": 4}], ids=["servers", "workers"])
def test_dedicated_servers_do_not_change_the_result(given: dict[str, Any], group: int) -> None:
    """Workers receive the same rows, so the weights are bitwise identical."""
    way = {"consistency": "bsp", "group": group, **given}
    spec = DataSpec(features=("features",), label="label", dtype="float64", valid_fraction=0.2)
    model = train(blobs(120), dedicated(way), 3, optimizer=Adam(0.01), spec=spec)
    mixed = train(blobs(120), ParameterServer(servers=2, **way), 3, optimizer=Adam(0.01), spec=spec)
    assert model.data.train_counts == (0, 0, *mixed.data.train_counts)
    assert model.data.valid_counts == (0, 0, *mixed.data.valid_counts)
    assert model.params.tobytes() == mixed.params.tobytes()
    for name in ("loss", "val_loss", "step", "lr"):
        assert model.history[name] == mixed.history[name]


class Losses(Callback):
    def __init__(self) -> None:
        self.seen: list[tuple[int, float]] = []

    def step_end(self, run: TrainState, logs: Any) -> None:
        self.seen.append((run.step, logs["loss"]))


def test_driver_receives_every_step_and_loss() -> None:
    """Rank 0 reports the global loss, as with allreduce, although it does not train."""
    heard, expected = Losses(), Losses()
    train(blobs(96), dedicated({"consistency": "bsp"}), callbacks=[heard])
    train(blobs(96), AllReduce(), callbacks=[expected])
    assert [step for step, _ in heard.seen] == list(range(1, 13))
    np.testing.assert_allclose([x for _, x in heard.seen], [x for _, x in expected.seen], rtol=1e-12)
    asynchronous = Losses()
    train(blobs(96), dedicated({"consistency": "async"}), callbacks=[asynchronous])
    assert asynchronous.seen[-1][0] == 12
    assert sum(loss > 0 for _, loss in asynchronous.seen) >= 6


@pytest.mark.parametrize("way", WAYS)
def test_checkpoints_within_epochs_and_resumption(way: dict[str, Any], tmp_path: Path) -> None:
    plan, strategy = CheckpointPlan(str(tmp_path), every_steps=4), dedicated(way)
    stopped = train(blobs(96), strategy, checkpoints=plan, callbacks=[Interrupted(2)], optimizer=Adam(0.01))
    resumed = train(blobs(96), strategy, 2, checkpoints=plan, optimizer=Adam(0.01), training={"epochs": 5})
    assert resumed.history["loss"][:2] == stopped.history["loss"]
    assert resumed.history["step"] == [6, 12, 18, 24, 30]
    assert resumed.history["loss"][-1] < stopped.history["loss"][-1]


def test_reported_optimizer_state_is_from_a_training_rank(tmp_path: Path) -> None:
    """Resuming on one worker uses the checkpoint's shared optimizer state, not its per-rank state."""
    given: dict[str, Any] = {"optimizer": Adam(0.01), "checkpoints": CheckpointPlan(str(tmp_path / "a"))}
    way = {"consistency": "bsp", "update_on": "workers", "window": 6}
    for plan, strategy in (("a", dedicated(way, 1)), ("b", ParameterServer(servers=1, **way))):
        given["checkpoints"] = CheckpointPlan(str(tmp_path / plan))
        train(blobs(96), strategy, 2, callbacks=[Interrupted(1)], **given)
    models = []
    for plan in ("a", "b"):
        given["checkpoints"] = CheckpointPlan(str(tmp_path / plan))
        models.append(train(blobs(96), ParameterServer(servers=1, **way), 1, **given))
    assert models[0].params.tobytes() == models[1].params.tobytes()


@in_rotation(way=WAYS, epochs=[1, 1, 2])
def test_mid_epoch_stop_leaves_a_consistent_state(way: dict[str, Any], epochs: int, tmp_path: Path) -> None:
    plan, slow = CheckpointPlan(str(tmp_path), every_steps=1000), nn.Sequential((Slow(0.003), *mlp().layers))
    given: dict[str, Any] = {"net": slow, "checkpoints": plan, "training": {"epochs": epochs}}
    stopped = train(blobs(1600), dedicated(way), callbacks=[StopAt(5)], **given)
    assert stopped.stop_reason == "interrupted"
    assert len(stopped.history) == 0
    resumed = train(blobs(1600), dedicated(way), **given)
    assert resumed.history["step"] == [100, 200][:epochs]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("error", [ValueError, OSError])
def test_failures_end_the_launch(way: dict[str, Any], error: type[Exception]) -> None:
    given: dict[str, Any] = {"net": nn.Sequential((Fails(error("no more"), after=17), *mlp().layers))}
    if error is ValueError:
        with pytest.raises(TrainingError, match=r"rank [2-4] \(host .* failed: ValueError: no more"):
            train(blobs(1600), dedicated(way), **given)

    else:
        assert train(blobs(96), dedicated(way), **given).history["step"] == [6, 12]


def test_at_least_one_worker_must_train() -> None:
    with pytest.raises(ConfigError, match=r"strategy\.servers = 2 .*worker count, 2"):
        dedicated({}).placement(2)
    with pytest.raises(ConfigError, match=r"Set strategy\.servers to 1 or more"):
        ParameterServer(dedicated=True)


def test_empty_server_shards_cause_no_skew_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Only one of three workers trains, so its shard is three times the mean size."""
    with caplog.at_level("WARNING", "sparkdl"):
        model = train(blobs(400), dedicated({"consistency": "bsp"}), 1, spec=SPEC)
    assert model.data.train_counts == (0, 0, 400)
    assert not caplog.records
