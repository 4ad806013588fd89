"""Reading stored predictions, and joining their labels from the lake."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping, Sequence
from functools import reduce
from operator import and_, or_
from typing import NamedTuple

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import (
    ArrayType,
    BooleanType,
    DoubleType,
    FloatType,
    IntegralType,
    NumericType,
    StringType,
    StructType,
    UserDefinedType,
)

from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import DataError
from sparkdl.lake.monitoring.measuring import AMBIGUOUS, LABEL, VALUES
from sparkdl.lake.output.tables import convert_vector
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.rows import PARTITION, add_partition_values
from sparkdl.lake.sources.base import LakeSource
from sparkdl.lake.sources.files import FileSource
from sparkdl.read.spark.columns import match_columns, quote_column

SCORED = "__scored"  # the partition of the predictions that a label is for
DISTANCE = "__distance"
KEY = "__key_"
ITEMS = "__items"
FOUND = "__found"
DAY = "__day"


class ListedSource(NamedTuple):
    """The lake or the stored predictions, with the listing of their partitions."""

    config: LakeConfig
    source: LakeSource
    listing: Manifest

    def read(self, values: Collection[str], columns: Collection[str]) -> DataFrame:
        """Read those of `columns` that exist, and PARTITION."""
        rows = self.source.read(self.listing, values, columns={*columns, self.config.partition})
        rows = add_partition_values(match_columns(rows, columns), self.config)
        return rows.select(*(quote_column(name) for name in rows.columns if name in {*columns, PARTITION}))

    def list_logged_days(self) -> set[str]:
        """List the date partitions that hold the server's request logs. Their days are in UTC."""
        if not isinstance(self.source, FileSource) or self.config.type != "date":
            return set()
        groups = self.source.group_files(str(self.listing.until))
        return {value for value, files in groups.items() if any(is_request_log(file.name) for file in files)}


def is_request_log(path: str) -> bool:
    """Return whether a file is one that the server has written, or is writing."""
    return posixpath.basename(path).lstrip(".").startswith("requests-")


def add_prediction_values(rows: DataFrame, name: str) -> DataFrame:
    """Add VALUES from the column `name`, unless that holds something else than numbers or a list of scored items."""
    column = quote_column(name)
    kind = rows.schema[name].dataType
    if isinstance(kind, NumericType):
        return rows.withColumn(VALUES, F.when(column.isNotNull(), F.array(column.cast("double"))))
    if isinstance(kind, ArrayType) and isinstance(kind.elementType, StructType):
        best = F.array_max(column.getField("score")).cast("double")
        return rows.withColumn(VALUES, F.when(column.isNotNull(), F.array(best)))
    if isinstance(kind, ArrayType) and isinstance(kind.elementType, ArrayType):  # a mask
        return rows.withColumn(VALUES, F.flatten(column).cast("array<double>"))
    if isinstance(kind, ArrayType) and isinstance(kind.elementType, StringType):  # tags; see `create_label_scorer`
        return rows.withColumn(VALUES, F.transform(column, F.crc32).cast("array<double>"))
    is_stored_vector = isinstance(kind, StructType) and kind.names == ["type", "size", "indices", "values"]
    if isinstance(kind, ArrayType | UserDefinedType) or is_stored_vector:
        values = column.getField("values") if is_stored_vector else _unwrap_vector(rows, name)
        return rows.withColumn(VALUES, values.cast("array<double>"))
    return rows


def mask_missing(rows: DataFrame, columns: Collection[str], markers: Collection[str] = ()) -> DataFrame:
    """Replace NaN, lists with NaN and the strings in `markers` with null, and Spark ML vectors with arrays."""

    def select(name: str) -> Column:
        if name not in columns:
            return quote_column(name)
        column = _unwrap_vector(rows, name)
        kind = rows.select(column).schema[0].dataType
        if isinstance(kind, FloatType | DoubleType):
            column = F.when(~F.isnan(column), column)
        elif isinstance(kind, ArrayType) and isinstance(kind.elementType, FloatType | DoubleType):
            column = F.when(~F.exists(column, F.isnan), column)
        elif isinstance(kind, StringType):
            column = F.when(~F.trim(column).isin(*markers), column)
        return column.alias(name)

    return rows.select(*map(select, rows.columns))


