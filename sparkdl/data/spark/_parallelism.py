"""Choose how many Spark tasks process a DataFrame.

A task starts a Python worker, which costs about a second of CPU time, so it must get at least that much work. The work
is estimated from the text of the query plan, which classic Spark and Spark Connect both provide without reading rows.
"""

from __future__ import annotations

import math
import re
import threading
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.data.spark.columns import quote_column
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.session import add_job_tag, is_connect_session, use_driver_python
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.column_types import PretrainedKind

TASK_FILE_BYTES = 4 << 20  # of input files per task. Spark does not split files below this size either.
TASK_ROW_BYTES = 16 << 20  # of uncompressed rows per task
TASK_FILES = 100  # small files per task
LISTED_BYTES = 32 << 30  # the files of larger inputs are not listed
STRING_BYTES = 32  # assumed size of a string
NESTED_BYTES = 1024  # assumed size of an array, vector or binary value
UNKNOWN_BYTES = 1 << 60  # Spark reports an unknown size as 8 EiB
PROBE_SLOTS = 3  # with fewer slots, a probe costs as much as the workers that it could save
PROBE_S = 10.0  # an input that takes longer to probe is not small
TEXT_PARSER = "sparkdl_parse_text"  # name of the CSV and JSON parser in query plans

UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
NODE = re.compile(r"^([ :+|-]*)\w.*Statistics\(sizeInBytes=([\d.E+]+) (\w+)(?:, rowCount=([\d.E+]+))?", re.M)
# Operators that run the user's code on whole partitions or groups, so that neither its cost nor its output is known.
TABLE_FUNCTION = re.compile(
    rf"(MapInArrow|MapInPandas) (?!{TEXT_PARSER})|FlatMap\w*Groups|MapPartitions|MapGroups|UDTF"
)
ROW_MULTIPLIER = re.compile(r"Join\b|\bCartesianProduct\b|\bGenerate\b|\bExpand\b|\bUnionLoop\b")

_row_limits: WeakKeyDictionary[DataFrame, int] = WeakKeyDictionary()  # bounds on row counts that probes have found


