"""Conversion of features and labels in separate arrays, as scikit-learn and Keras take them, to an Arrow table."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.errors import DataError
from sparkdl.read.io.in_memory import VECTOR, to_arrow_table

if TYPE_CHECKING:
    from sparkdl.data.spec import DataSpec


FEATURES = "features"
LABEL = "label"
CLASS_INDEX = "class_index"  # the label column that is made from one-hot rows
MAX_BATCH_VALUES = 1 << 24  # far below what the 32-bit offsets of a list can address


def is_array_pair(data: object) -> bool:
    """Return whether `data` is a tuple of local features and their labels."""
    if not isinstance(data, tuple) or len(data) != 2:
        return False
    x, y = data
    has_labels = hasattr(type(y), "__array__") or (isinstance(y, list) and bool(y) and np.isscalar(y[0]))
    return has_labels and (isinstance(x, list) or hasattr(type(x), "__array__") or hasattr(type(x), "tocsr"))


def accept_separate_labels[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Make `function(x, y, ...)` mean `function((x, y), ...)` if both are arrays, as in scikit-learn and Keras."""

    @functools.wraps(function)
    def call_with_pair(*args: Any, **kwargs: Any) -> R:
        if is_array_pair(args[:2]):
            args = (args[:2], *args[2:])
        return function(*args, **kwargs)

    return call_with_pair


def name_labels(y: Any) -> list[str]:
    """Return the column names for the labels `y`: those of a DataFrame or named Series, or else generated names."""
    if hasattr(y, "columns"):
        return [name if isinstance(name, str) else f"{LABEL}_{name}" for name in y.columns]
    if isinstance(getattr(y, "name", None), str) and y.name:
        return [y.name]
    y = np.asarray(y)
    if y.ndim != 2 or y.shape[1] == 1:
        return [LABEL]
    return [f"{LABEL}_{i}" for i in range(y.shape[1])]


def is_one_hot(y: Any) -> bool:
    """Return whether `y` is a matrix without column names that has a single 1 among the zeros of each row."""
    if hasattr(y, "columns") or (y := np.asarray(y)).ndim != 2:
        return False
    return bool(y.shape[1] > 1 and np.isin(y, (0, 1)).all() and (y.sum(axis=1) == 1).all())


def convert_array_pair(pair: tuple[Any, Any], spec: DataSpec) -> pa.Table:
    """Combine a (features, labels) pair into one Arrow table, matching rows by position.

    Arrays get the column names in `spec`. A DataFrame of features keeps its own column names.

    Raises:
        DataError: If the shapes of the arrays do not suit each other or `spec`.
    """
    x, y = pair
    table = convert_features(x, list_feature_columns(spec))
    if hasattr(y, "loc") and {*spec.label_columns} <= {*getattr(y, "columns", ())}:
        y = y[list(spec.label_columns)]
    labels = _to_array("y", y)
    if len(labels) != table.num_rows:
        raise DataError(f"x and y must have the same number of rows; got {table.num_rows:,} and {len(labels):,}.")
    if labels.shape[1:] == (1,):
        labels = labels[:, 0]
    elif spec.label == CLASS_INDEX and is_one_hot(labels):
        labels = labels.argmax(axis=1)
    for name, column in _split_columns("y", labels, list(spec.label_columns) or [LABEL]).items():
        if name in table.column_names:
            raise DataError(f"x must not contain the label; got the column {name!r}. Drop it from x, or rename y.")
        table = table.append_column(name, column)
    return table


def convert_unlabeled_array(data: Any, spec: DataSpec) -> Any:
    """Convert a NumPy array to a table with the features of `spec`. Anything else is returned unchanged."""
    return convert_features(data, list_feature_columns(spec)) if isinstance(data, np.ndarray) else data


def list_feature_columns(spec: DataSpec) -> list[str]:
    """Return the names of the input columns that hold the features. Named vector entries map to their vector column."""
    sources = {entry: name for name, entries in spec.entries.items() for entry in entries}
    return list(dict.fromkeys(sources.get(name, name) for name in spec.features))


def convert_features(x: Any, names: list[str]) -> pa.Table:
    """Convert a DataFrame, an array or a SciPy sparse matrix of features to an Arrow table.

    An array becomes a single column if `names` has one name, and otherwise one column per name.
    """
    if hasattr(x, "columns"):
        return to_arrow_table(x) if hasattr(x, "loc") else pa.table(x)
    if not hasattr(x, "tocsr"):
        return pa.table(_split_columns("x", _to_array("x", x), names))
    x = x.tocsr(copy=True)
    x.sum_duplicates()  # which also sorts the indices
    rows, size = x.shape
    offsets = pa.array(x.indptr, pa.int32())
    indices = pa.ListArray.from_arrays(offsets, pa.array(x.indices, pa.int32()))
    values = pa.ListArray.from_arrays(offsets, pa.array(x.data.astype(np.float64)))
    parts = [np.zeros(rows, np.int8), np.full(rows, size, np.int32), indices, values]
    return pa.table({names[0]: pa.StructArray.from_arrays(parts, fields=list(VECTOR))})


def _to_array(name: str, values: Any) -> Array:
    has_strings = isinstance(values, list) and bool(values) and isinstance(values[0], str | bytes)
    try:
        array = np.asarray(values, object if has_strings else None)
    except ValueError as e:
        raise DataError(f"The rows of {name} must have one shape: {e} Pad them, or pass a DataFrame of lists.") from e
    if not array.ndim or not array.size:
        raise DataError(f"{name} must have a row for each sample; got the shape {array.shape}.")
    return array


def _split_columns(name: str, values: Array, columns: list[str]) -> dict[str, pa.ChunkedArray]:
    if len(columns) == 1:
        return {columns[0]: _to_column(name, values)}
    if values.shape[1:] != (len(columns),):
        raise DataError(f"{name} must have the shape (rows, {len(columns)}) for {columns}; got {values.shape}.")
    return {column: _to_column(name, values[:, i]) for i, column in enumerate(columns)}


def _to_column(name: str, values: Array) -> pa.ChunkedArray:
    """Convert an array (N, ...) to an Arrow column of N scalars or nested lists."""
    try:
        if values.ndim == 1:
            return pa.table({name: pa.array(values, from_pandas=True)})[name]
        if values.dtype.kind not in "iuf" or values.dtype == np.float16:
            values = values.astype(np.float64)
    except (TypeError, ValueError, pa.ArrowException) as e:
        raise DataError(f"{name} must hold numbers, or be one column of one type: {e}. Pass a DataFrame.") from e
    rows = max(1, MAX_BATCH_VALUES // values[0].size)
    return pa.chunked_array([_nest_lists(values[start : start + rows]) for start in range(0, len(values), rows)])


def _nest_lists(values: Array) -> pa.Array:
    lists = pa.array(values.ravel())
    for size in reversed(values.shape[1:]):
        lists = pa.ListArray.from_arrays(np.arange(0, len(lists) + 1, size, dtype=np.int32), lists)
    return lists
