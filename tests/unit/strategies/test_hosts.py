"""Hierarchical allreduce is rejected on a single host."""

from __future__ import annotations

from typing import Any

import pytest

from sparkdl import DataSpec, fit
from sparkdl.backends import TaskSlots
from sparkdl.errors import ConfigError
from sparkdl.strategies import AllReduce, ModelAveraging
from tests.support.reference import blobs, mlp


@pytest.mark.parametrize("mode", [AllReduce, ModelAveraging])
@pytest.mark.parametrize("algorithm", ["hierarchical", "hierarchical_sliced"])
def test_single_host_is_rejected_before_the_launch(mode: Any, algorithm: str) -> None:
    strategy = mode(algorithm=algorithm)
    with pytest.raises(ConfigError, match=rf'"{algorithm}" .* several hosts.* but all workers run on one host'):
        fit(blobs(20), mlp(), DataSpec(features=("features",), label="label"), strategy=strategy, workers=2)
    assert strategy.plan(4, TaskSlots(8))[0] == strategy


def test_workers_reject_a_single_host_if_planning_could_not() -> None:
    class Unplanned(AllReduce):
        def plan(self, workers: int, slots: TaskSlots) -> Any:
            return self, workers

    with pytest.raises(ConfigError, match="but 2 workers run on 1 of them"):
        fit(
            blobs(20),
            mlp(),
            DataSpec(features=("features",), label="label"),
            strategy=Unplanned("hierarchical"),
            workers=2,
        )
