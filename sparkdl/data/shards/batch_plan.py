"""Deterministic shuffling of rows into minibatches, independent of the number of workers.

All rows are sorted by a hash of their content, and each worker holds a contiguous range of them. The sorted rows are
also divided into equal blocks (strata). Each epoch shuffles every block and then draws rows from the blocks
round-robin, so that every worker contributes proportionally to every minibatch. Blocks are visited in bit-reversed
order, which spaces out each worker's blocks evenly (van der Corput 1935).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.shards.seeding import create_generator
from sparkdl.errors import ConfigError, DataError

MAX_STRATA = 256
SHUFFLE = 2  # random stream ID, used in the seed (seed, stream, epoch, stratum)


@dataclass(frozen=True)
class BatchPlan:
    """Decides which training rows form each minibatch of each epoch, independently of the number of workers.

    Args:
        rows: Total number of training rows.
        batch_size: Global batch size. The last minibatch of an epoch may be smaller.
        seed: Shuffling seed.
        steps_per_epoch: Number of minibatches per epoch. None uses all rows.

    Raises:
        DataError: If there are no rows.
        ConfigError: If `batch_size` or `steps_per_epoch` is out of range.
    """

    rows: int
    batch_size: int
    seed: int
    steps_per_epoch: int | None = None

    def __post_init__(self) -> None:
        if self.rows < 1:
            raise DataError("there are no training rows. Check the filter, the split and data.handle_invalid.")
        if self.batch_size < 1:
            raise ConfigError(f"training.batch_size must be at least 1; got {self.batch_size}.")
        if self.steps_per_epoch is not None and not 1 <= self.steps_per_epoch <= self._max_steps_per_epoch:
            raise ConfigError(
                f"training.steps_per_epoch must be in [1, {self._max_steps_per_epoch}] with {self.rows:,} rows in "
                f"batches of {self.batch_size:,}; got {self.steps_per_epoch}. Leave it out to use all rows."
            )

    @property
    def steps(self) -> int:
        """Number of minibatches per epoch."""
        return self._max_steps_per_epoch if self.steps_per_epoch is None else self.steps_per_epoch

    def select_batch_rows(self, start: int, stop: int, epoch: int) -> Sequence[Array]:
        """Select the rows that one shard contributes to each minibatch of an epoch.

        Memory use is proportional to the shard plus one shuffling block (stratum), not to the dataset.

        Args:
            start: Global index of the shard's first row.
            stop: Global index after its last row.
            epoch: Epoch number.

        Returns:
            One array of row indices per step, relative to `start`. An array may be empty.
        """
        position, row = self.shuffle_rows(start, stop, epoch)
        bounds = np.searchsorted(position, self.batch_size * np.arange(1, self.steps + 1))
        return np.split(row, bounds)[: self.steps]

    @property
    def _max_steps_per_epoch(self) -> int:
        return -(-self.rows // self.batch_size)

    def shuffle_rows(self, start: int, stop: int, epoch: int) -> tuple[Array, Array]:
        """Find where one worker's rows, with global indices in [start, stop), fall in an epoch's shuffled order.

        Return the ascending positions in that order and the matching row indices, relative to `start`.
        """
        n = self.rows
        strata = 1 << (min(self.batch_size, n, MAX_STRATA).bit_length() - 1)
        edges = np.arange(strata + 1) * n // strata
        size = np.diff(edges)  # differs by at most one between strata
        turn = _build_bit_reversal_permutation(strata)
        full = n // strata  # rounds in which every stratum deals a row
        longer = np.zeros(strata, np.int64)
        longer[turn] = size > full
        last_turn = (np.cumsum(longer) - longer)[turn]  # of the strata that have one more row
        positions, rows = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        for q in np.flatnonzero((edges[:-1] < stop) & (edges[1:] > start)).tolist():
            row = edges[q] - start + create_generator(self.seed, SHUFFLE, epoch, q).permutation(size[q])
            position = np.arange(size[q]) * strata + turn[q]
            position[full:] = full * strata + last_turn[q]
            own = (row >= 0) & (row < stop - start)
            positions.append(position[own])
            rows.append(row[own])
        position = np.concatenate(positions)
        order = np.argsort(position)
        return position[order], np.concatenate(rows)[order]


def _build_bit_reversal_permutation(n: int) -> Array:
    """Return the bit-reversal permutation of 0..n-1 for a power of two, such as [0, 2, 1, 3] for n = 4."""
    order = np.zeros(1, np.int64)
    while len(order) < n:
        order = np.concatenate([2 * order, 2 * order + 1])
    return order
