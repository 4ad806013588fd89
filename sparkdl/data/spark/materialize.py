"""Spooling with Spark: a DataFrame into one shard a worker, on the executors' disks, in one pass over the data.

Two stages with one shuffle between them. The first runs where the input lies: it checks rows, packs them into blocks
of a few MiB and says which shard owns each block. The second writes each shard's blocks to local scratch and yields
one small handle. The handles are persisted; later jobs run over them, and their lineage makes a lost shard anew.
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

import pyarrow as pa
from pyspark import TaskContext
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame
from pyspark.sql.types import StructField, StructType

from sparkdl.data.info import DataInfo
from sparkdl.data.labels import LabelMap
from sparkdl.data.schema import Packing, aligned, check_columns, resolve
from sparkdl.data.shards.pack import FLUSH_BYTES, PackedRows, pack_batches
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import Handle
from sparkdl.data.shards.wire import from_wire, to_wire
from sparkdl.data.shards.writer import PartWriter
from sparkdl.data.spark.columns import TableReader, read_by_spark, repartition_by_id
from sparkdl.data.spark.errors import SPARK_ERRORS, readable, spooling_error
from sparkdl.data.spark.files import get_choices
from sparkdl.data.spark.handles import HANDLES, KeptHandles, freeze_modules, handle_row, persisted
from sparkdl.data.spark.parquet_scan import is_not_plain, read_by_tasks
from sparkdl.data.spark.session import use_own_python
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.finalize import conclude
from sparkdl.data.tabular.encoder import Preparation, match_model
from sparkdl.errors import DataError, TrainingError
from sparkdl.versions import to_arrow_schema

__all__ = ["SparkShards", "freeze_modules", "packing_of", "readable", "scratch_folder", "spool"]

log = logging.getLogger(__name__)

BLOCKS = "part int, valid boolean, rows binary, note string"


class SparkShards:
    """The shards of a fit on the executors' disks; leaving the context deletes them.

    kept: the handles as Spark keeps them. handles: the same on the driver, in order.
    """

    def __init__(
        self,
        kept: KeptHandles,
        handles: tuple[Handle, ...],
        info: DataInfo,
        folder: str,
        over: Callable[[Placement, LabelMap | None, Preparation], SparkShards],
    ) -> None:
        self.kept, self.handles, self.info = kept, handles, info
        self._folder, self._over = folder, over

    def delete(self) -> None:
        """Remove the files, by a job that goes where they are unless the driver sees them, and forget the handles."""
        _clean(self.kept, self._folder, self.handles)

    def rebuild(self) -> None:
        """Write every shard anew, from the shuffle or the source, where a task has not found one where it ran.

        Errors: as `complete`.
        """
        self.kept.renew()
        self.complete()

    def complete(self) -> None:
        """Write the shards that were lost with their executors anew; returns once all are there.

        Errors: TrainingError where the rows are no longer the same.
        """
        handles = self.kept.collect()
        for old, new in zip(self.handles, handles, strict=True):
            # Sizes of files may differ: they depend on the order in which blocks arrive.
            if any((a.rows, a.checksum) != (b.rows, b.checksum) for a, b in zip(old[1:3], new[1:3], strict=True)):
                raise TrainingError(
                    f"shard {old.part} was lost, and its source has changed since: {old.train.rows:,} training and "
                    f"{old.valid.rows:,} validation rows then, {new.train.rows:,} and {new.valid.rows:,}, or others, "
                    "now. Start again, on data that stay as they are."
                )
        self.handles = handles

    def over(self, placement: Placement) -> SparkShards:
        """The same rows, read again, as shards for other ranks; labels and scaling stay as they are."""
        return self._over(placement, self.info.labels, self.info.preprocess)

    def __enter__(self) -> SparkShards:
        return self

    def __exit__(self, *_: object) -> None:
        self.delete()


def spool(
    df: DataFrame,
    spec: DataSpec,
    shards: int | Placement,
    *,
    valid_df: DataFrame | None = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
) -> SparkShards:
    """Write the rows of df as shards, one for each rank, into the executors' scratch space.

    shards: how many; or which rank reads which part, where some read none. valid_df: validation rows, where
    `spec` does not split them off. labels, preprocess: of a model to be evaluated or trained further; otherwise they
    are learnt.

    Errors: DataError for data that cannot be used or read, TrainingError where Spark fails; no shard is left behind.
    """
    parts = shards if isinstance(shards, int) else len(shards.parts)
    spec.check_spool(parts, valid_df is not None)
    placement = Placement.of(shards) if isinstance(shards, int) else shards
    began, folder = time.monotonic(), f"sparkdl-{uuid.uuid4().hex}"
    kept: KeptHandles | None = None
    use_own_python(df.sparkSession)
    try:
        packing = match_model(packing_of(df, spec), preprocess)
        tables = [(df, packing, None if valid_df is None else False)]
        if valid_df is not None:
            tables.append(
                (valid_df, aligned(match_model(packing_of(valid_df, packing.further), preprocess), packing), True)
            )
        try:
            kept = persisted(_written(tables, placement, folder, scan=True))
            handles = kept.collect()
        except SPARK_ERRORS as e:
            if not is_not_plain(e):
                raise
            kept = persisted(_written(tables, placement, folder, scan=False))
            handles = kept.collect()
        info = conclude(handles, packing, labels, preprocess, placement)
    except BaseException as e:
        if kept is not None:  # else nothing has been written
            _clean(kept, folder)
        if isinstance(e, SPARK_ERRORS):
            raise spooling_error(e) from e
        raise
    if (choices := get_choices(df)) is not None:
        info = replace(info, csv=choices.options, detected=choices.detected)
    megabytes = sum(piece.bytes for h in handles for piece in (h.train, h.valid)) / 1e6
    rows = f"{info.train_rows:,} training and {info.valid_rows:,} validation rows"
    log.info("wrote %s to %d shards (%.1f MB) in %.1f s", rows, parts, megabytes, time.monotonic() - began)

    def over(ranks: Placement, labels: LabelMap | None, preprocess: Preparation) -> SparkShards:
        return spool(df, spec, ranks, valid_df=valid_df, labels=labels, preprocess=preprocess)

    return SparkShards(kept, handles, info, folder, over)


def packing_of(df: DataFrame, spec: DataSpec) -> Packing:
    """The spec resolved against a DataFrame's schema; runs no job."""
    check_columns(spec.read_columns, df.columns)
    zone = str(df.sparkSession.conf.get("spark.sql.session.timeZone"))
    return resolve(spec, pa.schema([_arrow_field(df.schema[name], zone) for name in spec.read_columns]))


