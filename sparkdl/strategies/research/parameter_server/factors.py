"""Sufficient factors: sending a dense layer's gradient as two low-rank factors when they are smaller.

For input x (R, D) and output gradient delta (R, units), the weight gradient is x^T delta. A worker sends R (D + units)
values instead of D * units, and the server multiplies them (Chilimbi et al. 2014, Project Adam, section 3.2).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.gradients import LazilyZeroedGradient, add_product_to_gradient
from sparkdl.nn.layout import Layout

DENSE = -1


class _TensorRange(NamedTuple):
    """The part of one parameter tensor that a server stores, at positions [start, stop) of its shard.

    `row` is the first tensor row in that part.

    `tensor` is the tensor's offset in the full vector. `columns` is 0 unless the tensor is a matrix.
    """

    tensor: int
    start: int
    stop: int
    row: int
    columns: int

    @property
    def num_rows(self) -> int:
        return (self.stop - self.start) // max(self.columns, 1)


class _GradientFactorPair(NamedTuple):
    """A dense layer's input x (samples, features) and output gradient delta (samples, units).

    Their product x^T delta is the weight gradient.
    """

    x: Array
    delta: Array

    def compute_squared_norm(self) -> float:
        """Compute |x^T delta|_F^2 as sum((x x^T) * (delta delta^T)), without forming the gradient."""
        x, delta = (a.astype(np.float64, copy=False) for a in self)
        with np.errstate(all="ignore"):  # non-finite values propagate to the caller
            squared_norm = float(np.sum((x @ x.T) * (delta @ delta.T)))
        return 0.0 if squared_norm < 0 else squared_norm  # rounding can make the sum negative


def align_bounds_to_rows(bounds: Sequence[int], layout: Layout) -> tuple[int, ...]:
    """Round shard boundaries to the nearest row of the weight matrix that contains them."""

    def round_to_row_boundary(offset: int) -> int:
        for s in layout.trainable_segments:
            if s.start < offset < s.stop and len(s.shape) == 2:
                return s.start + round((offset - s.start) / s.shape[1]) * s.shape[1]
        return offset

    return tuple(map(round_to_row_boundary, bounds))


@dataclass(frozen=True)
class LowRankGradientCodec:
    """Encodes gradients for one parameter server, sending dense layers' gradients as two low-rank factors.

    A weight gradient is x^T delta, for the layer's input x and output gradient delta. A message has one int64 per
    tensor, followed by the values. -1 announces a full gradient. A sample count R >= 0 announces x (R, rows) and delta
    (R, columns).
    """

    pieces: tuple[_TensorRange, ...]

    def encode(self, vec: Array, pairs: dict[int, _GradientFactorPair]) -> Array:
        """Serialize one server's part of the gradient, replacing the matrices in `pairs` by their low-rank factors."""
        table, chunks = np.full(len(self.pieces), DENSE), []
        for i, p in enumerate(self.pieces):
            pair = pairs.get(p.tensor)
            if pair is None:
                chunks.append(vec[p.start : p.stop])
            else:
                table[i] = len(pair.x)
                chunks += [pair.x[:, p.row : p.row + p.num_rows].ravel(), pair.delta.ravel()]
        return np.concatenate([a.view(np.uint8) for a in (table, *chunks)])

    def decode_and_add(self, vec: Array, message: Array) -> None:
        """Decode a gradient message and add it to `vec` in place. Raise ValueError if the message is malformed."""
        table = message[: 8 * len(self.pieces)].view(np.int64).tolist()
        values, at = message[8 * len(self.pieces) :].view(vec.dtype), 0
        known = tuple(zip(table, self.pieces, strict=True))
        wanted = sum(p.stop - p.start if r == DENSE else r * (p.num_rows + p.columns) for r, p in known)
        if values.size != wanted or any(r < DENSE or (r > DENSE and not p.columns) for r, p in known):
            raise InvalidValueError(
                f"Malformed low-rank gradient from a worker: a message with header {table} "
                f"must contain {wanted} values; got {values.size}."
            )
        for r, p in known:
            target = vec[p.start : p.stop]
            if r != DENSE:
                x = values[at : at + r * p.num_rows].reshape(r, p.num_rows)
                at += x.size
                delta = values[at : at + r * p.columns].reshape(r, p.columns)
                at += delta.size
                target.reshape(p.num_rows, p.columns)[...] += x.T @ delta
            else:
                target += values[at : at + target.size]
                at += target.size


