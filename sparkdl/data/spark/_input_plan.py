"""Estimate the size and the partitions of a DataFrame from the text of its query plan.

Classic Spark and Spark Connect both provide that text without reading rows. Work is counted in tasks: one task's work
takes about as long as starting its Python worker, which is a second of CPU time.
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._typing import Shape
from sparkdl.data.spark.columns import quote_name
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS, find_cancellation
from sparkdl.spark.jobs import ConnectJobTracker, SparkJobTracker, is_connect_session
from sparkdl.spark.session import use_driver_python

TASK_FILE_BYTES = 4 << 20  # of input files per task. Spark does not split files below this size either.
TASK_ROW_BYTES = 16 << 20  # of uncompressed rows per task
TASK_FILES = 100  # small files per task
LISTED_BYTES = 32 << 30  # the files of larger inputs are not listed
ROW_GROUP_BYTES = 128 << 20  # the usual size of the units that Parquet and ORC files can be split into
STRING_BYTES = 32  # assumed size of a string
NESTED_BYTES = 1024  # assumed size of an array, vector or binary value
UNKNOWN_BYTES = 1 << 60  # Spark reports an unknown size as 8 EiB
SERIAL_PARTITIONS = 64  # of a small RDD, that one task reads faster than their own Python workers start
PROBE_S = 10.0  # an input that takes longer to probe is not small

INDENT = 3  # of an operator below its parent. That of a subquery is twice as large.
UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
NODE = re.compile(r"^([ :+|-]*)(\w.*)Statistics\(sizeInBytes=([\d.E+]+) (\w+)(?:, rowCount=([\d.E+]+))?", re.M)
# Operators that run the user's code on whole partitions or groups, so that neither its cost nor its output is known.
TABLE_FUNCTION = re.compile(r"(MapInArrow|MapInPandas) (?!sparkdl_)|FlatMap\w*Groups|MapPartitions|MapGroups|UDTF")
ROW_MULTIPLIER = re.compile(r"Join\b|\bCartesianProduct\b|\bGenerate\b|\bExpand\b|\bUnionLoop\b")
OPAQUE = re.compile(r"UDF|EvalPython|LogicalRDD|ExistingRDD")
SHUFFLE = re.compile(r"AdaptiveSparkPlan|Exchange|Subquery")
# Operators that handle one row at a time, in order, and those with which `read_files` orders the lines of a file.
ROW_WISE = re.compile(
    r"Project |Filter |Relation|Range |LogicalRDD |(Local|InMemory|HiveTable)Relation |Repartition \d+, false|"
    r"(Global|Local)Limit |Union |Sample |MapInArrow sparkdl_|(RepartitionByExpression|Sort) \[uri#"
)
# Operators that decide which partition a row is in. A join with a broadcast table leaves the rows in place.
PARTITIONER = re.compile(
    r"Aggregate |Join (?!.*rightHint=\(strategy=broadcast)|Window|Repartition(?!ByExpression \[uri#)|Rebalance|"
    r"Sort .*, true|GlobalLimit |FlatMap\w*Groups|MapGroups|CoGroup|Union"
)
# Expressions and operators whose results may change with the order in which a shuffle delivers its rows.
VARYING = re.compile(r"\b(randn?|uuid|monotonically_increasing_id|first|last|collect_\w+)\(|Sample |Limit |EvalPython")
FIXED_PARTITIONS = re.compile(r"(?:Repartition |RepartitionByExpression \[.*\], |Range .*splits=Some\()(\d+)")
COMPRESSED_TEXT = re.compile(r"\.(gz|deflate|zst|lz4|snappy)$")

_row_limits: WeakKeyDictionary[DataFrame, int] = WeakKeyDictionary()  # bounds on row counts that probes have found


@dataclass(frozen=True)
class InputPlan:
    """Properties of the `columns` of `df`, estimated from Spark's query plan.

    Attributes:
        df: The input.
        columns: The columns that tasks process.
        shape: Shape of one sample, if known.
        pruned: Whether the other columns are dropped.
    """

    df: DataFrame
    columns: Sequence[str]
    shape: Shape | None = None
    pruned: bool = True

    @cached_property
    def _explained(self) -> str:
        try:
            return explain(self._selected)
        except SPARK_ERRORS:  # the job that reads the rows reports an invalid query
            return ""

    @cached_property
    def text(self) -> str:
        """The optimized logical plan with size estimates, or "" if Spark cannot explain the query."""
        return self._explained.partition("== Physical Plan ==")[0]

    @cached_property
    def operators(self) -> list[str]:
        """The description of each operator, from the root down."""
        return [node[1] for node in NODE.findall(self.text)]

    @cached_property
    def sources(self) -> list[tuple[float, float]]:
        """The bytes and rows of each leaf of the plan. The rows are 0 if unknown, and the bytes infinite."""
        nodes = NODE.findall(self.text)
        depths = [len(node[0]) for node in nodes]
        leaves = [node for node, below in zip(nodes, [*depths[1:], 0], strict=False) if below <= len(node[0])]
        sizes = [(float(size) * 1024 ** UNITS.index(unit), float(rows or 0)) for _, _, size, unit, rows in leaves]
        sizes += [(0, float(rows)) for rows in re.findall(r"MapInArrow sparkdl_read_(\d+)_rows", self.text)]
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
        return self.df.select(*map(quote_name, self.columns)) if self.pruned else self.df.select("*")

    @cached_property
    def row_bytes(self) -> int:
        """The assumed size of one uncompressed row."""
        types = (field.dataType for field in self.df.schema if field.name in self.columns)
        return max(8 * math.prod(self.shape or ()), sum(map(_guess_value_bytes, types)))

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
        unbounded = TABLE_FUNCTION.search(self.text) or ROW_MULTIPLIER.search(self.text)
        work = math.inf if unbounded else self.source_work
        if limit := re.match(r"GlobalLimit (\d+)", self._top_operator):
            return min(work, int(limit[1]) * self.row_bytes / TASK_ROW_BYTES)
        return work

    @cached_property
    def partitions(self) -> int | None:
        """The approximate number of partitions that have rows, or None if only running the query would tell."""
        if self._top_operator.startswith("GlobalLimit"):
            return 1
        if fixed := FIXED_PARTITIONS.match(self._top_operator):
            return int(fixed[1])
        if not self.text or SHUFFLE.search(self._explained):
            return None
        counts = [self._count_file_splits()] if self.files else []
        if not is_connect_session(self.df.sparkSession):
            with suppress(*SPARK_ERRORS):
                counts.append(self._selected._jdf.queryExecution().toRdd().getNumPartitions())
        return min(counts, default=None)

    def _count_file_splits(self) -> int:
        """Estimate the parts that the files can be split into. Spark cuts them by bytes, which leaves some empty."""
        if all(map(COMPRESSED_TEXT.search, self.files)):
            return len(self.files)
        split_bytes = ROW_GROUP_BYTES if re.search(r"\] (parquet|orc)", self.text) else TASK_FILE_BYTES
        return max(len(self.files), math.ceil(self.source_bytes / split_bytes))

    @property
    def may_compute_much(self) -> bool:
        """Whether producing the rows may take much longer than their size suggests."""
        patterns = (OPAQUE, TABLE_FUNCTION, ROW_MULTIPLIER)
        return not self.is_small_rdd and any(pattern.search(self.text) for pattern in patterns)

    @property
    def is_small_rdd(self) -> bool:
        """Whether one task of a probe has read all rows of an RDD, such as a list from `createDataFrame`."""
        return self.df in _row_limits and self._has_few_rdd_partitions and not re.search("UDF|EvalPython", self.text)

    @property
    def _has_few_rdd_partitions(self) -> bool:
        return self._top_operator.startswith("LogicalRDD") and (self.partitions or math.inf) <= SERIAL_PARTITIONS

    @property
    def is_repeatable(self) -> bool:
        """Whether reading the rows twice has no side effect and gives them in the same order."""
        return all(map(ROW_WISE.match, self.operators)) and not re.search("EvalPython|JDBCRelation", self.text)

    @cached_property
    def _spine(self) -> list[str]:
        """The plan's operators on the path from the root to the first leaf, excluding subqueries."""
        spine = []
        depth = -INDENT
        for prefix, operator, *_ in NODE.findall(self.text):
            if len(prefix) <= depth:
                break
            if len(prefix) == depth + INDENT:
                spine.append(operator)
                depth += INDENT
        return spine

    @property
    def is_ordered(self) -> bool:
        """Whether the row order may be meaningful, because it comes from the source or a sort and not a shuffle."""
        deciding = (each for each in self._spine if each.startswith("Sort ") or PARTITIONER.match(each))
        last = next((each for each in deciding if not re.match(r"GlobalLimit |Repartition \d+, false", each)), "Sort ")
        return last.startswith(("Sort ", "Window", "Union"))

    @property
    def may_expand(self) -> bool:
        """Whether the query may output far more rows than its sources have, as a cross join or `explode` does."""
        return re.search(r"NestedLoopJoin|CartesianProduct|\bGenerate\b", self._explained) is not None

    @property
    def may_vary(self) -> bool:
        """Whether the query is nondeterministic: a retried task may produce different rows, not just a new order."""
        return VARYING.search(self.text) is not None

    @property
    def may_be_pruned(self) -> bool:
        """Whether a later filter may skip many files: the source is huge, or is partitioned and not yet filtered."""
        has_filter = any(each.startswith("Filter ") for each in self.operators)
        is_partitioned = any(re.search(r"/\w+=[^/]*/", path) for path in self.files)
        return self.source_bytes >= LISTED_BYTES or (is_partitioned and not has_filter)

    @property
    def chosen_partitions(self) -> int | None:
        """The partition count from the query's `repartition` or `coalesce`, or None if none is still in effect."""
        last = next(filter(PARTITIONER.match, self._spine), "")
        fixed = FIXED_PARTITIONS.match(last)
        if not last and (cached := re.search(r"InMemoryRelation [\s\S]*?((Exchange|Coalesce) .*)", self.text)):
            fixed = re.search(r"(\d+)(\), REPARTITION_BY_NUM|$)", cached[1])
        return int(fixed[1]) if fixed else None

    @cached_property
    def _top_operator(self) -> str:
        """The last operator that may change the partitions."""
        neutral = ("Project ", "Filter ", "MapInArrow sparkdl_", "Sort [uri#", "ArrowEvalPython", "BatchEvalPython")
        return next((operator for operator in self.operators if not operator.startswith(neutral)), "")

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
            source = self.df.coalesce(1) if self._has_few_rdd_partitions else self.df
            if not source.select(F.lit(0)).offset(rows).take(1):
                _row_limits[self.df] = rows


def name_reader(function: Callable[..., Any], rows: int | None = None) -> Callable[..., Any]:
    """Mark a `mapInArrow` function as one of sparkdl's readers in query plans, with the number of rows that it adds."""
    vars(function)["__name__"] = "sparkdl_read" if rows is None else f"sparkdl_read_{rows}_rows"
    return function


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
    """Cancel the Spark jobs of the `with` block if it takes longer than `seconds`.

    Raises:
        Cancelled: If something else has cancelled them.
    """
    jobs = ConnectJobTracker(spark) if is_connect_session(spark) else SparkJobTracker(spark.sparkContext)
    finished = threading.Event()
    is_late = threading.Event()

    def cancel_when_late() -> None:
        wait_s = seconds
        with suppress(*SPARK_ENDED):
            while not finished.wait(wait_s):
                is_late.set()
                jobs.cancel()
                wait_s = 1.0  # the block may have been between two jobs

    with jobs:
        threading.Thread(target=cancel_when_late, name="sparkdl-probe", daemon=True).start()
        try:
            yield
        except SPARK_ERRORS as error:
            if not is_late.is_set() and (cancellation := find_cancellation(error)) is not None:
                raise cancellation from error
            raise
        finally:
            finished.set()
