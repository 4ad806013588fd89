"""Resumable batch scoring on Spark.

Short tasks write their predictions to the job's progress folder, keyed by a hash of each row's features. A rerun scores
only the rows whose key is missing. Changed rows are therefore scored again, and the input's row order and file layout
do not matter. A join then adds the predictions to the input, and the output's own writer publishes the result.

Every query costs a few tenths of a second, so a first run counts the rows once and skips the search for missing ones.
"""

from __future__ import annotations

import logging
import math
import posixpath
import re
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any

from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.counting import RowCounter, show_count
from sparkdl._base.logs import inform
from sparkdl.api.inference.row_cost import COPY, RowCost
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.scoring_tasks import TASK_S, weigh_rows
from sparkdl.api.inference.spark import VECTOR
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.data.spark.parallelism import TASK_OPERATIONS, count_slots
from sparkdl.errors import ConflictError, SparkdlError
from sparkdl.lake.output.progress import LEAST_PARTS, MIN_ROWS, PART_ROWS, Progress, ScoringJob, warn_not_resumable
from sparkdl.lake.output.tables import TableOutput
from sparkdl.read.io.image_files import list_image_columns, stamp_image_file
from sparkdl.read.names import select_sources
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.location import escape_glob, locate, to_url
from sparkdl.read.spark.tables import describe_table
from sparkdl.read.tables.opening import open_storage_from_options
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS, find_cancellation, summarize_error
from sparkdl.storage.files import list_folder
from sparkdl.storage.pinning import pin_files

log = logging.getLogger(__name__)

MAX_TASKS = 20_000
BUCKETS = 1 << 16  # groups of keys that stay in one task, so that their sizes give the rows of any number of tasks
CROWDED_BUCKET_ROWS = 10_000  # beyond this, duplicates are dropped before they reach their task
BROADCAST_BYTES = 8 << 20  # of stored predictions
BUCKET = "__sparkdl_bucket"
KEY = "__sparkdl_key"
ORDER = "__sparkdl_order"
FOUND = "__sparkdl_found"
# With this version, a task moves its file into place when it ends, instead of when the job ends.
TASK_COMMITS = {"mapreduce.fileoutputcommitter.algorithm.version": "2"}
EXACT_TIMES = {
    "timestampFormat": "yyyy-MM-dd HH:mm:ss.SSSSSSXXXXX",
    "timestampNTZFormat": "yyyy-MM-dd HH:mm:ss.SSSSSS",
}
FOLDER_ERRORS: tuple[type[Exception], ...] = (OSError, SparkdlError, *SPARK_ERRORS)
CHANGED_INPUT = "Spark had to read rows again, and the input has changed meanwhile. Repeat the command to continue."


