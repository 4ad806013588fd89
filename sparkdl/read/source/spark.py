"""The `Source` for classic Spark and Spark Connect DataFrames."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.counting import RowCounter
from sparkdl._base.stopping import StopRequest
from sparkdl._base.versions import to_arrow_schema
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.text.detection import MIN_PRESENT, SAMPLE_ROWS
from sparkdl.columns.text.encoders import drop_unread_weights
from sparkdl.data.info import DataInfo
from sparkdl.data.ml_attributes import check_ml_attributes, list_vector_sizes
from sparkdl.data.schema import RowStorageSpec, require_columns_exactly_once
from sparkdl.data.shards.memory_limit import name_memory_limit
from sparkdl.data.shards.placement import Placement
from sparkdl.data.spark import parallelism
from sparkdl.data.spark.materialize import write_shards
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.options import SavedReaderSettings
from sparkdl.read.io.sentences import TagRequest
from sparkdl.read.names import match_batch, select_sources
from sparkdl.read.source.base import Broadcast, Source, Tally
from sparkdl.read.spark import columns
from sparkdl.read.spark.files import get_saved_reader_settings
from sparkdl.read.spark.libsvm import get_libsvm_sizes, resize_libsvm_columns
from sparkdl.read.spark.parquet_types import read_footer_schema
from sparkdl.read.spark.sampling import MAX_CHARS, read_columns, sample_strings, seek_strings
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import get_default_parallelism
from sparkdl.spark.supervision import supervise_session
from sparkdl.spark.waits import watch_jobs

HEAD_BYTES = 16
NOT_WHITESPACE = r"(?U)[^\s\x1c-\x1f]"  # as Python and Arrow define it
# For each type that `take` can collect without loss, the SQL of a value from which PyArrow restores it.
TAKEN_TYPES = {
    **dict.fromkeys(("boolean", "byte", "short", "integer", "long", "float", "double", "decimal"), "{0}"),
    **dict.fromkeys(("void", "string", "binary"), "{0}"),
    "date": "unix_date({0})",
    "timestamp": "unix_micros({0})",
    "timestamp_ntz": "((24L * unix_date(date({0})) + hour({0})) * 60 + minute({0})) * 60000000"
    " + bigint(extract(SECOND FROM {0}) * 1000000)",
}


@dataclass
class _Results:
    """Cached results of Spark jobs, shared by all sources of one DataFrame.

    Attributes:
        sample: The latest result of `read_sample` with the default size.
        values: The results of `sample_values` or `seek_values` by column.
        count: The number of rows.
    """

    sample: pa.Table = field(default_factory=lambda: pa.table({}))
    values: dict[str, pa.Array] = field(default_factory=dict)
    count: int | None = None


@dataclass(eq=False, repr=False)
class SparkSource(Source):
    """A Spark DataFrame, which keeps its sample and its row count to save jobs. See `Source` for the methods."""

    _results: _Results = field(default_factory=_Results)

    @contextmanager
    def supervise(self) -> Iterator[StopRequest]:
        with supervise_session(self.spark) as request, name_memory_limit(self.spark):
            yield request

    def match_columns(self, names: Sequence[str]) -> Source:
        rows = columns.match_columns(self.rows, names)
        return replace(self, data=rows, rows=rows)

    def select(
        self, spec: DataSpec, info: DataInfo | None = None, *, like: Source | None = None, names: Sequence[str] = ()
    ) -> Source:
        names = names or spec.required_columns
        rows = columns.match_columns(self.rows, names)
        if info is not None:
            check_ml_attributes(rows, info, names)
        rows = resize_libsvm_columns(rows, list_vector_sizes(info) if info else get_libsvm_sizes((like or self).rows))
        return replace(self, data=rows, rows=rows, info=info)

    def open_candidates(
        self, draft: DataSpec, features: Sequence[str], excluded: Sequence[str], tags: TagRequest | None
    ) -> Source:
        return self.match_columns(draft.label_columns)

    def read_columns(self, names: Sequence[str]) -> Any:
        return self.rows.select(*(columns.quote_name(name) for name in self.rows.columns if name in names))

    def read_for(self, infos: Sequence[DataInfo]) -> Any:
        source: Source = self
        for info in infos:
            source = source.select(info.evaluation_spec, info)
        return source.rows

    def _get_field(self, position: int) -> pa.Field:
        return _to_arrow_field(self.rows.schema[position])

    def read_schema(self, name: str) -> pa.Schema:
        return read_footer_schema(self.rows, name)

    def get_reader_settings(self) -> SavedReaderSettings | None:
        return get_saved_reader_settings(self.rows)

    def read_sample(self, names: Sequence[str], count: int = SAMPLE_ROWS) -> pa.Table:
        results = self._results
        if {*names} <= {*results.sample.column_names}:
            return results.sample[:count]
        rows = columns.match_columns(self.rows, [name for name in names if name not in self.rows.columns])
        fields = [rows.schema[name] for name in select_sources(rows.columns, names)]
        sample, is_ordered = _collect_first_rows(rows, fields, count)
        if len(sample) < count:
            results.count = len(sample)
        if count == SAMPLE_ROWS:
            results.sample = sample = match_batch(sample, names)
            strings = [f.name for f in sample.schema if pa.types.is_string(f.type) and is_ordered]
            results.values |= {n: pc.utf8_slice_codeunits(sample[n].combine_chunks(), 0, MAX_CHARS) for n in strings}
        return match_batch(sample, names)

    def sample_values(self, names: Sequence[str]) -> dict[str, pa.Array]:
        values = self._results.values
        values |= sample_strings(self.rows, [name for name in names if name not in values])
        return {name: values[name] for name in names}

    def seek_values(self, names: Sequence[str], missing: Sequence[str]) -> dict[str, pa.Array]:
        values = self._results.values
        unsought = [name for name in names if name not in values or len(values[name]) > MIN_PRESENT]
        values |= seek_strings(self.rows, unsought, missing)
        return {name: values[name] for name in names}

    def sample_rows(self, names: Sequence[str], count: int, *, lengths: bool = False) -> list[Sequence[Any]]:
        with read_columns(self.rows, names) as rows:
            kept = rows.dropna()
            return list((kept.select(*(F.size(f"c{i}") for i in range(len(names)))) if lengths else kept).take(count))

    def sample_uniformly(self, names: Sequence[str], count: int) -> list[pa.RecordBatch]:
        require_columns_exactly_once(names, self.rows.columns)
        rows, groups = columns.select_columns_as_arrays(self.rows, names)
        total = self.count_rows()
        with watch_jobs(self.spark, "sample the data"):
            table = (rows.sample(fraction=count / total, seed=0) if total > count else rows).toArrow()
        return [columns.split_arrays_into_columns(part, names, groups) for part in table.combine_chunks().to_batches()]

    def tally(self, names: Sequence[str], count: Tally, schema: str, purpose: str, most: int = 0) -> list[Any]:
        with read_columns(self.rows, names, purpose) as rows:
            found = rows.mapInArrow(count, schema)
            first, second, counts = found.columns
            summed = found.groupBy(first, second).sum(counts)
            return list(summed.orderBy(first).take(most) if most else summed.collect())

    def iterate_distinct(self, names: Sequence[str], most: int, *, flattens: bool = False) -> Iterator[list[Any]]:
        results = self._results
        for name in names:
            if len(results.sample) == results.count and name in results.sample.column_names and not flattens:
                values = results.sample[name].unique().to_pylist()
            else:
                with read_columns(self.rows, [name], "list the labels") as rows:
                    counts = rows.select(F.explode("c0").alias("c0")) if flattens else rows
                    groups = counts.groupBy("c0").count().take(most + 2)  # which may include null and NaN
                if len(groups) <= most and not flattens:
                    results.count = sum(count for _, count in groups)
                values = [value for value, _ in groups]
            yield [value for value in values if value is not None and value == value][:most]

    def count_rows(self, names: Sequence[str] = ()) -> int:
        if self._results.count is None:
            with read_columns(self.rows, (), "count the rows") as rows:
                self._results.count = rows.count()
        return self._results.count

    def drop_null_rows(self, names: Sequence[str], skip_blank: bool) -> Any:
        names = [name for name in names if name in self.rows.columns]
        if skip_blank and names:
            texts = F.concat_ws("", *(columns.quote_column(name).cast("string") for name in names))
            return self.rows.where(texts.rlike(NOT_WHITESPACE))
        return self.rows.dropna("all", subset=list(map(columns.quote_name, names)))

    def count_slots(self) -> int:
        return get_default_parallelism(self.spark)

    def guess_shard_count(self, spec: DataSpec, slots: int) -> int:
        tasks = parallelism.count_reading_tasks(self.rows, spec, slots, rows=self._results.count or 0)
        # Training is more work than reading, so such a fit would probably regroup the rows to all slots.
        return slots if 2 * tasks > slots > 2 else tasks

    def count_evaluation_tasks(self, info: DataInfo, row_operations: int) -> int:
        spec = info.evaluation_spec
        rows = self.match_columns(spec.required_columns).rows
        require_columns_exactly_once(spec.required_columns, rows.columns)
        return parallelism.count_evaluation_tasks(rows, spec, row_operations)

    def create_counter(self, title: str, spec: DataSpec, encoders: int) -> RowCounter:
        counter = RowCounter(title, sum(split.count_rows() for split in self._open_splits(spec)))
        is_connect = is_connect_session(self.spark)
        return counter if is_connect else replace(counter, tally=self.spark.sparkContext.accumulator(0))

    def _find_extreme_lengths(self, name: str) -> list[int | None]:
        if not dict(self.rows.dtypes).get(name, "").startswith("array"):
            return []
        with read_columns(self.rows, [name], "measure the lists") as rows:
            return list(rows.dropna().select(F.min(F.size("c0")), F.max(F.size("c0"))).collect()[0])

    def _open_writer(
        self, placement: Placement, valid: Source | None, broadcast: Broadcast
    ) -> AbstractContextManager[Callable[..., Any]]:
        def share_encoders(packings: Sequence[RowStorageSpec]) -> Any:
            return broadcast(self.spark, list(map(drop_unread_weights, packings)))

        def write(spec: DataSpec, **options: Any) -> Any:
            share = share_encoders if select_pretrained(spec.columns) else None
            held_out = None if valid is None else valid.rows
            return write_shards(self.rows, spec, placement, valid_df=held_out, share=share, **self.fitted, **options)

        return nullcontext(write)


def _to_arrow_field(column: T.StructField) -> pa.Field:
    try:
        return to_arrow_schema(T.StructType([column])).field(0)
    except PySparkException:  # reported when the rows are read, if the column is used
        return pa.field(column.name, pa.null())


def _collect_first_rows(df: DataFrame, fields: Sequence[T.StructField], count: int) -> tuple[pa.Table, bool]:
    """Collect up to `count` rows of some columns. Also return whether they are known to be the first ones.

    `take` reads partitions in order until it has enough rows. Collecting as Arrow data is faster for nested values,
    but reads from every partition, and keeps the rows that arrive first.
    """
    schema = pa.schema(map(_to_arrow_field, fields))
    types = [T.NullType() if pa.types.is_null(own.type) else f.dataType for f, own in zip(fields, schema, strict=True)]
    with read_columns(df, schema.names) as rows:
        for i, kind in enumerate(types):
            if (shortened := _shorten(f"c{i}", kind)) is not None:
                rows = rows.withColumn(f"c{i}", shortened)
        if not all(kind.typeName() in TAKEN_TYPES for kind in types):
            return rows.limit(count).toArrow().rename_columns(schema.names), False
        taken = rows.selectExpr(*(TAKEN_TYPES[t.typeName()].format(f"c{i}") for i, t in enumerate(types))).take(count)
    return pa.table([pa.array([row[i] for row in taken], own.type) for i, own in enumerate(schema)], schema.names), True


def _shorten(name: str, kind: T.DataType) -> Column | None:
    """Return an expression that truncates a binary or image column, so that a sample fits in the driver's memory.

    Return None if the column can be collected as it is.
    """
    if kind == T.BinaryType():
        return F.substring(name, 1, HEAD_BYTES)
    for part in kind if isinstance(kind, T.StructType) else ():
        if part.name in ("bytes", "data") and part.dataType == T.BinaryType():
            return F.col(name).withField(part.name, F.substring(f"{name}.{part.name}", 1, HEAD_BYTES))
    return F.lit(None) if kind == T.NullType() else None