def parse_numbers(rows: DataFrame, columns: Collection[str]) -> DataFrame:
    """Convert those of `columns` that are text, as in a request log, to doubles. "true" and "false" are 1 and 0."""
    for name, kind in rows.dtypes:
        if name in columns and kind == "string":
            text = F.lower(F.trim(quote_column(name)))
            number = F.when(text == "true", 1.0).when(text == "false", 0.0).otherwise(text.try_cast("double"))
            rows = rows.withColumn(name, number)
    return rows


def use_own_labels(rows: DataFrame, columns: Sequence[str], ignored: Collection[str]) -> DataFrame:
    """Take the labels from the scored rows themselves, except in the `ignored` partitions."""
    is_used = ~F.col(PARTITION).isin(*ignored)
    return rows.select("*", *(F.when(is_used, quote_column(name)).alias(LABEL + name) for name in columns))


def join_labels(
    rows: DataFrame, later: DataFrame, keys: Sequence[str], columns: Sequence[str], masked: Collection[str] = ()
) -> DataFrame:
    """Add the label `columns` to `rows`, from the nearest partition of `later` that has labels for the row's key.

    `later` is a result of `assign_outcomes`. A row of it counts as labeled if all `columns` are non-null, except that
    one of the `masked` columns suffices. A key with conflicting labels is marked AMBIGUOUS and its rows get no label,
    unless `use_own_labels` has given them their own.
    """
    has_own_labels = LABEL + columns[0] in rows.columns
    labels = F.struct(*(quote_column(name).alias(f"v{i}") for i, name in enumerate(columns)))
    names = [name for name in later.columns if name == SCORED or name.startswith(KEY)]
    has_any = reduce(or_, (quote_column(name).isNotNull() for name in masked or columns))
    is_labeled = reduce(and_, (quote_column(name).isNotNull() for name in columns if name not in masked), has_any)
    # Structs compare field by field, so both are from the nearest partition, with its lowest and its highest label.
    low = F.min(F.struct(F.col(DISTANCE).alias("distance"), labels.alias("labels"))).getField("labels")
    high = F.max(F.struct((-F.col(DISTANCE)).alias("distance"), labels.alias("labels"))).getField("labels")
    found = later.where(is_labeled).groupBy(*names).agg(low.alias(FOUND), (low != high).alias(AMBIGUOUS))
    joined = _join_by_key(rows, found, keys)
    is_ambiguous = F.coalesce(F.col(AMBIGUOUS), F.lit(False))
    added = {}
    for name, field in zip(columns, found.schema[FOUND].dataType, strict=True):  # type: ignore[call-overload]
        own = quote_column(LABEL + name).try_cast(field.dataType) if has_own_labels else None
        added[LABEL + name] = F.when(~is_ambiguous, F.col(FOUND).getField(field.name)).otherwise(own)
    return joined.withColumns(added).withColumn(AMBIGUOUS, is_ambiguous & F.lit(not has_own_labels))


def join_hits(rows: DataFrame, later: DataFrame, keys: Sequence[str], item: str, lists: str) -> DataFrame:
    """Label each list with whether its user chose any of its items later. Users without later events get no label."""
    names = [SCORED, *(f"{KEY}{i}" for i in range(len(keys)))]
    listed = quote_column(lists).getField("item")
    kind = rows.select(listed[0]).schema[0].dataType  # pandas stores integers among NaN as floats
    events = later.where(quote_column(item).isNotNull())
    chosen = events.groupBy(*names).agg(F.collect_set(quote_column(item).try_cast(kind)).alias(ITEMS))
    return _join_by_key(rows, chosen, keys).withColumn(LABEL + item, F.arrays_overlap(listed, ITEMS).cast("double"))


