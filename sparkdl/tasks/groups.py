"""Operations on groups of rows, such as series or users, in a Spark DataFrame or an Arrow table."""

from __future__ import annotations

import json
import os
import pickle
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial, reduce
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl._base.versions import from_arrow_schema, to_arrow_schema
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.io.normalize import decode_arrow_encodings, normalize_string_array
from sparkdl.read.io.options import SavedReaderSettings
from sparkdl.read.names import select_sources

Frame = Any  # a Spark DataFrame or a pyarrow Table; PySpark is imported only for the former
GroupFunction = Callable[[pa.Table, Array], pa.Table | pa.RecordBatch | Iterable[pa.RecordBatch]]

CHUNK_ROWS = 1 << 16
MIN_SHARED_BYTES = 1 << 20  # smaller functions would only displace models from the workers' caches


def is_spark(data: Frame) -> bool:
    """Return whether `data` is a Spark DataFrame."""
    return not isinstance(data, pa.Table) and "pyspark.sql" in sys.modules


def _quote(name: str) -> Any:
    """Return the Spark column of exactly this name."""
    from sparkdl.read.spark.columns import quote_column

    return quote_column(name)


def open_groups(data: Any, table: DataSpec, *, time: str | None = None, is_complete: bool = True) -> Frame:
    """Return the features of `table` from a frame or a path, without empty rows.

    Unless `is_complete`, some features may be absent. Columns may be levels of a pandas index, and an unnamed index of
    times is the column `time`. Text from CSV files loses its leading spaces.
    """
    names = table.features
    required = names if is_complete else ()
    spark_frame: Any = getattr(sys.modules.get("pyspark.sql"), "DataFrame", ())
    if isinstance(data, spark_frame):
        if data.isStreaming:
            raise DataError("Histories must be a batch DataFrame; got a stream. See docs/retraining.md#streams.")
        from sparkdl.read.spark.columns import match_columns

        data = match_columns(data, names)
        require_columns_exactly_once(required, data.columns)
        return _clean_spark_rows(data, [name for name in names if name in data.columns])
    is_csv = False
    if isinstance(data, str | os.PathLike):
        files = open_file_dataset(data, spec=table, columns=names)
        files.require_columns(required, data)
        is_csv = _is_csv(files.choices)
        data = pa.Table.from_batches(files.batches(), files.schema)
    rows = to_arrow_table(_move_index_to_columns(data, names, time), names)
    require_columns_exactly_once(required, rows.column_names)
    rows = select_columns(rows, names)
    columns = [_decode(column.combine_chunks()) for column in rows.columns]
    columns = [pc.utf8_ltrim(column, " ") if is_csv and is_text(column.type) else column for column in columns]
    rows = pa.table(columns, rows.column_names)
    if not columns:
        return rows
    is_empty = reduce(pc.and_, map(_find_blanks, columns))
    return rows.filter(pc.invert(is_empty)) if is_empty.true_count else rows


def _is_csv(settings: SavedReaderSettings | None) -> bool:
    return settings is not None and settings.detected.get("format") == "csv"


def _find_blanks(column: pa.Array) -> pa.Array:
    if is_text(column.type):
        return pc.equal(pc.utf8_ltrim(column, " "), "").fill_null(True)
    return column.is_null(nan_is_null=True)


def _clean_spark_rows(data: Frame, names: Sequence[str]) -> Frame:
    from pyspark.sql import functions as F

    from sparkdl.read.spark.files import get_saved_reader_settings

    is_csv = _is_csv(get_saved_reader_settings(data))
    kinds = dict(data.dtypes)
    columns = []
    is_filled = F.lit(not names)
    for name in names:
        column = _quote(name)
        is_string = kinds[name] == "string"
        columns.append(F.ltrim(column).alias(name) if is_csv and is_string else column)
        has_value = F.ltrim(column) != "" if is_string else column.isNotNull()
        is_filled |= has_value & ~F.isnan(column) if kinds[name] in ("float", "double") else has_value
    return data.where(is_filled).select(*columns)


def _move_index_to_columns(data: Any, names: Sequence[str], time: str | None) -> Any:
    pandas: Any = sys.modules.get("pandas")
    if pandas is None or not isinstance(data, pandas.DataFrame):
        return data
    absent = [name for name in names if not select_sources(list(map(str, data.columns)), [name])]
    if time in absent and data.index.name is None and isinstance(data.index, pandas.DatetimeIndex | pandas.PeriodIndex):
        data = data.rename_axis(time)
    levels = select_sources([name for name in data.index.names if isinstance(name, str)], absent)
    return data.reset_index(levels) if levels else data


def _decode(column: pa.Array) -> pa.Array:
    """Convert a column to a plain type. A pandas period, which is stored as a number, becomes its start time."""
    if getattr(column.type, "extension_name", None) == "pandas.period":
        return pa.array(column.to_pandas().dt.start_time)
    return decode_arrow_encodings(column)


