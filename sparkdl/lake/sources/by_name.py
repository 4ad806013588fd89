"""Files of one table whose columns have changed over time, as one DataFrame: by name, in types that hold all values."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_type, to_arrow_schema
from pyspark.sql.types import DataType, StructField, StructType

from sparkdl.data.io.arrow import wider
from sparkdl.data.spark.columns import named_column
from sparkdl.data.spark.materialize import readable
from sparkdl.errors import DataError

__all__ = ["Alike", "Inference", "groups_of", "united"]

log = logging.getLogger(__name__)

UNLIKE = "CANNOT_MERGE_SCHEMAS"  # what Spark says of files whose columns have the same names and other types

Inference = Callable[[Sequence[str]], StructType]  # the columns of some files together, by Spark


class Alike(NamedTuple):
    """Files whose columns differ only by being there or not, and all these columns."""

    files: tuple[str, ...]
    schema: StructType


def groups_of(files: Sequence[str], infer: Inference) -> list[Alike]:
    """The files in as few groups as their columns' types allow.

    Files that cannot be merged are halved until they can. As types change seldom, and then for all later files, that
    takes few tries. Errors: DataError naming a file that is damaged.
    """
    try:
        return [Alike(tuple(files), infer(files))]
    except (Py4JError, PySparkException) as e:
        if UNLIKE not in str(e) or len(files) < 2:
            raise DataError(readable(e)) from e
    middle, groups = len(files) // 2, dict[str, Alike]()
    for group in (*groups_of(files[:middle], infer), *groups_of(files[middle:], infer)):
        same = groups.get(group.schema.json(), Alike((), group.schema))
        groups[group.schema.json()] = Alike(same.files + group.files, group.schema)
    return list(groups.values())


def united(
    groups: Sequence[Alike], load: Callable[[Alike], DataFrame], wanted: Collection[str] | None = None
) -> DataFrame:
    """All rows of the groups. A column that files hold in several types gets the one that holds the values of all.

    Errors: DataError where there is none, naming a file of each; but a column that is not `wanted` is left out. (None:
    all are.)
    """
    if len(groups) == 1:
        return load(groups[0])
    kinds: dict[str, DataType | None] = {}
    for group in groups:
        for field in group.schema:
            known = kinds.get(field.name, field.dataType)
            kinds[field.name] = None if known is None else _wider(known, field.dataType)
    for name in [name for name, kind in kinds.items() if kind is None]:
        if wanted is None or name in wanted:
            raise DataError(_unlike(name, groups))
        log.warning("column %r is left out: %s", name, _unlike(name, groups))
        del kinds[name]
    frames = [_conformed(load(group), group.schema, kinds) for group in groups]
    first, *others = frames
    for frame in others:
        first = first.unionByName(frame)
    return first


def _conformed(df: DataFrame, schema: StructType, kinds: dict[str, DataType | None]) -> DataFrame:
    """The frame with all columns, in their common types; what else it has, such as folders' columns, stays."""
    own = {field.name: field.dataType for field in schema}
    columns = []
    for name, kind in kinds.items():
        assert kind is not None
        if name not in own:
            columns.append(F.lit(None).cast(kind).alias(name))
        else:
            columns.append(named_column(name) if own[name] == kind else named_column(name).cast(kind).alias(name))
    return df.select(*columns, *(named_column(name) for name in df.columns if name not in own))


def _wider(a: DataType, b: DataType) -> DataType | None:
    if a == b:
        return a
    try:
        one, other = (to_arrow_schema(StructType([StructField("", k)]), timezone="UTC").field(0).type for k in (a, b))
    except PySparkException:
        return None
    both = wider(one, other)
    return None if both is None else from_arrow_type(both)


def _unlike(name: str, groups: Sequence[Alike]) -> str:
    """Where a column has which type."""
    places = {
        group.schema[name].dataType.simpleString(): group.files[0] for group in groups if name in group.schema.names
    }
    told = " and ".join(f"{kind} in {file}" for kind, file in places.items())
    return f"column {name!r} is {told}, and no type holds all. Write one of the files anew."