@dataclass
class ResumableScoring(AbstractContextManager["ResumableScoring"]):
    """A context manager that scores rows, and stores an expensive model's predictions until the output is written.

    Attributes:
        job: The identity of the job.
        scorer: The model's scorer, which supplies the cost per row and the feature columns.
        score: Appends the prediction columns to rows.
        output: The path or the name of the output.
        table: The output as a table, if it is one.
        options: Options of the output's writer.
    """

    job: ScoringJob
    scorer: Scorer
    score: Callable[[DataFrame], DataFrame]
    output: str
    table: TableOutput | None
    options: Mapping[str, Any]
    _progress: Progress | None = None
    _snapshot: DataFrame | None = None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._snapshot is not None:
            with suppress(*SPARK_ENDED):
                self._snapshot.unpersist()
        if self._progress is not None and error is None:
            self._progress.delete()
        elif self._progress is not None and isinstance(error, Exception) and not isinstance(error, ConflictError):
            self._progress.require_present(self.output)

    def run(self, rows: DataFrame, scored: DataFrame) -> DataFrame:
        """Return `rows` with predictions, reusing those that an interrupted run has stored.

        `scored` is the lazy DataFrame `score(rows)`, which is returned as it is for a cheap model. An expensive model
        uses only its schema, and scores the remaining rows during this call.
        """
        cost = self.scorer.row_cost
        if not cost.is_expensive:
            return scored
        spark = rows.sparkSession
        features = select_sources(rows.columns, self.scorer.data.scoring_spec.required_columns)
        images = select_sources(rows.columns, list_image_columns(None, self.scorer.data))
        keyed = _add_keys(rows, [*map(quote_column, features), *_stamp_image_files(rows, images)], cost)
        # All passes must see the same rows, also of a table that keeps growing. Some platforms refuse to cache.
        with suppress(*SPARK_ERRORS):
            self._snapshot = keyed.persist(StorageLevel.DISK_ONLY)
        with translate_spark_errors():
            counts, chars = _count_rows(keyed, cost)
        outputs = [quote_column(name) for name in scored.columns if name not in rows.columns]
        empty = scored.select(F.lit(b"").alias(KEY), F.lit(0).alias(COPY), *outputs).limit(0)
        is_short = cost.count_short_rows(counts.total(), chars) < MIN_ROWS
        self._progress = progress = None if is_short else self._open_progress(empty)
        if progress is None:
            return self.score(rows)
        tasks = _count_tasks(counts.total(), chars, cost, count_slots(spark))

        def read_finished() -> DataFrame:
            reader = spark.read.schema(empty.schema).options(recursiveFileLookup=True, ignoreCorruptFiles=True)
            return reader.parquet(escape_glob(to_url(spark, progress.folder)))

        with translate_spark_errors():
            missing = keyed.select(BUCKET, KEY, COPY, *map(quote_column, features))
            is_resumed = any(name.startswith("run-") for name in list_folder(progress.files, progress.folder))
            if is_resumed or max(counts.values()) > CROWDED_BUCKET_ROWS:
                missing = missing.dropDuplicates([KEY, COPY]).join(read_finished(), [KEY, COPY], "left_anti")
                counts, _ = _count_rows(missing, cost)
            if is_resumed:
                inform(log, "Continuing a stopped job: %s distinct rows are left to score", f"{counts.total():,}")
            # Each task has the same rows in the same order as without a stop, so even the rounding is the same.
            distinct = missing.repartition(tasks, BUCKET).dropDuplicates([BUCKET, KEY, COPY])
            writer = self.score(distinct.sortWithinPartitions(BUCKET, KEY, COPY)).select(KEY, COPY, *outputs).write
            folder = posixpath.join(progress.folder, f"run-{secrets.token_hex(4)}")
            counter = RowCounter("scoring", counts.total(), tally=_FinishedRows(progress, folder, counts, tasks))
            with show_count(counter, uses_stderr=True):
                writer.options(**TASK_COMMITS).parquet(to_url(spark, folder))
            finished = read_finished().dropDuplicates([KEY, COPY]).withColumn(FOUND, F.lit(True))
        # Spark declares that the arrays of any file may contain nulls, which would change the output's schema.
        for name in (field.name for field in empty.schema if field.dataType == VECTOR):
            values = F.transform(quote_column(name), lambda value: F.coalesce(value, F.lit(math.nan)))
            finished = finished.withColumn(name, values)
        # A broadcast join keeps the order of the rows, unless the numbering of their copies has changed it.
        stored_bytes = sum(file.size for file in pin_files(progress.files, progress.folder).values())
        keeps_order = stored_bytes <= BROADCAST_BYTES and not cost.is_sampled
        joined = keyed.join(F.broadcast(finished) if keeps_order else finished, [KEY, COPY], "left")
        complete = joined.where(F.assert_true(F.col(FOUND).isNotNull(), CHANGED_INPUT).isNull())
        return (complete if keeps_order else complete.orderBy(ORDER)).select(*map(quote_column, scored.columns))

    def _open_progress(self, empty: DataFrame) -> Progress | None:
        """Create the progress folder. Warn and return None unless both Spark and this process can access it."""
        spark = empty.sparkSession
        try:
            location = locate(spark, self._find_output_folder(spark))
            progress = self.job.open_progress(location.files, location.path, self.scorer)
            if not location.files.exists(progress.folder):
                empty.write.parquet(to_url(spark, progress.folder))
            if not location.files.exists(progress.folder):
                raise OSError("this process cannot see the files that Spark writes")
        except FOLDER_ERRORS as error:
            if (cancellation := find_cancellation(error)) is not None:
                raise cancellation from error
            warn_not_resumable(self.output, summarize_error(error))
            return None
        return progress

    def _find_output_folder(self, spark: SparkSession) -> str:
        """Return the output's folder. A catalog table that does not exist yet is located in its namespace's folder."""
        if self.table is None or not isinstance(name := self.table.target, str):
            if open_storage_from_options(self.output, self.options) is not None:
                raise OSError("only the table's writer has the storage settings")
            return self.output
        namespace, _, own = name.rpartition(".")
        if self.table.exists():
            folder = describe_table(spark, name, "Location")
        else:
            parent = spark.catalog.getDatabase(namespace).locationUri
            folder = parent and posixpath.join(parent, own.strip("`"))
        if not folder:
            raise OSError("the catalog names no location")
        return folder


