"""Operations on groups of rows, such as series or users, in a Spark DataFrame or an Arrow table."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data import DataSpec
from sparkdl.data.io.files import open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.versions import from_arrow_schema, to_arrow, to_arrow_schema

Frame = Any  # a Spark DataFrame or a pyarrow Table; PySpark is imported only for the former
GroupFunction = Callable[[pa.Table, Array], pa.Table | pa.RecordBatch | Iterable[pa.RecordBatch]]

CHUNK_ROWS = 1 << 16


def is_spark(data: Frame) -> bool:
    """Return whether `data` is a Spark DataFrame."""
    return not isinstance(data, pa.Table) and "pyspark.sql" in sys.modules


def open_groups(data: Any, table: DataSpec, *, is_complete: bool = True) -> Frame:
    """Return the features of `table` from a frame or a path. Unless `is_complete`, some may be absent."""
    names = table.features
    required = names if is_complete else ()
    spark_frame: Any = getattr(sys.modules.get("pyspark.sql"), "DataFrame", ())
    if isinstance(data, spark_frame):
        if data.isStreaming:
            raise DataError("Histories must be a batch DataFrame; got a stream. Use foreachBatch.")
        require_columns_exactly_once(required, data.columns)
        return select_columns(data, names)
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, spec=table, columns=names)
        files.require_columns(required, data)
        data = pa.Table.from_batches(files.batches(), files.schema)
    rows = to_arrow_table(data, names)
    require_columns_exactly_once(required, rows.column_names)
    rows = select_columns(rows, names)
    return pa.table([_decode(column.combine_chunks()) for column in rows.columns], rows.column_names)


def _decode(column: pa.Array) -> pa.Array:
    """Convert a column to a plain type. A pandas period, which is stored as a number, becomes its start time."""
    if getattr(column.type, "extension_name", None) == "pandas.period":
        return pa.array(column.to_pandas().dt.start_time)
    return decode_arrow_encodings(column)


def get_schema(data: Frame) -> pa.Schema:
    """Return the Arrow schema of the rows that a group function receives. Spark uses the session's time zone."""
    if not is_spark(data):
        return data.schema
    from sparkdl.data.spark.materialize import _to_arrow_field

    zone = data.sparkSession.conf.get("spark.sql.session.timeZone")
    return pa.schema([_to_arrow_field(field, zone) for field in data.schema])


def map_groups(
    data: Frame, function: GroupFunction, schema: pa.Schema, *, group: str, order: str | None, columns: Sequence[str]
) -> Frame:
    """Apply a function to the groups of rows with equal values in the column `group`. On Spark, this is lazy.

    Args:
        data: The rows.
        function: Takes many whole groups, and the offsets (groups + 1,) at which they start. The rows are sorted by
            `group`, then by `order` and then by the other scalar `columns`, so the input order has no effect.
        schema: The columns that `function` returns.
        group: The column that identifies a group.
        order: The column that orders a group's rows, or None.
        columns: All columns that `function` reads.

    Returns:
        The results, in the same kind of frame as `data`.
    """
    required = [group] if order is None else [group, order]
    names = list(dict.fromkeys([*required, *columns]))
    apply = partial(_apply_to_sorted_batches, function, names, len(required))
    if not is_spark(data):
        for field in map(data.schema.field, required if len(data) else ()):
            if pa.types.is_nested(field.type) or pa.types.is_null(field.type):
                raise DataError(
                    f"column {field.name!r} must have one value in every row; got the type {field.type}. Correct it."
                )
        keys = [(name, "ascending") for name in names if not pa.types.is_nested(data.schema.field(name).type)]
        batches = data.select(names).sort_by(keys).to_batches(CHUNK_ROWS)
        return pa.Table.from_batches(apply(schema, batches), schema)
    from pyspark.sql.types import AtomicType

    from sparkdl.data.spark.columns import quote_column

    # mapInArrow rejects some column names, such as those with dots.
    rows = data.select(*(quote_column(name).alias(f"c{i}") for i, name in enumerate(names)))
    scalars = [field.name for field in rows.schema if isinstance(field.dataType, AtomicType)]
    result = from_arrow_schema(schema)
    ordered = rows.repartition("c0").sortWithinPartitions(*scalars)
    return ordered.mapInArrow(partial(apply, to_arrow_schema(result)), result)


