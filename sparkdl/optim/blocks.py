"""Iteration over a flat parameter vector, in cache-sized blocks or by tensor."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Segment
from sparkdl.compiled import dispatch_to

NORM_COLUMNS = 128  # a norm adds element i to partial sum i % NORM_COLUMNS, an order that SIMD code can reproduce
BLOCK = 32768  # elements; a block's weights, gradient, two state vectors and scratch fit the L2 cache


class ParameterSpan(NamedTuple):
    """An index range of the flat parameter vector that shares one weight decay setting and learning rate.

    Attributes:
        start: First index.
        stop: One past the last index.
        excluded: Whether the range is exempt from weight decay and from LARS or LAMB learning rate scaling.
        rate: Learning rate multiplier.
    """

    start: int
    stop: int
    excluded: bool
    rate: float = 1.0


def iter_block_slices(start: int, stop: int) -> Iterator[slice]:
    """Split the index range [start, stop) into slices that are small enough to process within the CPU cache."""
    for at in range(start, stop, BLOCK):
        yield slice(at, min(at + BLOCK, stop))


def allocate_scratch(vec: Array) -> Array:
    """Allocate a temporary array for processing the vector `vec` in cache-sized blocks."""
    return np.empty(min(BLOCK, vec.size), vec.dtype)


def iter_tensor_spans(
    size: int,
    segments: Iterable[Segment],
    excluded: Callable[[Segment], bool],
    rate: Callable[[Segment], float] = lambda segment: 1.0,
) -> Iterator[ParameterSpan]:
    """Yield each parameter tensor's index range in the flat vector, together with its optimizer options.

    `segments` gives the tensors' positions and must be sorted. Tensors beyond the first `size` elements, such as
    buffers, are skipped. A gap between tensors becomes a range with default options.
    """
    at = 0
    for s in segments:
        if s.start >= size:
            break
        if at < s.start:
            yield ParameterSpan(at, s.start, False)
        yield ParameterSpan(s.start, s.stop, excluded(s), rate(s))
        at = s.stop
    if at < size:
        yield ParameterSpan(at, size, False)


def merge_spans(spans: Iterable[ParameterSpan]) -> Iterator[ParameterSpan]:
    """Merge adjacent ranges of the parameter vector that have the same weight decay and learning rate options."""
    for options, group in groupby(spans, key=lambda span: span[2:]):
        joined: Sequence[ParameterSpan] = tuple(group)
        yield ParameterSpan(joined[0].start, joined[-1].stop, *options)


def norm(vec: Array) -> float:
    """Compute the Euclidean norm in float64, with the same rounding on every CPU.

    Args:
        vec: A vector (n,).

    Returns:
        The norm. It is not finite if `vec` contains inf or NaN, or if the squares overflow.
    """
    return divide_and_compute_norm(vec, 1.0)


@dispatch_to("sparkdl.optim.fast")
def divide_and_compute_norm(vec: Array, divisor: float) -> float:
    """Divide a vector in place, unless the divisor is 1, and return the Euclidean norm of the result in float64."""
    # A BLAS dot product rounds differently by CPU and thread count, but all replicas must clip identically.
    rows = np.zeros((2 + min(BLOCK, vec.size) // NORM_COLUMNS, NORM_COLUMNS))  # the partial sums, then the squares
    squares = rows[1:].reshape(-1)
    with np.errstate(over="ignore"):
        for at in iter_block_slices(0, vec.size):
            block = vec[at]
            if divisor != 1:
                block /= divisor
            np.square(block, out=squares[: block.size], dtype=np.float64)
            squares[block.size :] = 0
            rows[0] = rows.sum(axis=0)  # adds the rows in order
        return math.sqrt(rows[0].cumsum()[-1])


def _flush_momentum(momentum: Array, scratch: Array) -> None:
    """Set the negligible elements of a momentum vector to zero, in place: those below about 1e-31 in float32.

    The momentum of a weight without gradients decays until rounding keeps it at a subnormal number, and arithmetic on
    such numbers is many times slower on Intel CPUs. The margin keeps the products with the learning rate normal too.
    """
    info = np.finfo(np.promote_types(momentum.dtype, np.float32))
    np.copyto(momentum, 0, where=np.abs(momentum, out=scratch) < info.tiny / info.eps)
