"""The backend and the shards for any data that `open_source` accepts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Literal

import pyarrow as pa

from sparkdl._base.limits import MAX_WORKERS, check_limit
from sparkdl._base.resources import available_cpus
from sparkdl.backends import Backend, LocalBackend, ProcessBackend, Shards
from sparkdl.columns.encoder import Preparation
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.columns.text.encoders import load_encoders
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data import DataInfo, Placement
from sparkdl.data.ml_attributes import add_entries, check_ml_attributes, count_declared_entries
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import get_logical_type, is_list, is_ml_vector_type, is_number
from sparkdl.read.io.scored_inputs import LenientColumns
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import find_file_format, open_local, open_source

Master = Literal["threads", "processes"]


def create_backend(data: object, workers: int = 0, master: Master | Backend = "threads") -> Backend:
    """Create a Spark backend for a Spark DataFrame, and a local backend for any other data.

    `master` selects the type of local backend. `workers=0` uses all CPUs.
    """
    check_limit("workers", workers or 0, MAX_WORKERS, lowest=0)
    if (spark := open_source(data).spark) is not None:
        # Imported lazily: Spark Connect needs no JVM gateway, classic Spark no gRPC, and local training neither.
        from sparkdl.spark.jobs import is_connect_session

        if is_connect_session(spark):
            from sparkdl.backends.spark.connect.backend import ConnectBackend

            return ConnectBackend(spark)
        from sparkdl.backends.spark.classic.backend import SparkBackend

        return SparkBackend(spark)
    if not isinstance(master, str):
        return master
    return (ProcessBackend if master == "processes" else LocalBackend)(workers or available_cpus())


def expand_vector_features_in_spec(data: object, spec: DataSpec) -> DataSpec:
    """Return a `DataSpec` in which each element of a vector or array column is a separate tabular feature.

    Without ML attributes, the first row gives the length.
    """
    source = open_source(data)
    if spec.shape is not None or spec.image != "none" or find_file_format(source) == "csv":  # which has no arrays
        return spec
    try:
        source = source.select(spec)
    except DataError:  # reported when the rows are read, after the other arguments are validated
        return spec
    sizes = {}
    for field in source.get_fields([name for name in spec.features if name not in spec.columns]):
        kind = get_logical_type(field.type)
        has_numbers = is_list(kind) and is_number(kind.value_type) and not pa.types.is_boolean(kind.value_type)
        if has_numbers and source.spark is None:  # lists of several lengths need a declared kind
            has_numbers = len(set(map(tuple, source.sample_rows([field.name], SAMPLE_ROWS, lengths=True)))) == 1
        if has_numbers or is_ml_vector_type(kind):
            size = count_declared_entries(source.rows, field.name)
            sizes[field.name] = size or sum(_count_entries(row[0]) for row in source.sample_rows([field.name], 1))
    return add_entries(source.rows, spec, sizes)


def _count_entries(vector: Any) -> int:
    """Return the length of a list, a Spark ML vector or the struct that stores one, which has no size if dense."""
    if isinstance(vector, dict):
        return vector["size"] or len(vector["values"])
    return len(vector)


@contextmanager
def materialize_shards(
    data: Any,
    spec: DataSpec,
    *,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
    workers: int = 0,
    info: DataInfo | None = None,
) -> Iterator[tuple[Backend, Shards]]:
    """Write the data to temporary files, one shard per worker, for the duration of a `with` block.

    The context manager yields the execution backend and the shards.

    Args:
        data: Spark DataFrame, Arrow table, pandas DataFrame or path.
        spec: The feature and label columns and their preprocessing.
        labels: Classes of an existing model. By default they are learned from the data.
        preprocess: Preprocessing of an existing model. By default it is fitted to the data.
        workers: Number of shards. 0 means one per task slot or CPU.
        info: Data description of an existing model. Files are parsed with that model's CSV options and column types.

    Raises:
        DataError: If the data is unusable.
    """
    spec = load_encoders(spec)
    source = select_splits(open_source(data), None, spec, info, labels=labels, preprocess=preprocess)
    backend = create_backend(source, workers, "threads")
    ranks = Placement.from_rank_count(workers or source.count_slots())
    spec = get_label_kind(spec).add_names(spec, labels, source.read_schema)
    shares_cores = len(ranks.parts) > 1 and source.spark is None  # BLAS threads would compete with the workers
    with (
        source.write_shards(spec, ranks, broadcast) as shards,
        single_threaded_blas() if shares_cores else nullcontext(),
    ):
        yield backend, shards


def select_splits(source: Source, valid: Any, spec: DataSpec, info: DataInfo | None, **fitted: Any) -> Source:
    """Return `source` restricted to the columns of `spec`, with the validation data `valid` attached.

    The result is ready to be written to shards. See `Source` for the arguments.
    """
    held_out = None if valid is None else open_source(valid)
    if held_out is not None and type(held_out) is not type(source):
        raise ConfigError("The training and validation data must both be on Spark, or neither. Convert one of them.")
    source = replace(source, valid=held_out, fitted=fitted).select(spec, info)
    if source.info is not None:
        check_ml_attributes(source.rows, source.info, spec.required_columns)
    return source


def broadcast(spark: Any, value: Any) -> Any:
    """Broadcast `value` with `broadcast_cached`, which is imported lazily so that local fits do not import Spark."""
    from sparkdl.backends.spark.broadcast import broadcast_cached

    return broadcast_cached(spark, value)


def read_rows(data: object, info: DataInfo, labelled: bool = False) -> Iterator[pa.RecordBatch]:
    """Read a path, pandas DataFrame or Arrow table as batches for the model that `info` describes.

    Text files are read with the model's column types and CSV options. `labelled` also reads the label and weight.
    """
    source = open_local(data).select(info.evaluation_spec if labelled else info.scoring_spec, info)
    return LenientColumns.of(None if source.path else info).check(source.iterate_batches())  # files check themselves


def check_scored_rows(source: Source, info: DataInfo) -> None:
    """Raise DataError if `predict` or `transform` would refuse these rows."""
    if source.spark is not None:
        from sparkdl.api.inference.executor_warnings import check_dataframe

        check_dataframe(source.select(info.scoring_spec, info).rows, info, reads_all=True)
    elif source.path is None and LenientColumns.of(info).columns:
        list(read_rows(source.data, info))
