"""Contract tests for all learning rate schedules."""

from __future__ import annotations

import inspect
import json
import math
import pickle

import pytest

from sparkdl.optim import WarmUp
from sparkdl.optim.registry import SCHEDULES as REGISTRY
from tests.catalogue import SCHEDULES, ScheduleCase
from tests.support.case_groups import within

each_schedule = within("case", SCHEDULES)


@each_schedule
@pytest.mark.parametrize(("epochs", "per_epoch"), [(1, 1), (1, 7), (9, 1), (5, 4), (40, 13)])
def test_no_update_has_rate_0(case: ScheduleCase, epochs: int, per_epoch: int) -> None:
    state, total = case.schedule.init(), epochs * per_epoch
    factors = [case.schedule.compute_lr_factor(step, per_epoch, total, state) for step in range(total)]
    assert all(type(f) is float and 0 < f <= 1 for f in factors)


@each_schedule
def test_factor_is_a_pure_function(case: ScheduleCase) -> None:
    state = case.schedule.init()
    forwards = [case.schedule.compute_lr_factor(step, 4, 20, state) for step in range(25)]
    backwards = [case.schedule.compute_lr_factor(step, 4, 20, state) for step in reversed(range(25))]
    assert forwards == backwards[::-1]
    assert state == case.schedule.init()


@each_schedule
def test_state_is_json_and_tracks_the_monitored_metric(case: ScheduleCase) -> None:
    state = case.schedule.init()
    for figure in (0.5, math.nan, 0.7, 0.9, math.inf):
        case.schedule.observe(state, {str(case.schedule.monitored_metric): figure, "other": 1.0})
        assert json.loads(json.dumps(state, allow_nan=False)) == state
    assert (state != case.schedule.init()) == (case.schedule.monitored_metric is not None)


@each_schedule
def test_schedule_survives_pickling(case: ScheduleCase) -> None:
    assert pickle.loads(pickle.dumps(case.schedule)) == case.schedule


def test_every_schedule_is_registered() -> None:
    """WarmUp wraps other schedules and has no configuration name."""
    assert {*REGISTRY.values(), WarmUp} == {type(case.schedule) for case in SCHEDULES}
    assert all(cls.__name__.lower().startswith(name.replace("_", "")) for name, cls in REGISTRY.items())
    assert not any(inspect.isabstract(cls) for cls in REGISTRY.values())
