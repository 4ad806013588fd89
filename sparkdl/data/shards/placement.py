"""Assignment of data partitions to worker ranks."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.shards.hashing import assign_shards
from sparkdl.errors import InvalidValueError


@dataclass(frozen=True)
class Placement:
    """Decides which worker rank reads which rows.

    Rows are divided by their hash into P data partitions, which are unrelated to the input's Spark partitions. Exactly
    one rank reads each data partition.

    Args:
        parts: Partition index for each rank, or None for a rank that reads no data, such as a parameter server.
        ranges: If given, rows are first cut into this many hash ranges, and no range spans two partitions.
        spreads_copies: Whether every partition must be a random sample. Regrouping shards then gives each training row
            a unique hash, which separates the copies of a row and the rows of a key.

    Raises:
        ValueError: If the partition indices are not a permutation of 0..P-1.
    """

    parts: tuple[int | None, ...]
    ranges: int | None = None
    spreads_copies: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        indices = sorted(part for part in self.parts if part is not None)
        if not indices or indices != list(range(len(indices))):
            raise InvalidValueError(
                "Placement.parts must list each rank's data partition index (or None), using 0, 1, 2, ... exactly "
                f"once each, so that every partition has one rank that reads it; got {self.parts}."
            )

    @classmethod
    def from_rank_count(cls, ranks: int, idle: int = 0, ranges: int | None = None) -> Placement:
        """Divide the data among the ranks in rank order, optionally leaving the first ranks without data.

        Args:
            ranks: Total number of ranks.
            idle: Number of leading ranks that read no data, such as parameter servers.
            ranges: Number of equal row hash ranges to distribute. Defaults to one per rank that reads data.

        Returns:
            The assignment of rows to ranks.

        Raises:
            ValueError: If no rank is left to read data.
        """
        return cls((*[None] * idle, *range(ranks - idle)), ranges)

    @cached_property
    def rank_by_partition(self) -> Array:
        """An array that maps each data partition's index to the worker rank that reads the partition."""
        pairs = [(part, rank) for rank, part in enumerate(self.parts) if part is not None]
        return np.array([rank for _, rank in sorted(pairs)], np.int64)

    def assign_rows_to_ranks(self, h: Array) -> Array:
        """Find the worker rank that reads each row.

        Args:
            h: Row hashes, uint64 of shape (N,).

        Returns:
            Ranks, int64 of shape (N,).
        """
        return self._rank_by_hash_range[assign_shards(h, len(self._rank_by_hash_range))]

    def get_hash_ranges(self, rank: int) -> list[int]:
        """List the hash buckets assigned to one worker. Rows are distributed by bucketing a hash of each row.

        Args:
            rank: The worker's rank.

        Returns:
            Ascending indices among the equal ranges into which all hashes are divided. Empty if the worker reads no
            data.
        """
        indices: list[int] = np.flatnonzero(self._rank_by_hash_range == rank).tolist()
        return indices

    @property
    def largest_partition_fraction(self) -> float:
        """The expected fraction of all rows that goes to the worker with the most data."""
        return float(np.bincount(self._rank_by_hash_range).max() / len(self._rank_by_hash_range))

    @cached_property
    def _rank_by_hash_range(self) -> Array:
        """An array that maps each hash bucket of rows to the worker rank that reads the bucket."""
        parts = len(self.rank_by_partition)
        ranges = self.ranges or parts
        return self.rank_by_partition[np.arange(ranges) * parts // ranges]
