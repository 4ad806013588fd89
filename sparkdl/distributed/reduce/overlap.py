"""Overlap of communication and computation: gradients of the last layers are reduced during the backward pass.

Li et al., "PyTorch Distributed: Experiences on Accelerating Data Parallel Training" (arXiv:2006.15704), section 3.2.

How large the buckets are in which gradients leave during the backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from statistics import median

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.comm import Transport, allreduce
from sparkdl.distributed.context import WorkerContext
from sparkdl.nn.layout import Segment

__all__ = ["MIB", "BucketSize", "Buckets", "ReductionThread", "bucket_bounds"]


def bucket_bounds(segments: Sequence[Segment], itemsize: int, bucket_bytes: int) -> tuple[int, ...]:
    """Where consecutive parameters are cut, descending from their end to their start: each bucket ends at a parameter.

    A bucket takes parameters from the end until it has bucket_bytes; 0 makes one of all.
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
    """Carries out reductions in a thread of its own, one after the other, in the order in which they were sent.

    `interrupt` ends the one under way when the thread is closed before it is done.
    """

    def __init__(self, reduce: Callable[[Array], None], interrupt: Callable[[str], None]) -> None:
        self._reduce, self._interrupt = reduce, interrupt
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="sparkdl-reductions")
        self._last: Future[None] | None = None

    def send(self, vec: Array) -> Future[None]:
        """Reduce vec, in place, after those sent before; it must not be touched until the result is there."""
        self._last = self._pool.submit(self._reduce, vec)
        return self._last

    def close(self) -> None:
        """End the thread; whatever it still does is interrupted."""
        if self._last is not None and not self._last.done():
            self._interrupt("the step failed while its gradients were under way")
        self._pool.shutdown(wait=True, cancel_futures=True)


class Buckets:
    """Reduces a part of a vector bucket by bucket: those that `ready` completes at once, the others in `finish`.

    That part has the entries of consecutive parameters, `segments`, cut at `bounds` (see `bucket_bounds`), and `tail`,
    others of vec. All ranks cut alike and send in the same order, whatever the order in which their layers are ready.
    The first parameters are sent last, together with the tail: one message fewer.
    """

    def __init__(
        self, segments: Sequence[Segment], vec: Array, tail: Array, bounds: Sequence[int], reductions: ReductionThread
    ) -> None:
        self._vec, self._tail, self._bounds, self._reductions = vec, tail, tuple(bounds), reductions
        self._starts = {s.name: s.start for s in segments}
        self._owned: dict[str, list[str]] = {}
        self._waiting: list[set[str]] = []
        self._sent: list[Future[None]] = []
        self._first = vec[bounds[-1] : bounds[-2]]
        self._rest = np.empty(self._first.size + tail.size, vec.dtype)
        self._begin()

    @classmethod
    def cut(
        cls, segments: Sequence[Segment], vec: Array, tail: Array, bucket_bytes: int, reductions: ReductionThread
    ) -> Self | None:
        """Returns buckets of so many bytes; None where there would be no more than one."""
        bounds = bucket_bounds(segments, vec.itemsize, bucket_bytes)
        return cls(segments, vec, tail, bounds, reductions) if len(bounds) > 2 else None

    def ready(self, path: str) -> None:
        """The gradients of the layer at path are complete; send the buckets that this completes."""
        if path not in self._owned:
            self._owned[path] = [name for name in self._starts if not path or name.startswith(f"{path}/")]
        for names in self._waiting:
            names.difference_update(self._owned[path])
        while len(self._sent) < len(self._bounds) - 2 and not self._waiting[len(self._sent)]:
            self._send_next()

    def finish(self) -> None:
        """Send the buckets that are left, the rest last, and return when all have been reduced: then a new step begins.

        Errors: CommError.
        """
        while len(self._sent) < len(self._bounds) - 2:
            self._send_next()
        first, tail, rest = self._first, self._tail, self._rest
        np.concatenate((first, tail), out=rest)
        self._sent.append(self._reductions.send(rest))
        for future in self._sent:
            future.result()
        first[...], tail[...] = rest[: first.size], rest[first.size :]
        self._begin()

    def _begin(self) -> None:
        """A new step: nothing is ready."""
        cuts = self._bounds[:-1]
        self._waiting = [set() for _ in cuts]
        for name, start in self._starts.items():
            self._waiting[sum(start < cut for cut in cuts) - 1].add(name)
        self._sent = []

    def _send_next(self) -> None:
        at = len(self._sent)
        self._sent.append(self._reductions.send(self._vec[self._bounds[at + 1] : self._bounds[at]]))


MIB = 1 << 20
BUCKET_BYTES = (0, 1 * MIB, 4 * MIB, 16 * MIB)  # what is tried; 0: no overlap
TRIALS = 4  # steps with each, of which the first does not count
WORTH = 0.97  # times the seconds of a step without overlap that buckets must come down to
KEPT = "bucket_bytes"  # the size that was found, in a mode's state


class BucketSize:
    """The size of buckets, the same on all ranks of `comm`: `mib` MiB, or what makes a step fastest where that is None.

    nbytes: the size at present; 0: gradients leave in one message, after the pass. may_overlap: whether it ever is, or
    will be, another one.
    """

    def __init__(self, mib: float | None, context: WorkerContext, comm: Transport) -> None:
        self._comm, self._state = comm, context.run.strategy_state
        self._sizes = [0]  # those to try
        if comm.size > 1 and mib is not None:
            self._sizes = [int(mib * MIB)]
        elif comm.size > 1 and KEPT in self._state:
            self._sizes = [int(self._state[KEPT])]
        elif comm.size > 1:
            segments, itemsize = context.task.model.layout.trainable_segments, context.run.params.itemsize
            distinct = {bucket_bounds(segments, itemsize, size): size for size in reversed(BUCKET_BYTES)}
            self._sizes = sorted(distinct.values())
        self._seconds: list[list[float]] = [[]]  # of the steps with each so far
        self.nbytes, self.may_overlap = self._sizes[0], any(self._sizes)

    def step_over(self, seconds: float) -> bool:
        """Notes how long a step took; returns whether the next ones have another size. All ranks call it together."""
        if len(self._sizes) == 1:
            return False
        self._seconds[-1].append(seconds)
        if len(self._seconds[-1]) < TRIALS:
            return False
        if len(self._seconds) < len(self._sizes):
            self.nbytes = self._sizes[len(self._seconds)]
            self._seconds.append([])
        else:
            self.nbytes = self._state[KEPT] = self._fastest()
            self._sizes = [self.nbytes]
        return True

    def _fastest(self) -> int:
        """The size with the shortest steps on the slowest rank."""
        times = np.array([median(laps[1:]) for laps in self._seconds])
        allreduce(self._comm, times, "max", "tree")
        times[0] *= WORTH
        return self._sizes[int(np.argmin(times))]