@dataclass(frozen=True)
class InputPlan:
    """What Spark's query plan tells about the columns that `spec` reads from `df`."""

    df: DataFrame
    spec: DataSpec
    columns: Sequence[str]

    @cached_property
    def text(self) -> str:
        """The optimized logical plan with size estimates, or "" if Spark cannot explain the query."""
        try:
            explained = explain(self._selected)
        except SPARK_ERRORS:  # the job that reads the rows reports an invalid query
            return ""
        return explained.partition("== Physical Plan ==")[0]

    @cached_property
    def sources(self) -> list[tuple[float, float]]:
        """The bytes and rows of each leaf of the plan. The rows are 0 if unknown, and the bytes infinite."""
        nodes = NODE.findall(self.text)
        depths = [len(node[0]) for node in nodes]
        leaves = [node for node, below in zip(nodes, [*depths[1:], 0], strict=False) if below <= len(node[0])]
        sizes = [(float(size) * 1024 ** UNITS.index(unit), float(rows or 0)) for _, size, unit, rows in leaves]
        return [(size if size < UNKNOWN_BYTES else math.inf, rows) for size, rows in sizes] or [(math.inf, 0)]

    @property
    def source_bytes(self) -> float:
        """The total size of the sources, which is infinite if one is unknown."""
        return sum(size for size, _ in self.sources)

    @cached_property
    def files(self) -> list[str]:
        """The input files. Those of a large table are left out, because listing them can take minutes."""
        with suppress(*SPARK_ERRORS):
            return self._selected.inputFiles() if self.source_bytes < LISTED_BYTES and "Relation " in self.text else []
        return []

    @cached_property
    def _selected(self) -> DataFrame:
        # A new DataFrame, because Spark keeps the first plan of each, even if the user caches the rows later.
        return self.df.select(*map(quote_column, self.columns))

    @cached_property
    def row_bytes(self) -> int:
        """The assumed size of one uncompressed row."""
        types = (field.dataType for field in self.df.schema if field.name in self.columns)
        return max(8 * math.prod(self.spec.shape or ()), sum(map(_guess_value_bytes, types)))

    @property
    def source_work(self) -> float:
        """The number of tasks that the sources could keep busy, which is infinite if a size is unknown."""
        work = sum(max(size / TASK_FILE_BYTES, rows * self.row_bytes / TASK_ROW_BYTES) for size, rows in self.sources)
        return max(work, len(self.files) / TASK_FILES)

    @property
    def work(self) -> float:
        """The number of tasks that the rows could keep busy, which is infinite if their number is unknown."""
        if self.df in _row_limits:
            return _row_limits[self.df] * self.row_bytes / TASK_ROW_BYTES
        return math.inf if TABLE_FUNCTION.search(self.text) or ROW_MULTIPLIER.search(self.text) else self.source_work

    def probe(self) -> None:
        """If the plan does not bound the rows, run a short job to see whether one task is enough for them."""
        _row_limits.pop(self.df, None)  # the source may have grown
        known = sum(size for size, _ in self.sources if size < math.inf)
        if self.work < math.inf or known > TASK_FILE_BYTES or not self.text or TABLE_FUNCTION.search(self.text):
            return
        rows = max(1, TASK_ROW_BYTES // self.row_bytes)
        use_driver_python(self.df.sparkSession)
        # Spark reads more partitions only until it has that many rows, and none of them reaches Python.
        with suppress(*SPARK_ERRORS), _cancel_jobs_after(self.df.sparkSession, PROBE_S):
            if not self.df.select(F.lit(0)).offset(rows).take(1):
                _row_limits[self.df] = rows


def count_reading_tasks(df: DataFrame, spec: DataSpec, slots: int) -> int:
    """Return how many tasks pay for reading `df`, from 1 to `slots`.

    Only an input whose size Spark cannot estimate, such as an RDD or a join, is probed by a job.
    """
    if slots <= 1 or has_expensive_rows(spec):
        return max(1, slots)
    plan = InputPlan(df, spec, spec.required_columns)
    if slots >= PROBE_SLOTS:
        plan.probe()
    return max(1, math.floor(min(plan.work, slots)))


def has_expensive_rows(spec: DataSpec) -> bool:
    """Return whether each row is decoded as an image or passes through a pretrained encoder."""
    encoders = (kind.encoder for kind in spec.columns.values() if isinstance(kind, PretrainedKind))
    return spec.image != "none" or any(encoders)


def explain(df: DataFrame) -> str:
    """Return what `df.explain("cost")` prints."""
    frame: Any = df
    if is_connect_session(df.sparkSession):
        return str(frame._explain_string(mode="cost"))
    return str(frame._sc._jvm.PythonSQLUtils.explainString(frame._jdf.queryExecution(), "cost"))


def _guess_value_bytes(kind: T.DataType) -> int:
    if isinstance(kind, T.StringType):
        return STRING_BYTES
    return NESTED_BYTES if isinstance(kind, T.ArrayType | T.BinaryType | T.StructType | T.UserDefinedType) else 8


@contextmanager
def _cancel_jobs_after(spark: SparkSession, seconds: float) -> Iterator[None]:
    """Cancel the Spark jobs of the `with` block if it takes longer than `seconds`."""
    tag = f"sparkdl-{uuid.uuid4().hex}"
    finished = threading.Event()
    connect = is_connect_session(spark)
    cancel = spark.interruptTag if connect else spark.sparkContext.cancelJobsWithTag

    def cancel_when_late() -> None:
        wait_s = seconds
        with suppress(*SPARK_ENDED):
            while not finished.wait(wait_s):
                cancel(tag)
                wait_s = 1.0  # the block may have been between two jobs

    if connect:
        spark.addTag(tag)
    else:
        add_job_tag(spark.sparkContext, tag)
    threading.Thread(target=cancel_when_late, name="sparkdl-probe", daemon=True).start()
    try:
        yield
    finally:
        finished.set()
        (spark.removeTag if connect else spark.sparkContext.removeJobTag)(tag)
