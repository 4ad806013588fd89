"""Who trains where nobody has chosen: the workers among themselves wherever they can."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Any

import pytest

from sparkdl.api import fit
from sparkdl.backends import LocalBackend, Member, Peers, Shards, Slots
from sparkdl.comm import RendezvousError
from sparkdl.config import from_dict
from sparkdl.data import DataSpec
from sparkdl.errors import TrainingError
from sparkdl.strategies import AllReduce, Auto, Strategy, TreeAggregate
from sparkdl.strategies.tree_aggregate import FixedCost
from sparkdl.train import Callback, Training
from tests.support.reference import blobs, mlp


@pytest.mark.parametrize(
    ("workers", "slots", "kind", "planned", "why"),
    [
        (4, Slots(4), AllReduce, 4, "allreduce: 4 workers can run at once"),
        (0, Slots(3), AllReduce, 3, "allreduce: 3 workers can run at once"),
        (5, Slots(4), TreeAggregate, 5, r"tree aggregation: 5 workers .* this cluster has 4.*add executors or cores"),
        (0, Slots(0), TreeAggregate, 0, "tree aggregation: 1 worker .* this cluster has 0"),
        (2, Slots(8, dynamic=True), TreeAggregate, 2, r"tree aggregation: .*spark\.dynamicAllocation\.enabled"),
        (2, Slots(None), AllReduce, 2, "allreduce: 2 workers can run at once"),
        (2, Slots(None, within="process"), TreeAggregate, 2, "tree aggregation: the workers are threads"),
    ],
)
def test_the_slots_decide(
    workers: int, slots: Slots, kind: type[Strategy], planned: int, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        strategy, found = Auto().plan(workers, slots)
    assert (type(strategy), found) == (kind, planned)
    (line,) = caplog.records
    slow = kind is TreeAggregate and slots.within != "process"
    assert line.levelno == (logging.WARNING if slow else logging.INFO)
    assert re.search(why, line.getMessage())


def test_it_is_the_default() -> None:
    assert from_dict({"data": {"train": "x", "features": ["a"], "label": "b"}, "model": {"name": "mlp"}}).strategy == (
        Auto()
    )


class Apart(LocalBackend):
    """Its ranks cannot reach each other."""

    def slots(self) -> Slots:
        return Slots(3)

    def run_peers(self, shards: Shards, fn: Callable[[Member], None]) -> Peers:
        def run(member: Member) -> None:
            def connect(*args: Any, **settings: Any) -> Any:
                culprit = member.size - 1
                raise RendezvousError("the ranks could not connect: no route", rank=member.rank, culprit=culprit)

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
    given: dict[str, Any] = {"training": Training(epochs=2), "workers": 3, "master": Apart(3)}
    spec = DataSpec(features=("features",), label="label")
    model = fit(blobs(40), mlp(), spec, callbacks=[counts], **given)
    assert len(model.history) == 2
    assert "communication_s" not in model.history
    assert counts.seen == ["begin", "epoch", "epoch", "end"]
    assert "could not connect" in caplog.text
    assert "strategy.network" in caplog.text
    with pytest.raises(TrainingError, match="could not connect"):
        fit(blobs(40), mlp(), spec, strategy=AllReduce(max_restarts=0), **given)


@pytest.mark.parametrize(
    ("job_s", "work_s", "left", "warns"),
    [(0.11, 0.01, 1000, True), (0.11, 0.01, 100, False), (0.11, 0.05, 10_000, False), (2.0, 1.95, 10_000, False)],
)
def test_small_updates_by_spark_jobs_are_told_of(
    job_s: float, work_s: float, left: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cost = FixedCost()
    cost.note(5.0, work_s, left)  # the first job starts the workers
    for _ in range(100):
        cost.note(job_s, work_s, left)
    assert [record.levelname for record in caplog.records] == ["WARNING"] * warns
    if warns:
        assert "0.11 s, of which the workers compute 0.01 s" in caplog.text
        assert "100 s until the end" in caplog.text
        assert "or raise training.batch_size" in caplog.text
