"""Sampling of a DataFrame's columns to detect free text and sparse vectors."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl.data.spark._input_plan import InputPlan
from sparkdl.data.spark.columns import quote_name, select_numbered
from sparkdl.data.tabular.column_types import Kind, SparseVector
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
            with read_columns(df, [field.name]) as source:
                rows = source.dropna().take(VECTOR_ROWS)
            size = max((len(vector) for (vector,) in rows if hasattr(vector, "indices")), default=0)
            kinds[field.name] = SparseVector(size) if size >= MIN_SPARSE_SIZE else None
    return {name: kind for name, kind in kinds.items() if kind is not None}


def sample_strings(df: DataFrame, names: Sequence[str]) -> dict[str, pa.Array]:
    """Return the first rows of the named columns as strings."""
    samples: dict[str, pa.Array] = {}
    for start in range(0, len(names), JOB_COLUMNS):
        group = names[start : start + JOB_COLUMNS]
        cut = (f"substring(cast(c{i} as string), 1, {MAX_CHARS})" for i in range(len(group)))
        with read_columns(df, group) as source:
            rows = source.selectExpr(*cut).take(SAMPLE_ROWS)
        samples |= {name: pa.array([row[i] for row in rows], pa.string()) for i, name in enumerate(group)}
    return samples


@contextmanager
def read_columns(df: DataFrame, names: Sequence[str], purpose: str = "sample the data") -> Iterator[DataFrame]:
    """Yield a DataFrame of the named columns, renamed to c0, c1, and so on.

    Spark jobs in the `with` block are monitored, and their errors are converted to sparkdl errors.
    """
    use_driver_python(df.sparkSession)
    is_small = bool(names) and InputPlan(df, names).is_small_rdd
    try:
        source = df.coalesce(1) if is_small else df  # spares starting a Python worker per partition
        with watch_jobs(df.sparkSession, purpose):
            yield select_numbered(source, [quote_name(name) for name in names])
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e
