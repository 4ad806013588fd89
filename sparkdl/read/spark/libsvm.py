"""Vectors from LIBSVM files, which store no length: Spark's reader takes the highest index that the files use."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from sparkdl._base.logs import inform
from sparkdl.read.spark.columns import quote_column

log = logging.getLogger(__name__)

SIZE_KEY = "numFeatures"  # column metadata that only the LIBSVM reader sets


def get_libsvm_sizes(df: DataFrame) -> dict[str, int]:
    """Return the length of each vector column that comes from LIBSVM files."""
    return {field.name: field.metadata[SIZE_KEY] for field in df.schema if SIZE_KEY in field.metadata}


def build_resized_columns(df: DataFrame, sizes: Mapping[str, int]) -> dict[str, Column]:
    """Return an expression with the length in `sizes` for each LIBSVM column that has another length."""
    columns = {}
    for name, own in get_libsvm_sizes(df).items():
        size = sizes.get(name, own)
        if own > size:
            inform(
                log,
                "column %r has LIBSVM indices up to %d. Those above %d were not in the training data, and are ignored",
                name,
                own,
                size,
            )
        if own != size:
            resize = F.udf(partial(_resize_vector, size), df.schema[name].dataType, useArrow=False)
            columns[name] = resize(quote_column(name))
    return columns


def resize_libsvm_columns(df: DataFrame, sizes: Mapping[str, int]) -> DataFrame:
    """Give the LIBSVM columns of a DataFrame the lengths in `sizes`."""
    columns = build_resized_columns(df, sizes)
    return df.withColumns(columns) if columns else df


def _resize_vector(size: int, vector: Any) -> Any:
    from pyspark.ml.linalg import SparseVector  # imports SciPy, which other readers do not need

    if vector is None:
        return None
    entries = zip(getattr(vector, "indices", range(len(vector))), vector.values, strict=True)
    return SparseVector(size, [(index, value) for index, value in entries if index < size])
