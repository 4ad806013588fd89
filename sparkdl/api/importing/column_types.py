"""The types and the sample shapes of a fit's columns, from the schema and the first rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Shape
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.matrices import measure_value
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.data import Number
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import (
    get_logical_type,
    is_binary_type,
    is_integral_type,
    is_list,
    is_ml_vector_type,
    is_number,
    is_text,
)
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import open_source, reopen
from sparkdl.tasks.registry import choose_task

Element = Literal["float", "int64", "bool", "string", "other"]


class Column(NamedTuple):
    """A column's name, the type of its elements, the shape of one row's value, and its Arrow type.

    A column of lists has the `lengths` of its first rows, and the most common one in its shape.
    """

    name: str
    element: Element
    shape: Shape
    arrow_type: pa.DataType
    lengths: tuple[int, ...] = ()
    is_mask: bool = False


def open_task_examples(data: Any, spec: DataSpec) -> Source:
    """Open `data` as a `Source` of examples, after any conversion of rows to examples that the task of `spec` needs."""
    source = open_source(data)
    return reopen(source, choose_task(spec, None).make_examples(source.data, spec))


def describe_columns(data: Any, spec: DataSpec, names: Sequence[str], known: dict[str, Shape]) -> list[Column]:
    """Describe the named columns. Rows are read only for numeric arrays whose shape is not in `known`."""
    source = open_task_examples(data, spec).select(spec)
    require_columns_exactly_once(names, source.column_names)
    types = {field.name: field.type for field in source.get_fields(names)}
    elements = {name: _name_element(get_logical_type(kind)) for name, kind in types.items()}
    shapes = {name: tuple(kind.shape) for name, kind in types.items() if isinstance(kind, pa.FixedShapeTensorType)}
    shapes |= known
    if spec.tags:  # lists of any length, which become one value per tag
        shapes[spec.label_name] = (len(spec.tags),)
    numeric = [name for name in names if elements[name] not in ("string", "other") and name not in shapes]
    arrays = [name for name in numeric if not is_number(get_logical_type(types[name]))]
    lists = [name for name in arrays if is_list(get_logical_type(types[name]))]
    sizes = source.sample_rows(lists, SAMPLE_ROWS, lengths=True) if lists else []
    lengths = dict(zip(lists, zip(*sizes, strict=True), strict=False))
    nested = [name for name in arrays if unnest(get_logical_type(types[name]))[0] != 1]
    row = dict(zip(nested, next(iter(source.sample_rows(nested, 1)), ()), strict=False)) if nested else {}
    for name in arrays:
        common = [n for n, _ in Counter(filter(None, lengths.get(name, ()))).most_common(1)]
        first = measure_value(row.get(name))
        shapes[name] = (*common, *first[1:]) if name in lists else first
        if not shapes[name] or 0 in first:
            raise DataError(
                f"column {name!r} must hold arrays, but its first array is empty or there is none. Declare its shape "
                "in data.columns."
            )
    return [Column(name, elements[name], shapes.get(name, ()), types[name], lengths.get(name, ())) for name in names]


def has_positions(label: Column, features: Sequence[Column]) -> bool:
    """Return whether a label column holds flat lists that vary in length, or that are as long as a feature's."""
    is_flat = len(label.shape) == 1 and bool(label.lengths)
    return is_flat and (len(set(label.lengths)) > 1 or any(label.lengths == column.lengths for column in features))


def scales_arrays(spec: DataSpec) -> bool:
    """Return whether a spec rescales the features as one array."""
    return spec.standardize or spec.mean is not None or spec.resolved_scale != 1.0


def _name_element(arrow_type: pa.DataType) -> Element:
    _, element = unnest(arrow_type)
    if pa.types.is_boolean(element):
        return "bool"
    if is_integral_type(element) or is_binary_type(arrow_type):
        return "int64"
    if is_number(element) or is_ml_vector_type(arrow_type):
        return "float"
    return "string" if is_text(element) else "other"


def read_unscaled_rows(data: Any, spec: DataSpec, features: Sequence[Column], count: int) -> Array | None:
    """Return the first rows' features (N, width) in float64, or None if they are invalid or a fit preprocesses them."""
    is_encoded = spec.numbers is not None or any(isinstance(kind, Number) for kind in spec.columns.values())
    if is_encoded or scales_arrays(spec) or spec.image != "none":
        return None
    source = open_task_examples(data, spec).select(spec)
    rows = source.sample_rows([column.name for column in features], count)
    try:
        return np.stack([np.concatenate([np.asarray(cell, np.float64).ravel() for cell in row]) for row in rows])
    except TypeError, ValueError:
        return None
