"""The column kinds of values that reach the network unchanged."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base import limits
from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER, ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.columns.text.values import Payloads, VariableLengthKind
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import InvalidValueError
from sparkdl.read.io.arrow import is_binary_type, is_integral_type, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.read.io.normalize import null_mask, to_numpy_vector


@dataclass(frozen=True)
class Tensor(Kind):
    """A number, or an array of a fixed shape, that is neither scaled nor imputed. Missing values are invalid.

    `fit` gives this kind to the feature columns of a PyTorch module. Declare it to reshape a flat array or to choose
    the type.

    Args:
        shape: Shape of one row's value. Nested lists must have this shape, and flat arrays as many elements.
        dtype: Type of the values. Integers must be at most 2**53 in magnitude.
        allow_nan: Pass missing floats on as NaN, for a network that handles them, such as a tree model.
        rounds_integers: Round the integers that float32 cannot hold. Otherwise they are invalid.
    """

    shape: tuple[int, ...] = ()
    dtype: Literal["float32", "float64", "int64", "bool"] = "float32"
    allow_nan: bool = field(default=False, kw_only=True)
    rounds_integers: bool = field(default=True, kw_only=True)

    noun = "number"

    def __post_init__(self) -> None:
        super().__post_init__()
        shape: object = self.shape
        if not isinstance(shape, list | tuple) or not all(isinstance(n, int) and n > 0 for n in shape):
            raise InvalidValueError(f"Tensor(shape={shape!r}): shape must be a list of positive sizes.")
        limits.check_limit("The product of shape", math.prod(shape), limits.MAX_SAMPLE_VALUES)
        object.__setattr__(self, "shape", tuple(shape))

    @property
    def stored_dtype(self) -> str:  # type: ignore[override]
        return "f4" if self.dtype in ("float32", "bool") else "f8"

    @property
    def list_length(self) -> int | None:
        return math.prod(self.shape) if self.shape else None

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        depth, element = unnest(arrow_type)
        is_flat_array = is_ml_vector_type(arrow_type) or is_binary_type(arrow_type)
        if not (is_flat_array or is_number(element) or pa.types.is_null(element)):
            raise base.build_type_error(name, arrow_type, "numbers, or arrays of numbers")
        is_array = is_flat_array or depth > 0
        is_misshapen = depth not in (0, 1, len(self.shape)) if is_array else math.prod(self.shape) > 1
        if is_misshapen and not pa.types.is_null(arrow_type):
            raise base.build_type_error(name, arrow_type, f"values of shape {self.shape}")
        return TableColumn(name, self, "whole" if self.dtype == "int64" else "number", arrow_type=arrow_type)

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role | None:
        return None if self.shape else "number"

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
        read = _read_vectors if is_ml_vector_type(values.type) else partial(_read_arrays, allow_nan=self.allow_nan)
        x = read(column.name, _bytes_to_lists(values), self.shape, problems)
        wrong = self._find_wrong_values(x)
        if not self.rounds_integers and pa.types.is_integer(unnest(values.type)[1]):
            remedy = 'set dtype to "float64", or pass example=... to from_pretrained'
            wrong[f"too large for float32 ({remedy})"] = x != x.astype(np.float32)
        for reason, is_wrong in wrong.items():
            if is_wrong.any():
                problems.add(column.name, reason, np.flatnonzero(is_wrong.any(axis=1)), x[is_wrong][0])
                x = np.where(is_wrong, 0, x)
        return x if self.shape else x[:, 0]

    def _find_wrong_values(self, x: Array) -> dict[str, Array]:
        is_float = self.dtype not in ("bool", "int64")
        if is_float and np.abs([x.min(initial=0), x.max(initial=0)]).max() <= np.finfo(self.dtype).max:
            return {}
        is_finite = np.isfinite(x)
        wrong = {"NaN": np.isnan(x) & (not (is_float and self.allow_nan)), "infinite": np.isinf(x)}
        x = np.where(is_finite, x, 0)
        if self.dtype == "bool":
            return wrong | {"not a boolean": (x != 0) & (x != 1)}
        if self.dtype == "int64":
            is_inexact = (x > MAX_EXACT_INTEGER) | (x < -MAX_EXACT_INTEGER)
            return wrong | {"not an integer": x % 1 != 0, "beyond 2**53": is_inexact}
        return wrong | {f"too large for {self.dtype}": np.abs(x) > float(np.finfo(self.dtype).max)}

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return TensorFeatureEncoder(column)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return TensorFeatureEncoder(column)


@dataclass(frozen=True, eq=False)
class TensorFeatureEncoder(Feature):
    """Passes the stored values on."""

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, cast(Tensor, self.column.kind).shape)

    def encode(self, stored: Array) -> Array:
        return stored.reshape(len(stored), self.input_spec.width)

    def describe(self) -> str:
        kind = cast(Tensor, self.column.kind)
        return f"{kind.dtype} of shape {kind.shape}, unchanged"

    def choose_baseline(self) -> object:
        return np.zeros(self.input_spec.shape).tolist()


@dataclass(frozen=True)
class PaddedTensor(VariableLengthKind):
    """A list of any length for a PyTorch module. Each minibatch pads its lists at the end, to the longest one.

    `fit` gives this kind to a column whose first rows differ in length. Missing values are invalid.

    Args:
        shape: Shape of one element of the list.
        dtype: Type of the values. Integers must be at most 2**53 in magnitude.
        padding: The value that fills up the shorter lists.
    """

    shape: tuple[int, ...] = ()
    dtype: Literal["float32", "float64", "int64", "bool"] = "int64"
    padding: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "shape", self._element.shape)
        for reason, is_wrong in self._element._find_wrong_values(np.array([self.padding], float)).items():
            if is_wrong.any():
                raise InvalidValueError(f"PaddedTensor(padding={self.padding!r}): the padding is {reason}. Change it.")

    @property
    def _element(self) -> Tensor:
        return Tensor(self.shape, self.dtype)

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if not is_list(arrow_type):
            raise base.build_type_error(name, arrow_type, "lists")
        return self._element.resolve_column(name, arrow_type.value_type).source

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        problems.add(name, "null", np.flatnonzero(null_mask(values)), "null")
        column = TableColumn(name, self._element, "number")
        elements, _, _, lengths = base.read_list_elements(self._element.read, column, values, missing, problems)
        rows = np.split(elements.astype(self._element.stored_dtype), lengths.cumsum()[:-1])
        cells = [part.tobytes() for part in rows]
        return Payloads(cells, cells)

    def find_missing(self, stored: Array) -> Array:
        return np.zeros(len(stored), bool)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return PaddedTensorFeatureEncoder(column)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return PaddedTensorFeatureEncoder(column)


@dataclass(frozen=True, eq=False)
class PaddedTensorFeatureEncoder(Feature):
    """Puts the bytes of each list's float64 values into one cell. The network pads them."""

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (1,))

    def encode(self, stored: Array) -> Array:
        dtype = cast(PaddedTensor, self.column.kind)._element.stored_dtype
        return np.array([np.frombuffer(cell, dtype).astype(np.float64).tobytes() for cell in stored], object)[:, None]

    def describe(self) -> str:
        kind = cast(PaddedTensor, self.column.kind)
        return f"lists of {kind.dtype} of shape {kind.shape}, padded with {kind.padding:g}"

    def choose_baseline(self) -> object:
        return []


