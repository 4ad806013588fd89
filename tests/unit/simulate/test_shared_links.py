"""Test how the messages of ranks that start at different times compete for links."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl.comm.cost import COSTS, LinkCost
from sparkdl.simulate.cluster import ETHERNET, Cluster, ComputeTimeModel
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.simulate.run import simulate
from sparkdl.simulate.synchronous import SimulatedAllReduce

NBYTES = 4096
ONE_SECOND = LinkCost(alpha=0.0, beta=1 / NBYTES, gamma=0.0)  # per vector


def test_early_message_takes_bandwidth_from_a_late_pair() -> None:
    # Ranks 0 and 1 begin their second round at 1 s, when ranks 2 and 3 have half of their first message left. That half
    # arrives at half the rate, so they begin their own second round at 2 s instead of 1.5 s.
    allreduce = AllreduceSimulator("recursive_doubling", Cluster(4, ONE_SECOND), NBYTES)
    assert allreduce.simulate_finish_times(np.array([0, 0, 0.5, 0.5])) == pytest.approx([3, 3, 2.5, 2.5])


@pytest.mark.parametrize("name", ["recursive_doubling", "rabenseifner"])
def test_nearly_equal_starts_take_the_time_of_the_formula(name: str) -> None:
    ends = AllreduceSimulator(name, Cluster(16), 1 << 20).simulate_finish_times(1e-12 * np.arange(16))
    assert ends == pytest.approx(COSTS[name](16, 1 << 20, ETHERNET, 0), rel=1e-4)


def test_uneven_steps_slow_rabenseifner_but_not_the_ring() -> None:
    compute = ComputeTimeModel(1.0, "lognormal", cv=0.05)
    ring_s, butterfly_s = (
        simulate(SimulatedAllReduce(name), Cluster(8, ONE_SECOND), compute, NBYTES).throughput.step_s - 1
        for name in ("ring", "rabenseifner")
    )
    assert ring_s == pytest.approx(2 * 7 / 8, rel=0.1)
    assert butterfly_s > 1.15 * ring_s
