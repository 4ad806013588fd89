"""Statistics that tell true duplicates, which would leak labels across the validation split, from chance matches."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.data._corrections import Corrections
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.hashing import hash_rows
from sparkdl.data.stats.quantiles import RowSample
from sparkdl.data.tabular.columns import build_record_dtype
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME, MAX_REPEATS, ROW_NAME
from sparkdl.data.tabular.kinds.pretrained import Text
from sparkdl.data.tabular.stats import TableStats

SAMPLE_ROWS = 512
MIN_ID_ROWS = 20  # in fewer rows, the values may differ by chance
ARRAY_PARTS = 16  # slices of an array that count as its columns
MAX_CHANCE_COPIES = 0.01  # per row


@dataclass
class CopyEvidence:
    """Mergeable statistics about the duplicate rows of a dataset. They do not depend on the order of the rows.

    Attributes:
        grouped: Number of duplicates that were kept on the side of their first occurrence.
        sample: Hashes of the values in each column of random rows.
    """

    grouped: int = 0
    sample: RowSample = field(default_factory=lambda: RowSample(0))

    def add(self, packing: RowStorageSpec, x: Array, priorities: Array) -> None:
        """Add features x (N, ...) to a sample that keeps the lowest `priorities` (N,), which must be distinct."""
        chosen = np.argpartition(priorities, min(SAMPLE_ROWS, len(x)) - 1)[:SAMPLE_ROWS]
        x = np.ascontiguousarray(x[chosen]).reshape(len(chosen), -1)
        if table := packing.features.table:
            records = x.view(build_record_dtype(table))
            parts = [records[f"f{i}"] for i, column in enumerate(table) if not column.origin]
        else:
            parts = np.array_split(x, len(_list_columns(packing)) or min(x.shape[1], ARRAY_PARTS), axis=1)
        hashes = [hash_rows(np.ascontiguousarray(part).reshape(len(x), -1).view(np.uint8)) for part in parts]
        self._add_to_sample(priorities[chosen], (np.stack(hashes, axis=1) >> 40).astype(float))  # exact in float32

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
        counts = (np.unique(values, return_counts=True)[1] for values in sample.T)
        chances = np.array([(each * (each - 1)).sum() for each in counts]) / (len(sample) * (len(sample) - 1))
        ids = {}
        for i, name in enumerate(_list_columns(packing)):
            if table is not None and name in table.counts:
                is_id = (pc.max(table.get_value_counts(name)["count"]).as_py() or 0) <= MAX_REPEATS
            else:
                is_id = bool(IDENTIFIER_NAME.search(name) or ROW_NAME.fullmatch(name))
            if is_id and len(sample) >= MIN_ID_ROWS and chances[i] * len(sample) < 1:
                ids[name] = i
            elif isinstance(packing.spec.columns.get(name), Text):  # a text says more than one value
                chances[i] **= 2
        # These are the rows that would equal a given one, if the columns were independent.
        if rows * np.delete(chances, [*ids.values()]).prod() < MAX_CHANCE_COPIES:
            return replace(used, row_ids=tuple(ids)) if ids else None
        return replace(used, has_varied_rows=False) if self.grouped > MAX_CHANCE_COPIES * rows else None


def _list_columns(packing: RowStorageSpec) -> list[str]:
    """Return the names of the sampled feature columns. A single array feature has none."""
    features = packing.features
    return [*features.columns] if features.kind == "scalars" else [c.name for c in features.table if not c.origin]