@dataclass(frozen=True)
class RawString(VariableLengthKind):
    """A string that reaches an ONNX file unchanged. `from_pretrained` chooses this kind. A null is invalid."""

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if not is_text(arrow_type):
            raise base.build_type_error(name, arrow_type, "strings")
        return "text"

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        return replace(super().resolve_column(name, arrow_type), source="text")  # so that a column of nulls is read

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        problems.add(name, "null", np.flatnonzero(null_mask(values)), "null")
        cells = [(text or "").encode() for text in values.cast(pa.large_string()).to_pylist()]
        return Payloads(cells, cells)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return RawStringFeatureEncoder(column)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return RawStringFeatureEncoder(column)


class RawStringFeatureEncoder(PaddedTensorFeatureEncoder):
    """Passes each string to the network unchanged, as one element of an object array."""

    def encode(self, stored: Array) -> Array:
        return np.array([cell.decode() for cell in stored], object)[:, None]

    def describe(self) -> str:
        return "strings, unchanged"

    def choose_baseline(self) -> object:
        return ""


def unnest(arrow_type: pa.DataType) -> tuple[int, pa.DataType]:
    """Return how deeply a type's lists are nested, and the type of their elements."""
    depth = 0
    while is_list(arrow_type):
        depth += 1
        arrow_type = arrow_type.value_type
    return depth, arrow_type


