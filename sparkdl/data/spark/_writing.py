"""The Spark jobs that write shard files: from a DataFrame, or from the rows of existing shards.

Both jobs shuffle blocks of stored rows to their shards. Classic Spark keeps the shuffle files of the first job, and
recomputes lost ones, so regrouping reads those and does not depend on the old shard files. Spark Connect cannot reuse a
shuffle, so it copies the shard files, and goes back to the source if one is lost.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl._base.counting import COUNTER
from sparkdl.compiled.background import compile_in_background, has_compiled_kernels
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.pack import FLUSH_BYTES, ShardWriterMessage, encode_rows_and_group_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.regroup import read_shard_blocks, regroup_blocks
from sparkdl.data.shards.wire import deserialize_rows, serialize_rows
from sparkdl.data.shards.writer import TrainValidWriter
from sparkdl.data.spark._disks import claim_scratch_folder
from sparkdl.data.spark.handles import (
    HANDLES,
    CachedShardLocations,
    ShardLocationDataFrame,
    ShardLocationRdd,
    exclude_modules_from_gc,
    iter_handle_rows,
    persist_shard_locations,
    shard_handles_from_arrow,
)
from sparkdl.data.spark.parallelism import distribute_rows, distribute_scan
from sparkdl.data.spark.shuffle import repartition_batches, shuffle_batches, shuffle_frames
from sparkdl.data.spark.statistics import split_into_pieces
from sparkdl.errors import TrainingError
from sparkdl.read.spark.columns import TableReader
from sparkdl.read.spark.input_plan import InputPlan
from sparkdl.read.spark.known_plans import classify_query
from sparkdl.read.spark.parquet_scan import ParquetRowRanges, PyArrowParquetScan, try_build_pyarrow_scan
from sparkdl.spark.errors import SPARK_ERRORS, find_cancellation
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import get_partition_index

if TYPE_CHECKING:
    from pyspark import RDD

BLOCKS = "part int, valid boolean, rows binary, note string"


class InputTable(NamedTuple):
    """Training or validation data. `is_validation` is None if the spec splits the rows."""

    df: DataFrame
    packing: RowStorageSpec
    is_validation: bool | None


@dataclass(frozen=True)
class ShardJobs:
    """Builds the jobs that write the shards of one data set.

    Attributes:
        tables: The training data, and any separate validation data.
        packings: A reference whose `value` lists the storage settings of `tables`, for tasks to read.
        key: The key that encrypts the shard files, or "".
        is_spread: Whether the copies of a row have been spread over the blocks' partitions. They were divided between
            training and validation before that.
        checksums: The sum of the row hashes in each partition of the blocks, once shards have been written from them.
    """

    tables: Sequence[InputTable]
    packings: Any
    key: str = field(default="", repr=False)
    is_spread: bool = False
    checksums: Sequence[int] = ()

    def is_deterministic(self) -> bool:
        """Return whether every attempt to read the tables is known to give the same rows."""
        plans = (InputPlan(table.df, table.packing.spec.required_columns) for table in self.tables)
        return all(classify_query(plan) in ("scan", "bag") for plan in plans)

    def shuffle_source(self, placement: Placement, allow_direct_read: bool) -> DataFrame | RDD[pa.RecordBatch]:
        """Convert the source rows to blocks, with one partition per shard.

        If `allow_direct_read` is true, tasks may read Parquet files with PyArrow, bypassing the JVM.
        """
        spark = self.tables[0].df.sparkSession
        scans = [_plan_direct_read(table) if allow_direct_read else None for table in self.tables]
        if all(scans):
            sources = [
                partial(self._bind_encoder(i, scan.read, placement), [pa.record_batch({"id": [partition]})])
                for i, scan in enumerate(scans)
                if scan
                for partition in range(len(scan.partitions))
            ]
            return shuffle_batches(spark.sparkContext, sources, len(placement.parts), "part")
        packed = []
        for i, (table, scan) in enumerate(zip(self.tables, scans, strict=True)):
            if scan:
                source = spark.range(0, len(scan.partitions), 1, len(scan.partitions))
                read: TableReader = scan.read
            else:
                source, read = distribute_rows(table.df, table.packing.spec)
            packed.append((source, self._bind_encoder(i, read, placement)))
        if not is_connect_session(spark):
            return shuffle_frames(packed, len(placement.parts), "part")
        blocks = reduce(DataFrame.unionAll, (source.mapInArrow(encode, BLOCKS) for source, encode in packed))
        return blocks.repartitionById(len(placement.parts), "part")

    def shuffle_blocks(
        self, blocks: DataFrame | RDD[pa.RecordBatch], placement: Placement
    ) -> DataFrame | RDD[pa.RecordBatch]:
        """Shuffle the blocks of an earlier shuffle again, into one partition per shard of `placement`."""
        packings = None if self.is_spread else self.packings
        regroup = partial(_regroup_shuffled_blocks, placement, packings, self.checksums)
        if isinstance(blocks, DataFrame):
            return blocks.mapInArrow(regroup, BLOCKS).repartitionById(len(placement.parts), "part")
        return repartition_batches(blocks.mapPartitions(regroup), len(placement.parts), "part")

    def plan_writing(self, blocks: DataFrame | RDD[pa.RecordBatch], shards: int, folder: str) -> CachedShardLocations:
        """Build the job that writes each partition of `blocks` as a shard in the executors' scratch `folder`."""
        write = partial(_write_shard, folder, None if self.is_spread else self.packings, self.key)
        if isinstance(blocks, DataFrame):
            return persist_shard_locations(blocks.mapInArrow(write, HANDLES), shards=shards)
        return ShardLocationRdd(blocks.mapPartitions(write).mapPartitions(shard_handles_from_arrow))

    def plan_regrouping(
        self, blocks: DataFrame | RDD[pa.RecordBatch], old: CachedShardLocations, placement: Placement, folder: str
    ) -> CachedShardLocations:
        """Build the job that writes the rows of the shards `old` as new shards. `blocks` is from `shuffle_source`."""
        parts = len(placement.parts)
        if self.is_spread or not isinstance(old, ShardLocationDataFrame):
            return self.plan_writing(self.shuffle_blocks(blocks, placement), parts, folder)
        new = self.plan_writing(self.shuffle_source(placement, allow_direct_read=False), parts, folder)
        assert isinstance(new, ShardLocationDataFrame)
        try:
            copied = old.frame.mapInArrow(partial(_regroup_shard_files, placement), BLOCKS)
            write = partial(_write_shard, folder, self.packings, self.key)
            new.write_from(copied.repartitionById(parts, "part").mapInArrow(write, HANDLES))
        except SPARK_ERRORS as error:  # `new` then reads the source, which also reports any lasting failure
            if find_cancellation(error) is not None:
                raise
        return new

    def _bind_encoder(
        self, table: int, read: TableReader, placement: Placement
    ) -> Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
        if (counter := COUNTER.get()) is not None:
            read = partial(_read_and_count, read, counter.tally)
        df, _, is_validation = self.tables[table]
        gets_kernels = not is_connect_session(df.sparkSession) and has_compiled_kernels()  # with the fit's broadcast
        return partial(_encode_partition, self.packings, table, read, placement, is_validation, gets_kernels)


