"""Bucketed allreduce sends each finished gradient once, in the same order on all ranks, and cleans up on errors."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import pairwise, product
from typing import Any

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.comm import allreduce
from sparkdl.comm.transport.errors import PeerAborted
from sparkdl.distributed.reduce.overlap import GradientBucketReducer, ReductionThread, bucket_bounds
from sparkdl.nn.containers.sequential import run_backward, run_forward
from tests.catalogue import LAYERS, LayerCase
from tests.support.case_groups import within
from tests.support.ranks import group, on_ranks

TAIL = 4
NET = nn.Sequential(
    (
        nn.Dense(7),
        nn.Residual(nn.Sequential((nn.Dense(5), nn.Tanh(), nn.Dense(7, bias=False))), nn.Dense(7)),
        nn.BatchNorm(),
        nn.Concat((nn.Dense(2), nn.Sequential(()), nn.Dense(3))),
        nn.Dense(4),
    )
)
LAYOUT = nn.Layout(NET.declare_params((3,)))
LEAVES = sorted({s.name.rpartition("/")[0] for s in LAYOUT.trainable_segments})
SIZES = [0, 1, 30, 100, 400, 1 << 20]  # bytes of a bucket; the net's parameters take 8 to 280


class Twice:
    """A fake reduction thread that doubles each bucket immediately and records its range."""

    def __init__(self, vec: nn.Array) -> None:
        self._vec, self.sent = vec, list[tuple[int, int] | str]()

    def submit_reduction(self, part: nn.Array) -> Future[None]:
        start = (part.ctypes.data - self._vec.ctypes.data) // part.itemsize
        inside = np.shares_memory(part, self._vec)
        self.sent.append((start, start + part.size) if inside else "rest")
        part *= 2
        future: Future[None] = Future()
        future.set_result(None)
        return future


def buckets_over(layout: nn.Layout, bucket_bytes: int) -> tuple[GradientBucketReducer, nn.Array, Twice]:
    vec = np.zeros(layout.size + TAIL)
    reductions: Any = Twice(vec)
    return cut(layout, vec, bucket_bytes, reductions), vec, reductions


def cut(layout: nn.Layout, vec: nn.Array, bucket_bytes: int, reductions: Any) -> GradientBucketReducer:
    segments = layout.trainable_segments
    bounds = bucket_bounds(segments, vec.itemsize, bucket_bytes)
    return GradientBucketReducer(segments, vec, vec[layout.num_trainable :], bounds, reductions)


def write(layout: nn.Layout, vec: nn.Array, path: str) -> None:
    """Emulate a layer's backward pass by setting each gradient entry to its index + 1."""
    for s in layout.trainable_segments:
        if not path or s.name.startswith(f"{path}/"):
            vec[s.start : s.stop] = np.arange(s.start, s.stop) + 1


def expected(layout: nn.Layout) -> nn.Array:
    return 2.0 * (np.arange(layout.size + TAIL) + 1)


def test_buckets_are_minimal_and_aligned_to_parameters() -> None:
    for case, itemsize, bucket_bytes in product(LAYERS, (4, 8), SIZES):
        layout = nn.Layout(case.layer.declare_params(case.in_shape))
        bounds = bucket_bounds(layout.trainable_segments, itemsize, bucket_bytes)
        starts = [s.start for s in layout.trainable_segments]
        assert (bounds[0], bounds[-1]) == (layout.num_trainable, 0), case
        assert set(bounds[1:]) <= {0, *starts}, case
        assert len(bounds) == 2 or all(a > b for a, b in pairwise(bounds)), case
        for stop, start in pairwise(bounds[:-1]):
            assert (stop - start) * itemsize >= bucket_bytes, case
            first = min(s for s in [*starts, stop] if s > start)
            assert (stop - first) * itemsize < bucket_bytes, case  # not enough without its first parameter
        assert bucket_bytes or len(bounds) == 2, case


@pytest.mark.parametrize("bucket_bytes", SIZES)
@within("order", [*range(6), "forward", "backward"])
def test_each_gradient_is_sent_once_in_any_layer_order(bucket_bytes: int, order: int | str) -> None:
    buckets, vec, reductions = buckets_over(LAYOUT, bucket_bytes)
    paths = list(LEAVES)
    if isinstance(order, int):
        np.random.default_rng(order).shuffle(paths)
    elif order == "backward":
        paths.reverse()
    everywhere = None
    for _ in range(2):  # a step like any other
        vec[:] = np.arange(vec.size) + 1
        vec[: LAYOUT.num_trainable] = np.nan  # entries sent too early stay NaN
        reductions.sent.clear()
        for path in paths:
            write(LAYOUT, vec, path)
            buckets.mark_gradients_ready(path)
        buckets.flush_and_wait()
        np.testing.assert_array_equal(vec, expected(LAYOUT))
        assert everywhere in (None, reductions.sent)
        everywhere = list(reductions.sent)


@pytest.mark.parametrize("bucket_bytes", SIZES)
def test_message_order_matches_a_rank_without_rows(bucket_bytes: int) -> None:
    """Ranks call `ready` per layer, once for the whole network, or never (empty minibatch)."""
    sent = []
    for paths in (LEAVES[::-1], LEAVES, [""], []):
        buckets, vec, reductions = buckets_over(LAYOUT, bucket_bytes)
        vec[:] = np.arange(vec.size) + 1
        for path in paths:
            buckets.mark_gradients_ready(path)
        buckets.flush_and_wait()
        np.testing.assert_array_equal(vec, expected(LAYOUT))
        sent.append(reductions.sent)
    bounds = bucket_bounds(LAYOUT.trainable_segments, 8, bucket_bytes)
    spans = [(start, stop) for stop, start in pairwise(bounds[:-1])]
    assert sent == [[*spans, "rest"]] * 4


