"""Snapshots of the training state."""

from __future__ import annotations

import json

import numpy as np
import pytest

from sparkdl.train.state import StateSnapshot, TrainState


def make_run(at: float) -> TrainState:
    run = TrainState(np.full(5, at), {"velocity": np.full(3, at + 1), "t": np.array([int(at)])})
    run.epoch, run.step, run.step_in_epoch, run.epoch_rows, run.epoch_seconds = 2, 25, 5, 80, 1.5
    run.epoch_metrics = np.array([at, 7.0])
    run.schedule_state, run.strategy_state = {"best": at}, {"table": [1, 2], "own/params": np.full((2, 5), at)}
    run.callback_state, run.stop_reason = {"stopping": {"waited": 1}}, "enough"
    return run


def test_snapshot_round_trips() -> None:
    one, other = make_run(1.0), make_run(2.0)
    params, velocity = other.params, other.opt_state["velocity"]
    arrays, values = one.snapshot()
    other.restore(StateSnapshot({name: a.copy() for name, a in arrays.items()}, json.loads(json.dumps(values))))
    assert other.params is params
    assert other.opt_state["velocity"] is velocity
    assert other.get_progress_counters() == one.get_progress_counters()
    assert (other.schedule_state, other.strategy_state["table"]) == ({"best": 1.0}, [1, 2])
    for name, array in other.snapshot().arrays.items():
        np.testing.assert_array_equal(array, arrays[name], name)


def test_restore_keeps_driver_only_state() -> None:
    one, other = make_run(1.0), TrainState(np.zeros(5), stop_reason="mine", callback_state={"a": {}})
    other.restore(one.snapshot())
    assert (other.stop_reason, other.callback_state, len(other.history)) == ("mine", {"a": {}}, 0)


def test_restore_rejects_a_different_shape() -> None:
    with pytest.raises(ValueError, match="broadcast"):
        TrainState(np.zeros(4)).restore(make_run(1.0).snapshot())
