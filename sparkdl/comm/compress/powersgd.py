"""PowerSGD, a low-rank gradient compressor."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import prod
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.fields import COUNT
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress.base import SummableCompressor, SumRanks, is_finite, nonfinite_marker
from sparkdl.comm.compress.memory import CompressorState, ErrorFeedback
from sparkdl.comm.compress.packing import concat_bytes, split_leading_values

DEPENDENCE_TOLERANCE = 100  # a row that shrinks to this many machine epsilons is linearly dependent


class _MatrixLayout(NamedTuple):
    """A parameter tensor's offset in the flat vector, its matrix shape and its approximation rank."""

    start: int
    rows: int
    columns: int
    rank: int

    def view_as_matrix(self, v: Array) -> Array:
        """Return this tensor's part of the flat vector `v` as a matrix view."""
        return v[self.start : self.start + self.rows * self.columns].reshape(self.rows, self.columns)


@dataclass(frozen=True)
class PowerSGD(SummableCompressor):
    """Compress each gradient matrix M to a low-rank product P Q^T (Vogels et al. 2019, arXiv:1905.13727).

    Each step runs one power iteration from the previous Q: P = M Q is allreduced and orthonormalized, then Q = M^T P is
    allreduced. Tensors are flattened to (leading axes, last axis). Vectors, and matrices that would not shrink, are
    sent uncompressed. Error feedback is always on.

    Args:
        rank: Rank of the approximation. The result is exact if the summed gradient has at most this rank.
    """

    error_feedback_policy = ErrorFeedback()

    rank: int = field(default=2, metadata=COUNT)

    def init_algorithm_state(self, size: int, dtype: np.dtype[Any], segments: Sequence[Segment]) -> CompressorState:
        # Choose the gradient matrices to compress, and initialize their low-rank factors Q randomly.
        matrices = list(self._select_compressible_matrices(size, segments))
        # A fixed seed gives all ranks the same initial Q.
        q = np.random.default_rng(1905_13727).standard_normal(sum(m.rank * m.columns for m in matrices))
        return {"matrices": np.array(matrices, np.int64).reshape(-1), "q": q.astype(dtype)}

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        if not size:
            return 0
        matrices = list(self._select_compressible_matrices(size, segments))
        thin = sum(m.rank * (m.rows + m.columns) - m.rows * m.columns for m in matrices)
        return 8 + 32 * len(matrices) + itemsize * (size + thin)

    def compress_and_allreduce(
        self, v: Array, state: CompressorState, rng: np.random.Generator, reduce: SumRanks
    ) -> tuple[Array, Array]:
        header = state["matrices"]
        matrices = _parse_matrix_layouts(header)
        qs = list(_split_into_views(state["q"], [(m.rank, m.columns) for m in matrices]))
        ps = [_normalize_rows_by_max_abs(q) @ m.view_as_matrix(v).T for m, q in zip(matrices, qs, strict=True)]
        uncompressed = [v[a:b] for a, b in _uncompressed_ranges(v.size, matrices)]
        first = np.concatenate([p.reshape(-1) for p in ps] + uncompressed)
        own_rest = first[first.size - sum(part.size for part in uncompressed) :].copy()
        reduce(first)
        if not is_finite(first):
            return nonfinite_marker(), nonfinite_marker()
        ps = [_orthonormalize(p) for p in _split_into_views(first, [(m.rank, m.rows) for m in matrices])]
        q_parts = [(p @ m.view_as_matrix(v)).reshape(-1) for m, p in zip(matrices, ps, strict=True)] + [v[:0]]
        second = np.concatenate(q_parts)
        own = _pack_low_rank_factors(header, ps, second, own_rest)
        reduce(second)
        if not is_finite(second):
            return nonfinite_marker(), nonfinite_marker()
        for q, new in zip(qs, _split_into_views(second, [q.shape for q in qs]), strict=True):
            alive = new.any(axis=1)  # keep the old Q where the gradient is 0, since a zero Q never recovers
            q[alive] = new[alive]
        return own, _pack_low_rank_factors(header, ps, second, first[first.size - own_rest.size :])

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        count, message = split_leading_values(message, 1, np.int64)
        header, message = split_leading_values(message, int(count[0]), np.int64)
        matrices = _parse_matrix_layouts(header)
        values = message.view(out.dtype)
        shapes = [(m.rank, m.rows) for m in matrices] + [(m.rank, m.columns) for m in matrices]
        gaps = _uncompressed_ranges(out.size, matrices)
        parts = list(_split_into_views(values, shapes + [(b - a,) for a, b in gaps]))
        for m, p, q in zip(matrices, parts, parts[len(matrices) :], strict=False):
            # Elementwise operations round identically on every CPU; a BLAS product does not.
            for column, row in zip(p, q * out.dtype.type(scale), strict=True):
                m.view_as_matrix(out)[...] += column[:, None] * row
        for (a, b), part in zip(gaps, parts[2 * len(matrices) :], strict=True):
            out[a:b] += part * out.dtype.type(scale)

    def _select_compressible_matrices(self, size: int, segments: Sequence[Segment]) -> Iterator[_MatrixLayout]:
        for s in segments:
            if len(s.shape) < 2 or s.stop > size:
                continue
            rows, columns = prod(s.shape[:-1]), s.shape[-1]
            rank = min(self.rank, rows, columns)
            if rank * (rows + columns) < rows * columns:
                yield _MatrixLayout(s.start, rows, columns, rank)


