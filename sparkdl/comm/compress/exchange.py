"""Allreduce of compressed gradients."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.chooser import AllReducer
from sparkdl.comm.collectives import allgather, allgatherv, allreduce
from sparkdl.comm.compress.base import Compressor, SummableCompressor, SumRanks, is_finite, is_nonfinite_marker
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.comm.transport.base import Transport, wait_for_all
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.core.ring_allreduce import chunk_bounds

RANDOM_STREAM = 0xC0  # separates this random stream from others with the same seed


class CompressionTraffic(NamedTuple):
    """The network traffic of one rank in one compressed exchange.

    Attributes:
        sent: Bytes sent.
        dense: Bytes that the exchange would have sent without compression.
    """

    sent: int
    dense: int

    @property
    def ratio(self) -> float:
        """Compressed bytes divided by uncompressed bytes, or 1 if there is nothing to send."""
        return self.sent / self.dense if self.dense else 1.0


class _CompressedChunk(NamedTuple):
    """One compressed piece of a gradient, to be decoded and added to elements [start, stop) of the sum over ranks."""

    start: int
    stop: int
    message: Array


_ExchangeResult = tuple[list[_CompressedChunk], Callable[[Array], None]]
"""The messages that sum to the result, and a function that subtracts this rank's sent values from its residual."""


def create_message_rng(compressor: Compressor, seed: int, step: int, rank: int) -> np.random.Generator:
    """Create the random generator for compressing one message.

    Args:
        compressor: The compression method, which determines whether all ranks draw the same numbers.
        seed: The run's seed.
        step: The training step.
        rank: This rank. Ignored for `SummableCompressor` compressors, which need the same numbers on all ranks.

    Returns:
        The seeded generator.
    """
    shared = compressor.route == "reduce"
    return np.random.default_rng((seed, RANDOM_STREAM, step) if shared else (seed, RANDOM_STREAM, step, rank))


def compressed_allreduce(
    t: Transport,
    compressor: Compressor,
    vec: Array,
    state: CompressorState,
    seed: int,
    step: int,
    tag: int = 0,
    reducer: AllReducer | None = None,
) -> CompressionTraffic:
    """Sum a vector across ranks with compression, in place. The result is identical on all ranks.

    With error feedback, the results of all calls plus the final residuals equal the sum of all inputs. If any rank's
    vector is not finite, the whole result is NaN and no residual changes. Without compression, only the affected
    elements become non-finite.

    Args:
        t: This rank's transport.
        compressor: The compression method, such as `TopK()`.
        vec: The vector (n,). It must not contain values that need to be exact, such as counts.
        state: This rank's compressor state, updated in place.
        seed: The run's seed.
        step: The training step.
        tag: Message tag, which must match on all ranks.
        reducer: Selects the allreduce algorithm, where one is needed. Defaults to a ring.

    Returns:
        The bytes sent, compared with an uncompressed ring allreduce.

    Raises:
        CommError: If communication fails.
    """
    meter, dense = MeteredTransport(t), 2 * (t.size - 1) * vec.nbytes // t.size

    def sum_across_ranks(values: Array) -> None:
        if reducer is None:
            allreduce(meter, values, tag=tag)
        else:
            _, name, segment_bytes = reducer.get_algorithm_for_size(values.nbytes)
            allreduce(meter, values, "sum", reducer.schedules[name], segment_bytes, tag)

    if not vec.size:
        return CompressionTraffic(0, 0)
    if compressor.route == "dense":
        sum_across_ranks(vec)
        return CompressionTraffic(meter.sent_bytes, dense)
    rng = create_message_rng(compressor, seed, step, t.rank)
    gradient = compressor.error_feedback_policy.add_residual(vec, state)
    if not is_finite(gradient):
        gradient = np.full_like(gradient, np.nan)
    if isinstance(compressor, SummableCompressor):
        pieces, subtract = _exchange_by_allreduce(compressor, gradient, state, rng, sum_across_ranks)
    elif compressor.route == "gather":
        pieces, subtract = _exchange_by_allgather(meter, compressor, gradient, state, rng, tag)
    else:
        pieces, subtract = _reduce_scatter_then_allgather(meter, compressor, gradient, state, rng, tag)
    if any(is_nonfinite_marker(piece.message) for piece in pieces):
        vec.fill(np.nan)
    else:
        compressor.error_feedback_policy.update_residual(vec, gradient, subtract, state)
        vec.fill(0)
        for start, stop, message in pieces:
            compressor.decode_and_add(vec[start:stop], message)
    return CompressionTraffic(meter.sent_bytes, dense)


def _exchange_by_allreduce(
    compressor: SummableCompressor, gradient: Array, state: CompressorState, rng: np.random.Generator, reduce: SumRanks
) -> _ExchangeResult:
    own, total = compressor.compress_and_allreduce(gradient, state, rng, reduce)
    return [_CompressedChunk(0, gradient.size, total)], lambda out: compressor.decode_and_add(out, own, -1.0)


def _exchange_by_allgather(
    t: Transport, compressor: Compressor, gradient: Array, state: CompressorState, rng: np.random.Generator, tag: int
) -> _ExchangeResult:
    own = compressor.encode_without_error_feedback(gradient, state, rng)
    pieces = [_CompressedChunk(0, gradient.size, message) for message in allgatherv(t, own, tag)]
    return pieces, lambda out: compressor.decode_and_add(out, own, -1.0)


def _reduce_scatter_then_allgather(
    t: Transport, compressor: Compressor, gradient: Array, state: CompressorState, rng: np.random.Generator, tag: int
) -> _ExchangeResult:
    """Sum a gradient across ranks by a compressed reduce-scatter followed by a compressed allgather.

    Return the compressed chunks of the sum, and a function that subtracts the sent values from the error-feedback
    residual. A rank's own chunk is compressed only once, as part of the sum. NaN inputs reach every rank.
    """
    bounds = chunk_bounds(gradient.size, t.size)
    chunks = list(pairwise(bounds))
    a, b = chunks[t.rank]
    total = gradient[a:b].copy()
    incoming = np.empty(compressor.compressed_nbytes(b - a, gradient.itemsize), np.uint8)
    out, sends = [], []
    for shift in range(1, t.size):
        to, source = (t.rank + shift) % t.size, (t.rank - shift) % t.size
        encoded = compressor.encode_without_error_feedback(gradient[slice(*chunks[to])], state, rng)
        piece = _CompressedChunk(*chunks[to], encoded)
        if piece.message.size:
            sends.append(t.isend(to, tag, piece.message))
            out.append(piece)
        if incoming.size:
            t.recv(source, tag, incoming)
            compressor.decode_and_add(total, incoming)
    wait_for_all(sends)
    sizes = [compressor.compressed_nbytes(stop - start, gradient.itemsize) for start, stop in chunks]
    offsets = (0, *np.cumsum(sizes).tolist())
    messages = np.empty(offsets[-1], np.uint8)
    messages[offsets[t.rank] : offsets[t.rank + 1]] = compressor.encode_without_error_feedback(total, state, rng)
    allgather(t, messages, offsets, tag)
    pieces = [_CompressedChunk(*chunk, messages[i:j]) for chunk, (i, j) in zip(chunks, pairwise(offsets), strict=True)]

    def subtract_sent_values(residual: Array) -> None:
        for start, stop, message in out:
            compressor.decode_and_add(residual[start:stop], message, -1.0)
        residual[a:b] = total
        compressor.decode_and_add(residual[a:b], pieces[t.rank].message, -1.0)

    return pieces, subtract_sent_values
