"""Sampling of a DataFrame's first rows, to detect columns of free text or sparse vectors."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl.data.spark._input_plan import InputPlan
from sparkdl.data.spark._waits import watch_jobs
from sparkdl.data.spark.columns import quote_column
from sparkdl.data.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.data.spark.session import use_driver_python
from sparkdl.data.tabular.column_types import Kind, SparseVector
from sparkdl.data.text.detection import MIN_SPARSE_SIZE, SAMPLE_ROWS, detect_text_or_sparse_vector

__all__ = ["detect_text_and_sparse_columns"]

MAX_CHARS = 1000  # of each string that reach the driver
VECTOR_ROWS = 10


def detect_text_and_sparse_columns(
    df: DataFrame, names: Sequence[str], missing_markers: Sequence[str] = ("",)
) -> dict[str, Kind]:
    """Sample a DataFrame to find the columns that hold free text or high-dimensional sparse vectors.

    Return a `Text` or `SparseVector` encoding for each such column. Only string and vector columns are sampled.
    """
    fields = [field for field in df.schema if field.name in names and df.columns.count(field.name) == 1]
    strings = [field.name for field in fields if field.dataType.simpleString() == "string"]
    kinds: dict[str, Kind | None] = {}
    use_driver_python(df.sparkSession)
    if fields and InputPlan(df, [field.name for field in fields]).is_small_rdd:
        df = df.coalesce(1)  # spares starting a Python worker per partition
    try:
        if strings:
            columns = (F.substring(quote_column(name), 1, MAX_CHARS).alias(f"c{i}") for i, name in enumerate(strings))
            with watch_jobs(df.sparkSession, "sample the data"):
                rows = df.select(*columns).take(SAMPLE_ROWS)
            for i, name in enumerate(strings):
                kinds[name] = detect_text_or_sparse_vector(
                    pa.chunked_array([[row[i] for row in rows]], pa.string()), missing_markers
                )
        for field in fields:
            known_size = field.metadata.get("ml_attr", {}).get("num_attrs", MIN_SPARSE_SIZE)
            if field.dataType.simpleString() == "vector" and known_size >= MIN_SPARSE_SIZE:
                with watch_jobs(df.sparkSession, "sample the data"):
                    rows = df.select(quote_column(field.name).alias("vector")).dropna().take(VECTOR_ROWS)
                size = max((len(vector) for (vector,) in rows if hasattr(vector, "indices")), default=0)
                kinds[field.name] = SparseVector(size) if size >= MIN_SPARSE_SIZE else None
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e
    return {name: kind for name, kind in kinds.items() if kind is not None}
