"""Prediction of whether compression reduces network traffic."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from sparkdl._base.typing import Segment
from sparkdl.comm.compress.base import Compressor, Route
from sparkdl.core.ring_allreduce import chunk_bounds


class CompressionTrafficEstimate(NamedTuple):
    """The predicted traffic per rank and step, with and without compression.

    Attributes:
        sent: Bytes with compression.
        dense: Bytes of an uncompressed ring allreduce.
        warning: A message for the user if compression increases the traffic, otherwise None.
    """

    sent: float
    dense: float
    warning: str | None

    @property
    def ratio(self) -> float:
        """Compressed bytes divided by uncompressed bytes, or 1 if there is nothing to send."""
        return self.sent / self.dense if self.dense else 1.0


def estimate_compression_traffic(
    compressor: Compressor, size: int, itemsize: int, ranks: int, segments: Sequence[Segment] = ()
) -> CompressionTrafficEstimate:
    """Predict the traffic of `compressed_allreduce` and compare it with an uncompressed ring.

    Among P ranks, a message of m bytes costs (P - 1) m if it is allgathered and 2 (P - 1) / P m otherwise. Top-k
    therefore only saves traffic at ratios below 1 / P.

    Args:
        compressor: The compression method, such as `TopK()`.
        size: Number of elements in the vector.
        itemsize: Bytes per element.
        ranks: Number of ranks.
        segments: The position and shape of each tensor in the vector.

    Returns:
        Both byte counts, and a warning if compression sends more.
    """
    route = compressor.route
    dense = 2 * (ranks - 1) / ranks * size * itemsize
    if route == "gather":
        sent = float((ranks - 1) * compressor.compressed_nbytes(size, itemsize, segments))
    elif route == "two_phase":
        chunks = [b - a for a, b in pairwise(chunk_bounds(size, ranks))]
        sent = 2 * (ranks - 1) / ranks * sum(compressor.compressed_nbytes(chunk, itemsize) for chunk in chunks)
    else:
        sent = 2 * (ranks - 1) / ranks * compressor.compressed_nbytes(size, itemsize, segments)
    warning = _format_increased_traffic_warning(compressor, route, sent, dense, ranks) if sent > dense else None
    return CompressionTrafficEstimate(sent, dense, warning)


def _format_increased_traffic_warning(
    compressor: Compressor, route: Route, compressed_bytes: float, uncompressed_bytes: float, num_ranks: int
) -> str:
    summary = (
        f"{compressor} sends {compressed_bytes:,.0f} bytes per rank and step among {num_ranks} ranks, "
        f"versus {uncompressed_bytes:,.0f} uncompressed"
    )
    if route == "gather":
        return (
            f"{summary}: its messages are allgathered, so traffic grows with the rank count. Lower the ratio or the "
            "levels, or use a compressor whose traffic does not grow: power_sgd, random_k, one_bit, int8, fp16."
        )
    return f"{summary}. Use fewer bits or a lower rank, or turn compression off."
