"""Test that butterfly allreduce results depend only on the number of ranks."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl.comm import Transport, allreduce
from sparkdl.comm.arena_allreduce import matches_recursive_doubling_sum_order
from sparkdl.comm.chooser import AllReducer
from sparkdl.comm.topology import RankPlacement
from tests.support.ranks import group, on_ranks

pytestmark = pytest.mark.usefixtures("one_core")

COUNT = 1001


def total(size: int, algorithm: str, cut: int, kind: str = "inproc") -> bytes:
    """The sum of random float32 vectors over `size` ranks, reduced in two pieces."""

    def work(transport: Transport) -> bytes:
        vec = np.random.default_rng(transport.rank).standard_normal(COUNT).astype(np.float32)
        for piece in (vec[:cut], vec[cut:]):
            allreduce(transport, piece, "sum", algorithm)
        return vec.tobytes()

    with group(kind, size) as transports:
        result = on_ranks(size, lambda rank: work(transports[rank]))
    assert len(set(result)) == 1
    return result[0]


@pytest.mark.parametrize("size", [2, 3, 4, 5, 6, 7, 8, 9, 16])
def test_butterfly_algorithms_are_bitwise_identical(size: int) -> None:
    sums = {total(size, "recursive_doubling", cut) for cut in (0, 500)}
    sums |= {total(size, "rabenseifner", cut) for cut in (1, 500, COUNT - 3)}
    assert len(sums) == 1


def test_ring_result_depends_on_bucket_boundaries() -> None:
    assert len({total(5, "ring", cut) for cut in (0, 500)}) == 2


@pytest.mark.parametrize("size", [2, 3, 4, 5, 6, 8])
def test_shared_memory_matches_recursive_doubling_bitwise(size: int) -> None:
    assert total(size, "shared", 500, "shm") == total(size, "recursive_doubling", 0)


@pytest.mark.parametrize("kind", ["inproc", "shm", "tcp"])
@pytest.mark.quick_sample
def test_reproducible_mode_selects_only_butterfly_algorithms(kind: str) -> None:
    def work(transport: Transport) -> set[str]:
        return {choice.algorithm for choice in AllReducer(transport, budget_s=0.05, reproducible=True).table}

    with group(kind, 3) as transports:
        tables = on_ranks(3, lambda rank: work(transports[rank]))
    assert tables[0] == tables[1] == tables[2] <= {"recursive_doubling", "rabenseifner", "shared"}


def test_butterfly_order_is_detected_from_the_host_layout() -> None:
    orders = {"aaa": True, "abc": True, "aabb": True, "abab": False, "aaab": False, "aabbcc": False, "aaaabbbb": True}
    assert {
        names: matches_recursive_doubling_sum_order(RankPlacement.from_host_names(names)) for names in orders
    } == orders