class GradientFactorCollector:
    """Collects each layer's inputs x and output gradients dy, the low-rank factors of its gradient x^T dy.

    The factors of a shared layer are concatenated until the dense gradient would be smaller.
    """

    def __init__(self, layout: Layout, bounds: Sequence[int]) -> None:
        self.codecs = [_build_low_rank_gradient_codec(layout, slice(a, b)) for a, b in pairwise(bounds)]
        pieces = [p for codec in self.codecs for p in codec.pieces if p.columns]
        self._shapes = {s.start: s.shape for s in layout.trainable_segments if len(s.shape) == 2}
        self._parts = {p.tensor: sum(q.tensor == p.tensor for q in pieces) for p in pieces}
        self._pairs: dict[int, _GradientFactorPair] = {}
        self._formed: set[int] = set()
        self._vec: Array = np.empty(0)

    def start_collecting(self, vec: Array) -> None:
        """Start collecting a new minibatch's layer inputs and output gradients, for the flat gradient vector `vec`."""
        self._vec, self._pairs, self._formed = vec, {}, set()

    def zero_matrix_gradients(self) -> None:
        """Set every weight matrix's gradient to zero, by representing it as a product of two empty matrices."""
        dtype = self._vec.dtype
        self._pairs = {
            at: _GradientFactorPair(*(np.empty((0, n), dtype) for n in self._shapes[at])) for at in self._parts
        }

    def try_store_factors(self, into: Any, x: Array, dy: Array) -> bool:
        """Store a layer's input x and output gradient dy instead of computing its weight gradient x^T dy.

        Return False if the layer must add the product to `into` itself, for example because the product is smaller.
        """
        g = into.array if isinstance(into, LazilyZeroedGradient) else into
        tensor = (g.ctypes.data - self._vec.ctypes.data) // self._vec.itemsize
        if tensor not in self._parts or tensor in self._formed:
            return False
        earlier = self._pairs.pop(tensor, None)
        pair = _GradientFactorPair(x.copy(), dy.copy())
        if earlier is not None:
            pair = _GradientFactorPair(np.concatenate((earlier.x, x)), np.concatenate((earlier.delta, dy)))
        if len(pair.x) * (len(g) + self._parts[tensor] * g.shape[1]) < g.size:
            self._pairs[tensor] = pair
            return True
        self._formed.add(tensor)
        if earlier is not None:
            add_product_to_gradient(into, earlier.x.T, earlier.delta)
        return False

    def compute_squared_norm(self) -> float:
        """Return the total squared norm of the weight gradients that are stored as two low-rank factors."""
        return sum(pair.compute_squared_norm() for pair in self._pairs.values())

    def scale(self, factor: float) -> None:
        """Multiply every weight gradient that is stored in low-rank form by a scalar, in place."""
        for pair in self._pairs.values():
            np.multiply(pair.delta, factor, out=pair.delta)

    def encode_for_server(self, k: int, vec: Array) -> Array:
        """Serialize server k's part of the gradient, `vec`, using low-rank factors for the matrices that have them."""
        return self.codecs[k].encode(vec, self._pairs)


def _build_low_rank_gradient_codec(layout: Layout, shard_range: slice) -> LowRankGradientCodec:
    pieces = []
    for s in layout.trainable_segments:
        start, stop = max(s.start, shard_range.start), min(s.stop, shard_range.stop)
        columns = s.shape[1] if len(s.shape) == 2 else 0
        if start < stop:
            row = (start - s.start) // columns if columns else 0
            pieces.append(_TensorRange(s.start, start - shard_range.start, stop - shard_range.start, row, columns))
    return LowRankGradientCodec(tuple(pieces))
