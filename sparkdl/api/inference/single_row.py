"""Low-latency encoding of a request: one dict, a few dicts, a dict of short lists or a small frame.

The batch path spends milliseconds on schemas and Arrow calls, however few rows there are. Here plain numbers, known
categories and local times are encoded directly. Any other value takes the batch path for its column alone, and a
request with an invalid row takes it entirely, so that cleaning rules and error messages exist only once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import date
from functools import cached_property
from itertools import chain
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Feature
from sparkdl.columns.kinds.numeric import is_plain_number
from sparkdl.columns.vocabulary import FIRST
from sparkdl.columns.warnings import MIN_EMPTY_ROWS
from sparkdl.data import Category, DataInfo
from sparkdl.data.schema import RowStorageSpec, resolve_column_storage
from sparkdl.data.shards.pack import features_to_array
from sparkdl.errors import DataError
from sparkdl.read.io.normalize import normalize_string_array, trim_and_mask_missing
from sparkdl.read.io.python_times import convert_numpy_time
from sparkdl.read.io.scored_inputs import MAX_UNREADABLE, LenientColumns
from sparkdl.read.names import match_row
from sparkdl.read.source.frames import is_instance

MAX_CACHED = 50_000  # encoded values per column; half of them may be preloaded from the vocabulary
MAX_CACHED_CHARS = 200
MAX_INDEXED = 1000  # strings of a vocabulary that the first request finds in the cache
# The batch path is faster for larger requests.
MAX_ROWS = 512
MAX_NUMBERS = 2048
MAX_TABLE_VALUES = 8192
MAX_COMPUTED_SINGLY = 24  # more numbers or times of a column are encoded as an array
NARROW_FLOATS = (pa.float16(), pa.float32())  # such a category is spelled differently as a Python float
NULL_TYPES = (pa.null(), pa.float64(), pa.string())  # which any kind of column may have if it is empty
SCALARS = (str, int, float, date, np.datetime64, type(None))
Encodings = dict[tuple[type, Any], Sequence[float]]


class RowEncoder:
    """Converts the rows of a small request to network inputs with low latency.

    The result equals that of batch preprocessing. Threads may share an instance.

    Args:
        info: The description of the training data.
        report: Callback that receives the network inputs of a request. It is skipped for an all-numeric model's valid
            rows, and for a single row in which no value needed batch preprocessing.
    """

    def __init__(self, info: DataInfo, report: Callable[[Array], object] = len) -> None:
        self._info = info
        self._report = report
        self._names = info.spec.features
        features = info.preprocess.features if isinstance(info.preprocess, TableEncoder) else ()
        self._max_rows = min(MAX_ROWS, (MAX_TABLE_VALUES if features else MAX_NUMBERS) // max(math.prod(info.shape), 1))
        self._supported = not info.spec.entries and not any(feature.column.is_variable_length for feature in features)
        self._columns = [
            RawColumnValueEncoder(info, feature)
            for feature in features
            if self._supported and not feature.column.origin
        ]
        self._keys = None
        if isinstance(info.preprocess, TableEncoder) and info.preprocess.statistics is not None:
            self._keys = RowEncoder(replace(info, preprocess=info.preprocess.key_encoder))

    def encode(self, request: Any) -> Array | None:
        """Convert any input of `predict` to network inputs (N, *shape).

        Return None if it is large, invalid or unsupported. The caller must then use the slower batch preprocessing.
        """
        try:
            if not self._supported or not (columns := self._list_columns(request)):
                return None
            if not self._columns:
                return self._encode_numbers(columns)
            columns = list(map(_unify_values, columns))
            misses = sum(column.misses for column in self._columns)
            x = self._encode_columns(columns)
            keyed = None if self._keys is None else self._keys._encode_columns(columns)
        except DataError, KeyError, ValueError, TypeError, OverflowError, NotImplementedError:
            return None
        x = x if keyed is None else cast(TableEncoder, self._info.preprocess).append_statistics(x, keyed)
        if len(x) > 1 or misses != sum(column.misses for column in self._columns):
            self._report(x)
        return x

    def _list_columns(self, x: Any) -> list[list[Any]] | None:
        """Return the Python values of each feature. Raise KeyError if one is absent."""
        if isinstance(x, Mapping):
            x = match_row(x, self._names)
            if any(isinstance(value, SCALARS) for value in x.values()):
                return [[x[name]] for name in self._names]
            sizes = {len(value) if type(value) is list else 0 for value in x.values()}
            return [x[name] for name in self._names] if len(sizes) == 1 and 0 < min(sizes) <= self._max_rows else None
        if isinstance(x, list) and 0 < len(x) <= max(self._max_rows, 1) and all(isinstance(row, Mapping) for row in x):
            rows = [match_row(row, self._names) for row in x]
            return [[row[name] for row in rows] for name in self._names]
        if isinstance(x, pa.Table) and 0 < len(x) <= self._max_rows:
            return self._list_arrow_columns(x)
        if is_instance(x, "pandas", "DataFrame") and 0 < len(x) <= self._max_rows and x.columns.is_unique:
            return self._list_pandas_columns(x)
        return None

    def _list_arrow_columns(self, x: pa.Table) -> list[list[Any]] | None:
        """Return the Python values of each feature of an Arrow table, or None if encoding them needs the schema."""
        fields = list(map(x.schema.field, self._names))
        if any(field.metadata for field in fields) or {*(x.schema.metadata or ())} - {b"pandas"}:
            return None
        columns = list(map(x.column, self._names))
        for column in columns if self._columns else ():
            hides_type = column.null_count == len(x) and column.type not in NULL_TYPES
            if hides_type or getattr(column.type, "value_type", column.type) in NARROW_FLOATS:
                return None
        return [column.to_pylist() for column in columns]

    def _list_pandas_columns(self, x: Any) -> list[list[Any]] | None:
        """Return the Python values of each feature of a pandas frame, or None if encoding them needs the dtypes."""
        cells = dict(zip(x.columns.tolist(), zip(x.dtypes.tolist(), x.to_numpy(object).T, strict=True), strict=True))
        for dtype, values in map(cells.__getitem__, self._names):
            dtype = dtype.categories.dtype if hasattr(dtype, "categories") else dtype
            hides_type = type(values[0]).__name__ in ("NAType", "NaTType")
            is_sparse = hasattr(dtype, "fill_value")
            if hides_type or is_sparse or (self._columns and dtype.kind == "f" and dtype.itemsize < 8):
                return None
        return [cells[name][1].tolist() for name in self._names]

    def _encode_columns(self, columns: list[list[Any]]) -> Array:
        encoded = [encoder.encode(values) for encoder, values in zip(self._columns, columns, strict=True)]
        return np.array([[*chain.from_iterable(row)] for row in zip(*encoded, strict=True)])

    def _encode_numbers(self, columns: list[list[Any]]) -> Array | None:
        """Preprocess the rows of an all-numeric model. Return None unless each input is a plain int or float."""
        shape, spec = self._info.shape, self._info.spec
        is_listed = len(columns) == len(shape) == 1 and type(columns[0][0]) in (list, np.ndarray) and not spec.pad
        cells = columns[0] if is_listed else zip(*columns, strict=True)
        rows = [row.tolist() if type(row) is np.ndarray else row for row in cells]
        if not all(len(row) == math.prod(shape) and all(map(is_plain_number, row)) for row in rows):
            return None
        return self._info.preprocess(np.array(rows, np.float64).reshape(len(rows), *shape))


def _unify_values(values: list[Any]) -> list[Any]:
    """Replace NaN by None. Raise TypeError if the values have several types, which the batch path must reconcile."""
    values = [None if type(value) is float and math.isnan(value) else value for value in values]
    is_mixed = len(values) > 1 and len(set(map(type, values)) - {type(None)}) > 1
    if is_mixed and not all(value is None or is_plain_number(value) for value in values):
        raise TypeError("The values have several types.")
    return values


def _index_strings(feature: Feature, info: DataInfo) -> Encodings:
    """Map each string of a small vocabulary to its index. Return {} if normalizing the strings would change any."""
    column, vocabulary = feature.column, feature.index_vocabulary
    is_plain = type(column.kind) is Category and column.source == "text" and column.scale is None
    if vocabulary is None or not is_plain or len(vocabulary.values) > MAX_INDEXED:
        return {}
    if not normalize_string_array(trim_and_mask_missing(vocabulary.values, info.spec.missing)).equals(
        vocabulary.values
    ):
        return {}
    return {(str, value): [float(index)] for index, value in enumerate(vocabulary.values.to_pylist(), FIRST)}


class RawColumnValueEncoder:
    """Converts raw Python values of one feature column to the numbers that the network reads.

    Attributes:
        misses: The number of requests in which a value has needed batch preprocessing.
    """

    def __init__(self, info: DataInfo, feature: Feature) -> None:
        self._whole = info
        self._feature = feature
        self._name = feature.column.name
        used = info.preprocess.used_features if isinstance(info.preprocess, TableEncoder) else ()
        self._companions = [each for each in used if each.column.origin == self._name]
        self._packings: dict[pa.DataType, RowStorageSpec] = {}
        # The type is part of the key, because True == 1.
        self._cache: Encodings = {} if self._companions else _index_strings(feature, info)
        self._requests = 0
        self.misses = 0

    @cached_property
    def _info(self) -> DataInfo:
        """The description of a table with only this column."""
        alone: dict[str, Any] = {"features": (self._name,), "columns": {}, "entries": {}, "text": ()}
        is_ambiguous = bool(self._companions) and not self._feature.column.is_variable_length  # a vector adds its own
        spec = replace(self._whole.spec, **alone, ambiguous=(self._name,) * is_ambiguous, handle_invalid="error")
        spellings = cast(TableEncoder, self._whole.scoring_preprocess).spellings
        encoder = TableEncoder((self._feature, *self._companions), spellings=spellings)
        return replace(self._whole, spec=spec, preprocess=encoder)

    @cached_property
    def _encode_value(self) -> Callable[[Any], Sequence[float]]:
        """A function that encodes one value without batch preprocessing, or raises KeyError."""
        if self._companions or getattr(self._feature.column.kind, "checks_unit", False):
            return self._look_up
        return self._feature.build_value_encoder(self._look_up, self._whole.spec.missing)

    def _look_up(self, value: Any) -> Sequence[float]:
        return self._cache[type(value), value if isinstance(value, SCALARS) else None]

    def encode_batch(self, values: Sequence[Any]) -> Array:
        """Preprocess N raw values into network inputs (N, width). Raise DataError if a value is invalid."""
        column = pa.array(values, from_pandas=True)
        batch = pa.record_batch([column], [self._name])
        if column.type not in self._packings:
            storage = resolve_column_storage(self._info.scoring_spec, batch.schema)
            self._packings[column.type] = self._info.match_training_column_types(storage)
        return self._info.preprocess(features_to_array(batch, self._packings[column.type])[0])

    def encode(self, values: Sequence[Any]) -> Sequence[Sequence[float]]:
        """Preprocess a few values of one type. Raise ValueError if the whole request must take the batch path."""
        self._requests += 1
        # A script that predicts only once does not repay this.
        if self._requests == 2:
            frequent = self._feature.list_frequent_values(MAX_CACHED // 2)
            if any((type(value), value) not in self._cache for value in frequent):
                self._encode_and_cache(frequent)
        try:
            is_long = len(values) > MAX_COMPUTED_SINGLY and self._encode_value != self._look_up
            rows = self._encode_together(values) if is_long else list(map(self._encode_value, values))
        except KeyError:
            self.misses += 1
            rows = self._encode_and_cache(values)
        if len(rows) >= MIN_EMPTY_ROWS and all(list(row) == self._encoded_null for row in rows):
            raise ValueError("The column may be empty, which deserves a warning.")
        if len(rows) > MAX_UNREADABLE and self._is_lenient:
            texts = (row for value, row in zip(values, rows, strict=True) if isinstance(value, str))
            if sum(list(row) == self._encoded_null for row in texts) > MAX_UNREADABLE:
                raise ValueError("The column may have too many unreadable values.")
        return rows

    @cached_property
    def _is_lenient(self) -> bool:
        return bool(LenientColumns.of(self._info).columns)

    @cached_property
    def _encoded_null(self) -> list[float]:
        return list(self.encode_batch([None])[0])

    def _encode_together(self, values: Sequence[Any]) -> list[Sequence[float]]:
        is_plain = {*map(type, values)} <= {str, int, float, type(None)}
        if not is_plain and len({getattr(value, "tzinfo", None) for value in values if value is not None}) > 1:
            raise ValueError("Arrow would give all times the zone of the first.")
        rows: list[Any] = self.encode_batch(values if is_plain else list(map(convert_numpy_time, values))).tolist()
        return rows

    def _encode_and_cache(self, values: Sequence[Any]) -> list[Sequence[float]]:
        rows = self._encode_together(values)
        for value, row in zip(values, rows, strict=True):
            is_small = (
                len(value) <= MAX_CACHED_CHARS if isinstance(value, str) else isinstance(value, int | float | None)
            )
            if is_small and value == value and len(self._cache) < MAX_CACHED:  # no NaN finds another in the cache
                self._cache[type(value), value] = row
        return rows