def test_buckets_are_sent_during_the_backward_pass() -> None:
    buckets, _, reductions = buckets_over(LAYOUT, 100)
    last = max(LAYOUT.trainable_segments, key=lambda s: s.start).name.rpartition("/")[0]
    buckets.mark_gradients_ready(last)
    assert len(reductions.sent) == 1
    buckets.mark_gradients_ready(LEAVES[0])  # early layers cannot overtake later ones
    assert len(reductions.sent) == 1


@within("case", [case for case in LAYERS if case.layer.declare_params(case.in_shape)])
def test_every_layer_reports_its_gradients(case: LayerCase) -> None:
    """Covers leaf layers, a single-layer network (path "") and nested containers."""
    layout = nn.Layout(case.layer.declare_params(case.in_shape))
    params = layout.init(np.random.default_rng(0), np.dtype(np.float64))
    x = case.make_x(np.random.default_rng(1), (3, *case.in_shape))

    def pass_into(grad: nn.Array, ready: Callable[[str], None] | None) -> None:
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(2), exchange=nn.CommunicationHooks(ready=ready))
        p, g = layout.view_by_layer(params), layout.view_by_layer(grad)
        y, cache = run_forward(case.layer, p, x, ctx)
        run_backward(case.layer, p, cache, np.ones_like(y), g, ctx)

    plain = np.zeros(layout.size)
    pass_into(plain, None)
    for bucket_bytes in (1, 60):
        buckets, vec, reductions = buckets_over(layout, bucket_bytes)
        pass_into(vec[: layout.size], buckets.mark_gradients_ready)
        if layout.num_trainable:
            left = len(bucket_bounds(layout.trainable_segments, 8, bucket_bytes)) - 2 - len(reductions.sent)
            assert left == 0  # every layer has reported
        buckets.flush_and_wait()
        np.testing.assert_array_equal(vec[: layout.size], 2 * plain)


@pytest.fixture
def _no_threads_are_left() -> Iterator[None]:
    before = set(threading.enumerate())
    yield
    assert set(threading.enumerate()) == before


@pytest.mark.usefixtures("_no_threads_are_left")
class TestReductionThread:
    """Tests of the reduction thread, with ranks as threads."""

    @pytest.mark.parametrize(("size", "bucket_bytes"), list(zip([2, 3, 5, 3, 5, 2], SIZES, strict=True)))
    def test_ranks_agree_despite_different_report_orders(self, size: int, bucket_bytes: int) -> None:
        with group("inproc", size, operation_timeout_s=10) as transports:

            def work(rank: int) -> nn.Array:
                comm = transports[rank]
                vec = np.zeros(LAYOUT.size + TAIL)
                reductions = ReductionThread(partial(allreduce, comm, op="sum", algorithm="ring"), comm.interrupt)
                buckets = cut(LAYOUT, vec, bucket_bytes, reductions)
                paths = list(LEAVES)
                np.random.default_rng(rank).shuffle(paths)
                for _ in range(3):
                    vec[:] = (rank + 1) * np.arange(vec.size)
                    for path in paths if rank else ():
                        buckets.mark_gradients_ready(path)
                    buckets.flush_and_wait()
                reductions.close()
                return vec

            for vec in on_ranks(size, work):
                np.testing.assert_array_equal(vec, size * (size + 1) / 2 * np.arange(vec.size))

    def test_failure_interrupts_a_running_reduction(self) -> None:
        with group("inproc", 2, operation_timeout_s=60) as transports:
            couriers = [
                ReductionThread(partial(allreduce, t, op="sum", algorithm="ring"), t.interrupt) for t in transports
            ]
            stuck = couriers[0].submit_reduction(np.ones(1000))
            waiting = couriers[0].submit_reduction(np.ones(1000))
            while not stuck.running():
                time.sleep(0.001)
            couriers[0].close()  # the peer never joins, as after a failed pass
            assert isinstance(stuck.exception(0), PeerAborted)
            assert waiting.cancelled() or waiting.exception(0) is not None
            told = couriers[1].submit_reduction(np.ones(1000)).exception(2)
            assert isinstance(told, PeerAborted)
            assert told.culprit == 0
            assert "the step failed while its gradients were being reduced" in str(told)
            couriers[1].close()

    def test_clean_close_does_not_interrupt_the_transport(self) -> None:
        with group("inproc", 2) as transports:

            def work(rank: int) -> None:
                comm, vec = transports[rank], np.ones(3)
                reductions = ReductionThread(partial(allreduce, comm, op="sum", algorithm="ring"), comm.interrupt)
                reductions.submit_reduction(vec).result()
                reductions.close()
                allreduce(comm, vec, "sum", "ring")
                np.testing.assert_array_equal(vec, 4.0)

            on_ranks(2, work)

    def test_reduction_error_reaches_the_caller(self) -> None:
        def reduce(vec: nn.Array) -> None:
            raise OSError("cut off")

        reductions = ReductionThread(reduce, lambda reason: None)
        with pytest.raises(OSError, match="cut off"):
            reductions.submit_reduction(np.ones(1)).result()
        reductions.close()
