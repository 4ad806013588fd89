"""The time that a fit spends on choosing an allreduce algorithm."""

from types import SimpleNamespace
from unittest import mock

import pytest

from sparkdl.distributed.reduce import reduction


@pytest.mark.parametrize(("hosts", "steps", "budget_s"), [("aa", 200, 0.01), ("aa", 10**6, 0.3), ("ab", 200, 0.3)])
def test_only_short_fits_on_one_host_cut_the_benchmark(hosts, steps, budget_s):
    context = SimpleNamespace(comm=SimpleNamespace(hosts=hosts), task=SimpleNamespace(total_steps=steps))
    with mock.patch.object(reduction, "AllReducer") as reducer:
        reduction.create_reducer("auto", context)
    reducer.assert_called_once_with(context.comm, budget_s=pytest.approx(budget_s), reproducible=True)
