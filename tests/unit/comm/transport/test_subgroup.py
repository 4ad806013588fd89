"""Collectives, errors and shared memory in subgroups."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from sparkdl.comm import CommError, MeteredTransport, Transport, allreduce, broadcast, in_process_group
from sparkdl.comm.arena_allreduce import allocate_allreduce_vector, group_ranks_by_shared_memory
from sparkdl.comm.transport.subgroup import Subgroup
from tests.support.ranks import group, run

RANKS = (4, 1, 3)


def test_collectives_work_on_a_reordered_subset_of_ranks() -> None:
    def work(t: Transport) -> tuple[list[float], list[float], int | None]:
        own = Subgroup(t, RANKS)
        assert (own.size, RANKS[own.rank]) == (3, t.rank)
        vec, given = np.array([float(t.rank), 1.0]), np.array([float(t.rank)])
        allreduce(own, vec)
        broadcast(own, given, root=1)
        if own.rank:
            own.isend(0, 0, np.zeros(1)).wait()
            return vec.tolist(), given.tolist(), None
        first = own.wait_any([2])
        for peer in (2, 1):
            own.recv(peer, 0, np.empty(1))
        return vec.tolist(), given.tolist(), first

    whole = in_process_group(5)
    with ThreadPoolExecutor(3) as pool:
        found = list(pool.map(work, [whole[rank] for rank in RANKS]))
    assert [f[:2] for f in found] == [([8.0, 3.0], [1.0])] * 3
    assert found[0][2] == 2


def test_errors_use_the_parent_rank_numbers() -> None:
    whole = in_process_group(5)
    first, second = Subgroup(whole[1], (1, 3)), Subgroup(whole[3], (1, 3))
    second.abort("had enough")
    with pytest.raises(CommError, match="rank 3 failed: had enough") as caught:
        first.recv(1, 0, np.empty(1))
    assert caught.value.culprit == 3


def sums(t: Transport) -> list[bytes]:
    """Sums of vectors on both sides of what counts as short, one of them in memory that all can read."""
    found = []
    for count in (3, 1000, 200_000):
        own = np.random.default_rng((count, t.rank)).standard_normal(count)
        common = allocate_allreduce_vector(t, count, np.dtype(np.float64))
        common[:] = own
        for vec in (own, common):
            allreduce(t, vec, algorithm="shared")
            found.append(vec.tobytes())
    return found


def test_groups_on_one_host_reduce_in_shared_memory() -> None:
    """With the bits of a whole group, without a message, and side by side with other groups and the whole."""
    groups = ((4, 1, 3), (0, 2))

    def work(t: Transport) -> tuple[list[bytes], int, list[bytes]]:
        own = MeteredTransport(Subgroup(t, next(ranks for ranks in groups if t.rank in ranks)))
        layout = group_ranks_by_shared_memory(own)
        assert layout.ranks_by_host == (tuple(range(own.size)),)
        before = own.sent_bytes
        first = sums(own)
        sent = own.sent_bytes - before
        whole = sums(t)
        assert sums(own) == first
        return first, sent, whole

    with group("shm", 5) as ranks:
        found = run(ranks, work)
    expected = {}
    for size in (2, 3, 5):
        with group("shm", size) as ranks:
            expected[size] = run(ranks, sums)[0]
    for rank, (own, sent, whole) in enumerate(found):
        assert own == expected[2 if rank in groups[1] else 3]
        assert whole == expected[5]
        assert sent < 1000  # to agree on the common memory of `allocate_shared_zeros`


def test_mismatch_errors_use_the_parent_rank_numbers() -> None:
    def work(t: Transport) -> str:
        own = Subgroup(t, (3, 1))
        try:
            with t:
                allreduce(own, np.zeros(10), algorithm="shared")
                allreduce(own, np.zeros(10 + t.rank), algorithm="shared")
        except CommError as error:
            return str(error)
        return ""

    with group("shm", 4) as ranks:
        told = run([ranks[1], ranks[3]], work)
    assert any("rank 1 expects message" in text and "rank 3 sent message" in text for text in told), told
