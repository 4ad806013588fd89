"""How workers that share a microbatch exchange its rows and the slices of its features."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Literal

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport, allgather, allreduce, alltoallv, cuts, reduce_scatter

__all__ = ["RowExchange"]


class RowExchange:
    """A microbatch of N rows, of which each of T workers has some: those of the first worker come first.

    A worker has either its own rows with all K features, (n, ..., K), or all rows with its slice of the features,
    (N, ..., k). All workers call the same methods in the same order. seconds: what was spent here so far.
    """

    def __init__(self, comm: Transport) -> None:
        self._comm, self._ends = comm, (0,) * (comm.size + 1)
        self.seconds = 0.0

    def begin(self, counts: Sequence[int]) -> None:
        """Goes on with a microbatch of which the workers have so many rows each."""
        self._ends = (0, *accumulate(counts))

    def gather(self, x: Array) -> Array:
        """Own rows (n, ...) -> all rows (N, ...)."""
        started, own = time.perf_counter(), self.own_rows
        whole = np.empty((self._ends[-1], *x.shape[1:]), x.dtype)
        whole[own] = x
        allgather(self._comm, whole.reshape(-1), self._bounds(whole))
        self.seconds += time.perf_counter() - started
        return whole

    def sum_rows(self, terms: Array) -> Array:
        """One of T terms of all rows (N, ...), which is used up -> the sums of own rows (n, ...)."""
        started, terms = time.perf_counter(), np.ascontiguousarray(terms)
        own = reduce_scatter(self._comm, terms.reshape(-1), bounds=self._bounds(terms))
        self.seconds += time.perf_counter() - started
        rows = self.own_rows
        return own.reshape(rows.stop - rows.start, *terms.shape[1:]).copy()  # the terms need not stay

    def reduce(self, vec: Array, op: Literal["sum", "max"]) -> None:
        """Reduces vec (N,) over the workers, in place: figures of all rows that each has of its slice."""
        started = time.perf_counter()
        allreduce(self._comm, vec, op, "recursive_doubling")
        self.seconds += time.perf_counter() - started

    @property
    def own_rows(self) -> slice:
        """Where this worker's rows stand among all."""
        return self._rows(self._comm.rank)

    def slice_of(self, width: int) -> slice:
        """Returns this worker's slice of so many features."""
        return self._slices(width)[self._comm.rank]

    def to_rows(self, y: Array, width: int) -> Array:
        """All rows with a slice of the features (N, ..., k) -> own rows with all `width` features (n, ..., K)."""
        own = self.own_rows
        whole = np.empty((own.stop - own.start, *y.shape[1:-1], width), y.dtype)
        self._swap([y[self._rows(t)] for t in range(self._comm.size)], [whole[..., at] for at in self._slices(width)])
        return whole

    def to_slices(self, y: Array) -> Array:
        """Own rows with all features (n, ..., K) -> all rows with a slice of them (N, ..., k)."""
        slices = self._slices(y.shape[-1])
        at = slices[self._comm.rank]
        whole = np.empty((self._ends[-1], *y.shape[1:-1], at.stop - at.start), y.dtype)
        self._swap([y[..., each] for each in slices], [whole[self._rows(t)] for t in range(self._comm.size)])
        return whole

    def _swap(self, sent: Sequence[Array], into: Sequence[Array]) -> None:
        """Send the t-th array to worker t, and fill the t-th of `into` with what comes from there."""
        started = time.perf_counter()
        parts = [np.ascontiguousarray(each).reshape(-1) for each in sent]
        found = alltoallv(self._comm, parts, [place.size for place in into])
        for place, part in zip(into, found, strict=True):
            place[...] = part.reshape(place.shape)
        self.seconds += time.perf_counter() - started

    def _rows(self, t: int) -> slice:
        return slice(self._ends[t], self._ends[t + 1])

    def _slices(self, width: int) -> list[slice]:
        ends = cuts(width, self._comm.size)
        return [slice(ends[t], ends[t + 1]) for t in range(self._comm.size)]

    def _bounds(self, whole: Array) -> tuple[int, ...]:
        """The workers' rows in the flat array."""
        size = whole.size // max(len(whole), 1)
        return tuple(end * size for end in self._ends)
