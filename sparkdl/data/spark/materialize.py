"""Write a DataFrame to the executors' local disks in one pass, as one shard (share of the rows) per worker.

The first Spark stage validates the rows and groups them by destination shard. After a shuffle, the second stage writes
each shard and returns its file paths. Spark caches these paths, so later jobs run next to the files and a lost shard
can be recomputed.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial, reduce
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
from pyspark import TaskContext
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame
from pyspark.sql.types import StructField, StructType

from sparkdl.data.info import DataInfo
from sparkdl.data.labels import LabelMap
from sparkdl.data.schema import (
    RowStorageSpec,
    match_training_storage_types,
    require_columns_exactly_once,
    resolve_column_storage,
)
from sparkdl.data.shards.pack import FLUSH_BYTES, ShardWriterMessage, encode_rows_and_group_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardHandle, drop_statistics
from sparkdl.data.shards.wire import deserialize_rows, serialize_rows
from sparkdl.data.shards.writer import TrainValidWriter
from sparkdl.data.spark.columns import TableReader, prepare_arrow_transfer, repartition_by_id
from sparkdl.data.spark.errors import SPARK_ERRORS, convert_ingest_error, summarize_error
from sparkdl.data.spark.files import get_saved_reader_settings
from sparkdl.data.spark.handles import (
    HANDLES,
    CachedShardLocations,
    ShardLocationRdd,
    exclude_modules_from_gc,
    persist_shard_locations,
    shard_handle_to_arrow,
    shard_handles_from_arrow,
)
from sparkdl.data.spark.parquet_scan import is_direct_read_error, try_build_pyarrow_scan
from sparkdl.data.spark.session import use_driver_python
from sparkdl.data.spark.shuffle import shuffle_batches
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.finalize import build_data_info
from sparkdl.data.tabular.encoder import Preparation, match_training_types
from sparkdl.errors import DataError, TrainingError
from sparkdl.versions import to_arrow_schema

__all__ = [
    "SparkShards",
    "exclude_modules_from_gc",
    "resolve_dataframe_storage",
    "resolve_scratch_folder",
    "summarize_error",
    "write_shards",
]

log = logging.getLogger(__name__)

BLOCKS = "part int, valid boolean, rows binary, note string"
Share = Callable[[Any], Any]  # returns a small reference, whose `value` attribute tasks can read


class SparkShards:
    """Training shards on the executors' disks. As a context manager, it deletes them on exit.

    Attributes:
        kept: A persisted Spark dataset with one handle per shard. A handle holds the shard's file paths and row counts.
        handles: The driver's copy of the handles, in rank order.
        info: Description of the data.
    """

    def __init__(
        self,
        kept: CachedShardLocations,
        handles: tuple[ShardHandle, ...],
        info: DataInfo,
        folder: str,
        over: Callable[[Placement, LabelMap | None, Preparation], SparkShards],
    ) -> None:
        self.kept, self.handles, self.info = kept, handles, info
        self._folder, self._reshard = folder, over

    def delete(self) -> None:
        """Delete the shard files, and unpersist the Spark dataset that records their locations."""
        _delete_shards(self.kept, self._folder, self.handles)

    def rebuild(self) -> None:
        """Rewrite all shards after a task reported a missing shard. Raise TrainingError if the source data changed."""
        self.kept.invalidate_cache()
        self.restore_lost_shards()

    def restore_lost_shards(self) -> None:
        """Rewrite the shards that were lost with their executors. Raises TrainingError if the source changed."""
        handles = self.kept.collect()
        for old, new in zip(self.handles, handles, strict=True):
            # Sizes of files may differ: they depend on the order in which blocks arrive.
            if any((a.rows, a.checksum) != (b.rows, b.checksum) for a, b in zip(old[1:3], new[1:3], strict=True)):
                raise TrainingError(
                    f"shard {old.part} was lost, and its source has changed since it was written: it had "
                    f"{old.train.rows:,} training and {old.valid.rows:,} validation rows, and rereading gave "
                    "different content, with "
                    f"{new.train.rows:,} and {new.valid.rows:,} rows. Restart training on a fixed snapshot of the data."
                )
        self.handles = handles

    def reshard(self, placement: Placement) -> SparkShards:
        """Reshard the data for another assignment of rows to workers, keeping the fitted labels and preprocessing."""
        return self._reshard(placement, self.info.labels, self.info.preprocess)

    def __enter__(self) -> SparkShards:
        return self

    def __exit__(self, *_: object) -> None:
        self.delete()


def write_shards(
    df: DataFrame,
    spec: DataSpec,
    shards: int | Placement,
    *,
    valid_df: DataFrame | None = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
    share: Share | None = None,
) -> SparkShards:
    """Write a DataFrame as one shard per rank to the executors' scratch space. On failure, no shard is left.

    Args:
        df: Training data.
        spec: Names the feature, label and weight columns and their preprocessing.
        shards: Number of shards, or a `Placement` that says which ranks read data.
        valid_df: Separate validation data.
        labels: Classes of an existing model. By default they are learned from the data.
        preprocess: Preprocessing of an existing model. By default it is fitted to the data.
        share: Sends large values, such as pretrained encoders, to the executors. By default they are serialized with
            each task.

    Returns:
        The written shards and the description of their data.

    Raises:
        DataError: If the data is unreadable or invalid.
        TrainingError: If the Spark job fails for another reason.
    """
    parts = shards if isinstance(shards, int) else len(shards.parts)
    spec.check_for_training(parts, valid_df is not None)
    placement = Placement.from_rank_count(shards) if isinstance(shards, int) else shards
    started, folder = time.monotonic(), f"sparkdl-{uuid.uuid4().hex}"
    kept: CachedShardLocations | None = None
    use_driver_python(df.sparkSession)
    try:
        packing = match_training_types(resolve_dataframe_storage(df, spec), preprocess)
        tables = [(df, packing, None if valid_df is None else False)]
        if valid_df is not None:
            valid_packing = resolve_dataframe_storage(valid_df, packing.validation_spec)
            valid_packing = match_training_storage_types(match_training_types(valid_packing, preprocess), packing)
            tables.append((valid_df, valid_packing, True))
        try:
            kept = _plan_shard_writing(tables, placement, folder, share, allow_direct_read=True)
            handles = kept.write()
        except SPARK_ERRORS as e:
            if not is_direct_read_error(e):
                raise
            kept = _plan_shard_writing(tables, placement, folder, share, allow_direct_read=False)
            handles = kept.write()
        info = build_data_info(handles, packing, labels, preprocess, placement)
    except BaseException as e:
        if kept is not None:  # else nothing has been written
            _delete_shards(kept, folder)
        if isinstance(e, SPARK_ERRORS):
            raise convert_ingest_error(e) from e
        raise
    if (choices := get_saved_reader_settings(df)) is not None:
        info = replace(info, csv=choices.options, detected=choices.detected)
    megabytes = sum(piece.bytes for h in handles for piece in (h.train, h.valid)) / 1e6
    rows = f"{info.train_rows:,} training and {info.valid_rows:,} validation rows"
    log.info("wrote %s to %d shards (%.1f MB) in %.1f s", rows, parts, megabytes, time.monotonic() - started)

    def reshard(ranks: Placement, labels: LabelMap | None, preprocess: Preparation) -> SparkShards:
        return write_shards(df, spec, ranks, valid_df=valid_df, labels=labels, preprocess=preprocess, share=share)

    return SparkShards(kept, drop_statistics(handles), info, folder, reshard)


def resolve_dataframe_storage(df: DataFrame, spec: DataSpec) -> RowStorageSpec:
    """Validate a DataSpec against a DataFrame's schema, and choose how the features and label are stored.

    No Spark job is run.
    """
    require_columns_exactly_once(spec.required_columns, df.columns)
    zone = str(df.sparkSession.conf.get("spark.sql.session.timeZone"))
    return resolve_column_storage(
        spec, pa.schema([_to_arrow_field(df.schema[name], zone) for name in spec.required_columns])
    )


def _to_arrow_field(field: StructField, zone: str) -> pa.Field:
    try:
        converted = to_arrow_schema(StructType([field])).field(0)
    except PySparkException:
        raise DataError(
            f"column {field.name!r} has type {field.dataType.simpleString()}, which Spark cannot convert to Arrow. "
            "Cast it to a number or a string."
        ) from None
    if pa.types.is_timestamp(converted.type) and converted.type.tz is not None:  # tasks receive the session time zone
        return converted.with_type(pa.timestamp("us", zone))
    return converted


def _plan_shard_writing(
    datasets: Sequence[tuple[DataFrame, RowStorageSpec, bool | None]],
    placement: Placement,
    folder: str,
    broadcast: Share | None,
    allow_direct_read: bool,
) -> CachedShardLocations:
    """Build the Spark job that writes the shard files and caches their locations.

    Each entry of `datasets` is (DataFrame, storage settings, whether it is validation data). If `allow_direct_read` is
    true, tasks may read Parquet files with PyArrow, bypassing the JVM.
    """
    packings, parts = [packing for _, packing, _ in datasets], len(placement.parts)
    shared = SimpleNamespace(value=packings) if broadcast is None else broadcast(packings)
    group = partial(_call_with_storage_settings, _group_partition_rows_by_shard, shared)
    write = partial(_call_with_storage_settings, partial(_write_partition_to_shard, folder), shared, 0, ())
    scans = [
        try_build_pyarrow_scan(df, p.spec.required_columns) if allow_direct_read else None for df, p, _ in datasets
    ]
    spark = datasets[0][0].sparkSession
    if all(scans):
        sources = [
            partial(group, i, (scan.read, placement, datasets[i][2]), [pa.record_batch({"id": [partition]})])
            for i, scan in enumerate(filter(None, scans))
            for partition in range(len(scan.partitions))
        ]
        shuffled = shuffle_batches(spark.sparkContext, sources, parts, "part")
        return ShardLocationRdd(shuffled.mapPartitions(write).mapPartitions(shard_handles_from_arrow))
    packed = []
    for i, ((df, packing, valid), scan) in enumerate(zip(datasets, scans, strict=True)):
        source, read = (
            scan.build_partition_ids_and_reader(spark)
            if scan
            else prepare_arrow_transfer(df, packing.spec.required_columns)
        )
        packed.append(source.mapInArrow(partial(group, i, (read, placement, valid)), BLOCKS))
    blocks = repartition_by_id(reduce(DataFrame.unionAll, packed), parts, "part")
    return persist_shard_locations(blocks.mapInArrow(write, HANDLES))


def _call_with_storage_settings(
    task: Callable[..., Iterator[pa.RecordBatch]],
    packings: Any,
    dataset_index: int,
    extra_args: Any,
    batches: Iterable[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    """Call `task` on a partition's Arrow batches, passing the column storage settings that the driver shared.

    `packings.value` lists the settings of the training and validation data, and `dataset_index` selects one of them.
    The call is `task(settings, *extra_args, batches)`.
    """
    return task(packings.value[dataset_index], *extra_args, iter(batches))


def _group_partition_rows_by_shard(
    packing: RowStorageSpec,
    read_batches: TableReader,
    placement: Placement,
    is_validation: bool | None,
    batches: Iterator[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    """Convert a partition's rows to the storage format and group them by shard, before the shuffle."""
    context = TaskContext.get()
    assert context is not None
    pending: list[ShardWriterMessage] = []
    size = 0
    for block in encode_rows_and_group_by_shard(
        read_batches(batches), packing, placement, context.partitionId(), is_validation
    ):
        pending.append(block)
        size += 0 if block.rows is None else block.rows.nbytes
        if size >= FLUSH_BYTES or block.note is not None:
            yield _serialize_rows_for_shuffle(pending)
            pending, size = [], 0
    exclude_modules_from_gc()


