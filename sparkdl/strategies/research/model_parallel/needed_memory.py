"""Analytical memory estimate for a pipeline stage."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from sparkdl.nn.containers.sequential import NamedSublayer


@dataclass(frozen=True)
class StageMemoryCounts:
    """The counts that determine how much memory a pipeline stage needs.

    Attributes:
        vectors: Number of parameter-sized vectors.
        rows: Peak number of samples that have run forward and await their backward pass.
        once: With activation recomputation, the number of samples recomputed at a time; otherwise None.
    """

    vectors: int
    rows: int
    once: int | None = None


@dataclass(frozen=True)
class MemoryEstimator:
    """Estimates the memory of any range of layers in constant time, using prefix sums.

    Attributes:
        children: The layers.
        itemsize: Bytes per value.
        parameters: Parameter count of each layer on one worker.
        remembered: Size of the compressor state of each layer.
    """

    children: Sequence[NamedSublayer]
    itemsize: int
    parameters: Sequence[float]
    remembered: Sequence[float]

    def estimate_stage_bytes(self, start: int, stop: int, footprint: StageMemoryCounts, chunks: int = 1) -> float:
        """Estimate the bytes that a pipeline stage needs to train the layers with indices [start, stop).

        With an interleaved schedule, the stage is assumed to hold `chunks` layer ranges of this size.
        """
        parameters, compressor_state, outputs = (sums[stop] - sums[start] for sums in self._size_prefix_sums)
        activations = footprint.rows * outputs
        if footprint.once is not None:
            activations = min(activations, footprint.rows * self._layer_input_sizes[start] + footprint.once * outputs)
        return self.itemsize * (chunks * (footprint.vectors * parameters + compressor_state) + activations)

    @cached_property
    def _size_prefix_sums(self) -> tuple[list[float], ...]:
        """Prefix sums of parameter counts, compressor state sizes and activation sizes per sample."""
        outputs = [float(math.prod(child.layer.out_shape(child.in_shape))) for child in self.children]
        return tuple([0.0, *accumulate(each)] for each in (self.parameters, self.remembered, outputs))

    @cached_property
    def _layer_input_sizes(self) -> list[float]:
        return [float(math.prod(child.in_shape)) for child in self.children]
