"""What the driver learns about the values that Spark scores: it checks the first rows, and logs the tasks' warnings."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import unquote

import pyarrow.compute as pc
from pyspark import Accumulator, AccumulatorParam, TaskContext
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.data import DataInfo
from sparkdl.data.io.scored_inputs import LenientColumns
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.stats import dataset
from sparkdl.data.tabular import records, warnings
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session
from sparkdl.tasks.groups import collect

log = logging.getLogger(__name__)

CHECKED_ROWS = 100_000
FILE = "__sparkdl_file"
RELAYED = (dataset.__name__, records.__name__, warnings.__name__)
Messages = dict[str, str]  # the first message of each template and column


class _FirstMessages(AccumulatorParam[Messages]):
    """Accumulator parameter that logs each distinct warning once, when the driver merges the results of tasks."""

    def zero(self, value: Messages) -> Messages:
        return {}

    def addInPlace(self, value1: Messages, value2: Messages) -> Messages:
        for key in sorted(value2.keys() - value1.keys()) if TaskContext.get() is None else ():
            inform(log, "%s", value2[key])
        return value2 | value1


def create_relay(spark: SparkSession) -> Accumulator[Messages] | None:
    """Return the accumulator for `relay_warnings`, or None on Spark Connect, which has no accumulators."""
    return None if is_connect_session(spark) else spark.sparkContext.accumulator({}, _FirstMessages())


def check_first_rows(df: DataFrame, info: DataInfo) -> bool:
    """Raise DataError if a feature is mostly unreadable in the first rows of `df`, or in one of their files.

    On Spark Connect, whose executors can relay nothing, also log the unreadable values.

    Returns:
        Whether no unchecked rows remain.
    """
    strings = {name for name, kind in df.dtypes if kind == "string"}
    lenient = LenientColumns.of(info)
    columns = [column for column in lenient.columns if column.name in strings]
    if not columns or df.isStreaming:
        return not columns
    selected = [quote_column(column.name) for column in columns]
    rows = collect(df.select(*selected, _find_file_column(df).alias(FILE)).limit(CHECKED_ROWS))
    for path in pc.unique(rows[FILE]).drop_null().to_pylist():
        in_file = rows.filter(pc.equal(rows[FILE], path))
        list(lenient.check(in_file.to_batches(), str(redact(unquote(path)))))
    is_complete = len(rows) < CHECKED_ROWS
    list(lenient.check(rows.to_batches(), "the input" if is_complete else "the first rows"))
    for column in columns if is_connect_session(df.sparkSession) else ():
        records.read_leniently(column, rows[column.name].combine_chunks(), info.spec.missing, None)
    return is_complete


def _find_file_column(df: DataFrame) -> Column:
    """Return each row's file if the query reads rows straight from files, and otherwise null."""
    with suppress(*SPARK_ERRORS):
        path = df.metadataColumn("_metadata")["file_path"]
        if df.select(path).columns:
            return path
    return F.lit(None).cast("string")


@contextmanager
def relay_warnings(relay: Accumulator[Messages] | None) -> Iterator[None]:
    """Return a context that adds the warnings logged about feature columns to the accumulator `relay`."""

    def send(record: logging.LogRecord) -> bool:
        if relay is not None and record.levelno >= logging.WARNING:
            names = [each for each in record.args or () if not str(each).replace(",", "").isdecimal()]  # no counts
            relay.add({f"{record.msg} {names[:1]}": record.getMessage()})
        return True

    for name in RELAYED:
        logging.getLogger(name).addFilter(send)
    try:
        yield
    finally:
        for name in RELAYED:
            logging.getLogger(name).removeFilter(send)
