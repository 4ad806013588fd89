"""Plain Parquet files that a task reads itself, instead of getting their rows from Spark.

Spark decodes columns, makes rows of them, writes these into Arrow value by value and sends them to Python: of a table
of 40 columns that takes longer than all that follows. It is left out where Spark's own physical plan is nothing but a
scan of Parquet files on a disk: no filter or computed column, no cache, no deleted rows, and nothing that a rule of the
site has added. Spark still chooses the files and cuts them into partitions: each has the same rows in the same order.

Files are looked into before, from the driver. If a task cannot read one all the same, it raises `NotPlain`, and Spark
reads the data.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any
from urllib.parse import unquote, urlsplit

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import BinaryType, BooleanType, NumericType, StringType, StructType

from sparkdl.data.io.arrow import is_text, plain
from sparkdl.data.io.files import parquet_batches
from sparkdl.data.spark.columns import TableReader, named_column
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.data.spark.session import is_connect

__all__ = ["NotPlain", "is_not_plain", "read_by_tasks"]

PLANS = "org.apache.spark.sql.execution."
PASSING = {PLANS + name for name in ("WholeStageCodegenExec", "ColumnarToRowExec", "InputAdapter")}  # rows as they are
SCAN, PARQUET = PLANS + "FileSourceScanExec", PLANS + "datasources.parquet.ParquetFileFormat"
SAME = NumericType | BooleanType | StringType | BinaryType  # in Parquet, Spark and Arrow, whoever wrote them and when
FEW = 100  # files: of more, those of
SMALL = 1 << 20  # bytes and less take Spark hardly longer to read than us to ask for
BATCH_ROWS = 1 << 14

Extent = tuple[str, int, int]  # a file, and the part of it that a task reads: first byte, and the one after the last


class NotPlain(Exception):
    """A file is not what the plan says, or cannot be read from here."""


def is_not_plain(error: BaseException) -> bool:
    """Whether a job has failed because of `NotPlain`."""
    return f"{NotPlain.__module__}.{NotPlain.__name__}" in str(error)


def read_by_tasks(df: DataFrame, names: Sequence[str]) -> tuple[DataFrame, TableReader] | None:
    """One row for each partition of df, and how a task reads its named columns; None where Spark has to read them."""
    if is_connect(df.sparkSession):  # its plans are out of sight
        return None
    try:
        wanted = df.select(*(named_column(name) for name in df.columns if name in set(names)))
        scan = _plain_scan(wanted)
        partitions = None if scan is None else _partitions(scan)
    except SPARK_ERRORS:  # another version of Spark, a session that guards what is inside, or a plan that fails anyway
        return None
    if not partitions:
        return None
    schema = to_arrow_schema(wanted.schema)
    schema = pa.schema([schema.field(name) for name in names])
    if not all(_holds(path, schema) for path in {path for path, *_ in chain(*partitions)}):
        return None
    return df.sparkSession.range(0, len(partitions), 1, len(partitions)), partial(_read, partitions, schema)


def _plain_scan(df: DataFrame) -> Any:
    """The scan of Parquet files that is all there is to df's physical plan, or None."""
    plan: Any = df._jdf.queryExecution().executedPlan()
    while plan.getClass().getName() in PASSING:
        plan = plan.children().head()
    if plan.getClass().getName() != SCAN or plan.relation().fileFormat().getClass().getName() != PARQUET:
        return None
    if not plan.dataFilters().isEmpty():
        return None
    read = StructType.fromJson(json.loads(plan.requiredSchema().json()))
    same = [(f.name, f.dataType) for f in read] == [(f.name, f.dataType) for f in df.schema]
    known = all(isinstance(f.dataType, SAME) and "parquet.field.id" not in f.metadata for f in read)
    return plan if same and known else None  # else columns of folders, names in other letters, or times


def _partitions(scan: Any) -> list[list[Extent]] | None:
    """What each partition reads of which files, unless they are many small ones, or elsewhere than on a disk."""
    relation = scan.relation()
    files = len(relation.location().inputFiles())
    if files > FEW and relation.sizeInBytes() < files * SMALL:
        return None
    found, given = list[list[Extent]](), scan.inputRDD().filePartitions()
    for i in range(given.size()):
        found.append([])
        for file in given.apply(i).files():
            where, start = urlsplit(file.urlEncodedPath()), file.start()
            if where.scheme != "file":
                return None
            found[-1].append((unquote(where.path), start, start + file.length()))
    return found


def _holds(path: str, schema: pa.Schema) -> bool:
    """Whether a file has these columns, of these types."""
    try:
        held = pq.read_schema(path)
        kinds = [plain(held.field(name).type) for name in schema.names]
    except (OSError, KeyError, pa.ArrowException):
        return False
    return all(a == b or (is_text(a) and is_text(b)) for a, b in zip(kinds, schema.types, strict=True))


def _read(
    partitions: Sequence[Sequence[Extent]], schema: pa.Schema, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """The rows of the partitions whose numbers the batches hold, with the columns of `schema`."""
    for number in chain.from_iterable(batch.column(0).to_pylist() for batch in batches):
        for path, *part in partitions[number]:
            try:
                for batch in parquet_batches(path, schema.names, part, BATCH_ROWS):
                    yield batch.select(schema.names).cast(schema)
            except (OSError, KeyError, pa.ArrowException) as e:
                raise NotPlain(f"{path}: {e}") from e