def normalize_keys(data: Frame, keys: Collection[str]) -> Frame:
    """Trim and Unicode-normalize the strings in key columns, as categories are."""
    for field in get_schema(data):
        if field.name in keys and is_text(field.type):
            data = map_column(data, field.name, normalize_string_array, pa.string() if is_spark(data) else field.type)
    return data


def map_column(data: Frame, name: str, function: Callable[[pa.Array], pa.Array], dtype: pa.DataType) -> Frame:
    """Replace a column by a function of its values, of the type `dtype`. On Spark, this is lazy."""
    if not is_spark(data):
        values = function(data[name].combine_chunks()).cast(dtype)
        return data.set_column(data.schema.get_field_index(name), name, values)
    from sparkdl.read.spark.arrow_function import create_udf

    (field,) = from_arrow_schema(pa.schema({name: dtype}))
    return data.withColumn(name, create_udf(partial(_map_batches, function, dtype), field.dataType)(_quote(name)))


def _map_batches(
    function: Callable[[pa.Array], pa.Array], dtype: pa.DataType, batches: Iterator[tuple[pa.Array, ...]]
) -> Iterator[pa.Array]:
    return (function(values).cast(dtype) for (values,) in batches)


def get_schema(data: Frame) -> pa.Schema:
    """Return the Arrow schema of the rows that a group function receives. Spark uses the session's time zone."""
    if not is_spark(data):
        return data.schema
    from sparkdl.read.spark.columns import to_arrow_field

    zone = data.sparkSession.conf.get("spark.sql.session.timeZone")
    return pa.schema([to_arrow_field(field, zone) for field in data.schema])


def map_groups(
    data: Frame,
    function: GroupFunction,
    schema: pa.Schema,
    *,
    group: str | Sequence[str],
    order: str | None,
    columns: Sequence[str],
) -> Frame:
    """Apply a function to the groups of rows with equal values in `group`. On Spark, this is lazy.

    Args:
        data: The rows.
        function: Takes many whole groups, and the offsets (groups + 1,) at which they start. The rows are sorted by
            `group`, then by `order` and then by the other scalar `columns`, so the input order has no effect.
        schema: The columns that `function` returns.
        group: The columns that identify a group. Without any, all rows are one group.
        order: The column that orders a group's rows, or None.
        columns: All columns that `function` reads.

    Returns:
        The results, in the same kind of frame as `data`.
    """
    keys = [group] if isinstance(group, str) else list(group)
    required = keys if order is None else [*keys, order]
    names = list(dict.fromkeys([*required, *columns]))
    if not is_spark(data):
        for field in map(data.schema.field, required if len(data) else ()):
            if pa.types.is_nested(field.type) or pa.types.is_null(field.type):
                raise DataError(
                    f"column {field.name!r} must have one value in every row; got the type {field.type}. Correct it."
                )
        sorting = [(name, "ascending") for name in names if not pa.types.is_nested(data.schema.field(name).type)]
        batches = data.select(names).sort_by(sorting).to_batches(CHUNK_ROWS)
        results = _apply_to_sorted_batches(function, names, len(keys), len(required), schema, batches)
        return pa.Table.from_batches(results, schema)
    from pyspark.sql.types import AtomicType

    from sparkdl.data.spark.grouping import gather_groups

    # mapInArrow rejects some column names, such as those with dots.
    rows = data.select(*(_quote(name).alias(f"c{i}") for i, name in enumerate(names)))
    scalars = [field.name for field in rows.schema if isinstance(field.dataType, AtomicType)]
    result = from_arrow_schema(schema)
    ordered = gather_groups(rows, rows.columns[: len(keys)]).sortWithinPartitions(*scalars)
    shared = _share_if_large(data.sparkSession, function)
    apply = partial(_apply_to_sorted_batches, shared, names, len(keys), len(required), to_arrow_schema(result))
    return ordered.mapInArrow(apply, result)


def summarize_groups(data: Frame, function: Callable[[pa.Table, Array], Any], **grouping: Any) -> list[Any]:
    """Collect the JSON value that `function` returns for each chunk of groups. See `map_groups` for the arguments."""
    table = collect(map_groups(data, partial(_encode_summary, function), pa.schema({"json": pa.string()}), **grouping))
    return [json.loads(text) for text in table["json"].to_pylist()]


def _encode_summary(function: Callable[[pa.Table, Array], Any], rows: pa.Table, starts: Array) -> pa.Table:
    return pa.table({"json": [json.dumps(function(rows, starts))]})


def _share_if_large(spark: Any, function: GroupFunction) -> GroupFunction:
    """Broadcast a function that holds a large model, so that each worker unpickles it once and keeps its caches."""
    from pyspark import cloudpickle

    from sparkdl.backends.spark.broadcast import broadcast_cached

    arrays: list[pickle.PickleBuffer] = []
    dumps: Any = cloudpickle.dumps  # has no annotations
    size = len(dumps(function, protocol=5, buffer_callback=arrays.append))
    if size + sum(array.raw().nbytes for array in arrays) < MIN_SHARED_BYTES:
        return function
    return partial(_call_shared, broadcast_cached(spark, function))


