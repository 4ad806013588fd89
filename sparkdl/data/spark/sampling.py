"""Reading a DataFrame's columns to detect free text, sparse vectors, and numbers or times written as strings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl.data.spark._input_plan import InputPlan
from sparkdl.data.spark.columns import quote_name, select_numbered
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.time_split import SAMPLED_TIMES, count_times, list_counted_columns
from sparkdl.data.tabular.column_types import Kind, SparseVector
from sparkdl.data.tabular.string_columns import Findings, examine_batches
from sparkdl.data.text.detection import MIN_SPARSE_SIZE, SAMPLE_ROWS, detect_text_or_sparse_vector
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.spark.session import use_driver_python
from sparkdl.spark.waits import watch_jobs

MAX_CHARS = 1000  # of each string that reach the driver
JOB_COLUMNS = 64  # string columns that one job samples, which bounds its result
VECTOR_ROWS = 10


def detect_text_and_sparse_columns(
    df: DataFrame,
    names: Sequence[str],
    missing_markers: Sequence[str] = ("",),
    *,
    sample: Callable[[Sequence[str]], Mapping[str, pa.Array]] | None = None,
) -> dict[str, Kind]:
    """Sample a DataFrame to find the columns that hold free text or high-dimensional sparse vectors.

    Return a `Text` or `SparseVector` encoding for each such column. Only string and vector columns are sampled.
    `sample` supplies the first rows of string columns, if the caller may have read them already.
    """
    fields = [field for field in df.schema if field.name in names and df.columns.count(field.name) == 1]
    strings = [field.name for field in fields if field.dataType.simpleString() == "string"]
    kinds = {
        name: detect_text_or_sparse_vector(pa.chunked_array([values]), missing_markers)
        for name, values in (sample or partial(sample_strings, df))(strings).items()
    }
    for field in fields:
        known_size = field.metadata.get("ml_attr", {}).get("num_attrs", MIN_SPARSE_SIZE)
        if field.dataType.simpleString() == "vector" and known_size >= MIN_SPARSE_SIZE:
            with _reading(df, [field.name]) as source, watch_jobs(df.sparkSession, "sample the data"):
                rows = source.dropna().take(VECTOR_ROWS)
            size = max((len(vector) for (vector,) in rows if hasattr(vector, "indices")), default=0)
            kinds[field.name] = SparseVector(size) if size >= MIN_SPARSE_SIZE else None
    return {name: kind for name, kind in kinds.items() if kind is not None}


def sample_strings(df: DataFrame, names: Sequence[str]) -> dict[str, pa.Array]:
    """Return the first rows of the named columns as strings."""
    samples: dict[str, pa.Array] = {}
    for start in range(0, len(names), JOB_COLUMNS):
        samples |= _sample_strings_in_one_job(df, names[start : start + JOB_COLUMNS])
    return samples


def _sample_strings_in_one_job(df: DataFrame, names: Sequence[str]) -> dict[str, pa.Array]:
    cut = (f"substring(cast(c{i} as string), 1, {MAX_CHARS})" for i in range(len(names)))
    with _reading(df, names) as source, watch_jobs(df.sparkSession, "sample the data"):
        rows = source.selectExpr(*cut).take(SAMPLE_ROWS)
    return {name: pa.array([row[i] for row in rows], pa.string()) for i, name in enumerate(names)}


def read_first_row(df: DataFrame, names: Sequence[str]) -> dict[str, object]:
    """Return the first row in which none of the named columns is null, or {} if there is none."""
    rows = sample_rows(df, names, 1)
    return dict(zip(names, rows[0], strict=True)) if rows else {}


def sample_rows(df: DataFrame, names: Sequence[str], count: int) -> list[Sequence[object]]:
    """Return the values of the named columns in the first rows in which none of them is null."""
    with _reading(df, names) as source, watch_jobs(df.sparkSession, "sample the data"):
        return list(source.dropna().take(count))


def sample_lengths(df: DataFrame, names: Sequence[str], rows: int) -> list[list[int]]:
    """Return the lengths of the named list columns in the first rows in which none of them is null."""
    with _reading(df, names) as source, watch_jobs(df.sparkSession, "sample the data"):
        lengths = source.dropna().select(*(F.size(f"c{i}") for i in range(len(names))))
        return [list(row) for row in lengths.take(rows)]


def measure_lengths(df: DataFrame, name: str) -> list[int]:
    """Return the least and the greatest length in a column of lists, or [] if it holds no lists."""
    if not any(column == name and dtype.startswith("array") for column, dtype in df.dtypes):
        return []
    with _reading(df, [name]) as source, watch_jobs(df.sparkSession, "measure the lists"):
        extremes = source.dropna().select(F.min(F.size("c0")), F.max(F.size("c0"))).collect()[0]
    return [length for length in extremes if length is not None]


def count_rows(df: DataFrame) -> int:
    """Count the rows, without computing any column that the count does not need."""
    with _reading(df, ()) as rows, watch_jobs(df.sparkSession, "count the rows"):
        return rows.count()


def examine_strings(
    df: DataFrame, names: Sequence[str], missing: Sequence[str], *, units: Mapping[str, str] | None = None
) -> dict[str, Findings]:
    """Find out in one job which number and time formats fit all rows of the named string columns."""
    task = partial(_examine_partition, list(names), missing, units)
    with _reading(df, names) as source, watch_jobs(df.sparkSession, "find the formats of string columns"):
        found = source.mapInArrow(task, "name string, finding array<string>, count long")
        rows = found.groupBy("name", "finding").sum("count").collect()  # instead of rows for every partition
    findings: dict[str, Findings] = {name: Counter() for name in names}
    for name, finding, count in rows:
        findings[name][tuple(finding)] += count
    return findings


def sample_times(df: DataFrame, spec: DataSpec) -> list[tuple[float, int]]:
    """Return a sample of the distinct values of `spec.valid_time`, each with its number of rows."""
    with _reading(df, list_counted_columns(spec)) as source, watch_jobs(df.sparkSession, "find the latest rows"):
        found = source.mapInArrow(partial(count_times, spec), "hash long, time double, rows long")
        summed = found.groupBy("hash", "time").sum("rows").orderBy("hash").take(SAMPLED_TIMES)
    return [(time, rows) for _, time, rows in summed]


def _examine_partition(
    names: list[str], missing: Sequence[str], units: Mapping[str, str] | None, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    findings = examine_batches((batch.rename_columns(names) for batch in batches), missing, units=units)
    rows = [
        {"name": name, "finding": list(each), "count": found[each]}
        for name, found in findings.items()
        for each in found
    ]
    if rows:
        yield pa.RecordBatch.from_pylist(rows)


@contextmanager
def _reading(df: DataFrame, names: Sequence[str]) -> Iterator[DataFrame]:
    """Yield a DataFrame of the named columns as c0, c1, ..., and convert Spark's errors."""
    use_driver_python(df.sparkSession)
    is_small = bool(names) and InputPlan(df, names).is_small_rdd
    try:
        source = df.coalesce(1) if is_small else df  # spares starting a Python worker per partition
        yield select_numbered(source, [quote_name(name) for name in names])
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e
