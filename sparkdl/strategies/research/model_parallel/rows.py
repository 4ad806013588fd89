"""Collectives that convert tensor-parallel activations between sharding by sample and sharding by feature."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Literal

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport, allgather, allreduce, reduce_scatter
from sparkdl.comm.collectives import alltoallv
from sparkdl.core.ring_allreduce import chunk_bounds


class TensorParallelExchange:
    """Tensor-parallel communication for a microbatch of N rows shared by T workers, in rank order.

    A worker holds either its local rows with all K features, (n, ..., K), or all rows with its feature shard, (N, ...,
    k). All methods that communicate are collective and add their time to `seconds`.
    """

    def __init__(self, comm: Transport) -> None:
        self._comm, self._ends = comm, (0,) * (comm.size + 1)
        self.seconds = 0.0

    def begin_microbatch(self, counts: Sequence[int]) -> None:
        """Start a microbatch with the given number of rows on each worker."""
        self._ends = (0, *accumulate(counts))

    def gather(self, x: Array) -> Array:
        """Allgather each worker's n samples, shape (n, ...), into the whole microbatch of N samples, (N, ...)."""
        started, own = time.perf_counter(), self.local_row_range
        whole = np.empty((self._ends[-1], *x.shape[1:]), x.dtype)
        whole[own] = x
        allgather(self._comm, whole.reshape(-1), self._get_worker_offsets(whole))
        self.seconds += time.perf_counter() - started
        return whole

    def reduce_scatter_samples(self, terms: Array) -> Array:
        """Sum `terms` over the tensor-parallel workers and return this worker's samples (a reduce-scatter).

        The input covers all N samples, shape (N, ...), and is overwritten. The output has shape (n, ...).
        """
        started, terms = time.perf_counter(), np.ascontiguousarray(terms)
        own = reduce_scatter(self._comm, terms.reshape(-1), bounds=self._get_worker_offsets(terms))
        self.seconds += time.perf_counter() - started
        rows = self.local_row_range
        return own.reshape(rows.stop - rows.start, *terms.shape[1:]).copy()  # lets the full array be freed

    def reduce(self, vec: Array, op: Literal["sum", "max"]) -> None:
        """Allreduce a vector of per-sample values over the tensor-parallel group, in place."""
        started = time.perf_counter()
        allreduce(self._comm, vec, op, "recursive_doubling")
        self.seconds += time.perf_counter() - started

    @property
    def local_row_range(self) -> slice:
        """The range of this worker's rows within the microbatch."""
        return self._get_row_range(self._comm.rank)

    def get_feature_shard(self, width: int) -> slice:
        """Return this worker's shard of `width` features."""
        return self._list_feature_shards(width)[self._comm.rank]

    def reshard_by_sample(self, y: Array, width: int) -> Array:
        """Reshard activations from a split by feature to a split by sample, with an all-to-all.

        k features of all N samples (N, ..., k) -> all features of this worker's n samples (n, ..., width).
        """
        own = self.local_row_range
        whole = np.empty((own.stop - own.start, *y.shape[1:-1], width), y.dtype)
        by_rows = [y[self._get_row_range(t)] for t in range(self._comm.size)]
        self._all_to_all(by_rows, [whole[..., at] for at in self._list_feature_shards(width)])
        return whole

    def reshard_by_feature(self, y: Array) -> Array:
        """Reshard activations from a split by sample to a split by feature, with an all-to-all.

        All K features of this worker's n samples (n, ..., K) -> k features of all N samples (N, ..., k).
        """
        slices = self._list_feature_shards(y.shape[-1])
        at = slices[self._comm.rank]
        whole = np.empty((self._ends[-1], *y.shape[1:-1], at.stop - at.start), y.dtype)
        by_rows = [whole[self._get_row_range(t)] for t in range(self._comm.size)]
        self._all_to_all([y[..., each] for each in slices], by_rows)
        return whole

    def _all_to_all(self, send_buffers: Sequence[Array], receive_buffers: Sequence[Array]) -> None:
        """Send `send_buffers[t]` to worker t and receive `receive_buffers[t]` from it."""
        started = time.perf_counter()
        parts = [np.ascontiguousarray(each).reshape(-1) for each in send_buffers]
        received = alltoallv(self._comm, parts, [place.size for place in receive_buffers])
        for place, part in zip(receive_buffers, received, strict=True):
            place[...] = part.reshape(place.shape)
        self.seconds += time.perf_counter() - started

    def _get_row_range(self, rank: int) -> slice:
        return slice(self._ends[rank], self._ends[rank + 1])

    def _list_feature_shards(self, width: int) -> list[slice]:
        ends = chunk_bounds(width, self._comm.size)
        return [slice(ends[t], ends[t + 1]) for t in range(self._comm.size)]

    def _get_worker_offsets(self, microbatch: Array) -> tuple[int, ...]:
        """Return the offsets of each worker's rows in the flattened array."""
        size = microbatch.size // max(len(microbatch), 1)
        return tuple(end * size for end in self._ends)
