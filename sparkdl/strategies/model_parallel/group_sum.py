"""Sums over the ranks that hold some parameters of a stage."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._typing import Array
from sparkdl.comm import Transport
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.overlap import Buckets, ReductionThread
from sparkdl.distributed.reduce.reduction import reducer_for
from sparkdl.nn.layout import Segment

__all__ = ["GroupSum"]


class GroupSum:
    """Sums the gradients and buffers of some parameters over the ranks that hold them.

    All ranks of the group make theirs together. segments: the trainable parameters, which stand side by side in a
    stage's vector, as buffers do. ranks: those of the group, and comm their transport. If gradients are to leave during
    a pass, nothing else may use that: a thread does.
    """

    def __init__(
        self, context: WorkerContext, ranks: Sequence[int], comm: Transport, segments: Sequence[Segment]
    ) -> None:
        self.ranks, self.reducer = tuple(ranks), reducer_for("auto", context, comm)
        self.segments = [s for s in segments if s.trainable]
        self._gradient, self._buffers = _span(self.segments), _span([s for s in segments if not s.trainable])
        self._reductions = ReductionThread(self.reducer.allreduce, self.reducer.transport.interrupt)
        self._buckets: Buckets | None = None

    def cut(self, vec: Array, bucket_bytes: int) -> None:
        """Lets the gradients in vec leave in buckets of so many bytes from the next step on; 0: after the pass."""
        tail = vec[self._buffers]
        self._buckets = Buckets.cut(self.segments, vec, tail, bucket_bytes, self._reductions)

    def ready(self, path: str) -> None:
        """Hears that the gradients of the layer at path are complete, and sends the buckets that are full."""
        if self._buckets is not None:
            self._buckets.ready(path)

    def add_up(self, vec: Array) -> None:
        """Sums what is the group's of vec, in place; what has left during the pass is only waited for."""
        if self._buckets is not None:
            self._buckets.finish()
        elif self._gradient.stop == self._buffers.start:
            self.reducer.allreduce(vec[self._gradient.start : self._buffers.stop])
        else:
            self.reducer.allreduce(vec[self._gradient])
            self.add_up_buffers(vec)

    def add_up_buffers(self, vec: Array) -> None:
        """Sums the group's buffers alone."""
        self.reducer.allreduce(vec[self._buffers])

    def close(self) -> None:
        """Ends the thread."""
        self._reductions.close()


def _span(segments: Sequence[Segment]) -> slice:
    """Where consecutive segments stand."""
    return slice(segments[0].start, segments[-1].stop) if segments else slice(0, 0)