def _serialize_rows_for_shuffle(blocks: list[ShardWriterMessage]) -> pa.RecordBatch:
    part, valid, rows, note = zip(*blocks, strict=True)
    return pa.RecordBatch.from_arrays(
        [
            pa.array(part, pa.int32()),
            pa.array(valid, pa.bool_()),
            pa.array([None if r is None else serialize_rows(r) for r in rows], pa.binary()),
            pa.array(note, pa.string()),
        ],
        ["part", "valid", "rows", "note"],
    )


def _write_partition_to_shard(
    folder: str, packing: RowStorageSpec, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Write one shard's rows to the executor's disk, and yield a row with the file paths and statistics."""
    context = TaskContext.get()
    assert context is not None
    with TrainValidWriter(context.partitionId(), resolve_scratch_folder(folder), packing=packing) as writer:
        for batch in batches:
            for part, valid, rows, note in zip(*batch.columns, strict=True):
                assert part.as_py() == writer.part, (part, writer.part)
                buffer = rows.as_buffer()
                block = None if buffer is None else deserialize_rows(buffer)
                writer.add(ShardWriterMessage(writer.part, valid.as_py(), block, note.as_py()))
        handle = writer.close()
    exclude_modules_from_gc()
    yield shard_handle_to_arrow(handle)


def resolve_scratch_folder(folder: str) -> str:
    """Return the path of `folder` in this executor's scratch space, which Spark clears when the executor exits."""
    spark_dirs = os.environ.get("SPARK_LOCAL_DIRS", "")
    return os.path.join(spark_dirs.split(",")[0] or tempfile.gettempdir(), folder)


def _delete_shards(persisted_handles: CachedShardLocations, folder: str, handles: tuple[ShardHandle, ...] = ()) -> None:
    """Delete the shard files on all executors. Failures are only logged, since Spark cleans up later anyway."""
    directories = {directory for handle in handles for directory in _list_shard_directories(handle)}
    try:
        try:
            if directories and all(map(os.path.isdir, directories)):  # executors on this machine
                _remove_directories(directories)
            else:
                persisted_handles.foreach(partial(_remove_local_shards, folder))
        finally:
            persisted_handles.unpersist()
    except Exception as e:
        log.warning(
            "could not delete the shard folders %s; they remain until their executors end: %s",
            folder,
            summarize_error(e),
        )


def _remove_local_shards(folder: str, handle: ShardHandle) -> None:
    _remove_directories({resolve_scratch_folder(folder), *_list_shard_directories(handle)})


def _list_shard_directories(handle: ShardHandle) -> set[str]:
    return {os.path.dirname(piece.path) for piece in (handle.train, handle.valid) if piece.path}


def _remove_directories(directories: Iterable[str]) -> None:
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)
