"""Rows that are equal in every column that is read: told apart by their number, and divided by it."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.schema import Packing
from sparkdl.data.shards.hashing import in_validation
from sparkdl.data.shards.shard import stored_columns
from sparkdl.data.stats.dataset import Stats, TrainingRows

__all__ = ["EqualRows", "Occurrences"]


class Occurrences:
    """How often each hash has come so far: 12 bytes for each different one.

    They are kept in sorted runs, each at least twice as long as the next, so that a row is sorted again only as often
    as the runs double.
    """

    def __init__(self) -> None:
        self._runs: list[tuple[Array, Array]] = []  # (hashes (K,), ascending and distinct; rows of each (K,) uint32)

    def number(self, h: Array) -> Array:
        """For each row of h (N,) uint64 how many with the same hash came before it (N,), now or in earlier calls."""
        order = np.argsort(h, kind="stable")
        ordered = h[order]
        starts = np.flatnonzero(np.append(True, ordered[1:] != ordered[:-1])[: len(h)])
        values, rows = ordered[starts], np.diff(starts, append=len(h))
        before = np.zeros(len(values), np.int64)
        for known, counts in self._runs:
            place = np.searchsorted(known, values).clip(max=len(known) - 1)
            before += np.where(known[place] == values, counts[place], 0)
        number = np.empty(len(h), np.int64)
        number[order] = np.arange(len(h)) + np.repeat(before - starts, rows)
        self._add(values, rows.astype(np.uint32))
        return number

    def _add(self, values: Array, rows: Array) -> None:
        while self._runs and len(self._runs[-1][0]) < 2 * len(values):
            known, counts = self._runs.pop()
            values, rows = np.concatenate([known, values]), np.concatenate([counts, rows])
            order = np.argsort(values, kind="stable")
            values, rows = values[order], rows[order]
            starts = np.flatnonzero(np.append(True, values[1:] != values[:-1]))
            values, rows = values[starts], np.add.reduceat(rows, starts, dtype=np.uint32)
        if len(values):
            self._runs.append((values, rows))


class EqualRows:
    """Divides equal rows between training and validation.

    Until rows are in their shard, nobody sees all that are equal, and the hash says the same of each. Here they meet.
    Which of them comes first does not matter, since nothing tells them apart: the same rows give the same shards,
    however they arrive.

    stats: what the moved rows change in the statistics of the training rows.
    """

    def __init__(self, packing: Packing) -> None:
        self.stats = Stats()
        self._packing, self._seen = packing, Occurrences()

    def __call__(self, valid: bool, rows: pa.RecordBatch) -> Iterator[tuple[bool, pa.RecordBatch]]:
        """Rows of one split, as their hashes have it, with the split that they belong to."""
        spec = self._packing.spec
        if not spec.valid_fraction or spec.key:
            yield valid, rows
            return
        h = rows.column("h").to_numpy()
        stays = in_validation(h, spec.valid_fraction, self._seen.number(h)) == valid
        if stays.all():
            yield valid, rows
            return
        moved = rows.filter(pa.array(~stays))
        self._note(moved, 1 if valid else -1)
        yield not valid, moved
        if stays.any():
            yield valid, rows.filter(pa.array(stays))

    def _note(self, rows: pa.RecordBatch, times: int) -> None:
        """Training has so many more of these rows."""
        columns = stored_columns(rows)
        x = columns["x"].reshape(rows.num_rows, -1)
        found = TrainingRows(x, rows.column("y"), columns.get("w"), columns["h"])
        self.stats.learn(self._packing, found, np.ones(len(x), bool), times)