def _call_shared(function: Any, rows: pa.Table, starts: Array) -> Any:
    return function.value(rows, starts)


def _apply_to_sorted_batches(
    function: GroupFunction,
    names: list[str],
    keys: int,
    required: int,
    schema: pa.Schema,
    batches: Iterable[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    for chunk in _cut_between_groups(batches, keys):
        rows = chunk.rename_columns(names).combine_chunks()
        for name in names[:required]:
            if (missing := pc.index(rows[name].is_null(nan_is_null=True), True).as_py()) >= 0:
                where = "" if name == names[0] else f" for {names[0]} {rows[0][missing].as_py()!r}"
                raise DataError(f"column {name!r} must have a value in every row; got a null{where}. Drop such rows.")
        result = function(rows, _find_group_starts(rows, keys))
        for part in [result] if isinstance(result, pa.Table | pa.RecordBatch) else result:
            yield from pa.table(part).select(schema.names).cast(schema).to_batches()


def _cut_between_groups(batches: Iterable[pa.RecordBatch], keys: int) -> Iterator[pa.Table]:
    """Regroup batches that are sorted by their first `keys` columns into tables of whole groups."""
    pending: list[pa.RecordBatch] = []
    count = 0
    for batch in batches:
        if not batch.num_rows:
            continue
        last_start = int(_find_group_starts(batch, keys)[-2])
        starts_group = last_start or (pending and any(pending[-1][i][-1] != batch[i][0] for i in range(keys)))
        if starts_group and count + last_start >= CHUNK_ROWS // 2:
            yield pa.Table.from_batches([*pending, batch[:last_start]])
            pending = [batch[last_start:]]
            count = batch.num_rows - last_start
        else:
            pending.append(batch)
            count += batch.num_rows
    if pending:
        yield pa.Table.from_batches(pending)


def _find_group_starts(rows: pa.Table | pa.RecordBatch, keys: int) -> Array:
    changes = np.zeros(len(rows) - 1, bool)
    for column in rows.columns[:keys]:
        changes |= pc.not_equal(column[1:], column[:-1]).fill_null(False).to_numpy(zero_copy_only=False)
    return np.concatenate([[0], np.flatnonzero(changes) + 1, [len(rows)]])


def collect(frame: Frame) -> pa.Table:
    """Return a small result as an Arrow table. A DataError of a group function is raised as such."""
    if not is_spark(frame):
        return frame
    from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
    from sparkdl.spark.waits import watch_jobs

    try:
        with watch_jobs(frame.sparkSession, "summarize the rows"):
            return frame.toArrow()
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e


def select_columns(data: Frame, columns: Sequence[str]) -> Frame:
    """Keep those of the named columns that exist."""
    if not is_spark(data):
        return data.select([name for name in columns if name in data.column_names])
    present = data.columns
    return data.select(*(_quote(name) for name in columns if name in present))


def select_cast_exactly(data: Frame, column: str, kind: Any, message: str) -> Frame:
    """Select a Spark column as the type `kind`. A cast that would wrap around or truncate a value fails the job."""
    from pyspark.sql import functions as F

    given = _quote(column)
    cast = given.cast(kind)
    return data.select(F.when(cast != given, F.raise_error(message)).otherwise(cast).alias(column))


def select_groups(data: Frame, group: str, keys: Sequence[Any]) -> Frame:
    """Keep the rows whose `group` is one of a few `keys`."""
    if not is_spark(data):
        return data.filter(pc.is_in(data[group], pa.array(keys, data[group].type)))
    return data.where(_quote(group).isin(list(keys)))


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
        counts = data.select(_quote(column).alias("value")).dropna().groupBy("value").count()
        table = collect(counts if limit is None else counts.orderBy(-counts["count"], "value").limit(limit))
    else:
        table = pa.table(pc.value_counts(data[column].drop_null()).flatten(), names=["value", "count"])
    return table.sort_by([("count", "descending"), ("value", "ascending")])[:limit]


def drop_nulls(data: Frame, column: str) -> Frame:
    """Keep the rows in which a column is neither null nor NaN."""
    if not is_spark(data):
        is_null = data[column].is_null(nan_is_null=True)
        return data.filter(pc.invert(is_null)) if pc.any(is_null).as_py() else data
    from pyspark.sql import functions as F

    values = _quote(column)
    is_float = dict(data.dtypes)[column] in ("float", "double")
    return data.where(values.isNotNull() & ~F.isnan(values) if is_float else values.isNotNull())


def count_rows(data: Frame) -> int:
    """Count the rows of a frame."""
    return int(data.count() if is_spark(data) else len(data))
