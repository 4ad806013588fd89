"""Allreduce in shared memory: exact results, reduction order, several hosts, and mismatched or absent ranks."""

from __future__ import annotations

import threading
import time

import numpy as np
import pytest

from sparkdl.comm import CommError, allreduce, barrier, broadcast
from sparkdl.comm import arena_allreduce as shared_module
from sparkdl.comm import rendezvous as rendezvous_module
from sparkdl.comm.arena_allreduce import (
    SharedMemoryAllreduce,
    allocate_allreduce_vector,
    group_ranks_by_shared_memory,
    is_small_vector,
)
from sparkdl.comm.chooser import AlgorithmChoice, AllReducer
from sparkdl.comm.transport import memory_sharing as sharing_module
from sparkdl.comm.transport.arena import COPIED
from sparkdl.comm.transport.errors import MessageMismatch, OperationTimeout, PeerLost
from tests.contract.rotation import in_rotation
from tests.support.collectives import shared_memory_allreduce
from tests.support.ranks import group, held, nothing_kept, run

DTYPES = ("float64", "float32", "float16", "int64", "int32", "int16", "int8", "uint8")
MIB = 1 << 20


@pytest.fixture
def small_slots(monkeypatch):
    """Slots of one page, so that a few thousand numbers take many turns; what is longer does not count as short."""
    monkeypatch.setattr(shared_module, "SHORT_BYTES", 4096)
    monkeypatch.setattr(shared_module, "MAX_SLOT_BYTES", 4096)
    monkeypatch.setattr(shared_module, "MIN_SLOT_BYTES", 4096)


def inputs(size, count, dtype, seed=0):
    """Numbers of both signs, by rank; few enough bits that integers do not overflow in the sum of nine."""
    numbers = np.random.default_rng((seed, count)).standard_normal((size, count))
    return numbers.astype(dtype) if np.dtype(dtype).kind == "f" else (3 * numbers).round().clip(0, 9).astype(dtype)


def in_order(rows, op):
    """What a butterfly's order of addition gives, to the bit; float16 is added in float32 and rounded at the end."""
    if op == "max":
        return np.max(rows, axis=0)
    wide = rows.astype(np.float32) if rows.dtype == np.float16 else rows
    terms = list(wide)
    pairs = len(terms) - 2 ** int(np.log2(len(terms)))
    terms = [terms[2 * i] + terms[2 * i + 1] for i in range(pairs)] + terms[2 * pairs :]
    while len(terms) > 1:
        terms = [(a + b).astype(wide.dtype) for a, b in zip(terms[::2], terms[1::2], strict=True)]
    return terms[0].astype(rows.dtype)


@pytest.mark.parametrize(
    "size", [1, 2, 3, 4, 5, 7, *(pytest.param(size, marks=pytest.mark.long) for size in (6, 8, 9))]
)
@pytest.mark.quick_sample
def test_result_is_exact_for_every_dtype_op_and_length(size, small_slots):
    cases = [
        (inputs(size, count, dtype), op)
        for count in sorted({0, 1, size - 1, size, size + 1, 1000, 20_000})
        for dtype in (DTYPES if count < 20_000 else ("float32",))
        for op in ("sum", "max")
    ]
    results = [in_order(rows, op).tobytes() for rows, op in cases]

    def work(t):
        for (rows, op), expected in zip(cases, results, strict=True):
            vec = rows[t.rank].copy()
            shared_memory_allreduce(t, vec, op)
            assert vec.tobytes() == expected, (rows.dtype, rows.shape, op)

    with group("shm", size) as ranks:
        run(ranks, work)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_short_and_long_vectors_use_the_same_reduction_order(size):
    """In slots of the usual size, on both sides of what counts as short."""
    limit = next(count for count in range(1, MIB) if not is_small_vector(size, 8 * count))
    for count in (limit - 1, limit):
        rows = inputs(size, count, "float64")

        def work(t, rows=rows):
            vec = rows[t.rank].copy()
            shared_memory_allreduce(t, vec)
            return vec.tobytes()

        with group("shm", size) as ranks:
            assert set(run(ranks, work)) == {in_order(rows, "sum").tobytes()}