def find_lake_days(
    rows: DataFrame, lake: DataFrame, days: Mapping[str, Sequence[str]], keys: Sequence[str], features: Sequence[str]
) -> DataFrame:
    """Add the column DAY: the lake partition that holds each request's row.

    Requests are logged by UTC day, while the lake may use local days. `days` maps a UTC day to itself and its
    neighbors. Among the lake's rows with the request's key, the one with the most matching features is chosen. Ties go
    to the request's own day, and a row of a neighboring day must match at least half of the features.
    """
    shared = [f for f in lake.schema if f.name in features and f.name in rows.columns and f.name not in keys]
    plain = [f for f in shared if isinstance(f.dataType, NumericType | StringType | BooleanType)]
    inputs = F.struct(*(quote_column(f.name).alias(f"v{i}") for i, f in enumerate(plain)), F.lit(0).alias("none"))
    counted = lake.groupBy(PARTITION, *map(quote_column, keys)).agg(
        F.first(inputs).alias(FOUND), F.count("*").alias(DAY)
    )
    unique = counted.where(F.col(DAY) == 1).withColumn(DAY, F.col(PARTITION))
    candidates = assign_outcomes(unique, days, keys, [FOUND, DAY])
    # A request may lack a row or have several, so the candidates are gathered for each key and not for each request.
    names = [SCORED, *(f"{KEY}{i}" for i in range(len(keys)))]
    gathered = candidates.groupBy(*names).agg(F.collect_list(F.struct(FOUND, DAY, DISTANCE)).alias(ITEMS))

    def rank(candidate: Column) -> Column:
        own = (quote_column(f.name).try_cast(f.dataType) for f in plain)
        equal = sum((each.eqNullSafe(candidate[FOUND][f"v{i}"]).cast("int") for i, each in enumerate(own)), F.lit(0))
        is_possible = (2 * equal >= len(plain)) | (candidate[DAY] == F.col(PARTITION))
        return F.when(is_possible, F.struct(equal.alias("equal"), -candidate[DISTANCE], candidate[DAY].alias(DAY)))

    best = F.array_max(F.transform(ITEMS, rank)).getField(DAY)
    return _join_by_key(rows, gathered, keys).withColumn(DAY, F.coalesce(best, PARTITION)).drop(*names, ITEMS)


def require_columns(rows: DataFrame, names: Sequence[str], where: str, fix: str) -> None:
    """Raise DataError if a column is missing."""
    for name in names:
        if name not in rows.columns:
            raise DataError(f"Monitoring needs the column {name!r}, which is not in {where}. {fix}")


def assign_outcomes(
    later: DataFrame, sources: Mapping[str, Sequence[str]], keys: Sequence[str], columns: Sequence[str]
) -> DataFrame:
    """Repeat the lake's rows for each scored partition that they may label. Rows without PARTITION label all."""
    selected = [*(quote_column(name).alias(f"{KEY}{i}") for i, name in enumerate(keys)), *map(quote_column, columns)]
    if PARTITION not in later.columns:
        return later.select(F.lit(0).alias(DISTANCE), *selected)
    pairs = [(value, scored, i) for scored, values in sources.items() for i, value in enumerate(values)]
    table = later.sparkSession.createDataFrame(pairs, f"{PARTITION} string, {SCORED} string, {DISTANCE} int")
    return later.join(F.broadcast(table), PARTITION).select(SCORED, DISTANCE, *selected)


def _join_by_key(rows: DataFrame, found: DataFrame, keys: Sequence[str]) -> DataFrame:
    """Join with the keys in the lake's types, because a request log holds text."""
    condition = F.col(PARTITION) == F.col(SCORED) if SCORED in found.columns else F.lit(True)
    for i, name in enumerate(keys):
        kind = found.schema[f"{KEY}{i}"].dataType
        own = quote_column(name)
        if isinstance(kind, IntegralType) and not isinstance(rows.schema[name].dataType, NumericType | BooleanType):
            own = F.regexp_replace(own.cast("string"), r"\.0$", "")
        condition &= own.try_cast(kind) == F.col(f"{KEY}{i}")
    return rows.join(found, condition, "left")


def _unwrap_vector(rows: DataFrame, name: str) -> Column:
    """Select a column, with a Spark ML vector as an array."""
    column = quote_column(name)
    return convert_vector(column) if isinstance(rows.schema[name].dataType, UserDefinedType) else column
