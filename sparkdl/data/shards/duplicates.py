"""Proportional splitting of duplicate rows between training and validation, and uniform sampling of rows."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.labels.base import to_fixed_binary
from sparkdl.columns.vision.payloads import PayloadDecoder
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import combine_hashes, hash_copies, hash_rows, validation_mask
from sparkdl.data.shards.shard import batch_to_columns, shard_batch_to_arrays
from sparkdl.data.stats.copies import MAX_COPIES
from sparkdl.data.stats.dataset import DatasetStats, StatisticsInputBatch


class OccurrenceCounter:
    """Counts how often each row hash has been seen, using 12 bytes per distinct hash.

    Hashes are kept in sorted runs, each at least twice as long as the next, so each is re-sorted O(log N) times.
    """

    def __init__(self) -> None:
        self._runs: list[tuple[Array, Array]] = []  # (hashes (K,), ascending and distinct; rows of each (K,) uint32)

    def count_earlier_duplicates(self, h: Array) -> Array:
        """Record hashes h (N,) and return, for each, the number of earlier rows with the same hash."""
        order = np.argsort(h, kind="stable")
        ordered = h[order]
        starts = np.flatnonzero(np.append(True, ordered[1:] != ordered[:-1])[: len(h)])
        values, rows = ordered[starts], np.diff(starts, append=len(h))
        before = np.zeros(len(values), np.int64)
        for known, counts in self._runs:
            position = np.searchsorted(known, values).clip(max=len(known) - 1)
            before += np.where(known[position] == values, counts[position], 0)
        number = np.empty(len(h), np.int64)
        number[order] = np.arange(len(h)) + np.repeat(before - starts, rows)
        self._add_counts(values, rows.astype(np.uint32))
        return number

    def _add_counts(self, hashes: Array, occurrences: Array) -> None:
        while self._runs and len(self._runs[-1][0]) < 2 * len(hashes):
            known, counts = self._runs.pop()
            hashes, occurrences = np.concatenate([known, hashes]), np.concatenate([counts, occurrences])
            order = np.argsort(hashes, kind="stable")
            hashes, occurrences = hashes[order], occurrences[order]
            starts = np.flatnonzero(np.append(True, hashes[1:] != hashes[:-1]))
            hashes, occurrences = hashes[starts], np.add.reduceat(occurrences, starts, dtype=np.uint32)
        if len(hashes):
            self._runs.append((hashes, occurrences))


class DuplicateRowTrainValidSplitter:
    """Divides identical rows between the training and validation sets in the ratio given by `valid_fraction`.

    Rows are first split by a hash of their content, which would put all copies of a row in the same set. This class
    moves some of the copies to the other set. The outcome does not depend on the order of the rows. If the features
    vary too much for chance matches, up to MAX_COPIES identical rows stay together, because splitting them would leak
    their label.

    This class also samples the training rows, because no other stage sees all copies of a row together and numbered.

    Attributes:
        stats: Corrections to the training statistics for the rows that were moved, and the samples.
    """

    def __init__(self, packing: RowStorageSpec) -> None:
        self.stats = DatasetStats()
        self._packing, self._seen = packing, OccurrenceCounter()

    def __call__(self, valid: bool, rows: pa.RecordBatch) -> Iterator[tuple[bool, pa.RecordBatch]]:
        """Divide a block's duplicate rows between training and validation, yielding (is_validation, rows).

        `valid` is true if the block was initially assigned to the validation set.
        """
        spec = self._packing.spec
        is_grouped = spec.key or spec.splits_by_prompt
        splits_copies = spec.random_valid_fraction and not is_grouped
        is_sampled = self._packing.features.table or spec.target != "classes"
        if not splits_copies and (valid or not is_sampled):
            yield valid, rows
            return
        h = _hash_contents(rows) if spec.key else rows.column("h").to_numpy()
        earlier = self._seen.count_earlier_duplicates(h)
        stays = np.ones(len(h), bool)
        if splits_copies:
            moved_rows = self._packing._corrections.moved
            is_copy = self._find_copies(rows, h, earlier)
            is_valid = validation_mask(h, spec.random_valid_fraction, earlier, moved=moved_rows, follows_first=is_copy)
            stays = is_valid == valid
        if is_sampled:
            self._sample(rows, np.where(earlier, hash_copies(h, earlier), h), stays != valid)
        if stays.all():
            yield valid, rows
            return
        moved = rows.filter(pa.array(~stays))
        self._add_or_subtract_training_stats(moved, 1 if valid else -1)
        yield not valid, moved
        if stays.any():
            yield valid, rows.filter(pa.array(stays))

    def _find_copies(self, rows: pa.RecordBatch, h: Array, earlier: Array) -> Array | bool:
        """Return a mask (N,) of the true duplicates, which must not be split. Record a sample to verify that later."""
        if not self._packing._corrections.has_varied_rows:
            return False
        is_copy: Array = (earlier > 0) & (earlier < MAX_COPIES)
        self.stats._copies.grouped += int(is_copy.sum())
        self.stats._copies.add(self._packing, batch_to_columns(rows)["x"], rows.column("y"), hash_copies(h, earlier))
        return is_copy

    def _sample(self, rows: pa.RecordBatch, priorities: Array, is_training: Array) -> None:
        if is_training.any():
            rows = rows.filter(pa.array(is_training))
            columns = batch_to_columns(rows)
            batch = StatisticsInputBatch(columns["x"], rows.column("y"), columns.get("w"), priorities[is_training])
            self.stats.add_to_samples(self._packing, batch)

    def _add_or_subtract_training_stats(self, rows: pa.RecordBatch, sign: int) -> None:
        """Update the statistics for rows moved into the training set (`sign` = 1) or out of it (`sign` = -1)."""
        columns = batch_to_columns(rows)
        x = columns["x"]
        y = rows.column("y")
        if any(decoder := PayloadDecoder.from_schema(rows.schema)):
            x, masks, _ = shard_batch_to_arrays(rows)
            y = to_fixed_binary(masks.reshape(len(x), -1)) if decoder.mask else y
        training_rows = StatisticsInputBatch(x.reshape(len(x), -1), y, columns.get("w"), columns["h"])
        self.stats.update_from_batch(self._packing, training_rows, np.ones(len(x), bool), sign)


def _hash_contents(rows: pa.RecordBatch) -> Array:
    """Hash keyed rows anew. Their stored hashes sort by key, and have too few other bits to tell all rows apart."""
    columns = batch_to_columns(rows)
    arrays = (columns[name] for name in "hxyw" if isinstance(columns.get(name), np.ndarray))
    return combine_hashes([hash_rows(values.view(np.uint8).reshape(len(values), -1)) for values in arrays])
