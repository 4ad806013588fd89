"""Algorithms that need several hosts are refused before anything is launched."""

from __future__ import annotations

from typing import Any

import pytest

from sparkdl.api import fit
from sparkdl.backends import Slots
from sparkdl.data import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.strategies import AllReduce, ModelAveraging
from tests.support.reference import blobs, mlp


@pytest.mark.parametrize("mode", [AllReduce, ModelAveraging])
@pytest.mark.parametrize("algorithm", ["hierarchical", "hierarchical_sliced"])
def test_a_hierarchy_needs_several_hosts(mode: Any, algorithm: str) -> None:
    strategy = mode(algorithm=algorithm)
    with pytest.raises(ConfigError, match=rf'"{algorithm}" .* several hosts.* but all workers run on one host. Take'):
        fit(blobs(20), mlp(), DataSpec(features=("features",), label="label"), strategy=strategy, workers=2)
    assert strategy.plan(4, Slots(8))[0] == strategy


def test_where_the_hosts_are_known_too_late_the_workers_say_so() -> None:
    class Unplanned(AllReduce):
        def plan(self, workers: int, slots: Slots) -> Any:
            return self, workers

    with pytest.raises(ConfigError, match="but 2 workers run on 1 of them"):
        fit(
            blobs(20),
            mlp(),
            DataSpec(features=("features",), label="label"),
            strategy=Unplanned("hierarchical"),
            workers=2,
        )