def _arrow_field(field: StructField, zone: str) -> pa.Field:
    try:
        found = to_arrow_schema(StructType([field])).field(0)
    except PySparkException:
        raise DataError(
            f"column {field.name!r} has type {field.dataType.simpleString()}, which Spark does not hand to Python. "
            "Cast it to a number or a string."
        ) from None
    if pa.types.is_timestamp(found.type) and found.type.tz is not None:  # as tasks get it
        return found.with_type(pa.timestamp("us", zone))
    return found


def _written(
    tables: Sequence[tuple[DataFrame, Packing, bool | None]], placement: Placement, folder: str, scan: bool
) -> DataFrame:
    """The handles of the shards of tables, each with its packing and the split of its rows.

    scan: whether tasks may read files themselves.
    """
    packed = []
    for df, packing, valid in tables:
        names = packing.spec.read_columns
        given, read = (scan and read_by_tasks(df, names)) or read_by_spark(df, names)
        packed.append(given.mapInArrow(partial(_pack_task, packing, read, placement, valid), BLOCKS))
    blocks = repartition_by_id(reduce(DataFrame.unionAll, packed), len(placement.parts), "part")
    return blocks.mapInArrow(partial(_write_task, folder, tables[0][1]), HANDLES)


def _pack_task(
    packing: Packing, read: TableReader, placement: Placement, valid: bool | None, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """First stage: rows -> blocks, several of which travel together where there are many shards."""
    context = TaskContext.get()
    assert context is not None
    held: list[PackedRows] = []
    size = 0
    for block in pack_batches(read(batches), packing, placement, context.partitionId(), valid):
        held.append(block)
        size += 0 if block.rows is None else block.rows.nbytes
        if size >= FLUSH_BYTES or block.note is not None:
            yield _blocks_batch(held)
            held, size = [], 0
    freeze_modules()


def _blocks_batch(blocks: list[PackedRows]) -> pa.RecordBatch:
    part, valid, rows, note = zip(*blocks, strict=True)
    return pa.RecordBatch.from_arrays(
        [
            pa.array(part, pa.int32()),
            pa.array(valid, pa.bool_()),
            pa.array([None if r is None else to_wire(r) for r in rows], pa.binary()),
            pa.array(note, pa.string()),
        ],
        ["part", "valid", "rows", "note"],
    )


def _write_task(folder: str, packing: Packing, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Second stage: the blocks of one shard -> its files and handle."""
    context = TaskContext.get()
    assert context is not None
    with PartWriter(context.partitionId(), scratch_folder(folder), packing=packing) as writer:
        for batch in batches:
            for part, valid, rows, note in zip(*batch.columns, strict=True):
                assert part.as_py() == writer.part, (part, writer.part)
                buffer = rows.as_buffer()
                block = None if buffer is None else from_wire(buffer)
                writer.add(PackedRows(writer.part, valid.as_py(), block, note.as_py()))
        handle = writer.close()
    freeze_modules()
    yield handle_row(handle)


def scratch_folder(folder: str) -> str:
    """This executor's place for the fit's files: the scratch space that Spark itself clears when the executor ends."""
    spark_dirs = os.environ.get("SPARK_LOCAL_DIRS", "")
    return os.path.join(spark_dirs.split(",")[0] or tempfile.gettempdir(), folder)


def _clean(kept: KeptHandles, folder: str, handles: tuple[Handle, ...] = ()) -> None:
    """Remove the fit's files wherever its tasks ran; a failure is logged, for Spark's own clearing up comes later."""
    places = {place for handle in handles for place in _places(handle)}
    try:
        try:
            if places and all(map(os.path.isdir, places)):  # executors on this machine
                _remove(places)
            else:
                kept.foreach(partial(_remove_here, folder))
        finally:
            kept.forget()
    except Exception as e:
        log.warning("shards in folders %s remain until their executors end: %s", folder, readable(e))


def _remove_here(folder: str, handle: Handle) -> None:
    _remove({scratch_folder(folder), *_places(handle)})


def _places(handle: Handle) -> set[str]:
    return {os.path.dirname(piece.path) for piece in (handle.train, handle.valid) if piece.path}


def _remove(places: Iterable[str]) -> None:
    for place in places:
        shutil.rmtree(place, ignore_errors=True)
