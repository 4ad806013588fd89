"""Reading the first rows of a DataFrame's columns."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl.data.spark._input_plan import InputPlan
from sparkdl.data.spark.columns import quote_name, select_numbered
from sparkdl.data.text.detection import SAMPLE_ROWS
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.spark.session import use_driver_python
from sparkdl.spark.waits import watch_jobs

MAX_CHARS = 1000  # of each string that reach the driver
JOB_COLUMNS = 64  # string columns that one job samples, which bounds its result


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
