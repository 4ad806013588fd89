"""What the entries of a DataFrame's vectors are called, and what they are, as Spark ML's stages have noted it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pyspark.ml.linalg import VectorUDT
from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl.data.spark.columns import named_column
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.column_types import Category, Kind

__all__ = ["MOST_ENTRIES", "attributes", "classes_of", "with_entries"]

MOST_ENTRIES = 512  # of a vector that is taken as a table: each gets vectors of its own in the network


def with_entries(df: DataFrame, spec: DataSpec) -> DataSpec:
    """The spec with features that are vectors, or arrays of numbers, as the columns of a table.

    Entries are called as VectorAssembler has noted, else `features[0]`; those that StringIndexer has made are
    categories. Columns of more than MOST_ENTRIES entries stay as they are. Without such notes the first row is read.
    """
    if spec.shape is not None or spec.image != "none":
        return spec
    features, entries, kinds = list[str](), dict(spec.entries), dict[str, Kind]()
    opened = {entry for names in entries.values() for entry in names}
    taken = {*spec.read_columns}
    for name in spec.features:
        size = _size(df, name) if name in df.columns and name not in {*spec.columns, *opened} else 0
        if not 0 < size <= MOST_ENTRIES:
            features.append(name)
            continue
        noted = attributes(df, name)
        names = _names(name, size, noted, taken)
        kinds |= {names[attribute["idx"]]: Category() for attribute, nominal in noted if nominal}
        taken |= {*names}
        features += names
        entries[name] = tuple(names)
    return replace(spec, features=tuple(features), entries=entries, columns={**kinds, **spec.columns})


def attributes(df: DataFrame, name: str) -> list[tuple[Mapping[str, Any], bool]]:
    """What Spark ML's stages have noted of each entry of a column of vectors, and whether it is a category."""
    groups = _noted(df, name).get("attrs", {})
    return [(attribute, kind == "nominal") for kind, found in groups.items() for attribute in found]


def _names(name: str, size: int, noted: Sequence[tuple[Mapping[str, Any], bool]], taken: Collection[str]) -> list[str]:
    """Of the entries: what they were assembled of, where no other column is called so."""
    plain = [f"{name}[{i}]" for i in range(size)]
    names = plain.copy()
    for attribute, _ in noted:
        if attribute.get("name", name) not in {*taken, name}:
            names[attribute["idx"]] = attribute["name"]
    return names if len({*names}) == size else plain


def _noted(df: DataFrame, name: str) -> Mapping[str, Any]:
    return df.schema[name].metadata.get("ml_attr", {})  # type: ignore[no-any-return]


def _size(df: DataFrame, name: str) -> int:
    """The entries of a column of vectors or of arrays of numbers; 0 for another column, or one without values."""
    kind = df.schema[name].dataType
    if not isinstance(kind, VectorUDT | T.ArrayType):
        return 0
    if isinstance(kind, T.ArrayType) and not isinstance(kind.elementType, T.NumericType):
        return 0
    noted = _noted(df, name)
    if "num_attrs" in noted or "attrs" in noted:
        return int(noted.get("num_attrs", 0)) or len(attributes(df, name))
    column = named_column(name)
    row = df.select(column).where(column.isNotNull()).first()
    return 0 if row is None else len(row[0])


def classes_of(df: DataFrame, label: str | None) -> tuple[float, ...] | None:
    """The indices that StringIndexer has given to labels, also to absent ones; None for a column without its notes."""
    noted = {} if label is None or label not in df.columns else _noted(df, label)
    count = len(noted.get("vals", ())) or int(noted.get("num_vals", 0))
    return tuple(map(float, range(count))) if noted.get("type") == "nominal" and count > 1 else None
