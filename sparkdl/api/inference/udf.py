"""A model as a function for SQL and for DataFrames: columns in, predictions out."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyspark.sql import SparkSession

from sparkdl.api.inference.scoring import Outputs, Scorer, scoring_function
from sparkdl.data.io.arrow import is_image, is_vector
from sparkdl.errors import ConfigError, DataError

__all__ = ["sql_function"]


def sql_function(scorer: Scorer, wanted: Sequence[str]) -> Any:
    """See `TrainedModel.predict_udf`."""
    spark = SparkSession.getActiveSession()
    if spark is None:
        raise ConfigError("A function for SQL belongs to a Spark session, and there is none. Start one first.")
    known = replace(scorer, outputs=Outputs(raw="raw")).schema.names
    for name in wanted:
        if name not in known:
            raise ConfigError(f"predict_udf gives {', '.join(map(repr, known))} of this model; got {name!r}.")
    chosen: dict[str, Any] = {name: name if name in wanted else "" for name in known}
    scorer = replace(scorer, outputs=Outputs(**chosen))
    names = scorer.data.scoring_spec.read_columns
    alone = wanted[0] if len(wanted) == 1 else None
    function = scoring_function(spark, scorer, functools.partial(_features, names), alone)

    @functools.wraps(function)  # with the attributes by which Spark registers it
    def predict(*columns: Any) -> Any:
        _check_count(names, len(columns))  # here, where the mistake is, and not in a task
        return function(*columns)

    return predict


def _features(names: Sequence[str], *columns: pa.Array) -> pa.RecordBatch:
    """What a query calls the function with, by name: the columns in their order, or one struct of them."""
    kind = columns[0].type
    if len(columns) == 1 and pa.types.is_struct(kind) and not (is_vector(kind) or is_image(kind)):
        return pa.RecordBatch.from_struct_array(columns[0])
    _check_count(names, len(columns), struct=False)
    return pa.RecordBatch.from_arrays(list(columns), list(names))


def _check_count(names: Sequence[str], given: int, struct: bool = True) -> None:
    """Raise DataError for a wrong number of columns, of which a single one may be a struct of all."""
    if given != len(names) and not (struct and given == 1):
        raise DataError(
            f"the model takes {len(names)} columns in this order: {', '.join(names)}; got {given}. Or give it one that "
            "has them by name, as struct(*) does."
        )
