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

from sparkdl._base.typing import Shape
from sparkdl.read.spark.columns import quote_name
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
# The text of an operator has several lines if a string in it does.
NODE = re.compile(r"(\A|^[ :]*[+:]- )(?:\*\(\d+\) )?(.+?)(?=\n[ :]*[+:]- |\s*\Z)", re.M | re.S)
CUT_OFF = re.compile(r"\.\.\. \d+ more characters|Truncated plan of")  # by spark.sql.maxPlanStringLength
PHYSICAL = "== Physical Plan =="
STATISTICS = re.compile(r"Statistics\(sizeInBytes=([\d.E+]+) (\w+)(?:, rowCount=([\d.E+]+))?")
# Operators that run the user's code on whole partitions or groups, so that neither its cost nor its output is known.
TABLE_FUNCTION = re.compile(r"(MapInArrow|MapInPandas) (?!sparkdl_)|FlatMap\w*Groups|MapPartitions|MapGroups|UDTF")
ROW_MULTIPLIER = re.compile(r"Join\b|\bCartesianProduct\b|\bGenerate\b|\bExpand\b|\bUnionLoop\b")
OPAQUE = re.compile(r"UDF|EvalPython|LogicalRDD|ExistingRDD")
SHUFFLE = re.compile(r"AdaptiveSparkPlan|Exchange|Subquery")
KEEPS_PARTITIONS = re.compile(r"Project |Filter |MapInArrow sparkdl_|Sort .*, false, Stat|\w+EvalPython")
EXCHANGE = re.compile(r"Exchange (?!\w+\(uri#)|Coalesce |CollectLimit |TakeOrderedAndProject")
FIXED_PARTITIONS = re.compile(r"^(?:Repartition |RepartitionByExpression \[.*\], |Range .*splits=Some\()(\d+)")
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
        return self._explained.partition(PHYSICAL)[0]

    @property
    def physical_text(self) -> str:
        """The physical plan, or "" if Spark cannot explain the query."""
        return self._explained.partition(PHYSICAL)[2]

    @property
    def is_complete(self) -> bool:
        """Whether the plan text can be trusted: it is not truncated, and has exactly one physical plan heading."""
        return self._explained.count(PHYSICAL) == 1 and not CUT_OFF.search(self._explained)

    @cached_property
    def last_exchange(self) -> str:
        """The physical operator that last moves or limits the rows, or "". Broadcasts and subqueries do not count."""
        skipped_depth = math.inf
        for prefix, operator in NODE.findall(self.physical_text.strip()):
            if len(prefix) > skipped_depth:
                continue
            skipped_depth = len(prefix) if re.match(r"Broadcast(Exchange|Query)|\w*Subquery", operator) else math.inf
            if EXCHANGE.match(operator):
                return str(operator)
        return ""

    @cached_property
    def nodes(self) -> list[tuple[int, str]]:
        """The indentation and the description of each operator, including those of cached queries."""
        return [(len(prefix), operator) for prefix, operator in NODE.findall(self.text.partition("\n")[2])]

    @cached_property
    def operators(self) -> list[str]:
        """The description of each logical operator, from the root down."""
        return [operator for _, operator in self.nodes if STATISTICS.search(operator)]

    @cached_property
    def sources(self) -> list[tuple[float, float]]:
        """The bytes and rows of each leaf of the plan. The rows are 0 if unknown, and the bytes infinite."""
        nodes = [(depth, each) for depth, operator in self.nodes for each in STATISTICS.findall(operator)[-1:]]
        depths = [depth for depth, _ in nodes]
        leaves = [each for (depth, each), below in zip(nodes, [*depths[1:], 0], strict=False) if below <= depth]
        sizes = [(float(size) * 1024 ** UNITS.index(unit), float(rows or 0)) for size, unit, rows in leaves]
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
        return min(work, self.row_limit * self.row_bytes / TASK_ROW_BYTES)

    @property
    def row_limit(self) -> float:
        """The number in a `limit` that ends the query, or infinity."""
        limit = re.match(r"GlobalLimit (\d+)", self._top_operator)
        return int(limit[1]) if limit else math.inf

    @cached_property
    def partitions(self) -> int | None:
        """The approximate number of partitions that have rows, or None if only running the query would tell."""
        if self._top_operator.startswith("GlobalLimit"):
            return 1
        counts = list(map(int, FIXED_PARTITIONS.findall(self._top_operator)[:1]))
        # A coalesce sets only an upper bound.
        is_fixed = counts and not re.match(r"Repartition \d+, false", self._top_operator)
        if is_fixed or not self.text or SHUFFLE.search(self._explained):
            return min(counts, default=None)
        counts += [self._count_file_splits()] if self.files else []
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

    @cached_property
    def spine(self) -> list[str]:
        """The plan's operators on the path from the root to the first leaf, excluding subqueries."""
        spine = []
        depth = -INDENT
        for indent, operator in self.nodes:
            if indent <= depth:
                break
            if indent == depth + INDENT:
                spine.append(operator)
                depth += INDENT
        return spine

    @property
    def may_expand(self) -> bool:
        """Whether the query may output far more rows than its sources have, as a cross join or `explode` does."""
        return re.search(r"NestedLoopJoin|CartesianProduct|\bGenerate\b", self._explained) is not None

    @property
    def may_be_pruned(self) -> bool:
        """Whether a later filter may skip many files: the source is huge, or is partitioned and not yet filtered."""
        has_filter = any(each.startswith("Filter ") for each in self.operators)
        is_partitioned = any(re.search(r"/\w+=[^/]*/", path) for path in self.files)
        return self.source_bytes >= LISTED_BYTES or (is_partitioned and not has_filter)

    @cached_property
    def _top_operator(self) -> str:
        """The last operator that may change the partitions."""
        return next((operator for operator in self.operators if not KEEPS_PARTITIONS.match(operator)), "")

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


def explain(df: DataFrame, mode: str = "cost") -> str:
    """Return what `df.explain(mode)` prints."""
    frame: Any = df
    if is_connect_session(df.sparkSession):
        return str(frame._explain_string(mode=mode))
    return str(frame._sc._jvm.PythonSQLUtils.explainString(frame._jdf.queryExecution(), mode))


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