def _apply_to_sorted_batches(
    function: GroupFunction, names: list[str], required: int, schema: pa.Schema, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for chunk in _cut_between_groups(batches):
        rows = chunk.rename_columns(names).combine_chunks()
        for name in names[:required]:
            if (missing := pc.index(rows[name].is_null(nan_is_null=True), True).as_py()) >= 0:
                where = "" if name == names[0] else f" for {names[0]} {rows[0][missing].as_py()!r}"
                raise DataError(f"column {name!r} must have a value in every row; got a null{where}. Drop such rows.")
        result = function(rows, _find_group_starts(rows[0]))
        for part in [result] if isinstance(result, pa.Table | pa.RecordBatch) else result:
            yield from pa.table(part).select(schema.names).cast(schema).to_batches()


def _cut_between_groups(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    """Regroup batches that are sorted by their first column into tables of whole groups."""
    pending: list[pa.RecordBatch] = []
    count = 0
    for batch in batches:
        if not batch.num_rows:
            continue
        last_start = int(_find_group_starts(batch[0])[-2])
        starts_group = last_start or (pending and pending[-1][0][-1] != batch[0][0])
        if starts_group and count + last_start >= CHUNK_ROWS // 2:
            yield pa.Table.from_batches([*pending, batch[:last_start]])
            pending = [batch[last_start:]]
            count = batch.num_rows - last_start
        else:
            pending.append(batch)
            count += batch.num_rows
    if pending:
        yield pa.Table.from_batches(pending)


def _find_group_starts(keys: pa.Array | pa.ChunkedArray) -> Array:
    changes = pc.not_equal(keys[1:], keys[:-1]).fill_null(False).to_numpy(zero_copy_only=False)
    return np.concatenate([[0], np.flatnonzero(changes) + 1, [len(keys)]])


def collect(frame: Frame) -> pa.Table:
    """Return a small result as an Arrow table. A DataError of a group function is raised as such."""
    if not is_spark(frame):
        return frame
    from sparkdl.data.spark._waits import watch_jobs
    from sparkdl.data.spark.errors import SPARK_ERRORS, convert_ingest_error

    try:
        with watch_jobs(frame.sparkSession, "summarize the rows"):
            return to_arrow(frame)
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e


def select_columns(data: Frame, columns: Sequence[str]) -> Frame:
    """Keep those of the named columns that exist."""
    if not is_spark(data):
        return data.select([name for name in columns if name in data.column_names])
    from sparkdl.data.spark.columns import quote_column

    present = data.columns
    return data.select(*(quote_column(name) for name in columns if name in present))


def select_cast_exactly(data: Frame, column: str, kind: Any, message: str) -> Frame:
    """Select a Spark column as the type `kind`. A cast that would wrap around or truncate a value fails the job."""
    from pyspark.sql import functions as F

    from sparkdl.data.spark.columns import quote_column

    given = quote_column(column)
    cast = given.cast(kind)
    return data.select(F.when(cast != given, F.raise_error(message)).otherwise(cast).alias(column))


def select_groups(data: Frame, group: str, keys: Sequence[Any]) -> Frame:
    """Keep the rows whose `group` is one of a few `keys`."""
    if not is_spark(data):
        return data.filter(pc.is_in(data[group], pa.array(keys, data[group].type)))
    from sparkdl.data.spark.columns import quote_column

    return data.where(quote_column(group).isin(list(keys)))


def concat_marked(history: Frame, holdout: Frame, columns: Sequence[str], mark: str) -> Frame:
    """Concatenate the `columns` of two frames, and add a boolean column `mark` that is true for `holdout`.

    A column that one frame lacks is null in its rows.
    """
    parts = ((select_columns(history, columns), False), (select_columns(holdout, columns), True))
    if not is_spark(history):
        tables = [rows.append_column(mark, pa.repeat(flag, len(rows))) for rows, flag in parts]
        try:
            return pa.concat_tables(tables, promote_options="permissive")
        except (pa.ArrowInvalid, pa.ArrowTypeError) as e:
            raise DataError(f"Earlier and later rows must have the same column types: {e}. Convert one.") from None
    from pyspark.sql import functions as F

    first, second = (rows.withColumn(mark, F.lit(flag)) for rows, flag in parts)
    return first.unionByName(second, allowMissingColumns=True)


def count_values(data: Frame, column: str, limit: int | None = None) -> pa.Table:
    """Count the values of a column, except nulls. Return "value" and "count", the `limit` most frequent first."""
    if is_spark(data):
        from sparkdl.data.spark.columns import quote_column

        counts = data.select(quote_column(column).alias("value")).dropna().groupBy("value").count()
        table = collect(counts if limit is None else counts.orderBy(-counts["count"], "value").limit(limit))
    else:
        table = pa.table(pc.value_counts(data[column].drop_null()).flatten(), names=["value", "count"])
    return table.sort_by([("count", "descending"), ("value", "ascending")])[:limit]
