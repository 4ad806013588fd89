"""Relay of the executors' warnings about feature columns to the driver's log, while Spark scores a DataFrame."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import pyarrow as pa
from pyspark import Accumulator, AccumulatorParam, TaskContext
from pyspark.sql import DataFrame, SparkSession

from sparkdl._base.logs import inform
from sparkdl.data import DataInfo
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.stats import dataset
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular import records, warnings
from sparkdl.data.tabular.encoder import TableEncoder
from sparkdl.spark.jobs import is_connect_session
from sparkdl.tasks.groups import collect

log = logging.getLogger(__name__)

CHECKED_ROWS = 100_000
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


def report_unreadable_values(df: DataFrame, info: DataInfo) -> None:
    """Log the unreadable values in the first rows of `df`, on Spark Connect, whose executors can relay nothing."""
    if not is_connect_session(df.sparkSession) or df.isStreaming or not isinstance(info.preprocess, TableEncoder):
        return
    strings = {name for name, kind in df.dtypes if kind == "string"}
    columns = [c for c in info.preprocess.columns if c.name in strings and records.is_lenient(c, pa.string())]
    if columns:
        rows = df.select(*(quote_column(column.name) for column in columns)).limit(CHECKED_ROWS)
        for column, values in zip(columns, collect(rows).columns, strict=True):
            problems = InvalidRowCollector(len(values))  # which the job itself reports
            records.read_leniently(column, values.combine_chunks(), info.spec.missing, problems)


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
