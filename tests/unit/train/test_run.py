"""A run as named arrays and plain values, and back."""

from __future__ import annotations

import json

import numpy as np
import pytest

from sparkdl.train.state import Run, RunState


def a_run(at: float) -> Run:
    run = Run(np.full(5, at), {"velocity": np.full(3, at + 1), "t": np.array([int(at)])})
    run.epoch, run.step, run.step_in_epoch, run.epoch_rows, run.epoch_seconds = 2, 25, 5, 80, 1.5
    run.epoch_metrics = np.array([at, 7.0])
    run.schedule_state, run.strategy_state = {"best": at}, {"table": [1, 2], "own/params": np.full((2, 5), at)}
    run.callback_state, run.stop_reason = {"stopping": {"waited": 1}}, "enough"
    return run


def test_a_run_goes_on_from_the_state_of_another() -> None:
    one, other = a_run(1.0), a_run(2.0)
    params, velocity = other.params, other.opt_state["velocity"]
    arrays, values = one.state()
    other.restore(RunState({name: a.copy() for name, a in arrays.items()}, json.loads(json.dumps(values))))
    assert other.params is params
    assert other.opt_state["velocity"] is velocity
    assert other.counters() == one.counters()
    assert (other.schedule_state, other.strategy_state["table"]) == ({"best": 1.0}, [1, 2])
    for name, array in other.state().arrays.items():
        np.testing.assert_array_equal(array, arrays[name], name)


def test_what_only_the_driver_has_stays() -> None:
    one, other = a_run(1.0), Run(np.zeros(5), stop_reason="mine", callback_state={"a": {}})
    other.restore(one.state())
    assert (other.stop_reason, other.callback_state, len(other.history)) == ("mine", {"a": {}}, 0)


def test_parameters_of_another_shape_are_refused() -> None:
    with pytest.raises(ValueError, match="broadcast"):
        Run(np.zeros(4)).restore(a_run(1.0).state())