@pytest.mark.long
@pytest.mark.parametrize(("size", "dtype"), [(2, "float16"), (3, "float32")])
def test_vector_larger_than_the_buffers_is_reduced(size, dtype):
    count = 16 * MIB // np.dtype(dtype).itemsize

    def sawtooth(offset):
        return np.tile((np.arange(101) + offset).astype(dtype), count // 101 + 1)[:count]

    def work(t):
        vec = sawtooth(t.rank)
        shared_memory_allreduce(t, vec, "mean")
        assert np.array_equal(vec, sawtooth((size - 1) / 2))

    with group("shm", size) as ranks:
        run(ranks, work)


def test_consecutive_allreduces_do_not_overwrite_each_other(small_slots):
    """Slots are used again by the next operation while the slowest rank may still read them."""
    rng = np.random.default_rng(3)
    counts = rng.choice([1, 7, 300, 1024, 5000, 9000], 60).tolist()

    def work(t):
        for i, count in enumerate(counts):
            vec = np.full(count, 10.0**t.rank + i)
            shared_memory_allreduce(t, vec)
            if i % 7 == t.rank:
                time.sleep(0.002)
            assert (vec == 1111 + 4 * i).all()

    with group("shm", 4) as ranks:
        run(ranks, work)


@in_rotation(size=[1, 2, 3, 4, 7], op=["sum", "max"])
def test_shared_vectors_are_reduced_in_place(size, op, small_slots):
    def work(t):
        reducer = AllReducer(t, table=[AlgorithmChoice(1 << 62, "star", 1 << 19)])
        whole = reducer.allocate_shared_zeros(30_001, np.float32)
        assert not whole.any()
        arena = t.arena
        for count in (0, 1, 100, 9000, 30_000):
            vec = whole[1 : 1 + count]
            assert not count or arena.locate_shared_vector(vec) == ((0, 4) if size > 1 else (-1, 0))
            rows = inputs(size, count, "float32")
            vec[:] = rows[t.rank]
            reducer.allreduce(vec, op)
            if count > 9000 and size > 1:  # shorter ones go through the star
                assert vec.tobytes() == in_order(rows, op).tobytes()
            np.testing.assert_allclose(vec, in_order(rows, op), rtol=1e-4, atol=1e-5)
            vec[:] = -1  # nobody reads it any more

    with group("shm", size) as ranks:
        run(ranks, work)


@pytest.mark.parametrize("dtype", ["float16", "int32"])
def test_shared_and_private_vectors_can_be_mixed(dtype, small_slots):
    rows = inputs(4, 20_000, dtype)

    def work(t):
        vec = allocate_allreduce_vector(t, 20_000, np.dtype(dtype))
        vec[:] = rows[t.rank]
        mine = vec if t.rank % 2 else rows[t.rank].copy()
        shared_memory_allreduce(t, mine)
        assert mine.tobytes() == in_order(rows, "sum").tobytes()
        assert t.rank % 2 or vec.tobytes() == rows[t.rank].tobytes()

    with group("shm", 4) as ranks:
        run(ranks, work)


@pytest.mark.parametrize("kind", ["inproc", "tcp"])
def test_zeros_falls_back_to_private_memory(kind):
    def work(t):
        vec = AllReducer(t, algorithm="ring").allocate_shared_zeros(1000)
        assert (vec.dtype, vec.shape, vec.any()) == (np.float32, (1000,), False)
        vec += t.rank
        shared_memory_allreduce(t, vec)
        assert (vec == 3).all()

    with group(kind, 3) as ranks:
        run(ranks, work)


@pytest.mark.parametrize("layout", ["aabb", "abab", "aaab", "abbc", "aaabb", "abc"])
@pytest.mark.quick_sample
def test_allreduce_spans_several_hosts(layout, monkeypatch, small_slots):
    """Each host in its own memory, messages between them."""
    hosts = iter(layout)  # in whatever order the ranks come
    monkeypatch.setattr(rendezvous_module, "get_host_and_container_id", lambda: next(hosts))
    monkeypatch.setattr(rendezvous_module, "_reject_loopback_across_hosts", lambda rank, cards: None)
    size = len(layout)

    def work(t):
        members = group_ranks_by_shared_memory(t).ranks_by_host
        assert sorted(map(len, members)) == sorted(layout.count(host) for host in set(layout))
        assert len({t.hosts[rank] for rank in group_ranks_by_shared_memory(t).get_colocated_ranks(t.rank)}) == 1
        common = allocate_allreduce_vector(t, 4000, np.dtype(np.float64))
        for count in (0, 1, size - 1, size, 1000, 4000):
            for vec in (np.zeros(count), common[:count]):
                vec[:] = np.arange(count) % 97 + t.rank
                shared_memory_allreduce(t, vec, "mean")
                np.testing.assert_array_equal(vec, np.arange(count) % 97 + (size - 1) / 2)
            vec = np.arange(count) % 97 + t.rank
            allreduce(t, vec, "max", SharedMemoryAllreduce())
            np.testing.assert_array_equal(vec, np.arange(count) % 97 + size - 1)

    with group("shm", size) as ranks:
        run(ranks, work)


def test_allreduce_falls_back_to_messages_if_mapping_fails(monkeypatch):
    monkeypatch.setattr(sharing_module, "_map_peer_file", lambda *_: None)

    def work(t):
        assert group_ranks_by_shared_memory(t).ranks_by_host == ((0,), (1,), (2,))
        vec = np.full(1000, t.rank + 1.0)
        shared_memory_allreduce(t, vec)
        assert (vec == 6).all()

    with group("shm", 3) as ranks:
        run(ranks, work)


@pytest.mark.parametrize("memfd", [True, False])
def test_shared_zeros_are_visible_to_all_ranks_and_leave_no_file(memfd, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    if not memfd:
        monkeypatch.setattr("sparkdl.comm.transport._memfd.memfd_create", None)
    with group("inproc", 3) as ranks:
        views = run(ranks, lambda t: sharing_module.shared_zeros(t, 10_000))
    views[1][-1] = 7
    assert [view.tolist() for view in views] == [[0] * 9999 + [7]] * 3
    assert not list(tmp_path.iterdir())


# ---- mismatched or absent ranks


def outcomes(ranks, work):
    def live(t):
        try:
            with t:
                return work(t)
        except Exception as error:
            return error

    return run(ranks, live)


@pytest.mark.parametrize("kwargs", [{"tag": 5}, {}], ids=["tag", "length"])
def test_mismatch_error_names_both_operations(kwargs):
    def work(t):
        shared_memory_allreduce(t, np.zeros(10, np.float32))
        shared_memory_allreduce(
            t, np.zeros(300 if kwargs or t.rank != 2 else 299, np.float32), **kwargs if t.rank == 2 else {}
        )

    with group("shm", 3) as ranks:
        results = outcomes(ranks, work)
    assert all(isinstance(result, CommError) for result in results)
    told = [str(result) for result in results if isinstance(result, MessageMismatch)]
    odd = "(tag 5, float32 x 300)" if kwargs else "(tag 0, float32 x 299)"
    assert any("(tag 0, float32 x 300)" in text and odd in text and "rank 2" in text for text in told), results


@pytest.mark.parametrize("astray", [0, 1])
@pytest.mark.parametrize("sends", [True, False])
@pytest.mark.quick_sample
def test_mixing_messages_with_a_shared_collective_is_a_mismatch(astray, sends):
    def work(t):
        vec = np.zeros(MIB)  # more than a ring holds
        shared_memory_allreduce(t, vec)
        if t.rank == astray:
            broadcast(t, vec, root=astray if sends else 1 - astray, tag=7)
        shared_memory_allreduce(t, vec)

    with group("shm", 2) as ranks:
        results = outcomes(ranks, work)
    assert all(isinstance(result, CommError) for result in results)
    assert any(isinstance(result, MessageMismatch) for result in results)


def test_pending_send_is_not_a_mismatch():
    """What one rank has sent before an operation may be longer than the ring, and asked for late."""
    much = np.arange(8 * MIB // 8)

    def work(t):
        out = np.zeros_like(much)
        if t.rank == 0:
            pending = t.isend(1, 3, much)
        else:
            time.sleep(0.2)
            t.recv(0, 3, out)
            assert (out == much).all()
        vec = np.full(100_000, t.rank + 1.0)
        shared_memory_allreduce(t, vec)
        assert (vec == 3).all()
        if t.rank == 0:
            pending.wait()

    with group("shm", 2) as ranks:
        run(ranks, work)


def test_peer_that_finishes_between_two_polls_is_not_a_mismatch(monkeypatch):
    """Rank 1 is through with the operation, and has sent the next message, when rank 0 looks where it is."""

    def work(t):
        shared_memory_allreduce(t, np.zeros(10))
        if t.rank == 0:
            t.arena.mark_stage_done(COPIED, t.arena.round)
            look = t._local_channels[1].peek_unexpected_message
            monkeypatch.setattr(
                t._local_channels[1], "peek_unexpected_message", lambda: (go.set(), gone.wait(100), look())[2]
            )
            t.arena.wait_for_stage(COPIED, t.arena.round, 0, np.zeros(1))
            t.recv(1, 0, np.zeros(1))
        else:
            go.wait(100)
            t.arena.mark_stage_done(COPIED, t.arena.round)
            t.isend(0, 0, np.zeros(1)).wait()
            gone.set()

    go, gone = threading.Event(), threading.Event()
    with group("shm", 2) as ranks:
        run(ranks, work)


@pytest.mark.long
def test_allreduce_times_out_if_a_live_rank_never_joins():
    come = threading.Event()

    def work(t):
        shared_memory_allreduce(t, np.zeros(10))
        if t.rank == 2:
            come.wait(100)
            return
        try:
            shared_memory_allreduce(t, np.zeros(50_000))
        finally:
            come.set()

    with group("shm", 3, operation_timeout_s=2.0) as ranks:
        results = outcomes(ranks, work)
    errors = [result for result in results[:2] if isinstance(result, OperationTimeout)]
    assert any("share with rank 2 (tag 0, float64 x 50000)" in str(error) for error in errors)


def test_allreduce_fails_if_a_rank_has_closed():
    def work(t):
        vec = np.ones(10_000)
        shared_memory_allreduce(t, vec)
        if t.rank != 1:
            shared_memory_allreduce(t, vec)

    with group("shm", 3) as ranks:
        results = outcomes(ranks, work)
    assert results[1] is None
    for result in (results[0], results[2]):
        assert isinstance(result, CommError)
        assert result.culprit == 1
    assert any(isinstance(result, PeerLost) for result in results)


@pytest.mark.long
@pytest.mark.parametrize("how", ["close", "abort", "error"])
def test_nothing_leaks(how):
    with group("shm", 3):
        pass
    with nothing_kept() as before, group("shm", 3, operation_timeout_s=2.0 if how == "error" else 600.0) as ranks:
        run(ranks, lambda t: shared_memory_allreduce(t, np.zeros(100_000)))
        run(ranks, barrier)
        assert held()[2] == before[2] + 6 + 3  # three pairs, and one arena, mapped by each end
        run(ranks, lambda t: shared_memory_allreduce(t, allocate_allreduce_vector(t, 100_000, np.dtype(np.float64))))
        assert held()[2] == before[2] + 6 + 3 + 3
        if how == "error":
            with pytest.raises(OperationTimeout):
                shared_memory_allreduce(ranks[0], np.zeros(100_000))
        elif how == "abort":
            ranks[1].abort("test")


def test_allreduce_on_a_closed_transport_raises():
    with group("shm", 2) as ranks:
        run(ranks, lambda t: shared_memory_allreduce(t, np.zeros(10)))
        ranks[0].close()
        for count in (10, 1_000_000):
            with pytest.raises(CommError, match="rank 0: the transport is closed"):
                shared_memory_allreduce(ranks[0], np.zeros(count))
