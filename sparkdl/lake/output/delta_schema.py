"""The rules of a Delta table's schema that a writer must enforce: column types and constraints."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructField

from sparkdl.errors import ConfigError, DataError
from sparkdl.read.spark.columns import quote_column

Field = dict[str, Any]  # a column in Delta's JSON schema, which is also Spark's

CONSTRAINT_PREFIX = "delta.constraints."


def add_constraint_violation_column(
    rows: DataFrame, fields: Sequence[Field], properties: Mapping[str, str]
) -> DataFrame:
    """Append a column with the first constraint that each row violates. As in Delta, a null result is a violation."""
    constraints = [sql for key, sql in properties.items() if key.startswith(CONSTRAINT_PREFIX)]
    constraints += _iter_column_constraints(fields)
    missing = (StructField.fromJson(column) for column in fields if column["name"] not in rows.columns)
    complete = rows.select("*", *(F.lit(None).cast(column.dataType).alias(column.name) for column in missing))
    try:
        flags = [F.when(~F.expr(sql).eqNullSafe(True), F.lit(f"({sql})")) for sql in constraints]
        violation = F.coalesce(*flags, F.lit(None).cast("string")).alias("__violation")
        return complete.select(*map(quote_column, rows.columns), violation)
    except AnalysisException as e:
        raise ConfigError(
            f"Spark cannot evaluate the constraints {constraints} of the output Delta table. "
            "Choose another output path."
        ) from e


def _iter_column_constraints(fields: Sequence[Field], parent: str = "") -> Iterator[str]:
    """Yield the NOT NULL constraints and legacy invariants of the columns and their struct fields, as SQL."""
    for column in fields:
        name = (parent and f"{parent}.") + "`" + column["name"].replace("`", "``") + "`"
        if not column["nullable"]:
            yield (parent and f"{parent} IS NULL OR ") + f"{name} IS NOT NULL"
        if invariant := column["metadata"].get("delta.invariants"):
            yield json.loads(invariant)["expression"]["expression"]
        if isinstance(column["type"], dict):
            yield from _iter_column_constraints(column["type"].get("fields", ()), name)


def merge_schema_fields(path: str, old: list[Field], new: list[Field]) -> list[Field]:
    """Merge the new rows' schema into the Delta table's: keep all existing columns and append new ones."""
    types = {column["name"]: _format_column_type(column) for column in old}
    for name, new_type in ((column["name"], _format_column_type(column)) for column in new):
        if types.get(name, new_type) != new_type:
            raise DataError(
                f"column {name!r} has type {new_type} in the new rows but {types[name]} in {path}. Choose another "
                "output path, or recreate the table."
            )
    return [*old, *({**column, "nullable": True, "metadata": {}} for column in new if column["name"] not in types)]


def _format_column_type(column: Field) -> str:
    """Format a column's type without its nullability, such as "array<double>"."""
    return StructField.fromJson(column).dataType.simpleString()
