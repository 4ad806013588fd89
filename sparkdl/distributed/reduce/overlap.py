"""Gradient buckets, which overlap communication with the backward pass.

Li et al., "PyTorch Distributed: Experiences on Accelerating Data Parallel Training" (arXiv:2006.15704), section 3.2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from statistics import median
from typing import Self

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport, allreduce
from sparkdl.distributed.context import WorkerContext
from sparkdl.nn.layout import ParameterSegment


def bucket_bounds(segments: Sequence[ParameterSegment], itemsize: int, bucket_bytes: int) -> tuple[int, ...]:
    """Split consecutive parameters into buckets and return the boundaries in descending order.

    Starting from the last parameter, each bucket grows until it holds `bucket_bytes`. A size of 0 gives one bucket.
    """
    start, stop = (segments[0].start, segments[-1].stop) if segments else (0, 0)
    bounds = [stop]
    if bucket_bytes:
        for segment in reversed(segments):
            if (bounds[-1] - segment.start) * itemsize >= bucket_bytes:
                bounds.append(segment.start)
    if bounds[-1] != start or len(bounds) == 1:
        bounds.append(start)
    return tuple(bounds)


class ReductionThread:
    """Runs reductions on a background thread, in submission order.

    `interrupt` aborts the running reduction if the thread is closed early.
    """

    def __init__(self, reduce: Callable[[Array], None], interrupt: Callable[[str], None]) -> None:
        self._reduce, self._interrupt = reduce, interrupt
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="sparkdl-reductions")
        # A thread that started during a backward pass would inherit the flushing of subnormal numbers.
        self._pool.submit(lambda: None)
        self._last: Future[None] | None = None

    def submit_reduction(self, vec: Array) -> Future[None]:
        """Queue an in-place reduction of `vec`, which must not be touched until the future completes."""
        self._last = self._pool.submit(self._reduce, vec)
        return self._last

    def close(self) -> None:
        """Stop the thread, interrupting any running reduction."""
        if self._last is not None and not self._last.done():
            self._interrupt("the step failed while its gradients were being reduced")
        self._pool.shutdown(wait=True, cancel_futures=True)


class GradientBucketReducer:
    """Reduces gradients bucket by bucket as the backward pass completes them.

    All ranks use the same `bounds` and send buckets in the same order, regardless of the order in which their layers
    finish. The bucket of the first layers is sent last, in one message with the extra values in `tail`.
    """

    def __init__(
        self,
        segments: Sequence[ParameterSegment],
        vec: Array,
        tail: Array,
        bounds: Sequence[int],
        reductions: ReductionThread,
    ) -> None:
        self._vec, self._tail, self._bounds, self._reductions = vec, tail, tuple(bounds), reductions
        self._starts = {s.name: s.start for s in segments}
        self._owned: dict[str, list[str]] = {}
        self._waiting: list[set[str]] = []
        self._sent: list[Future[None]] = []
        self._first = vec[bounds[-1] : bounds[-2]]
        self._rest = np.empty(self._first.size + tail.size, vec.dtype)
        self._reset()

    @classmethod
    def from_bucket_size(
        cls,
        segments: Sequence[ParameterSegment],
        vec: Array,
        tail: Array,
        bucket_bytes: int,
        reductions: ReductionThread,
    ) -> Self | None:
        """Create buckets of `bucket_bytes` bytes, or return None if there would be only one.

        `vec` holds the gradients of `segments`. `tail` views its non-gradient sums, such as BatchNorm statistics.
        """
        bounds = bucket_bounds(segments, vec.itemsize, bucket_bytes)
        return cls(segments, vec, tail, bounds, reductions) if len(bounds) > 2 else None

    def mark_gradients_ready(self, path: str) -> None:
        """Mark the gradients of the layer at `path` as complete and send any completed buckets."""
        if path not in self._owned:
            self._owned[path] = [name for name in self._starts if not path or name.startswith(f"{path}/")]
        for names in self._waiting:
            names.difference_update(self._owned[path])
        while len(self._sent) < len(self._bounds) - 2 and not self._waiting[len(self._sent)]:
            self._send_next_bucket()

    def flush_and_wait(self) -> None:
        """Send the remaining buckets, wait for all reductions and reset for the next step."""
        while len(self._sent) < len(self._bounds) - 2:
            self._send_next_bucket()
        first, tail, rest = self._first, self._tail, self._rest
        np.concatenate((first, tail), out=rest)
        self._sent.append(self._reductions.submit_reduction(rest))
        for future in self._sent:
            future.result()
        first[...], tail[...] = rest[: first.size], rest[first.size :]
        self._reset()

    def _reset(self) -> None:
        """Mark all gradients as pending."""
        cuts = self._bounds[:-1]
        self._waiting = [set() for _ in cuts]
        for name, start in self._starts.items():
            self._waiting[sum(start < cut for cut in cuts) - 1].add(name)
        self._sent = []

    def _send_next_bucket(self) -> None:
        at = len(self._sent)
        self._sent.append(self._reductions.submit_reduction(self._vec[self._bounds[at + 1] : self._bounds[at]]))


MIB = 1 << 20
BUCKET_BYTES = (0, 1 * MIB, 4 * MIB, 16 * MIB)  # candidate sizes; 0 disables overlap
TRIALS = 4  # steps per candidate, including one warm-up step
REQUIRED_RATIO = 0.97  # overlap must reduce the step time to this fraction to be chosen
STATE_KEY = "bucket_bytes"  # key of the tuned size in the strategy state


class BucketSizeTuner:
    """The bucket size shared by all ranks: `mib` MiB, or tuned during the first steps if `mib` is None.

    Attributes:
        nbytes: The current size. 0 sends all gradients in one message after the backward pass.
        may_overlap: Whether any candidate size is nonzero.
    """

    def __init__(self, mib: float | None, context: WorkerContext, comm: Transport) -> None:
        self._comm, self._state = comm, context.run.strategy_state
        self._sizes = [0]  # candidates
        if comm.size > 1 and mib is not None:
            self._sizes = [int(mib * MIB)]
        elif comm.size > 1 and STATE_KEY in self._state:
            self._sizes = [int(self._state[STATE_KEY])]
        elif comm.size > 1:
            segments, itemsize = context.task.model.layout.trainable_segments, context.run.params.itemsize
            distinct = {bucket_bounds(segments, itemsize, size): size for size in reversed(BUCKET_BYTES)}
            self._sizes = sorted(distinct.values())
        self._seconds: list[list[float]] = [[]]  # step times per candidate
        self.nbytes, self.may_overlap = self._sizes[0], any(self._sizes)

    def record_step_time(self, seconds: float) -> bool:
        """Record a step time and return whether the bucket size changed. All ranks must call this."""
        if len(self._sizes) == 1:
            return False
        self._seconds[-1].append(seconds)
        if len(self._seconds[-1]) < TRIALS:
            return False
        if len(self._seconds) < len(self._sizes):
            self.nbytes = self._sizes[len(self._seconds)]
            self._seconds.append([])
        else:
            self.nbytes = self._state[STATE_KEY] = self._select_fastest()
            self._sizes = [self.nbytes]
        return True

    def _select_fastest(self) -> int:
        """Select the bucket size with the shortest median step time on the slowest rank."""
        times = np.array([median(laps[1:]) for laps in self._seconds])
        allreduce(self._comm, times, "max", "tree")
        times[0] *= REQUIRED_RATIO
        return self._sizes[int(np.argmin(times))]
