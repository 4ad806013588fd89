"""Sums that show whether each row has passed through a shuffle exactly once.

After a lost executor, Spark combines the outputs of different attempts of a task. If the attempts differ, some rows
arrive twice and others never.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.shards.shard import ShardHandle
from sparkdl.data.stats.invalid_rows import PARTITION_ROWS
from sparkdl.errors import TrainingError


class MixedAttemptsError(TrainingError):
    """The shards hold rows from attempts of a Spark task that gave different results."""


@dataclass
class RowReceipt:
    """What the tasks that encode rows have received and sent.

    Attributes:
        checksum: The sum of the hashes of the rows that were sent to the shards.
        positions: The count, the sum and the maximum of the received row numbers, by partition of the source.
    """

    checksum: int = 0
    positions: dict[str, Sequence[int]] = field(default_factory=dict)

    def add_positions(self, table: str, positions: Array) -> None:
        """Record the `POSITION` values (N,) of rows of the training or the validation `table`."""
        partitions, numbers = np.divmod(positions, PARTITION_ROWS)
        for partition in np.unique(partitions):
            own = numbers[partitions == partition]
            self._add_sums(f"{table} {partition}", len(own), int(own.sum()), int(own.max()))

    def merge(self, other: RowReceipt) -> None:
        """Add the sums of `other`, in place."""
        self.checksum += other.checksum
        for key, sums in other.positions.items():
            self._add_sums(key, *sums)

    def verify(self, handles: Sequence[ShardHandle], is_deterministic: Callable[[], bool]) -> None:
        """Raise MixedAttemptsError unless the shards have the sent rows, and each row number was received once.

        The numbers of a source that `is_deterministic` do not matter, because only the order of its rows can change.
        """
        stored = sum(handle.train.checksum + handle.valid.checksum for handle in handles)
        is_complete = all((n, total) == (last + 1, n * last // 2) for n, total, last in self.positions.values())
        if (stored - self.checksum) % 2**64 or not (is_complete or is_deterministic()):
            raise MixedAttemptsError(
                "Spark lost shuffle files and read the data again, but the query then gave other rows. Write the "
                "DataFrame to storage, and train on that copy."
            )

    def _add_sums(self, key: str, count: int, total: int, last: int) -> None:
        known_count, known_total, known_last = self.positions.get(key, (0, 0, 0))
        self.positions[key] = known_count + count, known_total + total, max(known_last, last)