def _parse_matrix_layouts(header: Array) -> list[_MatrixLayout]:
    return [_MatrixLayout(*row) for row in header.reshape(-1, 4).tolist()]


def _pack_low_rank_factors(header: Array, p_factors: Sequence[Array], q_factors: Array, uncompressed: Array) -> Array:
    return concat_bytes(np.array([header.size], np.int64), header, *p_factors, q_factors, uncompressed)


def _split_into_views(flat: Array, shapes: Sequence[tuple[int, ...]]) -> Iterator[Array]:
    """Yield consecutive views of `flat` with the given shapes."""
    at = 0
    for shape in shapes:
        yield flat[at : at + prod(shape)].reshape(shape)
        at += prod(shape)


def _uncompressed_ranges(size: int, matrices: Sequence[_MatrixLayout]) -> list[tuple[int, int]]:
    """Return the index ranges of the flat gradient that PowerSGD sends uncompressed: those outside `matrices`."""
    edges = [0, *(edge for m in matrices for edge in (m.start, m.start + m.rows * m.columns)), size]
    return [(a, b) for a, b in list(pairwise(edges))[::2] if a < b]


def _normalize_rows_by_max_abs(q: Array) -> Array:
    """Scale each row of a low-rank factor to a maximum absolute value of 1.

    Multiplying the gradient by this factor then keeps the gradient's magnitude instead of squaring it.
    """
    largest = np.abs(q).max(axis=1, keepdims=True, initial=0)
    unit: Array = np.divide(q, largest, out=np.zeros_like(q), where=largest > 0)
    return unit


def _orthonormalize(p: Array) -> Array:
    """Orthonormalize the rows of p (rank, n) by two Gram-Schmidt passes. Dependent rows become 0.

    Uses float64 and no BLAS, so the result is bitwise identical on all ranks.
    """
    rows = p.astype(np.float64)
    tolerance = DEPENDENCE_TOLERANCE * float(np.finfo(p.dtype).eps)
    for k, row in enumerate(rows):
        largest = float(np.abs(row).max(initial=0))
        if not largest:
            continue
        row /= largest
        whole = _euclidean_norm(row)
        for _ in range(2):
            for other in rows[:k]:
                row -= float(np.sum(row * other)) * other
        left = _euclidean_norm(row)
        row *= 1 / left if left > tolerance * whole else 0
    out: Array = rows.astype(p.dtype)
    return out


def _euclidean_norm(row: Array) -> float:
    return float(np.sqrt(np.sum(np.square(row))))
