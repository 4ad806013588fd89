"""What a worker needs in memory for a stage of a model, by counted numbers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from sparkdl.nn.containers.sequential import Child

__all__ = ["Kept", "NeededMemory"]


@dataclass(frozen=True)
class Kept:
    """What a stage keeps: `vectors` as long as its parameters, and activations of `rows`.

    once: rows of a microbatch, of which all activations are there while the others' wait to be computed again; None
    where they wait in memory.
    """

    vectors: int
    rows: int
    once: int | None = None


@dataclass(frozen=True)
class NeededMemory:
    """The bytes that layers take as a stage; `of` is asked for very many of them.

    itemsize: bytes of a number. parameters: those that a worker has of each layer. remembered: numbers that a
    compressor keeps of each.
    """

    children: Sequence[Child]
    itemsize: int
    parameters: Sequence[float]
    remembered: Sequence[float]

    def of(self, start: int, stop: int, kept: Kept, chunks: int = 1) -> float:
        """Returns the bytes for the layers start..stop, and `chunks` - 1 times more as if these were alike."""
        own, memories, outputs = (sums[stop] - sums[start] for sums in self._sums)
        activations = kept.rows * outputs
        if kept.once is not None:
            activations = min(activations, kept.rows * self._inputs[start] + kept.once * outputs)
        return self.itemsize * (chunks * (kept.vectors * own + memories) + activations)

    @cached_property
    def _sums(self) -> tuple[list[float], ...]:
        """Of the layers before each: parameters, what compressors keep, outputs of a row."""
        outputs = [float(math.prod(child.layer.out_shape(child.in_shape))) for child in self.children]
        return tuple([0.0, *accumulate(each)] for each in (self.parameters, self.remembered, outputs))

    @cached_property
    def _inputs(self) -> list[float]:
        return [float(math.prod(child.in_shape)) for child in self.children]
