"""Spark UDFs over Arrow arrays."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
from pyspark.sql import functions as F
from pyspark.sql import types as T

BatchFunction = Callable[[Iterator[tuple[pa.Array, ...]]], Iterator[pa.Array]]


def create_udf(function: BatchFunction, return_type: T.DataType, *, name: str = "predict") -> Any:
    """Create an iterator UDF, which may split the result for one input batch into several output batches.

    `name` identifies it in query plans.
    """

    def predict(batches: Iterator[Any]) -> Iterator[pa.Array]:
        return function(each if isinstance(each, tuple) else (each,) for each in batches)

    predict.__name__ = name
    # Spark infers the kind of UDF from the annotations.
    predict.__annotations__ = {"batches": Iterator[pa.Array], "return": Iterator[pa.Array]}
    functions: Any = F
    return functions.arrow_udf(predict, return_type)