def _read_arrays(name: str, values: pa.Array, shape: Shape, problems: InvalidRowCollector, allow_nan: bool) -> Array:
    """Convert scalars or nested lists to a matrix (N, size) of int64 or float64, with zeros in invalid rows."""
    depth, element = unnest(values.type)
    dtype = np.int64 if is_integral_type(element) and not allow_nan else np.float64
    rows, width = len(values), math.prod(shape)
    owners = np.arange(rows)  # the row of each list
    lengths = np.ones(rows, np.int64)
    for size in shape if depth > 1 else (width,) * depth:
        owners = np.repeat(owners, lengths)
        null = null_mask(values)
        lengths = to_numpy_vector(pc.list_value_length(values), np.int64)
        problems.add(name, "null", np.unique(owners[null]), "null")
        if (wrong := ~null & (lengths != size)).any():
            text = f"{lengths[wrong][0]} elements, expected {size}"
            problems.add(name, "wrong length", np.unique(owners[wrong]), text)
        values = values.flatten()
    if allow_nan:
        values = values.cast(pa.float64(), safe=False).fill_null(np.nan)
    if rows and not (values.null_count or problems.bad.any()):
        return to_numpy_vector(values, dtype).reshape(rows, width)
    owners = np.repeat(owners, lengths)
    x = np.zeros((rows, width), dtype)
    problems.add(name, "null element" if depth else "null", np.unique(owners[null_mask(values)]), "null")
    if (kept := ~problems.bad).any():
        x[kept] = to_numpy_vector(values, x.dtype)[kept[owners]].reshape(-1, x.shape[1])
    return x


def _read_vectors(name: str, values: pa.Array, shape: Shape, problems: InvalidRowCollector) -> Array:
    """Convert Spark ML vectors, of which type 0 is sparse and type 1 dense, to a matrix (N, size)."""
    kind, size, indices, elements = values.flatten()
    x = np.zeros((len(values), math.prod(shape)))
    null = null_mask(values)
    is_dense = to_numpy_vector(kind, np.int8) == 1
    counts = to_numpy_vector(pc.list_value_length(elements), np.int64)
    lengths = np.where(is_dense, counts, to_numpy_vector(size, np.int64))
    problems.add(name, "null", np.flatnonzero(null), "null")
    if (wrong := ~null & (lengths != x.shape[1])).any():
        text = f"{lengths[wrong][0]} elements, expected {x.shape[1]}"
        problems.add(name, "wrong length", np.flatnonzero(wrong), text)
    dense = is_dense & ~problems.bad
    x[dense] = to_numpy_vector(elements.filter(dense).flatten(), np.float64).reshape(-1, x.shape[1])
    sparse = ~is_dense & ~problems.bad
    rows = np.repeat(np.flatnonzero(sparse), counts[sparse])
    columns = to_numpy_vector(indices.filter(sparse).flatten(), np.int64)
    inside = (columns >= 0) & (columns < x.shape[1])
    problems.add(name, "index outside the vector", np.unique(rows[~inside]), f"size {x.shape[1]}")
    x[rows[inside], columns[inside]] = to_numpy_vector(elements.filter(sparse).flatten(), np.float64)[inside]
    return x


def _bytes_to_lists(values: pa.Array) -> pa.Array:
    """View a binary column as lists of uint8. Return any other column unchanged."""
    if not is_binary_type(values.type):
        return values
    values = values.cast(pa.large_binary())
    validity, offsets, data = values.buffers()
    elements = pa.array(np.frombuffer(data or b"", np.uint8))
    kind = pa.large_list(pa.uint8())
    return pa.Array.from_buffers(kind, len(values), [validity, offsets], offset=values.offset, children=[elements])
