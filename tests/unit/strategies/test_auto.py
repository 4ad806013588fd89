"""Choosing a strategy and worker count from the task slots, and falling back to tree aggregation."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import Callback, DataSpec, Training, fit
from sparkdl.backends import LaunchedRank, LaunchHandle, LocalBackend, Shards, TaskSlots
from sparkdl.backends.errors import InsufficientSlotsError
from sparkdl.comm.compress import Int8
from sparkdl.comm.transport.errors import RendezvousError
from sparkdl.config import from_dict
from sparkdl.errors import TrainingError
from sparkdl.nn import BatchNorm, Dense
from sparkdl.strategies import AllReduce, Auto, Gossip, ModelParallel, Strategy, TreeAggregate
from sparkdl.strategies._advice import JobOverheadMonitor
from tests.contract.rotation import in_rotation
from tests.support.reference import blobs, mlp

pytestmark = pytest.mark.usefixtures("one_core")


@pytest.mark.parametrize(
    ("workers", "slots", "kind", "planned", "why"),
    [
        (4, TaskSlots(4), AllReduce, 4, "allreduce: 4 workers can run at once"),
        (0, TaskSlots(3), AllReduce, 3, "allreduce: 3 workers can run at once"),
        (
            5,
            TaskSlots(4),
            TreeAggregate,
            5,
            r"tree aggregation: 5 workers .* this cluster has 4.*add executors or cores",
        ),
        (0, TaskSlots(0), TreeAggregate, 0, "tree aggregation: 1 worker .* this cluster has 0"),
        (6, TaskSlots(0, dynamic=True, default=2), AllReduce, 6, "allreduce: 6 workers"),
        (0, TaskSlots(0, dynamic=True, default=8), AllReduce, 8, "allreduce: 8 workers"),
        (6, TaskSlots(0, dynamic=True, limit=4), TreeAggregate, 6, "tree aggregation: 6 workers"),
        (2, TaskSlots(None), AllReduce, 2, "allreduce: 2 workers can run at once"),
        (2, TaskSlots(None, within="process"), TreeAggregate, 2, "tree aggregation: the workers are threads"),
    ],
)
def test_auto_chooses_by_task_slots(
    workers: int, slots: TaskSlots, kind: type[Strategy], planned: int, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        strategy, found = Auto().plan(workers, slots)
    assert (type(strategy), found) == (kind, planned)
    (line,) = caplog.records
    slow = kind is TreeAggregate and slots.within != "process"
    assert line.levelno == (logging.WARNING if slow else logging.INFO)
    assert re.search(why, line.getMessage())


def test_auto_is_the_default_strategy() -> None:
    assert from_dict({"data": {"train": "x", "features": ["a"], "label": "b"}, "model": {"name": "mlp"}}).strategy == (
        Auto()
    )


class FirewalledBackend(LocalBackend):
    """Its ranks cannot reach each other."""

    def slots(self) -> TaskSlots:
        return TaskSlots(3)

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        def run(member: LaunchedRank) -> None:
            def connect(*args: Any, **settings: Any) -> Any:
                culprit = member.size - 1
                raise RendezvousError("no route", rank=member.rank, culprit=culprit)

            object.__setattr__(member, "connect", connect)
            fn(member)

        return super().run_peers(shards, run)


class Counts(Callback):
    def __init__(self) -> None:
        self.seen: list[str] = []

    def begin(self, run: Any) -> None:
        self.seen.append("begin")

    def epoch_end(self, run: Any, logs: Any) -> None:
        self.seen.append("epoch")

    def end(self, run: Any) -> None:
        self.seen.append("end")


def test_workers_that_cannot_reach_each_other_train_through_the_driver(caplog: pytest.LogCaptureFixture) -> None:
    counts = Counts()
    given: dict[str, Any] = {"training": Training(epochs=2), "workers": 3, "backend": FirewalledBackend(3)}
    spec = DataSpec(features=("features",), label="label")
    model = fit(blobs(40), mlp(), spec, callbacks=[counts], **given)
    assert len(model.history) == 2
    assert "communication_s" not in model.history
    assert counts.seen == ["begin", "epoch", "epoch", "end"]
    assert "no route" in caplog.text
    assert "strategy.network" in caplog.text
    with pytest.raises(TrainingError, match="no route"):
        fit(blobs(40), mlp(), spec, strategy=AllReduce(max_restarts=0), **given)


def train(**options: Any) -> Any:
    return fit(
        blobs(40), mlp(), DataSpec(features=("features",), label="label"), training=Training(epochs=1), **options
    )


@in_rotation(
    case=[
        pytest.param((AllReduce, {"bucket_mb": 1.0}, []), id="buckets"),
        pytest.param((AllReduce, {"sync_batch_norm": True}, ["sync_batch_norm"]), id="batch norm"),
        pytest.param((AllReduce, {"compressor": Int8()}, ["compressor"]), id="compressor"),
        pytest.param((Gossip, {}, ["the Gossip algorithm and all of its options"]), id="gossip"),
    ],
    workers=[pytest.param(3, id="firewall"), pytest.param(4, id="too few slots")],
)
def test_fallback_names_the_options_it_drops(
    case: tuple[Any, dict[str, Any], list[str]], workers: int, caplog: pytest.LogCaptureFixture
) -> None:
    kind, options, dropped = case
    train(
        strategy=kind(on_insufficient_slots="tree_aggregate", **options), workers=workers, backend=FirewalledBackend(3)
    )
    assert "Training by tree aggregation instead" in caplog.text
    assert re.findall("drops (.*), so the trained weights can differ", caplog.text) == dropped


def test_fallback_leaves_batch_norm_enough_rows():
    rows = pa.table({"x": list(np.random.default_rng(0).normal(size=(64, 4))), "y": [0, 1] * 32})

    def fit_on(workers, **arguments):
        net = [Dense(8), BatchNorm(), Dense(2)]
        return fit(
            rows, net, DataSpec(["x"], "y"), training={"epochs": 1, "batch_size": 16}, workers=workers, **arguments
        )

    fallen_back = fit_on(3, backend=FirewalledBackend(3))
    np.testing.assert_array_equal(fallen_back.params, fit_on(2, strategy="tree_aggregate").params)


class TwoSlotBackend(LocalBackend):
    """A dynamic cluster that grants two slots although it is configured for four."""

    def slots(self) -> TaskSlots:
        return TaskSlots(0, dynamic=True, default=4)

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        def stall(member: LaunchedRank) -> None:
            raise InsufficientSlotsError("only two started", 2)

        return super().run_peers(shards, fn if len(shards.handles) <= 2 else stall)


def test_default_worker_count_shrinks_to_the_granted_slots() -> None:
    assert len(train(strategy="allreduce", backend=TwoSlotBackend()).history[-1]["compute_s"]) == 2


def test_auto_keeps_an_explicit_worker_count_by_falling_back() -> None:
    model = train(workers=3, backend=TwoSlotBackend())
    assert model.params.tobytes() == train(workers=3, strategy=TreeAggregate()).params.tobytes()


def test_default_worker_count_covers_one_model_replica() -> None:
    assert ModelParallel(3).plan(0, TaskSlots(0, dynamic=True, default=2))[1] == 3


@pytest.mark.parametrize(
    ("job_s", "work_s", "left", "warns"),
    [(0.11, 0.01, 1000, True), (0.11, 0.01, 100, False), (0.11, 0.06, 10_000, False), (2.0, 1.95, 10_000, False)],
)
def test_warning_is_logged_when_job_overhead_dominates(
    job_s: float, work_s: float, left: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cost = JobOverheadMonitor()
    cost.record_step_time(5.0, work_s, left)  # the first job starts the workers
    for _ in range(100):
        cost.record_step_time(job_s, work_s, left)
    assert [record.levelname for record in caplog.records] == ["WARNING"] * warns
    if warns:
        assert "0.11 s, of which the workers compute for 0.01 s" in caplog.text
        assert "add 100 s" in caplog.text
        assert "larger batch_size" in caplog.text
