"""Reading the first rows of a DataFrame's columns."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl.columns.text.detection import MIN_PRESENT, SAMPLE_ROWS
from sparkdl.read.spark.columns import quote_name, select_numbered
from sparkdl.read.spark.input_plan import InputPlan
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


def seek_strings(df: DataFrame, names: Sequence[str], missing: Sequence[str]) -> dict[str, pa.Array]:
    """Return the first MIN_PRESENT values of the named columns that are not null or `missing`, as strings.

    The columns share a job, which stops once it has enough values for all. The sparser ones are then sought again.
    """
    found: dict[str, pa.Array] = {}
    while group := [name for name in names if name not in found][:JOB_COLUMNS]:
        cut = ", ".join(f"trim(substring(cast(c{i} as string), 1, {MAX_CHARS}))" for i in range(len(group)))
        most = 2 * MIN_PRESENT * len(group)
        with read_columns(df, group) as source:
            cells = source.selectExpr(f"posexplode(array({cut}))").dropna()
            rows = cells.where(~cells["col"].isin([*missing])).take(most)
        for i, name in enumerate(group):
            texts = [text for position, text in rows if position == i]
            if len(texts) >= MIN_PRESENT or len(rows) < most:
                found[name] = pa.array(texts[:MIN_PRESENT], pa.string())
    return found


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
