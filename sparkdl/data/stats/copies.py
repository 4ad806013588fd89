"""Statistics that tell true duplicates, which would leak labels across the validation split, from chance matches."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.identifiers import IDENTIFIER_NAME, MAX_REPEATS, ROW_NAME
from sparkdl.columns.kinds.pretrained import Text
from sparkdl.columns.matrices import to_numeric_array
from sparkdl.columns.stats import TableStats
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.data.corrections import Corrections
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import hash_column, hash_rows
from sparkdl.data.stats.quantiles import RowSample

SAMPLE_ROWS = 512
MAX_COPIES = 20  # more equal rows suggest a table of few levels, which needs them on both sides
MIN_ID_ROWS = 20  # in fewer rows, the values may differ by chance
ARRAY_PARTS = 16  # slices of an array that count as its columns
MAX_CHANCE_COPIES = 0.01  # per row
MODULUS = 16_777_213  # of sampled integers: the largest prime that float32 holds exactly


@dataclass
class CopyEvidence:
    """Mergeable statistics about the duplicate rows of a dataset. They do not depend on the order of the rows.

    Attributes:
        grouped: Number of duplicates that were kept on the side of their first occurrence.
        sample: Codes of the values in each column of random rows, and last of their labels. See `_encode`.
    """

    grouped: int = 0
    sample: RowSample = field(default_factory=lambda: RowSample(0))

    def add(self, packing: RowStorageSpec, x: Array, y: pa.Array, priorities: Array) -> None:
        """Add features x (N, ...) and labels to a sample that keeps the lowest of the distinct `priorities` (N,)."""
        chosen = np.argpartition(priorities, min(SAMPLE_ROWS, len(x)) - 1)[:SAMPLE_ROWS]
        x = np.ascontiguousarray(x[chosen]).reshape(len(chosen), -1)
        features = packing.features
        reads_values = packing.spec.reading.recognizes_copies and features.kind not in ("image", "binary")
        if table := features.table:
            records = x.view(build_record_dtype(table))
            parts = [records[f"f{i}"] for i, column in enumerate(table) if not column.origin]
        else:
            x = to_numeric_array(features, x) if reads_values else x
            parts = np.array_split(x, len(_list_columns(packing)) or min(x.shape[1], ARRAY_PARTS), axis=1)
        codes = [_encode(part, reads_values and len(parts) >= x.shape[1]) for part in parts]
        if reads_values and len(parts) < x.shape[1]:  # of a wide array, only the ends may be counters
            inner = np.array_split(x[:, 1:-1], ARRAY_PARTS - 2, axis=1)
            codes = [_encode(x[:, :1], True), *(_encode(part, False) for part in inner), _encode(x[:, -1:], True)]
        codes.append(_encode(hash_column(y.take(chosen)), False) if reads_values else np.zeros(len(x)))
        self._add_to_sample(priorities[chosen], np.stack(codes, axis=1))

    def _add_to_sample(self, priorities: Array, hashes: Array) -> None:
        if not self.sample.feature_matrix.size:
            self.sample = RowSample(hashes.shape[1], rows=SAMPLE_ROWS)
        if hashes.shape[1] == self.sample.feature_matrix.shape[1]:  # differing shapes are reported later
            self.sample.add(priorities, hashes)

    def merge(self, other: CopyEvidence) -> None:
        """Add the evidence of `other`, in place."""
        self.grouped += other.grouped
        self._add_to_sample(other.sample.row_hashes, other.sample.feature_matrix)

    def to_json(self) -> dict[str, Any]:
        return {"grouped": self.grouped, "sample": self.sample.to_json()}

    def correct_split(self, packing: RowStorageSpec, rows: int, table: TableStats | None) -> Corrections | None:
        """Return corrected rules for the validation split, or None if its treatment of duplicates was right.

        It was wrong if ID columns hide duplicates, or if the features have so few values that rows match by chance.
        """
        used, sample = packing._corrections, self.sample.feature_matrix
        if len(sample) < 2 or used.row_ids or not used.has_varied_rows:
            return None
        names = _list_columns(packing)
        chances = _estimate_chances(sample[:, :-1])
        ids = {}
        for i, name in enumerate(names or [*map(str, range(len(chances) - 1)), "-1"]):
            if table is not None and name in table.counts:
                is_id = (pc.max(table.get_value_counts(name)["count"]).as_py() or 0) <= MAX_REPEATS
            else:
                is_id = bool(IDENTIFIER_NAME.search(name) or ROW_NAME.fullmatch(name)) or _is_counter(sample, i, rows)
            if is_id and len(sample) >= MIN_ID_ROWS and chances[i] * len(sample) < 1:
                ids[name] = i
            elif isinstance(packing.spec.columns.get(name), Text):  # a text says more than one value
                chances[i] **= 2
        # These are the rows that would equal a given one, if the columns were independent.
        is_varied = rows * np.delete(chances, [*ids.values()]).prod() < MAX_CHANCE_COPIES
        if not is_varied and packing.spec.reading.recognizes_copies:
            categories = [i for i, name in enumerate(names) if table is not None and name in table.counts]
            is_varied = _repeats_measurements(sample, [*ids.values()], categories)
        if is_varied:
            return replace(used, row_ids=tuple(ids)) if ids else None
        return replace(used, has_varied_rows=False) if self.grouped > MAX_CHANCE_COPIES * rows else None


def _encode(values: Array, keeps_integers: bool) -> Array:
    """Return a hash (N,) of each row's values (N, ...), or with `keeps_integers`, -1 - n for a single integer n."""
    values = np.ascontiguousarray(values).reshape(len(values), -1)
    hashes = (hash_rows(values.view(np.uint8)) >> 40).astype(float)  # exact in float32
    if not keeps_integers or values.shape[1] != 1 or values.dtype == np.uint64:  # the type of categories' hashes
        return hashes
    numbers = np.nan_to_num(values[:, 0].astype(float), nan=0.5)
    return np.where((numbers % 1 == 0) & (np.abs(numbers) < 2**53), -1 - (numbers + MODULUS // 2) % MODULUS, hashes)


def _estimate_chances(sample: Array) -> Array:
    """Return for each column of a sample (N, D) the probability that two different rows agree in it."""
    counts = (np.unique(values, return_counts=True)[1] for values in sample.T)
    return np.array([(each * (each - 1)).sum() / (len(sample) * (len(sample) - 1)) for each in counts])


def _is_counter(sample: Array, column: int, rows: int) -> bool:
    """Return whether a column looks like a row number with any step, which may be all that tells duplicates apart."""
    codes = sample[:, column]
    step = max(np.gcd.reduce(np.diff(codes.astype(np.int64))), 1)
    if (codes >= 0).any() or not rows / 2 <= np.ptp(codes) / step <= 2 * rows:
        return False
    return len(sample) < rows or len(np.unique(np.delete(sample, column, axis=1), axis=0)) < len(sample)


def _repeats_measurements(sample: Array, ids: list[int], categories: list[int]) -> bool:
    """Return whether the sample repeats whole examples, whose own copies make their values look like a few levels.

    Two numbers must each tell the distinct rows apart, and equal features must have equal labels.
    """
    sample = sample.copy()
    sample[:, ids] = 0
    distinct = np.unique(sample[:, :-1], axis=0)
    if len(distinct) < max(MIN_ID_ROWS, len(sample) / MAX_COPIES) or len(np.unique(sample, axis=0)) > len(distinct):
        return False
    return bool((np.delete(_estimate_chances(distinct), categories) * len(distinct) < 1).sum() >= 2)


def _list_columns(packing: RowStorageSpec) -> list[str]:
    """Return the names of the sampled feature columns. A single array feature has none."""
    features = packing.features
    return [*features.columns] if features.kind == "scalars" else [c.name for c in features.table if not c.origin]
