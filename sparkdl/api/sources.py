"""Data of either kind, a DataFrame or Arrow data, as shards on the backend that goes with it."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Literal

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl.backends import Backend, LocalBackend, ProcessBackend, Shards
from sparkdl.compiled.blas import multiplying_alone
from sparkdl.data import DataSpec, LabelMap, LocalShards, Placement, Preparation, TableEncoder, read_path, spool_local
from sparkdl.data.spark.session import is_connect, parallelism
from sparkdl.errors import ConfigError, DataError

__all__ = ["Master", "arrow_rows", "as_table", "backend_of", "spooled"]

Master = Literal["threads", "processes"]


def backend_of(data: Any, workers: int = 0, master: Master | Backend = "threads") -> Backend:
    """Spark for a DataFrame; for Arrow data what master says. workers: 0 for one a slot."""
    if isinstance(data, DataFrame):
        spark = data.sparkSession
        # Imported here: a client of Spark Connect needs no JVM gateway, others no gRPC, and threads neither.
        if is_connect(spark):
            from sparkdl.backends.spark.connect.backend import ConnectBackend

            return ConnectBackend(spark)
        from sparkdl.backends.spark.classic.backend import SparkBackend

        return SparkBackend(spark)
    if not isinstance(master, str):
        return master
    return (ProcessBackend if master == "processes" else LocalBackend)(workers or os.cpu_count() or 1)


def as_table(data: Any, spec: DataSpec) -> DataSpec:
    """The spec for a network for tables: of a DataFrame, the entries of vectors and arrays are columns."""
    if not isinstance(data, DataFrame):
        return spec
    from sparkdl.data.spark.vector_metadata import with_entries

    return with_entries(data, spec)


@contextmanager
def spooled(
    data: Any,
    spec: DataSpec,
    *,
    valid: Any = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
    workers: int = 0,
    master: Master | Backend = "threads",
    placement: Callable[[int], Placement] = Placement.of,
) -> Iterator[tuple[Backend, Shards]]:
    """The backend for these data and their shards on it, which are deleted when the context closes.

    data, valid: Spark DataFrames, or pyarrow Tables or paths. workers: number of shards, 0 for one a slot.
    placement: from that number, which worker reads which part of the rows.

    Errors: ConfigError where the placement has one against that number.
    """
    given: dict[str, Any] = {"labels": labels, "preprocess": preprocess}
    if isinstance(data, DataFrame):
        from sparkdl.data.spark.materialize import spool

        parts = workers or parallelism(data.sparkSession)
        with spool(data, spec, placement(parts), valid_df=valid, **given) as shards:
            yield backend_of(data), shards
        return
    workers = workers or os.cpu_count() or 1
    with tempfile.TemporaryDirectory(prefix="sparkdl-") as folder:
        text = (*spec.text, *_texts(preprocess))

        def written(ranks: Placement, **known: Any) -> LocalShards:
            batches, held_out = _batches(data, spec, text), None if valid is None else _batches(valid, spec, text)
            return spool_local(batches, spec, ranks, folder, valid=held_out, **known)

        with (
            written(placement(workers), **given) as local,
            multiplying_alone() if workers > 1 else nullcontext(),  # workers share the cores; products must not, too
        ):
            local.over = partial(written, labels=local.info.labels, preprocess=local.info.preprocess)
            yield backend_of(data, workers, master), local


def _texts(known: Preparation | None) -> tuple[str, ...]:
    """The columns that were text when the model was trained: a CSV file does not say what it holds."""
    columns = known.columns if isinstance(known, TableEncoder) else ()
    return tuple(column.name for column in columns if column.source == "text")


def _batches(data: Any, spec: DataSpec, text: Sequence[str]) -> Iterator[pa.RecordBatch]:
    if isinstance(data, str | os.PathLike):
        return iter(read_path(os.fspath(data), spec.read_columns, text))
    return iter(arrow_rows(data, spec.read_columns).to_batches())


def arrow_rows(data: Any, needed: Sequence[str] = ()) -> pa.Table:
    """A pyarrow Table as it is, a pandas DataFrame as one: of all its columns, or of those that are needed.

    Errors: ConfigError for anything else, DataError for a column that holds several kinds of values.
    """
    if isinstance(data, pa.Table):
        return data
    if type(data).__module__.partition(".")[0] == "pandas" and hasattr(data, "columns"):
        if needed and {*needed} <= {*data.columns}:  # where one is missing, the error names those that there are
            data = data[[*dict.fromkeys(needed)]]
        try:
            return pa.Table.from_pandas(data, preserve_index=False)
        except (pa.ArrowInvalid, pa.ArrowTypeError) as e:
            raise DataError(
                f"The DataFrame is no table of values with one type a column: {'; '.join(map(str, e.args))}. Convert "
                "that column first, as with astype(str), or drop it."
            ) from e
    raise ConfigError(
        "Data are a Spark DataFrame, a pyarrow Table, a pandas DataFrame, or the path of Parquet or CSV files; got "
        f"{type(data).__name__}."
    )