def _count_rows(rows: DataFrame, cost: RowCost) -> tuple[Counter[int], float]:
    """Run a Spark job that counts the rows by the hash of their bucket, and sums their cost in characters."""
    sources = {name: (select_sources(rows.columns, [name]) or [name])[0] for name in cost.text_chars}
    sums = rows.groupBy(F.hash(BUCKET)).agg(F.count("*"), F.sum(weigh_rows(cost.rename(sources)))).collect()
    return Counter({bucket: count for bucket, count, _ in sums}), sum(chars for *_, chars in sums)


def _count_tasks(count: int, chars: float, cost: RowCost, slots: int) -> int:
    """Return the number of tasks for `count` rows that cost `chars` characters."""
    seconds = cost.estimate_operations(count, chars) / TASK_OPERATIONS
    parts = min(count, cost.count_short_rows(count, chars) / PART_ROWS)
    wanted: float = min(max(LEAST_PARTS * slots, seconds / TASK_S), parts, MAX_TASKS)
    return slots * max(1, round(wanted / slots))


def _stamp_image_files(rows: DataFrame, names: Sequence[str]) -> list[Column]:
    """Build column expressions for the size and modification time of the files that image columns refer to by path."""
    stamps = []
    for name in names:
        kind = rows.schema[name].dataType
        has_path = isinstance(kind, T.StructType) and "path" in kind.names
        if has_path or isinstance(kind, T.StringType):
            path = quote_column(name)["path"] if has_path else quote_column(name)
            stamps.append(F.udf(stamp_image_file, useArrow=False)(path))
    return stamps


def _add_keys(rows: DataFrame, features: Sequence[Column], cost: RowCost) -> DataFrame:
    """Add each row's position, feature hash, copy number and bucket. Copies count only if answers are sampled."""
    content = F.to_json(F.struct(*features), EXACT_TIMES)
    keyed = rows.select("*", F.monotonically_increasing_id().alias(ORDER), F.unhex(F.sha2(content, 256)).alias(KEY))
    copy = F.row_number().over(Window.partitionBy(KEY).orderBy(ORDER)) - 1 if cost.is_sampled else F.lit(0)
    return keyed.withColumn(COPY, copy).withColumn(BUCKET, F.pmod(F.hash(KEY, COPY), F.lit(BUCKETS)))


@dataclass(frozen=True)
class _FinishedRows:
    """Counts scored rows from the task files in `folder`. Unlike an accumulator, this works over Spark Connect."""

    progress: Progress
    folder: str
    rows_by_hash: Mapping[int, int]
    tasks: int

    @property
    def value(self) -> int:
        with suppress(OSError):
            matches = (re.match(r"part-(\d+)", name) for name in list_folder(self.progress.files, self.folder))
            finished = {int(match[1]) for match in matches if match}
            return sum(rows for bucket, rows in self.rows_by_hash.items() if bucket % self.tasks in finished)
        return 0
