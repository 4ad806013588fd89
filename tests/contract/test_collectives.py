"""Test every collective on every transport: exact values, identical results and error propagation."""

from __future__ import annotations

import functools
import threading
import time

import numpy as np
import pytest

from sparkdl.comm import CommError, in_process_group
from sparkdl.comm.collectives import (
    ALLREDUCE_ALGORITHMS,
    allgather,
    allgatherv,
    allreduce,
    alltoallv,
    barrier,
    broadcast,
    reduce,
    reduce_scatter,
)
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.comm.schedules.hierarchical import HierarchicalSchedule
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.errors import MessageMismatch
from sparkdl.core.ring_allreduce import chunk_bounds
from tests.catalogue import COLLECTIVES
from tests.contract.rotation import in_rotation
from tests.support.case_groups import within
from tests.support.ranks import SOON_S, group
from tests.support.ranks import run as on_threads

pytestmark = pytest.mark.usefixtures("one_core")

SIZES = (1, 2, 3, 4, 5, 7, 8, *(pytest.param(size, marks=pytest.mark.long) for size in (6, 9, 16)))
DTYPES = ("float64", "float32", "float16", "int64", "int32")

by_size = pytest.mark.parametrize("size", SIZES)
by_kind = pytest.mark.parametrize("kind", ["inproc", "tcp", "shm"])


def run(size, work, kind="inproc", **settings):
    """Run `work(transport)` on each rank and return the results or exceptions."""

    def live(t):
        try:
            with t:
                return work(t)
        except Exception as error:
            return error

    with group(kind, size, **settings) as transports:
        return on_threads(transports, live)


def run_or_raise(size, work, kind="inproc"):
    results = run(size, work, kind)
    errors = [result for result in results if isinstance(result, Exception)]
    for error in sorted(
        errors, key=lambda e: isinstance(e, CommError)
    ):  # raise the root cause, not a follow-on CommError
        raise error
    return results


def lengths(size):
    longest = 4000 if size <= 3 else 60 * size + 1  # the cost grows with ranks times segments
    return sorted({0, 1, size - 1, size, size + 1, 64, longest})


def values(rank, size, count, dtype):
    """Build a rank's input, such that element i sums to size * (i mod m) + size (size - 1) / 2."""
    i = np.arange(count)
    return (i % modulus(dtype) + (rank - i) % size).astype(dtype)


def modulus(dtype):
    return 31 if dtype == "float16" else 997  # float16 represents integers exactly up to 2048


@functools.cache
def expected(op, size, count, dtype):
    base = np.arange(count) % modulus(dtype)
    if op == "max":
        return (base + size - 1).astype(dtype)
    return ((size * base + size * (size - 1) / 2) / (size if op == "mean" else 1)).astype(dtype)


# ---- allreduce


@by_size
@within("name", COLLECTIVES)
def test_allreduce_is_exact(size, name):
    def work(t):
        for count in lengths(size):
            vec = values(t.rank, size, count, "float64")
            allreduce(t, vec, "sum", name, segment_bytes=8 * 50)
            np.testing.assert_array_equal(vec, expected("sum", size, count, "float64"))

    run_or_raise(size, work)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    ("op", "dtype"), [(op, d) for op in ("sum", "mean", "max") for d in DTYPES if op != "mean" or d.startswith("float")]
)
def test_allreduce_supports_all_dtypes_and_reductions(size, op, dtype):
    def work(t):
        for name in COLLECTIVES:
            vec = values(t.rank, size, 333, dtype)
            allreduce(t, vec, op, name, segment_bytes=100)
            assert vec.dtype == dtype
            np.testing.assert_array_equal(vec, expected(op, size, 333, dtype))

    run_or_raise(size, work)


@pytest.mark.long
@in_rotation(rounds=2, size=[2, 3, 4, 7], kind=["tcp", "shm", "inproc"])
def test_allreduce_over_all_transports(kind, size):
    def work(t):
        for name in COLLECTIVES:
            for count in (0, 1, size - 1, size + 1, 1000):
                for dtype in DTYPES if count == size + 1 else ("float32",):
                    vec = values(t.rank, size, count, dtype)
                    allreduce(t, vec, "sum", name, segment_bytes=500)
                    np.testing.assert_array_equal(vec, expected("sum", size, count, dtype))

    run_or_raise(size, work, kind)


@pytest.mark.long
@by_kind
@pytest.mark.parametrize("algorithm", ALLREDUCE_ALGORITHMS)
def test_chunks_of_16_mib_do_not_deadlock(kind, algorithm):
    count = 2 * (16 << 20) // 4

    def work(t):
        vec = np.full(count, t.rank + 1, np.float32)
        vec[t.rank] += 10
        allreduce(t, vec, algorithm=algorithm)
        assert vec[2] == vec[-1] == 3
        assert vec[0] == vec[1] == 13
        assert vec.sum(dtype=np.float64) == 3 * count + 20

    run_or_raise(2, work, kind)


