"""Assignment of minibatch rows to microbatches."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid
from sparkdl.train import FitSpec
from sparkdl.train.step.gradient import ShardBatchSampler


class Microbatch(NamedTuple):
    """The samples that form one pipeline microbatch.

    Attributes:
        places: Indices of this rank's samples in their data shard.
        counts: Number of samples on each tensor-parallel rank.
    """

    places: Array
    counts: tuple[int, ...]


class MicrobatchSplitter:
    """Computes the microbatches that a rank shares with its tensor-parallel group.

    Every rank derives the sizes independently, so messages need no length header.
    """

    def __init__(self, fit_spec: FitSpec, grid: ProcessGrid, rank: int, cut: Callable[[int], int]) -> None:
        """Store the configuration. `cut` is a function from a worker's row count to its number of microbatches."""
        self._cut, self._own = cut, grid.get_coordinates(rank).slice
        self._readers = [grid.get_data_loading_rank(r) for r in grid.get_tensor_parallel_ranks(rank)]
        self._parts = [ShardBatchSampler(fit_spec, reader) for reader in self._readers]
        self._valid = [fit_spec.evaluated_counts[reader] for reader in self._readers]
        self.rows = self._parts[self._own]

    def list_microbatches(self, epoch: int, step: int) -> list[Microbatch]:
        """List the microbatches of a step. A microbatch may be empty on this rank, but not on all ranks."""
        microbatches: list[Microbatch] = []
        for minibatch in zip(*(part.get_minibatch_indices(epoch, step) for part in self._parts), strict=True):
            if most := max(map(len, minibatch)):
                pieces = [np.array_split(index, self._cut(most)) for index in minibatch]
                counts = [tuple(map(len, each)) for each in zip(*pieces, strict=True)]
                microbatches += map(Microbatch, pieces[self._own], counts)
        return microbatches

    def list_validation_batch_sizes(self, max_rows_per_rank: int) -> list[tuple[int, ...]]:
        """Split the validation data into batches, and list each batch's row count per rank."""
        starts = range(0, max(self._valid), max_rows_per_rank)
        return [tuple(max(0, min(max_rows_per_rank, n - at)) for n in self._valid) for at in starts]

    def get_local_sample_count(self, counts: tuple[int, ...]) -> int:
        """Select this rank's entry from per-rank row counts."""
        return counts[self._own]
