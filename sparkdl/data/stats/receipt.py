"""Checksums that verify that each row passed through a shuffle exactly once.

After an executor is lost, Spark combines the outputs of different attempts of a task. If the attempts differ, some rows
are duplicated and others are lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.shards.shard import ShardHandle
from sparkdl.data.stats.invalid_rows import PARTITION_ROWS
from sparkdl.errors import TrainingError


class MixedAttemptsError(TrainingError):
    """The shards have lost or duplicated rows, because a retried Spark task gave a different result."""


@dataclass
class RowReceipt:
    """Checksums of the rows that the encoding tasks received and sent, used to detect lost or duplicated rows.

    Attributes:
        checksum: The sum of the hashes of the rows that were sent to the shards.
        positions: The count, the sum and the maximum of the received row numbers, by partition of the source.
    """

    checksum: int = 0
    positions: dict[str, Sequence[int]] = field(default_factory=dict)

    def add_positions(self, table: str, positions: Array) -> None:
        """Add the `POSITION` values (N,) of received rows to the sums of the training or validation `table`."""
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
        """Raise MixedAttemptsError if rows were lost or duplicated on their way to the shards.

        The shards' checksums must match the sent rows, and each row number must have been received once. The second
        check is skipped if `is_deterministic()` is true, because such a source can change only the order of its rows.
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
