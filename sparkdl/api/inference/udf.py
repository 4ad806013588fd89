"""Expose a model as a UDF for Spark SQL and DataFrame expressions."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, SparkSession

from sparkdl._base.logs import inform
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.scoring_tasks import TEXT_WAVES
from sparkdl.api.inference.spark import create_scoring_udf
from sparkdl.columns.vision.values import is_file_struct_type
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spark.parallelism import count_slots
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import is_ml_vector_type, is_spark_image_type
from sparkdl.read.names import match_batch
from sparkdl.read.spark.columns import is_case_sensitive
from sparkdl.tasks import OutputColumns

log = logging.getLogger(__name__)


def create_sql_function(scorer: Scorer, wanted: Sequence[str]) -> Callable[..., Column]:
    """Create the UDF for `TrainedModel.predict_udf`, which returns the outputs named in `wanted`."""
    spark = SparkSession.getActiveSession()
    if spark is None:
        raise ConfigError("predict_udf requires an active Spark session. Create one first.")
    available = replace(scorer, outputs=OutputColumns(raw="raw", unseen="unseen")).schema.names
    for name in wanted:
        if name not in available:
            raise ConfigError(f"predict_udf outputs must be among {', '.join(map(repr, available))}; got {name!r}.")
    families = {name.partition("_")[0] for name in wanted}  # such as "prediction" for "prediction_clicked"
    selected: dict[str, Any] = {name: name if name in families else "" for name in available if "_" not in name}
    scorer = replace(scorer.place(None, spark), outputs=OutputColumns(**selected))
    if scorer.row_cost.is_expensive:
        tasks = TEXT_WAVES * count_slots(spark)
        inform(
            log,
            "A SQL function runs in the tasks of its query, which are often too few for this model. Call "
            "repartition(%d) first, or select from a subquery with /*+ REPARTITION(%d) */",
            *(tasks, tasks),
        )
    names = scorer.data.scoring_spec.required_columns
    to_batch = functools.partial(_build_batch_from_arguments, names, is_case_sensitive(spark))
    udf = create_scoring_udf(spark, scorer, to_batch, wanted[0] if len(wanted) == 1 else None)

    @functools.wraps(udf)  # copies the attributes that spark.udf.register reads
    def predict(*columns: Column | str) -> Any:
        if len(columns) != 1:  # a single argument may be a struct
            _check_argument_count(names, len(columns))
            _check_argument_order(names, columns)
        return udf(*columns)

    return predict


def _build_batch_from_arguments(names: Sequence[str], case_sensitive: bool, *columns: pa.Array) -> pa.RecordBatch:
    """Build a feature batch from positional UDF arguments or from a single struct argument."""
    dtype = columns[0].type
    is_file = is_file_struct_type(dtype) and not {*names} <= {"bytes", "path"}
    is_one_value = is_ml_vector_type(dtype) or is_spark_image_type(dtype) or is_file
    if len(columns) == 1 and pa.types.is_struct(dtype) and not is_one_value:
        batch = pa.RecordBatch.from_arrays(columns[0].flatten(), [field.name for field in dtype])
        batch = match_batch(batch, names, case_sensitive)
        require_columns_exactly_once(names, batch.schema.names)
        return batch
    _check_argument_count(names, len(columns))
    return pa.RecordBatch.from_arrays(list(columns), list(names))


def _check_argument_count(names: Sequence[str], count: int) -> None:
    if count != len(names):
        raise DataError(
            f"The model takes {len(names)} columns in this order: {', '.join(names)}; got {count}. Pass all of them, "
            "or one struct that contains them by name, such as struct(*)."
        )


def _check_argument_order(names: Sequence[str], columns: Sequence[Column | str]) -> None:
    """Raise DataError if the arguments are the model's own columns in another order."""
    given = [str(column).removeprefix("Column<'").removesuffix("'>") for column in columns]
    if given != list(names) and sorted(given) == sorted(names):
        raise DataError(
            f"The model takes its columns in this order: {', '.join(names)}; got {', '.join(given)}. Reorder them, or "
            "pass one struct that contains them by name, such as struct(*)."
        )
