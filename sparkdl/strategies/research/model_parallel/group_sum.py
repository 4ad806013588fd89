"""Gradient reduction within a group of ranks that hold the same parameters."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.overlap import GradientBucketReducer, ReductionThread
from sparkdl.distributed.reduce.reduction import create_reducer
from sparkdl.nn.layout import ParameterSegment


class GroupGradientReducer:
    """Allreduces the gradients and buffers of a contiguous range of parameters within a group of ranks.

    Construction is collective. With bucketing, a background thread needs exclusive use of `comm`.
    """

    def __init__(
        self, context: WorkerContext, ranks: Sequence[int], comm: Transport, segments: Sequence[ParameterSegment]
    ) -> None:
        self.ranks, self.reducer = tuple(ranks), create_reducer("auto", context, comm)
        self.segments = [s for s in segments if s.trainable]
        self._gradient = _get_covering_slice(self.segments)
        self._buffers = _get_covering_slice([s for s in segments if not s.trainable])
        self._reductions = ReductionThread(self.reducer.allreduce, self.reducer.transport.interrupt)
        self._buckets: GradientBucketReducer | None = None

    def set_bucket_size(self, vec: Array, bucket_bytes: int) -> None:
        """Set the gradient bucket size in bytes. With 0, gradients are reduced only after the backward pass."""
        tail = vec[self._buffers]
        self._buckets = GradientBucketReducer.from_bucket_size(self.segments, vec, tail, bucket_bytes, self._reductions)

    def mark_gradients_ready(self, path: str) -> None:
        """Mark the gradients of the layer at `path` as complete and send any completed buckets."""
        if self._buckets is not None:
            self._buckets.mark_gradients_ready(path)

    def sum_over_ranks(self, vec: Array) -> None:
        """Complete the allreduce of the gradients and non-trainable buffers in `vec`, in place."""
        if self._buckets is not None:
            self._buckets.flush_and_wait()
        elif self._gradient.stop == self._buffers.start:
            self.reducer.allreduce(vec[self._gradient.start : self._buffers.stop])
        else:
            self.reducer.allreduce(vec[self._gradient])
            self.allreduce_buffers(vec)

    def allreduce_buffers(self, vec: Array) -> None:
        """Allreduce only the non-trainable entries of `vec`, such as batch normalization statistics, in place."""
        self.reducer.allreduce(vec[self._buffers])

    def close(self) -> None:
        """Stop the reduction thread."""
        self._reductions.close()


def _get_covering_slice(segments: Sequence[ParameterSegment]) -> slice:
    """Return the slice of the flat parameter vector that the given consecutive tensors occupy."""
    return slice(segments[0].start, segments[-1].stop) if segments else slice(0, 0)
