"""Tests for collective schedules, their symbolic checker and their compiler."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import pairwise, product

import pytest

from sparkdl.comm.checker import ScheduleError, check_allreduce, run_symbolically
from sparkdl.comm.executor import MAX_IN_FLIGHT, OpCode, compile_schedule
from sparkdl.comm.schedules import ALLREDUCE, Recv, ScheduleStep, Send, tree_reduce
from sparkdl.comm.schedules.barrier import dissemination_schedule
from sparkdl.comm.schedules.base import RerootedSchedule, list_schedule_steps, restrict_schedule_to_ranks, split_range
from sparkdl.comm.schedules.chain import chain_broadcast, chain_reduce
from sparkdl.comm.schedules.halving import rabenseifner_schedule
from sparkdl.comm.schedules.hierarchical import HierarchicalSchedule
from sparkdl.comm.schedules.ring import RingAllgather, RingReduceScatter
from sparkdl.comm.schedules.tree import tree_broadcast
from sparkdl.comm.topology import RankPlacement
from sparkdl.core.ring_allreduce import chunk_bounds, ring_schedule
from tests.support.case_groups import within
from tests.support.collectives import check_allgather, check_broadcast, check_reduce, check_reduce_scatter

by_name = pytest.mark.parametrize("name", ALLREDUCE)
# All small sizes, then the neighbors of powers of two and some sizes between them.
SIZES = [*range(1, 21), 24, 31, 32, 33, 47, 63, 64]


def bytes_sent(schedule, rank, size, count, segment=1):
    return sum(
        s.stop - s.start for step in list_schedule_steps(schedule, rank, size, count, segment) for s in step.sends
    )


# ---- what the schedules do


@pytest.mark.long
@by_name
def test_allreduce_is_correct_for_up_to_64_ranks(name):
    for size in SIZES:
        check_allreduce(ALLREDUCE[name], size, size + 1, 1 + size // 8)


@by_name
@within("size", [1, 2, 3, 4, 5, 6, 7, 8, 13])
@pytest.mark.quick_sample
def test_allreduce_is_correct_for_edge_case_lengths(name, size):
    for count, segment in product({0, 1, size - 1, size, size + 1, 64}, (7, 300)):
        check_allreduce(ALLREDUCE[name], size, count, segment)
    check_allreduce(ALLREDUCE[name], size, 1000, 7 if size <= 3 else 300)
    check_allreduce(ALLREDUCE[name], size, 10**8, 1 << 22)


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
def test_rooted_and_scattered_collectives_for_up_to_64_ranks(size):
    count, root = 2 * size + 1, size * 5 // 7
    for schedule in (tree_reduce, chain_reduce):
        check_reduce(RerootedSchedule(schedule, root), size, count, size, root)
    for schedule in (tree_broadcast, chain_broadcast):
        check_broadcast(RerootedSchedule(schedule, root), size, count, size, root)
    rng = random.Random(size)
    for bounds in (None, (0, *sorted(rng.choices(range(count + 1), k=size - 1)), count)):
        check_reduce_scatter(RingReduceScatter(bounds), size, count, 1, bounds)
        check_allgather(RingAllgather(bounds), size, count, 1, bounds)


@pytest.mark.parametrize("size", [*range(1, 14), 16, 17])
def test_hierarchical_allreduce_is_correct_for_any_host_layout(size):
    rng = random.Random(size)
    for count_hosts in {1, 2, 3, size}:
        hosts = RankPlacement.from_host_names([rng.randrange(count_hosts) for _ in range(size)])
        for leaders in {1, hosts.max_leaders_per_host}:
            for between in (rabenseifner_schedule, ring_schedule):
                check_allreduce(HierarchicalSchedule(hosts, leaders, between), size, size + 3, 1)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 13, 64])
def test_barrier_depends_on_every_rank(size):
    run_symbolically(dissemination_schedule, size, 2, 1)
    # Track which ranks each rank has heard from, directly or indirectly.
    known = [{rank} for rank in range(size)]
    plans = [list_schedule_steps(dissemination_schedule, rank, size, 2, 1) for rank in range(size)]
    for steps in zip(*plans, strict=True):
        known = [known[rank] | known[step.recvs[0].peer] for rank, step in enumerate(steps)]
    assert known == [set(range(size))] * size


@pytest.mark.parametrize("size", [2, 3, 5, 8])
def test_bytes_sent_match_the_formulas(size):
    count = 840 * size
    for rank in range(size):
        assert bytes_sent(ring_schedule, rank, size, count) == 2 * (size - 1) * count // size
        assert bytes_sent(ALLREDUCE["segmented_ring"], rank, size, count, 100) == 2 * (size - 1) * count // size
    for name, messages in (("star", 2 * (size - 1)), ("tree", 2 * (size - 1)), ("chain", 2 * (size - 1))):
        total = sum(bytes_sent(ALLREDUCE[name], rank, size, count, 100) for rank in range(size))
        assert total == messages * count
    if size == 8:
        assert {bytes_sent(rabenseifner_schedule, rank, 8, count) for rank in range(8)} == {2 * 7 * count // 8}
        assert {bytes_sent(ALLREDUCE["recursive_doubling"], rank, 8, count) for rank in range(8)} == {3 * count}


@pytest.mark.parametrize("leaders", [1, 3])
def test_hierarchical_crosses_between_hosts_once_per_host(leaders):
    hosts = RankPlacement.from_host_names("abcdabcdabcd")
    schedule, count = HierarchicalSchedule(hosts, leaders), 1200
    assert schedule.hosts.ranks_by_host == ((0, 4, 8), (1, 5, 9), (2, 6, 10), (3, 7, 11))
    for host in hosts.ranks_by_host:
        crossing = [
            s.stop - s.start
            for rank in host
            for step in list_schedule_steps(schedule, rank, 12, count, 1)
            for s in step.sends
            if s.peer not in host
        ]
        assert sum(crossing) == 2 * 3 * count // 4


def test_hosts_groups_ranks_by_name():
    hosts = RankPlacement.from_host_names(["x", "y", "x", "x", "y"])
    assert hosts.ranks_by_host == ((0, 2, 3), (1, 4))
    assert (hosts.max_leaders_per_host, hosts.is_hierarchical, hosts.get_colocated_ranks(4)) == (2, True, (1, 4))
    assert hosts == RankPlacement.from_host_names([7, 3, 7, 7, 3])
    assert not RankPlacement.from_host_names("xxx").is_hierarchical
    assert not RankPlacement.from_host_names("xyz").is_hierarchical
    with pytest.raises(ValueError, match=r"between 1 and 2, .* got 3"):
        HierarchicalSchedule(hosts, 3)
    with pytest.raises(ValueError, match="must describe all 4 ranks; got 5"):
        list(HierarchicalSchedule(hosts)(0, 4, 10, 1))


@pytest.mark.parametrize("count", [0, 1, 5, 12, 1025])
@pytest.mark.parametrize("size", [1, 3, 4, 7])
def test_chunks_and_segments_cover_the_vector_evenly(count, size):
    chunks = [b - a for a, b in pairwise(chunk_bounds(count, size))]
    assert sum(chunks) == count
    assert max(chunks) - min(chunks) <= 1
    parts = split_range(10, 10 + count, size)
    assert [a for a, _ in parts] + [10 + count] == [10] + [b for _, b in parts]
    assert len(parts) == -(-count // size)
    assert all(0 < b - a <= size for a, b in parts)


# ---- invalid schedules


def both(first: tuple[ScheduleStep, ...], second: tuple[ScheduleStep, ...]):
    """A schedule for two ranks, given step by step."""
    return lambda rank, size, count, segment: iter((first, second)[rank])


WRONG = {
    "stuck: rank 0, step 0, has 1 sends .*rank 1, step 0, has 1 sends": both(
        (ScheduleStep((Send(1, 0, 4),)), ScheduleStep(recvs=(Recv(1, 0, 4, "merge"),))),
        (ScheduleStep((Send(0, 0, 4),)), ScheduleStep(recvs=(Recv(0, 0, 4, "merge"),))),
    ),
    "1 ranks are stuck: rank 1, step 0, waits for rank 0": both((), (ScheduleStep(recvs=(Recv(0, 0, 4),)),)),
    "1 ranks are stuck: rank 0, step 0, has 1 sends that nobody receives": both((ScheduleStep((Send(1, 0, 4),)),), ()),
    "stop=3.* is received by rank 1": both((ScheduleStep((Send(1, 0, 3),)),), (ScheduleStep(recvs=(Recv(0, 0, 4),)),)),
    "overlaps another slice": both(
        (ScheduleStep((Send(1, 0, 3),), (Recv(1, 2, 4, "reduce"),)),),
        (ScheduleStep((Send(0, 2, 4),), (Recv(0, 0, 3, "merge"),)),),
    ),
    "rank 0, step 0: the message Send.peer=0.* another rank below 2": both((ScheduleStep((Send(0, 0, 4),)),), ()),
    "rank 0, step 0: .*stop=5.* range within .* 4 elements": both((ScheduleStep((Send(1, 1, 5),)),), ()),
    "rank 1, step 1: .* bit mask 1 is added twice": both(
        (ScheduleStep((Send(1, 0, 4),)), ScheduleStep((Send(1, 0, 4),))),
        (ScheduleStep(recvs=(Recv(0, 0, 4, "reduce"),)),) * 2,
    ),
    # Nothing is sent at all; only one side gets the sum.
    "elements .0, 4. must .* end as": both((), ()),
    "elements .0, 4. must .* end as .*ranks=1,": both(
        (ScheduleStep((Send(1, 0, 4),)),), (ScheduleStep(recvs=(Recv(0, 0, 4, "reduce"),)),)
    ),
}


@pytest.mark.parametrize("message", WRONG)
def test_checker_rejects_invalid_schedules(message):
    with pytest.raises(ScheduleError, match=message):
        check_allreduce(WRONG[message], 2, 4, 1)


def test_checker_detects_different_summation_orders():
    def three(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
        # Rank 1 sums 1 + (2) then 0; rank 0 sums 0 + 1 then 2: the same ranks, another form.
        def hop(source: int, target: int, how: str) -> Iterator[ScheduleStep]:
            if rank == source:
                yield ScheduleStep((Send(target, 0, count),))
            if rank == target:
                yield ScheduleStep(recvs=(Recv(source, 0, count, how),))

        yield from hop(1, 0, "reduce")
        yield from hop(2, 1, "reduce")
        yield from hop(2, 0, "reduce")
        yield from hop(0, 2, "copy")

    values, _ = run_symbolically(three, 3, 1, 1)
    assert [terms[0].ranks for terms in values] == [7, 6, 7]
    with pytest.raises(ScheduleError, match="end as"):
        check_allreduce(three, 3, 1, 1)


def test_merge_gives_partners_the_same_operand_order_unlike_reduce():
    exchange = both(
        (ScheduleStep((Send(1, 0, 1),), (Recv(1, 0, 1, "merge"),)),),
        (ScheduleStep((Send(0, 0, 1),), (Recv(0, 0, 1, "merge"),)),),
    )
    check_allreduce(exchange, 2, 1, 1)
    spare = both(  # each adds the partner's element to its own
        (ScheduleStep((Send(1, 0, 1),), (Recv(1, 1, 2, "reduce"),)),),
        (ScheduleStep((Send(0, 0, 1),), (Recv(0, 1, 2, "reduce"),)),),
    )
    (mine, theirs), _ = run_symbolically(spare, 2, 2, 1)
    assert mine[1].ranks == theirs[1].ranks == 3
    assert mine[1].form != theirs[1].form


def test_checker_rejects_wrong_results():
    nothing = both((), ())
    with pytest.raises(ScheduleError, match="need all 2 contributions; got the rank mask 10"):
        check_reduce(nothing, 2, 4, 1, root=1)
    with pytest.raises(ScheduleError, match="need all 2 contributions; got the rank mask 1"):
        check_reduce_scatter(nothing, 2, 4, 1)
    with pytest.raises(ScheduleError, match="should be rank 0's"):
        check_broadcast(nothing, 2, 4, 1)
    with pytest.raises(ScheduleError, match=r"rank 1: \[0, 3\) should be rank 0's"):
        check_allgather(nothing, 2, 4, 1, (0, 3, 4))


def test_checker_detects_cyclic_waits():
    # Rank 0 waits for rank 1, which waits for rank 2, which is blocked sending to rank 0.
    def knot(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
        if rank == 0:
            yield ScheduleStep(recvs=(Recv(1, 0, 1), Recv(2, 1, 2)))
        elif rank == 1:
            yield ScheduleStep(recvs=(Recv(2, 0, 1),))
            yield ScheduleStep((Send(0, 0, 1),))
        else:
            yield ScheduleStep((Send(0, 0, 1),))
            yield ScheduleStep((Send(1, 0, 1),))

    with pytest.raises(ScheduleError, match="3 ranks are stuck: rank 0, step 0, waits for rank 1"):
        run_symbolically(knot, 3, 2, 1)


# ---- what the compiler does


@by_name
@pytest.mark.parametrize("size", [2, 3, 6, 8])
def test_sends_are_awaited_once_and_before_their_data_is_overwritten(name, size):
    for rank in range(size):
        program = compile_schedule(ALLREDUCE[name], rank, size, 500, 20)
        underway, sends = {}, 0
        for act, _, start, stop, extra in program.instructions:
            if act is OpCode.SEND:
                underway[sends] = start, stop
                sends += 1
            elif act is OpCode.WAIT:
                del underway[extra]
            elif act is OpCode.STAGE:
                assert extra + stop - start <= program.scratch
            else:
                assert not any(a < stop and start < b for a, b in underway.values())
            assert len(underway) <= MAX_IN_FLIGHT + size
        assert not underway


def test_the_ring_waits_only_where_it_must():
    program = compile_schedule(ring_schedule, 0, 4, 400, 1)
    acts = [i.act.value for i in program.instructions]
    # Six turns; the reduce-scatter's sends are finished when the allgather overwrites their chunks, or at the end.
    assert acts[:6] == ["send", "reduce"] * 3
    assert acts.count("wait") == 6
    assert compile_schedule(ring_schedule, 0, 4, 400, 1) is program


def test_group_schedule_uses_global_ranks():
    steps = list(restrict_schedule_to_ranks([5, 2, 9], ring_schedule, 2, 30, 1))
    assert {s.peer for step in steps for s in step.sends} == {9}
    assert {r.peer for step in steps for r in step.recvs} == {5}
    assert not list(restrict_schedule_to_ranks([5, 2, 9], ring_schedule, 3, 30, 1))
