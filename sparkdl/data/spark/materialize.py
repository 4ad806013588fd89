"""Write a DataFrame to the executors' local disks in one pass, as one shard (share of the rows) per worker.

The first Spark stage validates the rows and groups them by destination shard. After a shuffle, the second stage writes
each shard and returns its file paths. Spark caches these paths, so later jobs run next to the files and a lost shard
can be recomputed.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl._base.logs import inform
from sparkdl._base.security import read_security
from sparkdl._base.stopping import shield_from_stop
from sparkdl.columns.encoder import Preparation, match_training_types
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data.corrections import Corrections
from sparkdl.data.info import DataInfo
from sparkdl.data.schema import (
    RowStorageSpec,
    match_training_storage_types,
    require_columns_exactly_once,
    resolve_column_storage,
)
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardHandle, drop_statistics
from sparkdl.data.spark._disks import list_scratch_folders
from sparkdl.data.spark._writing import InputTable, ShardJobs
from sparkdl.data.spark.handles import WRITE_ATTEMPTS, CachedShardLocations
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.finalize import build_data_info, update_shard_counts
from sparkdl.data.stats.receipt import MixedAttemptsError
from sparkdl.errors import TrainingError
from sparkdl.read.spark.columns import to_arrow_field
from sparkdl.read.spark.files import get_saved_reader_settings
from sparkdl.read.spark.parquet_scan import is_direct_read_error
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error, summarize_error
from sparkdl.spark.session import use_driver_python
from sparkdl.storage.encryption import generate_key

if TYPE_CHECKING:
    from pyspark import RDD


log = logging.getLogger(__name__)

Share = Callable[[Any], Any]  # returns a small reference, whose `value` attribute tasks can read


class SparkShards(AbstractContextManager["SparkShards"]):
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
        over: Callable[[SparkShards, Placement], SparkShards],
    ) -> None:
        self.kept, self.handles, self.info = kept, handles, info
        self._folder, self._reshard = folder, over
        self._is_deleted = False

    def delete(self) -> None:
        """Delete the shard files, and unpersist the Spark dataset that records their locations."""
        if not self._is_deleted:
            self._is_deleted = True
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
        """Write the same rows as new shards, for another assignment of rows to workers.

        The source is not parsed or encoded again unless stored rows were lost. The new shards stay valid, and can be
        rebuilt, after these are deleted.

        Args:
            placement: The new assignment of rows to ranks.

        Returns:
            The new shards, which the caller must delete.

        Raises:
            TrainingError: If lost rows were read again and the source has changed.
        """
        return self._reshard(self, placement)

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
    value_counts: Mapping[str, pa.Table] | None = None,
    _corrections: Corrections | None = None,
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
        value_counts: Tables of (value, count) by column, from which to build the vocabularies instead of the rows.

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
    use_driver_python(df.sparkSession)
    try:
        packing = match_training_types(resolve_dataframe_storage(df, spec), preprocess)
        packing = replace(packing, _corrections=_corrections or Corrections())
        tables = [InputTable(df, packing, None if valid_df is None else False)]
        if valid_df is not None:
            valid_packing = resolve_dataframe_storage(valid_df, packing.validation_spec)
            valid_packing = match_training_storage_types(match_training_types(valid_packing, preprocess), packing)
            tables.append(InputTable(valid_df, replace(valid_packing, _corrections=packing._corrections), True))
        packings = [table.packing for table in tables]
        key = generate_key() if read_security(df.sparkSession).encrypts_disks else ""
        jobs = ShardJobs(tables, SimpleNamespace(value=packings) if share is None else share(packings), key)
        describe = partial(
            build_data_info,
            packing=packing,
            labels=labels,
            preprocess=preprocess,
            placement=placement,
            value_counts=value_counts,
            _can_reread=_corrections is not None,
            _is_deterministic=jobs.is_deterministic,
        )
        blocks, kept, handles, info = _write_with_retries(jobs, placement, folder, describe)
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e
    if (choices := get_saved_reader_settings(df)) is not None:
        info = replace(info, csv=choices.options, detected=choices.detected or info.detected)
    megabytes = sum(piece.bytes for h in handles for piece in (h.train, h.valid)) / 1e6
    rows = f"{info.train_rows:,} training and {info.valid_rows:,} validation rows"
    log.info("wrote %s to %d shards (%.1f MB) in %.1f s", rows, parts, megabytes, time.monotonic() - started)
    jobs = replace(jobs, checksums=_list_checksums(handles))
    return SparkShards(kept, drop_statistics(handles), info, folder, partial(_regroup, jobs, blocks))


def _write_with_retries(
    jobs: ShardJobs, placement: Placement, folder: str, describe: Callable[[tuple[ShardHandle, ...]], DataInfo]
) -> tuple[DataFrame | RDD[pa.RecordBatch], CachedShardLocations, tuple[ShardHandle, ...], DataInfo]:
    """Write the shards. Return the shuffled blocks, the cached locations, the handles and `describe(handles)`.

    The job is repeated if PyArrow cannot read the files directly, or if a retried Spark task gave different rows.
    """
    allow_direct_read = True
    attempts = 1
    while True:
        kept = None
        try:
            blocks = jobs.shuffle_source(placement, allow_direct_read)
            kept = jobs.plan_writing(blocks, len(placement.parts), folder)
            handles = kept.write()
            return blocks, kept, handles, describe(handles)
        except BaseException as e:
            if allow_direct_read and isinstance(e, SPARK_ERRORS) and is_direct_read_error(e):
                allow_direct_read = False
                continue
            if kept is not None:  # else nothing has been written
                _delete_shards(kept, folder)
            if not isinstance(e, MixedAttemptsError) or attempts == WRITE_ATTEMPTS:
                raise
            attempts += 1
            inform(log, "Spark has read lost rows again, with another result; writing all shards again")


def resolve_dataframe_storage(df: DataFrame, spec: DataSpec) -> RowStorageSpec:
    """Validate a DataSpec against a DataFrame's schema, and choose how the features and label are stored.

    No Spark job is run.
    """
    require_columns_exactly_once(spec.required_columns, df.columns)
    zone = str(df.sparkSession.conf.get("spark.sql.session.timeZone"))
    schema = pa.schema([to_arrow_field(df.schema[name], zone) for name in spec.required_columns])
    return resolve_column_storage(spec, schema)


def _regroup(
    jobs: ShardJobs, blocks: DataFrame | RDD[pa.RecordBatch], shards: SparkShards, placement: Placement
) -> SparkShards:
    """Write the rows of `shards` as new shards. `blocks` is the shuffled source from which the first were written."""
    started = time.monotonic()
    folder = f"sparkdl-{uuid.uuid4().hex}"
    if placement.spreads_copies:  # any later regrouping starts from the new hashes
        blocks = jobs.shuffle_blocks(blocks, placement)
        jobs = replace(jobs, is_spread=True)
        kept = jobs.plan_writing(blocks, len(placement.parts), folder)
    else:
        kept = jobs.plan_regrouping(blocks, shards.kept, placement, folder)
    try:
        handles = kept.collect()
        info = update_shard_counts(shards.info, handles, placement, previous=shards.handles)
    except BaseException:
        _delete_shards(kept, folder)
        raise
    log.info("regrouped %d shards into %d in %.1f s", len(shards.handles), len(handles), time.monotonic() - started)
    if placement.spreads_copies:
        jobs = replace(jobs, checksums=_list_checksums(handles))
    return SparkShards(kept, handles, info, folder, partial(_regroup, jobs, blocks))


def _list_checksums(handles: Iterable[ShardHandle]) -> list[int]:
    return [handle.train.checksum + handle.valid.checksum for handle in handles]


def _delete_shards(persisted_handles: CachedShardLocations, folder: str, handles: tuple[ShardHandle, ...] = ()) -> None:
    """Delete the shard files on all executors. Failures are only logged, since Spark cleans up later anyway."""
    directories = {directory for handle in handles for directory in _list_shard_directories(handle)}
    try:
        try:
            if directories and all(map(os.path.isdir, directories)):  # executors on this machine
                _remove_directories(directories)
            else:
                with shield_from_stop():
                    persisted_handles.foreach(partial(_remove_local_shards, folder))
        finally:
            persisted_handles.unpersist()
    except Exception as e:
        reason = summarize_error(e)
        inform(log, "could not delete the shard folders %s; they remain until their executors end: %s", folder, reason)


def _remove_local_shards(folder: str, handle: ShardHandle) -> None:
    _remove_directories({*list_scratch_folders(folder), *_list_shard_directories(handle)})


def _list_shard_directories(handle: ShardHandle) -> set[str]:
    return {os.path.dirname(piece.path) for piece in (handle.train, handle.valid) if piece.path}


def _remove_directories(directories: Iterable[str]) -> None:
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)


def resolve_scratch_folder(folder: str) -> str:
    """Return the path of `folder` in this executor's scratch space, which Spark clears when the executor exits."""
    return list_scratch_folders(folder)[0]
