"""Partitioning the training state over ranks and reassembling it on the driver."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from sparkdl.distributed.driver.coordinator import RankMessage
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.state_parts import ModelPartition, ParameterSlice, StatePartitionCollector, StatePartitioning
from sparkdl.errors import TrainingError
from sparkdl.nn import Layout
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import ParamSpec
from sparkdl.train import TrainState

WHOLE = Layout(
    {"a": ParamSpec((2, 6), Zeros()), "b": ParamSpec((3,), Zeros()), "mean": ParamSpec((2,), Zeros(), False)}
)
LEFT = Layout({"a": ParamSpec((2, 2), Zeros()), "mean": ParamSpec((2,), Zeros(), False)})
RIGHT = Layout({"a": ParamSpec((2, 4), Zeros()), "b": ParamSpec((3,), Zeros())})
PARTS = StatePartitioning(
    (
        ModelPartition(LEFT, WHOLE, {"a": ParameterSlice((..., slice(0, 1)), (2, 2, 3))}),  # columns 0 and 3
        ModelPartition(RIGHT, WHOLE, {"a": ParameterSlice((..., slice(1, 3)), (2, 2, 3))}),
    ),
    (0, 1, 0, 1),
    (0, 0, 1, 1),
)
MEMORY = "strategy/own/memory/0/residual"


def run(value: float) -> TrainState:
    params = value * np.arange(1.0, 18)
    return TrainState(params, {"m": 10 * params[:15], "t": np.array([int(value)])}, epoch_metrics=np.zeros(3))


def held(state: TrainState, part: int) -> dict[str, np.ndarray]:
    return {name: a for name, a in PARTS.iter_partition_arrays(part, state.snapshot().arrays) if name != "metrics"}


def test_each_rank_gets_its_partition() -> None:
    left, right = held(run(1), 0), held(run(1), 1)
    assert left["params"].tolist() == [1, 4, 7, 10, 16, 17]  # buffers stand last
    assert right["params"].tolist() == [2, 3, 5, 6, 8, 9, 11, 12, 13, 14, 15]
    assert left["opt/m"].tolist() == [10, 40, 70, 100]  # of which slots have none
    assert left["opt/t"].tolist() == right["opt/t"].tolist() == [1]


def test_residuals_are_partitioned_like_parameters() -> None:
    rows = {MEMORY: np.arange(30.0).reshape(2, 15), "strategy/own/memory/0/q": np.ones((2, 7))}
    (_, left), (_, other) = PARTS.iter_partition_arrays(0, rows)
    assert left.tolist() == [[0, 3, 6, 9], [15, 18, 21, 24]]
    assert other is rows["strategy/own/memory/0/q"]


@pytest.mark.parametrize("order", [*itertools.permutations(range(3)), (3, 2, 1, 0, 4), (0, 4, 1, 2, 3)])
def test_state_is_reported_once_all_partitions_arrive(order: tuple[int, ...]) -> None:
    here, there, count = run(1), run(2), len(order) - 1
    parts = PARTS if count == 4 else StatePartitioning(PARTS.parts, PARTS.of_rank[:count])
    collector = StatePartitionCollector(parts, here)
    reports = [RankMessage(k, Message(MessageKind.PART, {}, held(there, k))) for k in (0, 1)]
    memories = [{MEMORY: np.arange(1.0, 5)}, {MEMORY: np.arange(5.0, 16)}]
    reports += [RankMessage(k + 2, Message(MessageKind.PART, {}, memories[k])) for k in range(count - 2)]
    reports.append(RankMessage(0, Message(MessageKind.STATE, {"run": {}}, {"metrics": np.ones(3)})))
    for k in order[:-1]:
        assert collector.collect_rank_report(reports[k]) is None
        assert here.params.tolist() == run(1).params.tolist()  # to go on from, if the rest never comes
    whole = collector.collect_rank_report(reports[order[-1]])
    assert whole is not None
    assert (whole.rank, whole.message.kind) == (0, MessageKind.STATE)
    assert {name: a.tolist() for name, a in whole.message.arrays.items()} == {
        "metrics": [1, 1, 1],
        "params": there.params.tolist(),
        "opt/m": there.opt_state["m"].tolist(),
        "opt/t": [2],
    } | ({MEMORY: [[0.0] * 15, [1, 5, 6, 2, 7, 8, 3, 9, 10, 4, 11, 12, 13, 14, 15]]} if count == 4 else {})
    assert collector.collect_rank_report(reports[0]) is None  # the next state begins anew


def test_other_reports_pass_through_and_wrong_sizes_are_rejected() -> None:
    collector = StatePartitionCollector(StatePartitioning(PARTS.parts, (0, 1)), run(1))
    steps = RankMessage(0, Message(MessageKind.STEPS, {"steps": []}))
    assert collector.collect_rank_report(steps) is steps
    collector.collect_rank_report(RankMessage(0, Message(MessageKind.PART, {}, held(run(1), 1))))
    collector.collect_rank_report(RankMessage(1, Message(MessageKind.PART, {}, held(run(1), 1))))
    with pytest.raises(TrainingError, match=r"must have 6 float64 values; got float64 of shape \(11,\)"):
        collector.collect_rank_report(RankMessage(0, Message(MessageKind.STATE)))
