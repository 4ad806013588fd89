"""Proving that a partition has only gained rows, when its file listing cannot show that.

A fingerprint is the row count and the sum of the row hashes. Appended rows are contiguous in some sort order, such as
by file modification time. If removing one contiguous range of rows gives the fingerprint recorded at training, every
learned row is still present. A wrong sort order can miss the proof, but cannot produce a false one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from urllib.parse import unquote

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import DataError
from sparkdl.lake.partitions.rows import PARTITION, add_partition_values
from sparkdl.lake.sources.expressions import content_hash
from sparkdl.read.spark.columns import match_columns, quote_column
from sparkdl.read.spark.location import escape_glob
from sparkdl.spark.errors import SPARK_ERRORS, find_cancellation, summarize_error

log = logging.getLogger(__name__)

MAX_ORDER_COLUMNS = 4  # each costs a sort of the partitions that are still in doubt
SUM = "decimal(38,0)"

READ_ERRORS: tuple[type[Exception], ...] = (DataError, *SPARK_ERRORS)


def find_appended_partitions(
    rows: DataFrame,
    read_earlier: Callable[[], DataFrame] | None,
    lake: LakeConfig,
    columns: Sequence[str],
    keys: Collection[str],
    learned: Mapping[str, str],
) -> set[str]:
    """Return the partitions that still contain all their learned rows, and have gained more.

    `learned` maps each partition to its fingerprint over `columns` at training. `read_earlier` reads the table version
    that was trained on, and is None if the table has no versions.
    """

    def select(df: DataFrame, order: Column) -> DataFrame:
        df = add_partition_values(match_columns(df, [*columns, lake.partition]), lake)
        return df.select(PARTITION, content_hash(df, columns).alias("hash"), order.alias("order"))

    def order_by_version(read: Callable[[], DataFrame]) -> DataFrame:
        now = select(rows, F.lit(0))
        earlier = select(read(), F.lit(0))
        return now.intersectAll(earlier).union(now.exceptAll(earlier).withColumn("order", F.lit(1)))

    def iter_orders() -> Iterator[Callable[[], DataFrame]]:
        if read_earlier is not None:
            yield partial(order_by_version, read_earlier)
        yield partial(select, rows, F.monotonically_increasing_id())
        yield lambda: _order_by_file_time(select(rows, F.input_file_name()), learned)
        yield from (partial(select, rows, quote_column(name)) for name in _list_order_columns(rows, lake, keys))

    open_values = dict(learned)
    for order in iter_orders():
        try:
            for value in _find_runs(order(), open_values):
                del open_values[value]
        except READ_ERRORS as e:  # the version has been vacuumed, or a join hides the files
            if cancellation := find_cancellation(e):
                raise cancellation from e
            log.debug("cannot order the rows: %s", summarize_error(e))
        if not open_values:
            break
    return learned.keys() - open_values.keys()


def _list_order_columns(rows: DataFrame, lake: LakeConfig, keys: Collection[str]) -> list[str]:
    """List the columns that may grow with each append: keys, then times, then integers."""
    times = [f.name for f in rows.schema if isinstance(f.dataType, T.TimestampType | T.TimestampNTZType | T.DateType)]
    integers = [f.name for f in rows.schema if isinstance(f.dataType, T.IntegralType)]
    return [name for name in dict.fromkeys([*keys, *times, *integers]) if name != lake.partition][:MAX_ORDER_COLUMNS]


def _order_by_file_time(rows: DataFrame, values: Collection[str]) -> DataFrame:
    """Replace the file names in the column "order" with the files' modification times."""
    urls = [row[0] for row in rows.where(F.col(PARTITION).isin(*values)).select("order").distinct().collect()]
    if not urls or not all(urls):
        raise DataError("The rows do not come directly from files.")
    files = rows.sparkSession.read.format("binaryFile").load([escape_glob(unquote(url)) for url in urls])
    times = files.select(F.input_file_name().alias("order"), "modificationTime")
    return rows.join(times, "order", "left").select(PARTITION, "hash", F.col("modificationTime").alias("order"))


def _find_runs(rows: DataFrame, learned: Mapping[str, str]) -> list[str]:
    """Find the partitions that have their `learned` fingerprint once one contiguous range of rows is removed.

    The rows are sorted by the column "order".
    """
    totals = [(value, *fingerprint.split(":")[-2:]) for value, fingerprint in learned.items()]
    known = rows.sparkSession.createDataFrame(totals, f"{PARTITION} string, count string, sum string")
    whole = Window.partitionBy(PARTITION)
    prefix = whole.orderBy("order").rowsBetween(Window.unboundedPreceding, Window.currentRow)
    row_hash = F.col("hash").cast(SUM)
    sums = rows.join(F.broadcast(known), PARTITION).select(
        PARTITION,
        row_hash.alias("own"),
        F.count("*").over(prefix).alias("n"),
        F.sum(row_hash).over(prefix).alias("total"),
        (F.count("*").over(whole) - F.col("count").cast("long")).alias("added_n"),
        (F.sum(row_hash).over(whole) - F.col("sum").cast(SUM)).alias("added_total"),
    )
    # The prefix that ends with each row, and the one that must exist if the added rows start with that row.
    prefixes = "inline(array(struct(n, total), struct(n - 1 + added_n AS n, total - own + added_total AS total)))"
    counts = sums.where("added_n > 0").selectExpr(PARTITION, prefixes).groupBy(PARTITION, "n", "total").count()
    return [row[0] for row in counts.where("count > 1").select(PARTITION).distinct().collect()]