@within("count", [0, 1, 3, 4, 5, 1025])
@pytest.mark.parametrize("algorithm", ALLREDUCE_ALGORITHMS)
def test_allreduce_sums_one_value_per_rank(count, algorithm):
    def work(t):
        vec = np.full(count, t.rank + 1.0)
        allreduce(t, vec, algorithm=algorithm)
        assert vec.tolist() == [10.0] * count

    run_or_raise(4, work)


@pytest.mark.parametrize(
    ("size", "op", "dtype"),
    [
        (size, op, DTYPES[(i + j) % 3])  # pairwise, over the floating-point dtypes
        for i, size in enumerate([2, 3, 4, 6, 8])
        for j, op in enumerate(["sum", "mean", "max"])
    ],
)
def test_results_are_bitwise_identical_on_all_ranks(size, op, dtype):
    rng = np.random.default_rng(size)
    inputs = rng.standard_normal((size, 301)).astype(dtype)
    inputs[:, 7] = np.where(np.arange(size) % 2, 0.0, -0.0)
    inputs[rng.integers(size), 8] = np.nan
    inputs[:, 9] = [float(f"{'-' * (rank % 2)}nan") for rank in range(size)]
    inputs[rng.integers(size), 10] = np.inf

    def work(t):
        results = []
        for name in COLLECTIVES:
            results.append(inputs[t.rank].copy())
            allreduce(t, results[-1], op, name, segment_bytes=64)
        return results

    results = run_or_raise(size, work)
    oracle = {"sum": np.sum, "mean": np.mean, "max": np.max}[op](inputs.astype(np.float64), axis=0)
    tolerance = {"float64": 1e-14, "float32": 1e-5, "float16": 2e-2}[dtype]
    for of_algorithm in zip(*results, strict=True):
        assert len({result.tobytes() for result in of_algorithm}) == 1
        np.testing.assert_allclose(of_algorithm[0], oracle, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("layout", ["aabb", "abab", "aaab", "abcd", "aaaa", "aabbcc", "aaabbc"])
def test_hierarchical_allreduce_computes_the_mean(layout):
    size, hosts = len(layout), RankPlacement.from_host_names(layout)

    def work(t):
        for count in (0, 1, size, 1000):
            for leaders in {1, hosts.max_leaders_per_host}:
                vec = values(t.rank, size, count, "float32")
                allreduce(t, vec, "mean", HierarchicalSchedule(hosts, leaders))
                np.testing.assert_array_equal(vec, expected("mean", size, count, "float32"))
            vec = values(t.rank, size, count, "int64")
            allreduce(t, vec, "max", HierarchicalSchedule(hosts, between=ALLREDUCE["ring"]))
            np.testing.assert_array_equal(vec, expected("max", size, count, "int64"))

    run_or_raise(size, work)


# ---- other collectives


@by_size
def test_broadcast_and_reduce_for_every_root(size):
    inputs = [values(rank, size, 40_000, "float32") for rank in range(size)]

    def work(t):
        for count in (0, 1, 1000, 40_000):  # the longest vector uses the chain algorithm
            for root in range(size) if count == 1000 or size <= 5 else (0, size // 2, size - 1):
                vec = inputs[t.rank][:count].copy()
                broadcast(t, vec, root)
                assert np.array_equal(vec, inputs[root][:count]), (count, root)
                for op in ("sum", "max"):
                    vec = inputs[t.rank][:count].copy()
                    reduce(t, vec, op, root)
                    if t.rank == root:
                        np.testing.assert_array_equal(vec, expected(op, size, count, "float32"))

    run_or_raise(size, work)


@by_size
def test_reduce_scatter_and_allgather_give_the_expected_chunks(size):
    def work(t):
        for count in lengths(size):
            uneven = (0, *[count * i * i // size**2 for i in range(1, size)], count)
            for bounds in (None, uneven):
                a, b = (bounds or chunk_bounds(count, size))[t.rank : t.rank + 2]
                for op in ("sum", "max"):
                    vec = values(t.rank, size, count, "float64")
                    own = reduce_scatter(t, vec, op, bounds)
                    np.testing.assert_array_equal(own, expected(op, size, count, "float64")[a:b])
                    assert not count or np.shares_memory(own, vec) or a == b
                own[...] += 1
                allgather(t, vec, bounds)
                np.testing.assert_array_equal(vec, expected(op, size, count, "float64") + 1)

    run_or_raise(size, work)


@by_size
def test_allgatherv_keeps_lengths_and_order(size):
    def work(t):
        part = np.arange(3 * (t.rank % 3), dtype=np.int32) + 100 * t.rank
        part.flags.writeable = False
        for rank, got in enumerate(allgatherv(t, part)):
            np.testing.assert_array_equal(got, np.arange(3 * (rank % 3)) + 100 * rank)

    run_or_raise(size, work)


@by_size
def test_alltoallv_delivers_each_part_to_its_rank(size):
    def part(source, to):
        return np.arange((source + 2 * to) % 4, dtype=np.float32) + 100 * source + to

    def work(t):
        parts = [part(t.rank, to) for to in range(t.size)]
        counts = [part(source, t.rank).size for source in range(t.size)]
        for known in (None, counts):
            for source, got in enumerate(alltoallv(t, parts, known)):
                np.testing.assert_array_equal(got, part(source, t.rank))
                assert got.dtype == np.float32

    run_or_raise(size, work)


def test_large_alltoallv_does_not_deadlock():
    def work(t):
        got = alltoallv(t, [np.full(500_000, t.rank, np.float64)] * t.size)
        assert [int(each[-1]) for each in got] == list(range(t.size))

    run_or_raise(4, work)


@by_kind
def test_barrier_blocks_until_all_ranks_arrive(kind):
    def work(t):
        barrier(t)
        if t.rank == 2:
            time.sleep(0.2)
        came = time.monotonic()
        barrier(t)
        return came, time.monotonic()

    came, left = zip(*run_or_raise(5, work, kind), strict=True)
    assert min(left) >= max(came)


# ---- invalid arguments and failures


def test_invalid_arguments_are_rejected():
    (t,) = in_process_group(1)
    with pytest.raises(ValueError, match=r"contiguous one-dimensional .* float64 of shape \(2, 2\)"):
        allreduce(t, np.zeros((2, 2)))
    with pytest.raises(ValueError, match=r"contiguous one-dimensional .* strides \(16,\)"):
        broadcast(t, np.zeros(8)[::2])
    with pytest.raises(ValueError, match="works in place; got a read-only array"):
        allreduce(t, np.broadcast_to(np.float32(1), 1))
    with pytest.raises(ValueError, match="array of numbers; got complex128"):
        reduce(t, np.zeros(3, complex))
    with pytest.raises(ValueError, match="mean needs a floating-point vector; got int32"):
        allreduce(t, np.zeros(3, np.int32), "mean")
    with pytest.raises(ValueError, match="Did you mean 'ring'"):
        allreduce(t, np.zeros(3), algorithm="rings")
    with pytest.raises(ValueError, match="root must be a rank below 1; got 1"):
        broadcast(t, np.zeros(3), root=1)
    for bounds in ((0, 2), (1, 3), (0, 3, 3)):
        with pytest.raises(ValueError, match="bounds must rise from 0 to 3 in 1 chunks"):
            allgather(t, np.zeros(3), bounds)


@pytest.mark.long
@by_kind
@pytest.mark.parametrize("name", COLLECTIVES)
def test_when_one_rank_raises_the_others_do_too(kind, name):
    def work(t):
        vec = np.zeros(5000)
        allreduce(t, vec, "sum", name, segment_bytes=4000)
        if t.rank == 1:
            time.sleep(0.05)
            raise ArithmeticError("rank 1 cannot go on")
        for _ in range(100):
            allreduce(t, vec, "sum", name, segment_bytes=4000)

    results = run(4, work, kind, timeout_s=3600, operation_timeout_s=3600)  # so no timeout can explain the errors
    assert isinstance(results[1], ArithmeticError)
    for rank in (0, 2, 3):
        assert isinstance(results[rank], CommError), results[rank]
        assert results[rank].culprit == 1
        assert "rank 1 cannot go on" in str(results[rank])
        assert any(f"rank {rank}: " in note for note in results[rank].__notes__)


@pytest.mark.long
@by_kind
def test_absent_rank_causes_a_timeout(kind):
    finished = threading.Barrier(3, timeout=SOON_S)

    def work(t):
        try:
            if t.rank != 1:
                allreduce(t, np.zeros(100))
        finally:
            finished.wait()  # rank 1 stays connected until the others have given up

    results = run(3, work, kind, timeout_s=0.6, operation_timeout_s=0.6)
    assert all(isinstance(results[rank], CommError) for rank in (0, 2))


@by_kind
def test_different_lengths_are_an_error_on_all_ranks(kind):
    results = run(3, lambda t: allreduce(t, np.zeros(99 + (t.rank == 2))), kind)
    assert all(isinstance(result, CommError) for result in results)
    assert any(isinstance(result, MessageMismatch) for result in results)


def test_catalogue_lists_every_algorithm() -> None:
    assert set(COLLECTIVES) == set(ALLREDUCE_ALGORITHMS)
