"""The `[data]` section resolved against a schema: how each column is stored."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from sparkdl._text import suggest
from sparkdl._typing import Shape
from sparkdl.data.io.arrow import (
    is_bytes,
    is_identifier,
    is_image,
    is_list,
    is_number,
    is_text,
    is_vector,
    is_whole,
    plain,
)
from sparkdl.data.shards.records import common_type, record
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.columns import TableColumn, check_sources, column_of, record_type
from sparkdl.errors import DataError

__all__ = ["Field", "Packing", "Shape", "aligned", "check_columns", "resolve"]

TEXT_REMEDY = "Turn strings into numbers first, as StringIndexer and OneHotEncoder do."
TIME_REMEDY = "Turn times into numbers first, as unix_timestamp, hour and dayofweek do."
PARTS_REMEDY = "Make columns of the parts that are needed."
UNTYPED_REMEDY = "For a column of folders set spark.sql.sources.partitionColumnTypeInference.enabled = false."
SCALAR_LABELS = ("bool", "int", "float", "string")


@dataclass(frozen=True)
class Field:
    """How one array of a sample is found in a row, and stored.

    kind: "scalars", "list", "vector", "binary", "image" for arrays; "table" for columns of different kinds, `table`;
      "bool", "int", "float", "string" for labels.
    dtype: as stored; of scalars of several types, each column's, such as "int32,float32".
    shape: of one sample; None until the first row shows it. depth: levels of lists. channels, resize: of images.
    keep: nulls become NaN, and what is not finite passes. learnt: the shape is that of the first row, not declared.
    largest: magnitude that the type of training holds.
    """

    columns: tuple[str, ...]
    kind: str
    dtype: str
    shape: Shape | None = ()
    depth: int = 0
    channels: int | None = None
    keep: bool = False
    table: tuple[TableColumn, ...] = ()
    resize: str = "none"
    learnt: bool = False
    largest: float = float(np.finfo(np.float64).max)

    @property
    def name(self) -> str:
        """The column, for messages."""
        return self.columns[0]

    @property
    def declared(self) -> bool:
        """Whether the user, or the columns, have said what shape a sample has."""
        return self.shape is not None and not self.learnt

    @property
    def types(self) -> list[str]:
        """The type of each column."""
        types = self.dtype.split(",")
        return types if len(types) > 1 else types * len(self.columns)

    @property
    def row_bytes(self) -> int:
        """Size of one sample as stored, once its shape is known."""
        size = np.dtype(self.dtype).itemsize
        return size if record(self.dtype) else size * math.prod(self.shape or ())


@dataclass(frozen=True)
class Packing:
    """A DataSpec resolved against a schema: all that a task needs to pack rows. label is None when scoring."""

    spec: DataSpec
    features: Field
    label: Field | None

    @property
    def further(self) -> DataSpec:
        """The spec for a second table, whose columns are taken as those of the first."""
        if not self.features.table:
            return self.spec
        return replace(self.spec, columns={column.name: column.kind for column in self.features.table}, numbers=None)


def resolve(spec: DataSpec, schema: pa.Schema) -> Packing:
    """Check the columns and choose the storage of features and label; a DataError names column, type and remedy."""
    check_columns(spec.read_columns, schema.names)
    features = _features(spec, _with_entries(spec, schema))
    label = None if spec.label is None else _label(spec.label, spec.target, spec.dtype, schema)
    if spec.weight is not None and not is_number(plain(schema.field(spec.weight).type)):
        raise _wrong(spec.weight, schema, "a weight is a number", "Cast it, or name another column in data.weight.")
    if spec.valid_column is not None and not pa.types.is_boolean(plain(schema.field(spec.valid_column).type)):
        rule = "data.valid_column is a boolean column, true for validation rows"
        raise _wrong(spec.valid_column, schema, rule, "Cast it, or make one by a comparison.")
    for name in spec.text:
        if not is_text(plain(schema.field(name).type)):
            raise _wrong(name, schema, "data.text wants text", UNTYPED_REMEDY)
    for name in spec.key:
        kind = plain(schema.field(name).type)
        if pa.types.is_nested(kind) or pa.types.is_null(kind):
            raise _wrong(name, schema, "a key is a number, a string, bytes, a date or a time", PARTS_REMEDY)
    return Packing(spec, features, label)


def check_columns(wanted: Iterable[str], names: Sequence[str]) -> None:
    """Refuse a table, whose columns are `names`, that lacks one that is wanted, or has it twice."""
    counts = Counter(names)
    for name in wanted:
        if not counts[name]:
            hint = suggest(name, names, noun="columns")
            if re.fullmatch(r"_c\d+", name):
                hint += " Such names are those of CSV files without a header, which Spark reads with header = false."
            raise DataError(f"column {name!r} is not in the data. {hint}")
        if counts[name] > 1:
            raise DataError(f"{counts[name]} columns are called {name!r}. Rename or drop all but one.")


def aligned(packing: Packing, first: Packing) -> Packing:
    """The packing of a second table whose rows will lie beside those of a first one; DataError where they cannot."""
    features = _alike(packing.features, first.features)
    if packing.label is None or first.label is None:
        return replace(packing, features=features)
    return replace(packing, features=features, label=_alike(packing.label, first.label))


def _alike(mine: Field, other: Field) -> Field:
    if mine.table:
        return replace(mine, table=check_sources(other.table, mine.table, "the training data has"))
    same_kind = mine.kind == other.kind or mine.kind not in SCALAR_LABELS
    for name, a, b in zip(mine.columns, mine.types, other.types, strict=True):
        if not same_kind or (mine.kind != "string" and not np.can_cast(a, b, "safe")):
            types = ["string" if t == "str" else t for t in (a, b)]
            raise DataError(
                f"column {name!r} of the validation data is {types[0]}, that of the training data {types[1]}, which "
                "does not hold the same values. Cast one of them."
            )
    return replace(mine, dtype=other.dtype)


def _with_entries(spec: DataSpec, schema: pa.Schema) -> pa.Schema:
    """The schema with the entries of vectors and arrays as columns of numbers."""
    check_columns(spec.entries, schema.names)
    for name, entries in spec.entries.items():
        if not _is_array([plain(schema.field(name).type)]):
            raise _wrong(name, schema, "it was a vector or an array of numbers before", "Make it one again.")
        for entry in entries:
            schema = schema.append(pa.field(entry, pa.float64()))
    return schema


def _features(spec: DataSpec, schema: pa.Schema) -> Field:
    kinds = [plain(schema.field(name).type) for name in spec.features]
    kind, keep = kinds[0], spec.handle_invalid == "keep"
    if spec.image == "encoded" and not (len(kinds) == 1 and is_bytes(kind)):
        raise _wrong(spec.features[0], schema, "encoded images are one column of bytes")
    if spec.image == "spark" and not (len(kinds) == 1 and is_image(kind)):
        raise _wrong(spec.features[0], schema, "images of Spark are one column of structs, as its reader makes them")
    scoring_numbers = spec.label is None and not spec.columns and math.prod(spec.shape or (0,)) == len(kinds)
    if scoring_numbers and spec.numbers is None and all(is_number(k) or is_text(k) or k == pa.null() for k in kinds):
        return _scalars(spec, kinds)
    if spec.image == "none" and (spec.columns or not (_is_array(kinds) or all(map(is_number, kinds)))):
        return _table(spec, kinds)
    if spec.numbers is not None:
        if not all(map(is_number, kinds)):
            rule = "data.numbers and the network tabular, which [model] stands for without a name, are for tables"
            raise _wrong(spec.features[0], schema, rule, "Name another network, such as mlp.")
        return _table(spec, kinds)
    if all(map(is_number, kinds)):
        return _scalars(spec, kinds)
    if spec.image != "none":
        channels = spec.channels or (spec.shape or (0, 0, None))[2]
        return Field(spec.features, "image", "uint8", spec.shape, channels=channels, resize=spec.resize)
    if is_bytes(kind):
        return Field(spec.features, "binary", "uint8", spec.shape)
    field = _array(spec.features, kind, spec.shape, spec.dtype)
    # NaN in place of a null needs a float.
    return replace(field, dtype=str(np.result_type(field.dtype, spec.dtype)), keep=True) if keep else field


def _is_array(kinds: list[pa.DataType]) -> bool:
    """Whether the features are one column of arrays, in whose entries nothing tells one kind from another."""
    element = kinds[0]
    while is_list(element):
        element = plain(element.value_type)
    return len(kinds) == 1 and (is_vector(kinds[0]) or is_bytes(kinds[0]) or (is_list(kinds[0]) and is_number(element)))


def _table(spec: DataSpec, kinds: list[pa.DataType]) -> Field:
    """Columns of different kinds, as one record of fixed size a row."""
    plain_only = {"shape": spec.shape, "scale": spec.scale != 1.0, "standardize": spec.standardize, "mean": spec.mean}
    if given := [name for name, value in plain_only.items() if value]:
        name, kind = next(((n, k) for n, k in zip(spec.features, kinds, strict=True) if not is_number(k)), ("", None))
        cause = f"column {name!r} has type {kind}" if name else "the features are columns of a table"
        if name and spec.label is None:  # the shape is that of a model
            raise DataError(f"{cause}; the model takes numbers there, as in its training. Cast it.")
        raise DataError(
            f"{cause}, and data.{given[0]} is for arrays of numbers. Leave it out: each column is prepared by itself, "
            "as data.columns and data.numbers say."
        )
    table = tuple(
        column_of(name, kind, spec.columns.get(name), spec.numbers)
        for name, kind in zip(spec.features, kinds, strict=True)
    )
    return Field(spec.features, "table", f"V{record_type(table).itemsize}", (), table=table)


def _scalars(spec: DataSpec, kinds: list[pa.DataType]) -> Field:
    """Each column keeps its own type, so that no number is rounded and none takes more room than in the table."""
    n, keep = len(kinds), spec.handle_invalid == "keep"
    if spec.shape is not None and math.prod(spec.shape) != n:
        raise DataError(
            f"data.shape {spec.shape} holds {math.prod(spec.shape)} values, but data.features names {n} columns. "
            "Correct one of them."
        )
    types = [_element_dtype(kind, "float64") for kind in kinds]
    if keep:  # NaN in place of a null needs a float
        types = [str(np.result_type(t, np.float32)) for t in types]
    field = Field(spec.features, "scalars", common_type(types), spec.shape or (n,), keep=keep)
    if spec.standardize or spec.mean is not None:
        return field
    return replace(field, largest=min(field.largest, _largest(spec.dtype) / abs(spec.scale)))


def _array(columns: tuple[str, ...], kind: pa.DataType, shape: Shape | None, training: str) -> Field:
    """A column of lists, nested lists or vectors."""
    if is_vector(kind):
        return Field(columns, "vector", training, shape)
    depth, element = 0, kind
    while is_list(element):
        depth, element = depth + 1, element.value_type
    if not is_number(element):
        remedy = _as_numbers(element)
        raise DataError(f"column {columns[0]!r} has type {kind}, but its elements must be numbers. {remedy}".rstrip())
    if depth > 1 and (shape is None or len(shape) != depth):
        raise DataError(
            f"column {columns[0]!r} holds lists nested {depth} deep, which needs a data.shape of {depth} sizes; "
            + ("none was given." if shape is None else f"got {shape}.")
        )
    return Field(columns, "list", _element_dtype(element, training), shape, depth)


def _element_dtype(element: pa.DataType, training: str) -> str:
    """Integers keep their range, unsigned ones as the signed type in which Spark reads them."""
    signed = {"bool": "uint8", "uint8": "int16", "uint16": "int32", "uint32": "int64"}
    if is_whole(element):
        return "int64" if pa.types.is_decimal(element) else signed.get(str(element), str(element))
    if pa.types.is_floating(element):
        return training if pa.types.is_float64(element) else "float32"
    return "float64"


def _largest(dtype: str) -> float:
    return float(np.finfo(dtype).max)


def _label(name: str, target: str, training: str, schema: pa.Schema) -> Field:
    kind = plain(schema.field(name).type)
    if target == "values":
        if is_number(kind):
            return Field((name,), "float", "float64", largest=_largest(training))
        if not (is_list(kind) or is_vector(kind)):
            classes = "For classes take softmax_cross_entropy."
            remedy = classes if is_text(kind) else _as_numbers(kind)
            raise _wrong(name, schema, "a loss of values needs numbers", remedy)
        return replace(_array((name,), kind, None, "float64"), dtype="float64", largest=_largest(training))
    if is_text(kind):
        return Field((name,), "string", "str")
    if not is_number(kind):
        remedy = "Cast it to a string or a number."
        if is_list(kind) or is_vector(kind):
            remedy = 'For arrays as targets take a loss of values, such as "mse".'
        raise _wrong(name, schema, "a class label is a number, a boolean or a string", remedy)
    if pa.types.is_boolean(kind):
        return Field((name,), "bool", "int64")
    return Field((name,), "int", "int64") if is_identifier(kind) else Field((name,), "float", "float64")


def _as_numbers(kind: pa.DataType) -> str:
    """How numbers are made of a column of another type."""
    kind = plain(kind)
    if is_text(kind):
        return TEXT_REMEDY
    if pa.types.is_temporal(kind):
        return TIME_REMEDY
    return PARTS_REMEDY if pa.types.is_struct(kind) or pa.types.is_map(kind) else ""


def _wrong(name: str, schema: pa.Schema, rule: str, remedy: str = "") -> DataError:
    kind = schema.field(name).type
    if pa.types.is_null(kind):
        return DataError(f"column {name!r} holds nothing but nulls. Check how it was made, or name another column.")
    return DataError(f"column {name!r} has type {kind}, but {rule}. {remedy}".rstrip())
