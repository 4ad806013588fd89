"""Low-latency encoding of one row that is given as a dict.

The batch path spends milliseconds on schemas and Arrow calls, however few rows there are. Here plain numbers, known
categories and local times are encoded directly. Any other value takes the batch path for its column alone, and an
invalid row takes it entirely, so that cleaning rules and error messages exist only once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import date
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.inference.scoring import log_unseen_categories
from sparkdl.data import DataInfo
from sparkdl.data.io.python_times import convert_numpy_time
from sparkdl.data.names import match_row
from sparkdl.data.schema import RowStorageSpec, resolve_column_storage
from sparkdl.data.shards.pack import features_to_array
from sparkdl.data.tabular.companions import has_amounts
from sparkdl.data.tabular.encoder import TableEncoder
from sparkdl.data.tabular.kinds.base import Feature
from sparkdl.data.tabular.kinds.numeric import is_plain_number
from sparkdl.data.tabular.vocabulary import UNSEEN
from sparkdl.errors import DataError

MAX_CACHED = 50_000  # encoded values per column; half of them may be preloaded from the vocabulary
MAX_CACHED_CHARS = 200
SCALARS = (str, int, float, date, np.datetime64, type(None))


class RowEncoder:
    """Converts one row, given as a dict, to a network input with low latency.

    The result equals that of batch preprocessing. Threads may share an instance.
    """

    def __init__(self, info: DataInfo, *, logs_unseen: bool = True) -> None:
        self._info = info
        features = info.preprocess.features if isinstance(info.preprocess, TableEncoder) else ()
        self._supported = not info.spec.entries and not any(feature.column.is_variable_length for feature in features)
        self._columns = [
            RawColumnValueEncoder(info, feature, logs_unseen=logs_unseen).build_single_value_encoder()
            for feature in features
            if self._supported and not feature.column.origin
        ]
        self._keys = None
        if isinstance(info.preprocess, TableEncoder) and info.preprocess.statistics is not None:
            self._keys = RowEncoder(replace(info, preprocess=info.preprocess.key_encoder), logs_unseen=False)

    def encode(self, row: Mapping[str, Any]) -> Array | None:
        """Convert a dict of feature values to a network input (1, *shape).

        Return None if the row is invalid or unsupported. The caller must then use the slower batch preprocessing.
        """
        if not self._supported:
            return None
        if not all(name in row for name in self._info.spec.features):
            row = match_row(row, self._info.spec.features)
        if not any(isinstance(value, SCALARS) for value in row.values()):
            return None
        if not all(name in row for name in self._info.spec.features):
            return None
        values = [row[name] for name in self._info.spec.features]
        if not self._columns:
            return self._encode_numeric_row(values)
        try:
            x = self._encode_columns(values)
            keyed = None if self._keys is None else self._keys._encode_columns(values)
        except (DataError, ValueError, TypeError, OverflowError, NotImplementedError):
            return None
        return x if keyed is None else cast(TableEncoder, self._info.preprocess).append_statistics(x, keyed)

    def _encode_columns(self, values: list[Any]) -> Array:
        return np.array([[x for encode, value in zip(self._columns, values, strict=True) for x in encode(value)]])

    def _encode_numeric_row(self, values: list[Any]) -> Array | None:
        """Preprocess one row of an all-numeric model. Return None unless each input is a plain int or float."""
        if len(values) != math.prod(self._info.shape) or not all(map(is_plain_number, values)):
            return None
        return self._info.preprocess(np.array(values, np.float64).reshape(1, *self._info.shape))


class RawColumnValueEncoder:
    """Converts raw Python values of one feature column to the numbers that the network reads."""

    def __init__(self, info: DataInfo, feature: Feature, *, logs_unseen: bool = True) -> None:
        self._logs_unseen = logs_unseen and feature.index_vocabulary is not None
        self._feature = feature
        self._name = feature.column.name
        used = info.preprocess.used_features if isinstance(info.preprocess, TableEncoder) else ()
        companions = [each for each in used if each.column.origin == self._name]
        self._has_companion = bool(companions)
        alone: dict[str, Any] = {"features": (self._name,), "columns": {}, "entries": {}, "text": ()}
        is_ambiguous = self._has_companion and not feature.column.is_variable_length  # a vector's kind adds its own
        spec = replace(info.spec, **alone, ambiguous=(self._name,) * is_ambiguous, handle_invalid="error")
        self._info = replace(info, spec=spec, preprocess=TableEncoder((feature, *companions)))
        self._packings: dict[pa.DataType, RowStorageSpec] = {}
        self._cache: dict[tuple[type, Any], list[float]] = {}  # the type is part of the key, because True == 1

    def encode_batch(self, values: Sequence[Any]) -> Array:
        """Preprocess N raw values into network inputs (N, width). Raise DataError if a value is invalid."""
        column = pa.array(values, from_pandas=True)
        batch = pa.record_batch([column], [self._name])
        if column.type not in self._packings:
            storage = resolve_column_storage(self._info.scoring_spec, batch.schema)
            self._packings[column.type] = self._info.match_training_column_types(storage)
        return self._info.preprocess(features_to_array(batch, self._packings[column.type])[0])

    def build_single_value_encoder(self) -> Callable[[Any], Sequence[float]]:
        """Return a function that preprocesses a single value of this column, optimized for the column's type."""
        if values := self._feature.list_frequent_values(MAX_CACHED // 2):
            codes = self.encode_batch(values).tolist()
            self._cache = {(type(value), value): x for value, x in zip(values, codes, strict=True)}
        if self._has_companion or getattr(self._feature.column.kind, "checks_unit", False):
            return self._encode_value_with_cache
        return self._feature.build_value_encoder(self._encode_value_with_cache, self._info.spec.missing)

    def _encode_value_with_cache(self, value: Any) -> Sequence[float]:
        cacheable = len(value) <= MAX_CACHED_CHARS if isinstance(value, str) else isinstance(value, int | float | None)
        cacheable = cacheable and value == value  # no NaN finds another in the cache
        if cacheable and (cached := self._cache.get((type(value), value))) is not None:
            return cached
        x: list[float] = self.encode_batch([convert_numpy_time(value)])[0].tolist()
        # Of an amount, only the affix can be unseen, which is the last input.
        indices = x[-1:] if has_amounts(self._feature.column) else x[: self._feature.input_spec.width]
        if self._logs_unseen and UNSEEN in indices:
            log_unseen_categories({self._name: 1}, 1)
        if cacheable and len(self._cache) < MAX_CACHED:
            self._cache[type(value), value] = x
        return x
