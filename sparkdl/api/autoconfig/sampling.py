"""Sampling of the rows and the labels from which a configuration is inferred."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.api.autoconfig.labels import MAX_TEXT_LABELS
from sparkdl.api.autoconfig.profile import ColumnProfile, profile_column
from sparkdl.api.sources import is_spark_frame
from sparkdl.data.io.arrow import is_ml_vector_type, is_spark_image_type
from sparkdl.data.ml_attributes import MAX_ENTRIES
from sparkdl.data.names import match_batch
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.text.detection import SAMPLE_ROWS
from sparkdl.data.vision.values import is_file_struct_type
from sparkdl.versions import to_arrow

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

HEAD_BYTES = 16
FEW_ROWS = 32
SAMPLE_BYTES = 32 << 20


def read_sample(rows: Any, labels: Sequence[str] = (), count: int = SAMPLE_ROWS) -> pa.Table:
    """Return the first rows of a DataFrame, a table or files. Raise DataError if one of the `labels` is missing."""
    if is_spark_frame(rows):
        return to_arrow(_shorten_binary_columns(_match_labels(rows, labels)).limit(count))
    empty = rows.schema.empty_table()
    require_columns_exactly_once(labels, match_batch(empty, labels).column_names)
    if isinstance(rows, pa.Table):
        return rows[:count]
    return next((pa.Table.from_batches([batch[:count]]) for batch in rows.batches() if batch.num_rows), empty)


def sample_and_profile(rows: Any, name: str) -> ColumnProfile:
    """Profile one column from a few rows, or from up to SAMPLE_BYTES of rows if a few are not enough."""
    if is_spark_frame(rows):
        from sparkdl.data.spark.columns import quote_column

        rows = rows.select(quote_column(name).alias(name, metadata=rows.schema[name].metadata))
    sample = read_sample(rows, count=FEW_ROWS)[name]
    column = profile_column(name, sample, rows)
    count = min(SAMPLE_ROWS, FEW_ROWS * SAMPLE_BYTES // max(sample.nbytes, 1))
    may_be_pixels = len(column.shape) == 1 and column.shape[0] > MAX_ENTRIES
    needs_more = may_be_pixels or column.holds in ("values", "recording", "tokens")
    if not needs_more or min(count, len(sample) + 1) <= FEW_ROWS:
        return column
    return profile_column(name, read_sample(rows, count=count)[name], rows)


def iterate_distinct_labels(rows: Any, labels: Sequence[str]) -> Iterator[Sequence[Any]]:
    """Yield batches of distinct labels from all rows, because a file may be sorted by its label."""
    if not is_spark_frame(rows):
        batches: Iterable[Any] = rows.to_batches() if isinstance(rows, pa.Table) else rows.batches()
        matched = (match_batch(batch, labels) for batch in batches)
        yield from (pc.unique(batch[label]).to_pylist() for batch in matched for label in labels)
        return
    from sparkdl.data.spark.columns import quote_column

    for label in labels:
        distinct = _match_labels(rows, labels).select(quote_column(label).alias("label")).dropna().distinct()
        yield [row[0] for row in distinct.limit(MAX_TEXT_LABELS).collect()]


def count_rows(rows: Any) -> int:
    """Count the rows of a DataFrame, a table or files."""
    if is_spark_frame(rows):
        return int(rows.count())
    return len(rows) if isinstance(rows, pa.Table) else sum(batch.num_rows for batch in rows.batches())


def list_leaves(name: str, dtype: pa.DataType, ignored: Collection[str]) -> list[str]:
    """Return the dotted names of a struct's fields at any depth. Vectors and images count as one column."""
    is_one_value = is_ml_vector_type(dtype) or is_spark_image_type(dtype) or is_file_struct_type(dtype)
    if is_one_value or not pa.types.is_struct(dtype):
        return [name]
    fields = {f"{name}.{field.name}": field.type for field in dtype}
    kept = {path: kind for path, kind in fields.items() if path.lower() not in ignored}
    return [leaf for path, kind in kept.items() for leaf in list_leaves(path, kind, ignored)]


def _match_labels(rows: DataFrame, labels: Sequence[str]) -> DataFrame:
    from sparkdl.data.spark.columns import match_columns

    rows = match_columns(rows, labels)
    require_columns_exactly_once(labels, rows.columns)
    return rows


def _shorten_binary_columns(rows: DataFrame) -> DataFrame:
    """Keep only the first bytes of files, so that a sample of photos fits in the driver's memory."""
    from pyspark.sql import functions as F
    from pyspark.sql import types as T

    from sparkdl.data.spark.columns import quote_column

    for field in rows.schema:
        column = quote_column(field.name)
        if field.dataType == T.BinaryType():
            rows = rows.withColumn(field.name, F.substring(column, 1, HEAD_BYTES))
        for part in field.dataType if isinstance(field.dataType, T.StructType) else ():
            if part.name in ("bytes", "data") and part.dataType == T.BinaryType():
                rows = rows.withColumn(
                    field.name, column.withField(part.name, F.substring(column[part.name], 1, HEAD_BYTES))
                )
    return rows
