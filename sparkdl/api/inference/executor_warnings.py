"""What the driver learns about the values that Spark scores: it checks some rows, and logs the tasks' warnings."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

import pyarrow.compute as pc
from pyspark import Accumulator, AccumulatorParam, TaskContext
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl._base.logs import inform
from sparkdl.columns import records, warnings
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.data import DataInfo
from sparkdl.data.stats import dataset
from sparkdl.read.io.scored_inputs import ONE_FILE, LenientColumns, UnreadableInputError
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.location import to_display_path
from sparkdl.read.spark.scored_files import find_file_column, require_features_in_query
from sparkdl.spark.jobs import is_connect_session
from sparkdl.tasks.groups import collect

log = logging.getLogger(__name__)

CHECKED_ROWS = 100_000
CHECKED_HISTORIES = 2000  # rows with events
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


def check_dataframe(df: DataFrame, info: DataInfo, *, reads_all: bool = False) -> bool:
    """Raise DataError if a file of `df` lacks a feature, or if a feature is often unreadable in `df` or in a file.

    The values of a large input are judged by its first rows. Those may be sorted, so a sample of all rows decides if
    they look unreadable, and always with `reads_all`. On Spark Connect, whose executors can relay nothing, the
    unreadable values are also logged.

    Returns:
        Whether no unchecked rows remain.
    """
    require_features_in_query(df, info, reads_all=reads_all)
    lenient = LenientColumns.of(info)
    types = dict(df.dtypes)
    columns = [column for column in lenient.columns if _holds_strings(types, column)]
    if not columns or df.isStreaming:
        return not columns
    limit = CHECKED_HISTORIES if any(column.origin for column in columns) else CHECKED_ROWS
    names = map(quote_column, dict.fromkeys(column.origin or column.name for column in columns))
    selected = df.select(*names, find_file_column(df, F.lit(None).cast("string")).alias(FILE))
    rows = collect(selected.limit(limit))
    for uri in pc.unique(rows[FILE]).drop_null().to_pylist():
        list(lenient.check(rows.filter(pc.equal(rows[FILE], uri)).to_batches(), to_display_path(uri), ONE_FILE))
    for column in (each for each in columns if not each.origin and is_connect_session(df.sparkSession)):
        records.read_leniently(column, rows[column.name].combine_chunks(), info.spec.missing, None)
    if len(rows) < limit:
        list(lenient.check(rows.to_batches()))
        return True
    if not reads_all:
        with suppress(UnreadableInputError):
            list(lenient.check(rows.to_batches()))
            return False
    sample = collect(selected.sample(fraction=limit / max(df.count(), limit), seed=0))
    list(lenient.check(sample.to_batches(), "a sample of the input"))
    return False


def _holds_strings(types: Mapping[str, str], column: TableColumn) -> bool:
    """Return whether a column, or a field of the events in its origin, holds strings. `types` are Spark's `dtypes`."""
    kind = types.get(column.origin or column.name, "").lower()
    return f"{column.name.rpartition('.')[2].lower()}:string" in kind if column.origin else kind == "string"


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
