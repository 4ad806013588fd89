"""Long category values, the only ones with which vocabularies outgrow their size limit by far."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from sparkdl._base import limits
from sparkdl._base.omissions import apply_default
from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import EncodedCategories
from sparkdl.columns.kinds.categories import Category
from sparkdl.columns.vocabulary import LONG_BYTES
from sparkdl.data.schema import RowStorageSpec
from sparkdl.errors import DataError

MAX_TRACKED = 1 << 19  # values per column; pruning never leaves fewer


def check_vocabulary_bytes(sizes: Mapping[str, int]) -> None:
    """Raise DataError if vocabularies of at least these sizes, by column, are too large to be saved with a model."""
    if sum(sizes.values()) > limits.MAX_VOCABULARY_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        raise DataError(
            f"the category vocabularies take at least {sum(sizes.values()) / 1e6:,.0f} MB, but the limit is "
            f"{limits.MAX_VOCABULARY_BYTES / 1e6:,.0f} MB. The largest belongs to column {largest!r}: set min_count, "
            "size or hash for it in data.columns."
        )


class VocabularyGuard:
    """Stops a reading task as soon as its own rows make the vocabularies too large.

    It counts only values that are sure to enter a vocabulary. The driver checks the rest once all tasks have ended.
    """

    def __init__(self, packing: RowStorageSpec) -> None:
        default = max(packing.spec.resolved_min_category_count, packing.spec.min_stored_rows)
        self._min_counts = {
            column.name: apply_default(kind.min_count, default)
            for column in (packing.features.table if packing.learns_vocabularies else ())
            if isinstance(kind := column.kind, Category) and not kind.hash and not kind.size
        }
        self._counts = defaultdict[str, Counter[int]](Counter)  # by column, and by the hash of a value
        self._bytes = Counter[str]()

    def add(self, categories: Mapping[str, tuple[pa.Array, Array]], is_training: Array) -> None:
        """Count the values of the rows that the mask `is_training` (N,) selects. Raise DataError above the limit."""
        for name, min_count in self._min_counts.items():
            values, which = categories[name]
            if values.nbytes <= LONG_BYTES * len(values):
                continue
            counts = self._counts[name]
            rows = EncodedCategories(values, which[is_training]).count_rows()
            for index in np.flatnonzero(rows)[: max(0, MAX_TRACKED - len(counts))]:
                value = values[index].as_buffer().to_pybytes()
                key = hash(value)
                if counts[key] < min_count <= counts[key] + rows[index]:
                    self._bytes[name] += len(value)
                counts[key] += int(rows[index])
        check_vocabulary_bytes(self._bytes)
