"""Reading retraining data from a Spark table or SQL query. Changes are detected from row counts and row hashes."""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace

from pyspark import StorageLevel
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl._base.credentials import redact
from sparkdl._base.spark_settings import read_setting
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.config.retraining import LakeConfig
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spark.snapshots import cache_rows
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.sources import expressions
from sparkdl.lake.sources.base import LakeSource, guard_reads
from sparkdl.lake.sources.events import EventTable
from sparkdl.lake.sources.listing import MISSING_FILE
from sparkdl.lake.sources.snapshots import SnapshotSource
from sparkdl.lake.sources.spark_conf import allow_coalescing_cached_partitions
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.tables import convert_catalog_error, read_catalog_table
from sparkdl.storage.pinning import build_conflict

FIRST = {"date": "0001-01-01", "timestamp": "0001-01-01 00:00:00", "int": str(1 - 2**63), "string": ""}


# A comment, quoted identifier, raw or ordinary string literal, the {lake} placeholder, or a lone brace.
SQL_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?\*/|`[^`]*`|\b[rR]'[^']*'|\b[rR]"[^"]*"|'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\{lake\}|[{}]""",
    re.S,
)
UNDEFINED = "<undefined>"  # unlike "", which a variable may be
_VALUE = "__sparkdl_partition"


def escape_sql_braces(spark: SparkSession, sql: str, has_lake: bool) -> str:
    """Protect the braces in a query from PySpark's formatter and from Spark's variable substitution."""

    def escape_token(match: re.Match[str]) -> str:
        token = match[0]
        if token == "{lake}":
            return token
        if opening := re.match("""[rR]?['"]""", token):
            # Spark deletes an undefined ${name}. Splitting the literal hides it, since adjacent literals are joined.
            for name in re.findall(r"\$\{([^\s}]+)\}", token):
                if ":" not in name and read_setting(spark, name, UNDEFINED) == UNDEFINED:
                    token = token.replace(f"${{{name}}}", f"${token[-1]} {opening[0]}{{{name}}}")
        if has_lake:  # A stored query may double the braces of a regex quantifier or character class.
            token = re.sub(r"\{(\{\d+,?\d*\})\}|(?<=\\[pP])\{(\{\w+\})\}", r"\1\2", token)
        return token.replace("{", "{{").replace("}", "}}") if has_lake else token

    return SQL_TOKEN.sub(escape_token, sql)


class QuerySource:
    """Reads partitions from a Spark table (`lake.table`) or a SQL query (`lake.sql`).

    `base` supplies the data for the query's `{lake}` placeholder, unless the placeholder is a Spark table.

    The `events` are attached to the result, so a partition changes with the events that its rows see.

    A run reads a query's result several times, so the result is persisted until `close`.
    """

    def __init__(
        self, spark: SparkSession, lake: LakeConfig, base: LakeSource | None = None, events: Sequence[EventTable] = ()
    ) -> None:
        self.events = events
        self._spark = spark
        self._lake = lake
        self._base = base
        self._cache: tuple[Manifest, DataFrame] | None = None
        self._cleanup = ExitStack()
        self._unverified: dict[str, Partition] = {}

    def list_partitions(self, until: str) -> Manifest:
        """List the partitions whose value, such as a date, is at most `until`, with their row counts and hashes."""
        lake = self._lake
        last = normalize_partition_value(until, self._lake.type, "as_of")
        version = self._base.get_latest_version() if isinstance(self._base, SnapshotSource) else None
        seen = Manifest("sql" if lake.is_computed else "table", lake.type, (), lake.since, last, version)
        self.close()
        with ExitStack() as guards:  # the query's result is cached from here on
            for source in (self._base, *self.events):
                guards.enter_context(guard_reads(source))
            return self._summarize_partitions(seen, self._select_rows_with_cache(seen))

    def verify_reads(self, failure: str = "") -> None:
        """Raise ConflictError if the partitions that were read since the last call have changed.

        Their rows are hashed again, because Spark's catalog cannot fix a table version.
        """
        lake = self._lake
        for table in self.events if failure else ():
            table.verify_reads(failure)
        if self._base is not None:  # the listing has cached the result, and verified its input
            if failure:
                self._base.verify_reads(failure)
            return
        name = lake.table or "the input of lake.sql"
        if MISSING_FILE.search(failure):
            raise build_conflict(name, "a data file was deleted, as by a compaction")
        if not self._unverified or self._cache is None:
            return
        limits, df = self._cache
        listed = self._unverified
        self._unverified = {}
        if failure and lake.table is not None:  # Spark remembers the sizes of the files
            self._spark.catalog.refreshTable(lake.table)
            df = self._select_rows_in_range(limits)
        df = df.withColumn(_VALUE, self._cast_partition_column(df))
        df = df.where(expressions.build_partition_filter(_VALUE, listed, lake.type)).drop(_VALUE)

        def summarize() -> dict[str, Partition]:
            with guard_reads(self):
                return {p.value: p for p in self._summarize_partitions(limits, df).partitions}

        current = summarize()
        # The hashes of a view with a column such as current_timestamp() differ in every query.
        has_stable_hashes = functools.cache(lambda: summarize() == current)
        for value, before in listed.items():
            now = current.get(value, Partition(value, "", rows=0))
            if now.rows != before.rows:
                counts = f"read {now.rows:,} rows from partition {value}, but the lake's manifest lists {before.rows:,}"
                raise build_conflict(name, counts)
            if now.digest != before.digest and has_stable_hashes():
                raise build_conflict(name, f"partition {value} was rewritten")

    def _summarize_partitions(self, limits: Manifest, df: DataFrame) -> Manifest:
        lake = self._lake
        aggregation = df.groupBy(self._cast_partition_column(df).cast("string").alias("value")).agg(
            F.count("*").alias("rows"),
            F.sum(expressions.row_hash(df, rounded=True).cast("decimal(38,0)")).alias("hashes"),
            F.max(quote_column(lake.partition).cast("string")).alias("raw_value"),
        )
        partitions = []
        null_rows = ""
        with translate_spark_errors():
            summaries = aggregation.collect()
        for row in summaries:
            if row["value"] is not None:
                partitions.append(Partition(row["value"], f"{row['rows']} {row['hashes']}", rows=row["rows"]))
            elif row["raw_value"] is None:
                null_rows = f"{row['rows']:,} of the rows"
            else:
                normalize_partition_value(row["raw_value"], lake.type, f"a value of the column {lake.partition}")
        return replace(limits, partitions=tuple(partitions), null_rows=null_rows)

    def read(self, manifest: Manifest, values: Collection[str], *, columns: Collection[str] | None = None) -> DataFrame:
        df = self._select_rows_with_cache(manifest)
        self._unverified |= {p.value: p for p in manifest.partitions if p.value in values}
        return self._select_partitions(df, values)

    def read_uncached(self, manifest: Manifest, values: Collection[str]) -> DataFrame:
        """Read partitions without the cache, because cached rows do not reveal their source files.

        `verify_reads` does not cover these rows.
        """
        return self._attach_events(self._select_partitions(self._run_query(manifest), values))

    def _select_partitions(self, df: DataFrame, values: Collection[str]) -> DataFrame:
        is_selected = expressions.build_partition_filter(self._lake.partition, values, self._lake.type)
        return df.withColumn(self._lake.partition, self._cast_partition_column(df)).where(is_selected)

    def read_all(self, manifest: Manifest) -> DataFrame:
        return self._select_rows_in_range(manifest)

    def close(self) -> None:
        self._cleanup.close()
        self._cache = None

    def _select_rows_with_cache(self, manifest: Manifest) -> DataFrame:
        """Return the rows within the listed range of partition values, reusing the last result for that range."""
        limits = replace(manifest, partitions=())
        if self._cache is None or self._cache[0] != limits:
            self.close()
            df = self._select_rows_in_range(limits)
            if self._lake.is_computed:
                with allow_coalescing_cached_partitions(self._spark):
                    df = self._cleanup.enter_context(cache_rows(df, StorageLevel.MEMORY_AND_DISK_DESER))
            self._cache = limits, df
        return self._cache[1]

    def _select_rows_in_range(self, manifest: Manifest) -> DataFrame:
        """Read the table or run the query, and drop rows whose partition value is outside the requested range.

        Rows with a null or invalid partition value are kept, so that they can be reported.
        """
        df = self._run_query(manifest)
        return self._attach_events(df.where(self._build_partition_range_filter(df, manifest)))

    def _attach_events(self, df: DataFrame) -> DataFrame:
        for table in self.events:
            df = table.attach(df)
        return df

    def _run_query(self, manifest: Manifest) -> DataFrame:
        lake = self._lake
        sql = self._lake.sql
        redact(sql, "lake.sql")  # registers the keys, so that errors and logs mask them
        assert manifest.until is not None
        bounds = {"start": manifest.since or FIRST[lake.type], "end": manifest.until}
        try:
            if sql is None:
                df = self._read_table(manifest)
            else:
                rows = {} if "{lake}" not in sql else {"lake": self._read_query_input_table(manifest)}
                used = {name: v for name, v in bounds.items() if f":{name}" in sql}
                parameters = {name: expressions.to_partition_literal(v, lake.type) for name, v in used.items()}
                df = self._spark.sql(escape_sql_braces(self._spark, sql, bool(rows)), parameters or None, **rows)
        except PySparkException as e:
            raise convert_catalog_error("lake.sql", e) from None
        require_columns_exactly_once((lake.partition,), df.columns)
        return df

    def _read_table(self, manifest: Manifest) -> DataFrame:
        if self._base is not None:
            return self._base.read_all(manifest)
        return read_catalog_table(self._spark, self._lake.table or "", self._lake.options)

    def _read_query_input_table(self, manifest: Manifest) -> DataFrame:
        """Return the DataFrame that replaces `{lake}` in the user's SQL, limited to the listed partition range."""
        df = self._read_table(manifest)
        return df.where(self._build_partition_range_filter(df, manifest)) if self._lake.partition in df.columns else df

    def _build_partition_range_filter(self, df: DataFrame, manifest: Manifest) -> Column:
        value = self._cast_partition_column(df)
        inside = value <= expressions.to_partition_literal(manifest.until or "", manifest.type)
        if manifest.since is not None:
            inside &= value >= expressions.to_partition_literal(manifest.since, manifest.type)
        return value.isNull() | inside

    def _cast_partition_column(self, df: DataFrame) -> Column:
        name = self._lake.partition
        return expressions.cast_partition_column(quote_column(name), df.schema[name].dataType, self._lake.type)