def _plan_direct_read(table: InputTable) -> PyArrowParquetScan | ParquetRowRanges | None:
    scan = try_build_pyarrow_scan(table.df, table.packing.spec.required_columns)
    return None if scan is None else distribute_scan(table.df, table.packing.spec, scan)


def _read_and_count(read: TableReader, tally: Any, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for batch in read(batches):
        yield batch
        tally.add(batch.num_rows)


def _encode_partition(
    packings: Any,
    table: int,
    read: TableReader,
    placement: Placement,
    is_validation: bool | None,
    gets_kernels: bool,
    batches: Iterable[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    """Convert a partition's rows to the storage format and group them by shard, before the shuffle."""
    if not gets_kernels:
        compile_in_background()
    rows = read(iter(batches))
    return _serialize_blocks(
        encode_rows_and_group_by_shard(rows, packings.value[table], placement, get_partition_index(), is_validation)
    )


def _regroup_shuffled_blocks(
    placement: Placement, packings: Any, checksums: Sequence[int], batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    blocks = _deserialize_blocks(batches)
    if placement.spreads_copies:  # the driver cannot compare the new hashes with the old ones
        blocks = _verify_checksum(blocks, checksums[get_partition_index()])
    return _serialize_blocks(regroup_blocks(blocks, placement, packings and packings.value[0]))


def _verify_checksum(blocks: Iterable[ShardWriterMessage], expected: int) -> Iterator[ShardWriterMessage]:
    """Yield the blocks, and raise TrainingError unless their row hashes add up to `expected`."""
    checksum = 0
    for block in blocks:
        checksum += 0 if block.rows is None else int(block.rows.column("h").to_numpy().sum())
        yield block
    if (checksum - expected) % 2**64:
        raise TrainingError("The source data has changed since the fit began. Train on a fixed snapshot of the data.")


def _regroup_shard_files(placement: Placement, handles: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return _serialize_blocks(regroup_blocks(read_shard_blocks(shard_handles_from_arrow(handles)), placement))


def _write_shard(folder: str, packings: Any, key: str, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Write one shard's rows to the executor's disk, and yield rows with the file paths and statistics."""
    part = get_partition_index()
    packing = packings and packings.value[0]
    with TrainValidWriter(part, claim_scratch_folder(folder, part), packing=packing, key=key) as writer:
        for block in _join_notes(_deserialize_blocks(batches)):
            assert block.part == writer.part, (block.part, writer.part)
            writer.add(block)
        handle = writer.close()
    exclude_modules_from_gc()
    yield from iter_handle_rows(handle)


def _serialize_blocks(blocks: Iterable[ShardWriterMessage]) -> Iterator[pa.RecordBatch]:
    """Convert blocks to batches of about FLUSH_BYTES, with one row per block or piece of a note."""
    pending: list[ShardWriterMessage] = []
    size = 0
    for block in _split_notes(blocks):
        pending.append(block)
        size += len(block.note or "") if block.rows is None else block.rows.nbytes
        if size >= FLUSH_BYTES:
            yield _blocks_to_arrow(pending)
            pending.clear()
            size = 0
    if pending:
        yield _blocks_to_arrow(pending)
    exclude_modules_from_gc()


def _split_notes(blocks: Iterable[ShardWriterMessage]) -> Iterator[ShardWriterMessage]:
    """Replace each note by pieces. Each starts with the note's key, its own number and the number of pieces."""
    for block in blocks:
        if not block.note:
            yield block
            continue
        # Unique, and equal in every attempt, because Spark compares the outputs of a task's attempts.
        key = f"{get_partition_index()}-{hashlib.sha256(block.note.encode()).hexdigest()}"
        pieces = split_into_pieces(block.note)
        for number, piece in enumerate(pieces):
            yield block._replace(note=f"{key} {number} {len(pieces)} {piece}")


def _join_notes(blocks: Iterable[ShardWriterMessage]) -> Iterator[ShardWriterMessage]:
    """Undo `_split_notes`, in whatever order the shuffle delivers the pieces."""
    notes = defaultdict[str, dict[int, str]](dict)
    for block in blocks:
        if not block.note:
            yield block
            continue
        key, number, count, piece = block.note.split(" ", 3)
        notes[key][int(number)] = piece
        if len(notes[key]) == int(count):
            yield block._replace(note="".join(piece for _, piece in sorted(notes.pop(key).items())))


def _blocks_to_arrow(blocks: list[ShardWriterMessage]) -> pa.RecordBatch:
    part, valid, rows, note = zip(*blocks, strict=True)
    serialized = [None if each is None else serialize_rows(each) for each in rows]
    schema = pa.schema({"part": pa.int32(), "valid": pa.bool_(), "rows": pa.binary(), "note": pa.string()})
    return pa.record_batch([part, valid, serialized, note], schema=schema)


def _deserialize_blocks(batches: Iterable[pa.RecordBatch]) -> Iterator[ShardWriterMessage]:
    for batch in batches:
        for part, valid, rows, note in zip(*batch.columns, strict=True):
            buffer = rows.as_buffer()
            block = None if buffer is None else deserialize_rows(buffer)
            yield ShardWriterMessage(part.as_py(), valid.as_py(), block, note.as_py())
