"""Run a `Scorer` on the executors to add prediction columns to a Spark DataFrame."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.device_jobs import fix_weights
from sparkdl._base.spark_settings import read_setting
from sparkdl._base.typing import Shape
from sparkdl.api.inference.executor_warnings import check_dataframe, create_relay, relay_warnings
from sparkdl.api.inference.placement import adapt_cost
from sparkdl.api.inference.row_cost import COPY, SHORT_TEXT_TOKENS
from sparkdl.api.inference.scoring import CHUNK_BYTES, Scorer
from sparkdl.api.inference.scoring_tasks import estimate_rows, plan_input, split_planned_rows
from sparkdl.api.inference.small_files import find_row_limit
from sparkdl.backends.spark.broadcast import SharedValue, broadcast_cached
from sparkdl.columns.encoder import TableEncoder
from sparkdl.compiled.dispatch import is_left_to_size, iterate_with_numpy, use_numpy_in_thread
from sparkdl.data import DataInfo
from sparkdl.data.ml_attributes import check_ml_attributes, list_vector_sizes
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spark.handles import exclude_modules_from_gc
from sparkdl.data.spark.materialize import resolve_dataframe_storage
from sparkdl.data.spark.parallelism import is_long_scoring_job
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn import Layer, fuse_for_inference
from sparkdl.nn.table_scoring import TableScorer
from sparkdl.nn.transforms.quantize import count_quantizable_madds
from sparkdl.ops.int8 import Int8Matrix, has_int8_kernel
from sparkdl.read.io.scored_inputs import LenientColumns
from sparkdl.read.spark.arrow_function import create_udf
from sparkdl.read.spark.columns import (
    Groups,
    combine_columns_into_arrays,
    find_columns,
    is_case_sensitive,
    match_columns,
    quote_column,
    split_arrays_into_columns,
)
from sparkdl.read.spark.libsvm import build_resized_columns, resize_libsvm_columns
from sparkdl.spark.jobs import require_running_session
from sparkdl.spark.waits import watch_jobs

log = logging.getLogger(__name__)

COLUMNAR_INPUT = "spark.sql.execution.arrow.pythonUDF.columnarInput.enabled"
TEMPORARY_COLUMN = "__sparkdl"
RESIZED = "__sparkdl_resized_"
VECTOR = T.ArrayType(T.DoubleType(), False)  # the UDF returns arrays, which the JVM converts to vectors
INT8_INSTRUCTIONS = 9 / 16  # for each one of a float32 product, without VNNI
MIN_INT8_GAIN = 1.2

_int8_hints: set[str] = set()  # that this process has logged


def transform(
    df: DataFrame, scorer: Scorer, *, renamed: Mapping[str, str] | None = None, split: bool = True, vectors: bool = True
) -> DataFrame:
    """Add a model's prediction columns to a Spark DataFrame.

    `renamed` maps the column names used in training to their names in `df`. If `split` is false, the rows are not
    repartitioned. If `vectors` is false, the outputs are arrays instead of Spark ML vectors.
    """
    require_running_session(df.sparkSession)
    current = {name: (renamed or {}).get(name, name) for name in scorer.data.scoring_spec.required_columns}
    sizes = {current.get(name, name): size for name, size in list_vector_sizes(scorer.data).items()}
    if resized := build_resized_columns(df, sizes):
        # The result keeps the input's own vectors.
        copies = {RESIZED + name: column for name, column in resized.items()}
        current |= {name: RESIZED + own for name, own in current.items() if own in resized}
        return transform(df.withColumns(copies), scorer, renamed=current, split=split, vectors=vectors).drop(*copies)
    normalize: Callable[[str], str] = str if is_case_sensitive(df.sparkSession) else str.lower
    taken = set(map(normalize, df.columns))
    outputs = {key: scorer.outputs.get_column_name(key) for key in scorer.schema.names}
    for name in outputs.values():
        if normalize(name) in taken:
            raise DataError(f"Output column {name!r} already exists. Drop it, or choose another output column name.")
        taken.add(normalize(name))
    spec = scorer.data.scoring_spec
    # Check the schema on the driver, where the error is easier to read than in a failed task.
    as_trained = rename_inputs_to_training_names(df, scorer.data, spec.required_columns, renamed)
    scorer.data.match_training_column_types(resolve_dataframe_storage(as_trained, spec))
    if not outputs:
        return df
    is_checked = check_dataframe(as_trained, scorer.data)
    scorer = scorer.place(as_trained)
    is_on_cpu = scorer.model.device == "cpu"
    inputs = df.columns
    df, sources = _add_source_columns(df, spec.required_columns, renamed)
    frozen = [encoder for encoder in scorer.data.encoders.values() if encoder.weights]
    has_int8 = any(isinstance(value, Int8Matrix) for value in scorer.model.layout.constants.values())
    is_quantized = has_int8 or any(encoder.is_quantized for encoder in frozen)
    if is_on_cpu and scorer.model.precision == "float32" and not is_quantized:
        networks = [(scorer.model.net, scorer.model.in_shape), *((each.net, each.in_shape) for each in frozen)]
        suggest_int8(df, list(sources.values()), networks, "Score with model.quantized() or --int8")
    cost = adapt_cost(scorer.row_cost, scorer.model.device).rename(sources)
    plan = plan_input(df, list(sources.values()), spec.shape)
    is_small = is_left_to_size() and estimate_rows(plan) < find_row_limit(scorer)
    df = split_planned_rows(plan, cost) if split else df
    if cost.is_sampled and COPY in df.columns:
        sources[COPY] = COPY
    arguments, groups = combine_columns_into_arrays(df, list(sources.values()))
    to_batch = partial(_rebuild_batch_from_udf_arguments, list(sources), groups)
    score = create_scoring_udf(df.sparkSession, scorer, to_batch, is_small=is_small, is_checked=is_checked)
    struct = next(name for i in itertools.count() if (name := TEMPORARY_COLUMN + "_" * i) not in taken)
    # Spark would push a filter on a plain column below the projection, and run the UDF twice. It pushes only the
    # filters on other columns below a generator.
    scored = df.select("*", F.explode_outer(F.array(score(*arguments))).alias(struct))
    columns = []
    for field in scorer.schema:
        column = F.col(struct)[field.name]
        as_vector = vectors and field.dataType == VECTOR and not scorer.outputs.plain_types
        with use_numpy_in_thread():  # one row does not repay compiling on the driver
            size = scorer.count_entries(field.name) if as_vector else 0
        metadata = {"metadata": {"ml_attr": {"num_attrs": size}}} if size else {}
        column = _convert_array_to_ml_vector(column) if as_vector else column
        columns.append(column.alias(outputs[field.name], **metadata))
    return scored.select("*", *columns).drop(*scored.columns[len(inputs) :])


def suggest_int8(df: DataFrame, columns: Sequence[str], networks: Sequence[tuple[Layer, Shape]], remedy: str) -> None:
    """Log a one-time hint with the estimated speedup of int8 quantization, if scoring `df` is expected to be slow.

    `networks` lists each float network with its input shape, and `remedy` tells the user how to enable int8.
    """
    if not (log.isEnabledFor(logging.INFO) and has_int8_kernel("float32")):
        return
    madds = sum(net.estimate_cost(shape).madds for net, shape in networks)
    # The table model's own scorer is faster than int8.
    quantizable = sum(count_quantizable_madds(net, shape) for net, shape in networks if not TableScorer.match(net))
    share = quantizable / max(madds, 1)
    gain = 1 / (1 - share + share * INT8_INSTRUCTIONS)
    hint = (
        f"The layers with {share:.0%} of this model's multiply-adds can run in int8. By their instruction counts, that "
        f"makes its products about {gain:.1f} times as fast, or more with VNNI. {remedy}, and compare the quality."
    )
    if any(name in columns and kind == "string" for name, kind in df.dtypes):  # few texts have the maximum length
        sizes = (math.prod(spec.shape) for net, shape in networks for spec in net.declare_params(shape).values())
        madds = min(madds, SHORT_TEXT_TOKENS * sum(sizes))
    if gain >= MIN_INT8_GAIN and hint not in _int8_hints and is_long_scoring_job(df, columns, 2 * madds):
        _int8_hints.add(hint)
        log.info("%s", hint)


def count_unseen_categories(df: DataFrame, scorer: Scorer) -> tuple[list[int], int]:
    """Return the number of rows with an out-of-vocabulary value per categorical feature, and the row count."""
    unseen = F.col(scorer.outputs.unseen)
    sums = [F.count(F.when(F.array_contains(unseen, name), 1)) for name in scorer.categorical_input_slices]
    with watch_jobs(df.sparkSession, "count the unseen categories"):
        *counts, rows = transform(df, scorer).agg(*sums, F.count("*")).collect()[0]
    return counts, rows


def rename_inputs_to_training_names(
    df: DataFrame, info: DataInfo, names: Sequence[str], renamed: Mapping[str, str] | None = None
) -> DataFrame:
    """Rename a DataFrame's input columns to the names that they had in training.

    Also check that their Spark ML metadata, such as StringIndexer labels, matches the training data. Vectors from
    LIBSVM files get their length in training.
    """
    sources = [(renamed or {}).get(name, name) for name in names]
    df = match_columns(df, sources)
    require_columns_exactly_once(sources, df.columns)
    if sources != list(names):
        df = df.select(*(quote_column(source).alias(name) for name, source in zip(names, sources, strict=True)))
    check_ml_attributes(df, info, names)
    return resize_libsvm_columns(df, list_vector_sizes(info))


def create_scoring_udf(
    spark: SparkSession,
    scorer: Scorer,
    to_batch: Callable[..., pa.RecordBatch],
    output: str | None = None,
    *,
    is_small: bool = False,
    is_checked: bool = False,
) -> Any:
    """Broadcast the model and create a UDF that returns a struct of the scorer's columns, or only `output`.

    `to_batch` converts the UDF's Arrow arguments to a batch of named feature columns. A small job uses NumPy.
    Unless the driver has checked all rows, each task refuses its rows if many are unreadable.
    """
    model, params = fuse_for_inference(scorer.model, scorer.params)
    broadcast = broadcast_cached(spark, Scorer(model, params, scorer.data), owner=scorer.params)
    outputs = scorer.outputs
    lenient = LenientColumns.of(None if is_checked else scorer.data)
    split = _enable_batch_splitting_for_large_outputs(spark, scorer)
    relay = create_relay(spark) if isinstance(scorer.data.preprocess, TableEncoder) else None

    def score_argument_batches(arguments: Iterator[tuple[pa.Array, ...]]) -> Iterator[pa.Array]:
        batches = lenient.check(itertools.starmap(to_batch, arguments))
        with relay_warnings(relay):
            results = replace(_load_broadcast_scorer(broadcast), outputs=outputs).score_batches(batches, split)
            for scored in iterate_with_numpy(results) if is_small else results:
                yield scored if output is None else scored.field(output)
        exclude_modules_from_gc()

    return create_udf(score_argument_batches, scorer.schema if output is None else scorer.schema[output].dataType)


def _enable_batch_splitting_for_large_outputs(spark: SparkSession, scorer: Scorer) -> bool:
    """Return whether predictions are so large that the UDF must yield smaller batches. If so, configure Spark for it.

    The columnar UDF operator of recent Spark versions keeps a full input batch's results on the JVM heap, however the
    UDF splits them. It can only be disabled for the whole session, which does not change any query's result.
    """
    batch_rows = int(read_setting(spark, "spark.sql.execution.arrow.maxRecordsPerBatch", "10000"))
    row_bytes = 8 * scorer.output_width * sum(field.dataType == VECTOR for field in scorer.schema)
    if not row_bytes and scorer.data.target_shape and scorer.data.classes:  # a class for each position
        row_bytes = 4 * math.prod(scorer.data.target_shape)
    if not row_bytes or 0 < batch_rows * row_bytes <= CHUNK_BYTES:
        return False
    log.info("Setting %s to false, because predictions take %d bytes per row", COLUMNAR_INPUT, row_bytes)
    with suppress(PySparkException):  # only an optimization, so any refusal is ignored
        spark.conf.set(COLUMNAR_INPUT, "false")
    return True


def _add_source_columns(
    df: DataFrame, names: Sequence[str], renamed: Mapping[str, str] | None
) -> tuple[DataFrame, dict[str, str]]:
    """Map each column name from training to the column that provides it. Computed ones are appended to `df`."""
    wanted = {name: (renamed or {}).get(name, name) for name in names}
    found = find_columns(df, wanted.values())
    sources = {}
    computed = {}
    for i, (name, source) in enumerate(wanted.items()):
        column = found[source]
        sources[name] = column if isinstance(column, str) else f"{TEMPORARY_COLUMN}_input{i}"
        if not isinstance(column, str):
            computed[sources[name]] = column
    return df.withColumns(computed) if computed else df, sources


def _rebuild_batch_from_udf_arguments(names: Sequence[str], groups: Groups, *columns: pa.Array) -> pa.RecordBatch:
    batch = pa.RecordBatch.from_arrays(list(columns), [f"c{i}" for i in range(len(columns))])
    return split_arrays_into_columns(batch, names, groups)


def _load_broadcast_scorer(broadcast: SharedValue[Scorer]) -> Scorer:
    try:
        scorer = broadcast.value
    except ModuleNotFoundError as e:
        raise ConfigError(
            f"The model uses a custom layer or loss from the module {e.name}, which this executor cannot import. "
            f'Submit it with --py-files, or call spark.addArtifacts("{(e.name or "").partition(".")[0]}.py", '
            "pyfile=True) first."
        ) from None
    fix_weights(scorer.params)
    return scorer


def _convert_array_to_ml_vector(column: Column) -> Column:
    from pyspark.ml.functions import array_to_vector  # imports pandas and SciPy, which costs each worker a second

    return F.when(column.isNotNull(), array_to_vector(column))
