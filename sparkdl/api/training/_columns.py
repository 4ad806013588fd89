"""The types and the sample shapes of a fit's columns, from the schema and at most one row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import pyarrow as pa

from sparkdl._typing import Shape
from sparkdl.api.sources import _open_source
from sparkdl.data import DataSpec
from sparkdl.data.io.arrow import (
    get_logical_type,
    is_binary_type,
    is_integral_type,
    is_ml_vector_type,
    is_number,
    is_text,
)
from sparkdl.data.io.columns import measure_value
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.tabular._kinds.tensors import unnest
from sparkdl.errors import DataError
from sparkdl.tasks.registry import choose_task

Element = Literal["float", "int64", "bool", "string", "other"]


class Column(NamedTuple):
    """A column's name, the type of its elements, the shape of one row's value, and its Arrow type."""

    name: str
    element: Element
    shape: Shape
    arrow_type: pa.DataType


def describe_columns(data: Any, spec: DataSpec, names: Sequence[str], known: dict[str, Shape]) -> list[Column]:
    """Describe the named columns. A row is read only for numeric arrays whose shape is not in `known`."""
    examples = choose_task(spec, None).make_examples(data, spec)
    source = _open_source(examples, None, spec, info=None, labels=None, preprocess=None)
    require_columns_exactly_once(names, source.column_names)
    types = {field.name: field.type for field in source.get_fields(names)}
    elements = {name: _name_element(get_logical_type(kind)) for name, kind in types.items()}
    shapes = {name: tuple(kind.shape) for name, kind in types.items() if isinstance(kind, pa.FixedShapeTensorType)}
    shapes |= known
    if spec.tags:  # lists of any length, which become one value per tag
        shapes[spec.label_name] = (len(spec.tags),)
    numeric = [name for name in names if elements[name] not in ("string", "other") and name not in shapes]
    if arrays := [name for name in numeric if not is_number(get_logical_type(types[name]))]:
        row = source.read_first_row(arrays)
        for name in arrays:
            shapes[name] = measure_value(row.get(name))
            if not shapes[name] or 0 in shapes[name]:
                raise DataError(
                    f"column {name!r} must hold arrays of one shape, but its first array is empty or there is none. "
                    "Pad the arrays to the same length."
                )
    return [Column(name, elements[name], shapes.get(name, ()), types[name]) for name in names]


def _name_element(arrow_type: pa.DataType) -> Element:
    _, element = unnest(arrow_type)
    if pa.types.is_boolean(element):
        return "bool"
    if is_integral_type(element) or is_binary_type(arrow_type):
        return "int64"
    if is_number(element) or is_ml_vector_type(arrow_type):
        return "float"
    return "string" if is_text(element) else "other"
