"""Check that each file of a Spark query has the model's features. Spark reads an absent column as nulls."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from sparkdl.data.info import DataInfo
from sparkdl.read.io.scored_inputs import require_features_in_files, select_similar
from sparkdl.read.names import select_sources
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.input_plan import InputPlan
from sparkdl.read.spark.location import to_display_path
from sparkdl.read.spark.parquet_types import list_file_headers
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.waits import watch_jobs

MAX_FOOTERS = 32  # that the driver reads one by one without a sign of a problem
# A scan of plain files. A table has a name or another index, and its schema says that a column's values are null.
PLAIN_SCAN = re.compile(r"Scan (parquet|json) (?:\[|\w+:).*Location: InMemoryFileIndex")


def require_features_in_query(df: DataFrame, info: DataInfo, *, reads_all: bool = False) -> None:
    """Raise DataError if `df` has rows of a Parquet or JSON file that lacks a feature which other files have.

    A Spark job runs only if a footer lacks a feature, or if JSON files have a column whose name resembles a feature's.
    Of many Parquet files, only a sample is checked, and over Spark Connect none. With `reads_all`, a job then
    checks them all.
    """
    features = select_sources(df.columns, info.scoring_spec.required_columns)
    plan = InputPlan(df, features)
    uris = sorted(df.inputFiles() if reads_all else plan.files)
    formats = PLAIN_SCAN.findall(plan.physical_text) if len(uris) > 1 else []
    unused = set(df.columns).difference(features) if "json" in formats else ()
    if similar := sorted({name for feature in features for name in select_similar(unused, feature)}):
        require_features_in_files(_list_filled_columns(df, [*features, *similar]), info, omits_nulls=True)
    if "parquet" not in formats or (len(formats) > 1 and "Join" in plan.physical_text):  # which hides a row's file
        return
    list_filled = cache(partial(_list_filled_columns, df, features))

    def is_read_without(path: str, feature: str) -> bool:
        return not select_sources(list_filled().get(path, [feature]), [feature])

    # A client of Spark Connect gets a footer only by having its whole file read.
    sample = [] if is_connect_session(df.sparkSession) else uris[:: -math.ceil(len(uris) / MAX_FOOTERS)]
    if reads_all and len(sample) < len(uris):
        sample = uris if any(len(names) < len(features) for names in list_filled().values()) else []
    require_features_in_files(list_file_headers(df.sparkSession, sample), info, is_read_without=is_read_without)


def _list_filled_columns(df: DataFrame, names: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """Return those of the named columns that have a value, for each file that the query reads rows from."""
    filled = F.array_compact(F.array(*(F.when(F.count(quote_column(name)) > 0, name) for name in names)))
    # Unlike the metadata column, this function works on a union. A join has neither.
    with suppress(AnalysisException), watch_jobs(df.sparkSession, "check the files"):
        files = df.groupBy(find_file_column(df, F.input_file_name())).agg(filled).collect()
        return {to_display_path(uri): tuple(found) for uri, found in files if uri}
    return {}


def find_file_column(df: DataFrame, default: Column) -> Column:
    """Return each row's file if the query reads rows straight from files, and otherwise `default`."""
    with suppress(*SPARK_ERRORS):
        path = df.metadataColumn("_metadata")["file_path"]
        if df.select(path).columns:
            return path
    return default
