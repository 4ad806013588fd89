"""Materialization of Arrow batches as shards on local disk. Spark writes the same shards from the same data."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain

import pyarrow as pa

from sparkdl._base.security import get_security
from sparkdl.columns.encoder import Preparation, match_training_types
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data.corrections import Corrections
from sparkdl.data.info import DataInfo
from sparkdl.data.schema import RowStorageSpec, match_training_storage_types, resolve_column_storage
from sparkdl.data.shards.pack import ShardWriterMessage, encode_rows_and_group_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.regroup import read_shard_blocks, regroup_blocks
from sparkdl.data.shards.shard import ShardHandle, drop_statistics
from sparkdl.data.shards.writer import BATCH_BYTES, TrainValidWriter
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.finalize import NO_ROWS, build_data_info, update_shard_counts
from sparkdl.errors import DataError
from sparkdl.storage.encryption import generate_key


class LocalShards(AbstractContextManager["LocalShards"]):
    """Training shards on local disk. As a context manager, it deletes them on exit.

    Attributes:
        handles: File locations and statistics of each shard, in rank order.
        info: Description of the data.
        reshard: Function that copies the rows into new shards, for another assignment of rows to ranks.
    """

    reshard: Callable[[Placement], LocalShards]

    def __init__(self, handles: tuple[ShardHandle, ...], info: DataInfo, folder: str) -> None:
        self.handles, self.info = handles, info
        self._folder = folder

    def delete(self) -> None:
        """Delete the shard files."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def __exit__(self, *_: object) -> None:
        self.delete()


def write_local_shards(
    batches: Iterable[pa.RecordBatch],
    spec: DataSpec,
    shards: int | Placement,
    folder: str | os.PathLike[str],
    *,
    valid: Iterable[pa.RecordBatch] | None = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
    value_counts: Mapping[str, pa.Table] | None = None,
    _corrections: Corrections | None = None,
) -> LocalShards:
    """Stream batches into one shard per rank, in bounded memory. On failure, no file is left.

    Args:
        batches: Training data.
        spec: Names the feature, label and weight columns and their preprocessing.
        shards: Number of shards, or a `Placement` that says which ranks read data.
        folder: Parent of the new shard folder.
        valid: Separate validation data.
        labels: Classes of an existing model. By default they are learned from the data.
        preprocess: Preprocessing of an existing model. By default it is fitted to the data.
        value_counts: Tables of (value, count) by column, from which to build the vocabularies instead of the rows.

    Returns:
        The shards and the description of their data.

    Raises:
        DataError: If the data is empty or invalid.
    """
    parts = shards if isinstance(shards, int) else len(shards.parts)
    spec.check_for_training(parts, valid is not None)
    placement = Placement.from_rank_count(shards) if isinstance(shards, int) else shards
    with _create_shard_folder(folder) as directory:
        packing, blocks = _convert_batches_to_shard_format(
            batches, spec, placement, None if valid is None else False, preprocess, corrections=_corrections
        )
        if valid is not None:
            _, more = _convert_batches_to_shard_format(valid, spec, placement, True, preprocess, packing, _corrections)
            blocks = chain(blocks, more)
        handles = _write_blocks(blocks, parts, directory, packing)
        can_reread = _corrections is not None
        info = build_data_info(
            handles, packing, labels, preprocess, placement, value_counts=value_counts, _can_reread=can_reread
        )
        return _create_shards(handles, info, directory)


def _regroup(shards: LocalShards, folder: str, placement: Placement) -> LocalShards:
    with _create_shard_folder(folder) as directory:
        blocks = regroup_blocks(read_shard_blocks(shards.handles), placement)
        handles = _write_blocks(blocks, len(placement.parts), directory)
        info = update_shard_counts(shards.info, handles, placement, previous=shards.handles)
        return _create_shards(handles, info, directory)


def _create_shards(handles: Iterable[ShardHandle], info: DataInfo, directory: str) -> LocalShards:
    shards = LocalShards(drop_statistics(handles), info, directory)
    shards.reshard = partial(_regroup, shards, os.path.dirname(directory))
    return shards


@contextmanager
def _create_shard_folder(parent: str | os.PathLike[str]) -> Iterator[str]:
    """Yield the path for a new folder in `parent`, and delete the folder if the `with` block fails."""
    directory = os.path.join(parent, f"sparkdl-{uuid.uuid4().hex}")
    try:
        yield directory
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise


def _write_blocks(
    blocks: Iterable[ShardWriterMessage], parts: int, directory: str, packing: RowStorageSpec | None = None
) -> tuple[ShardHandle, ...]:
    key = generate_key() if get_security().encrypts_disks else ""
    with ExitStack() as stack:
        writers = [
            stack.enter_context(TrainValidWriter(part, directory, max(BATCH_BYTES // parts, 1 << 20), packing, key=key))
            for part in range(parts)
        ]
        for block in blocks:
            writers[block.part].add(block)
        return tuple(writer.close() for writer in writers)


def _convert_batches_to_shard_format(
    batches: Iterable[pa.RecordBatch],
    spec: DataSpec,
    placement: Placement,
    is_validation: bool | None,
    preprocess: Preparation | None,
    training_packing: RowStorageSpec | None = None,
    corrections: Corrections | None = None,
) -> tuple[RowStorageSpec, Iterator[ShardWriterMessage]]:
    stream = iter(batches)
    first = next(stream, None)
    if first is None:
        raise DataError(NO_ROWS)
    spec = spec if training_packing is None else training_packing.validation_spec
    packing = match_training_types(resolve_column_storage(spec, first.schema), preprocess)
    packing = packing if training_packing is None else match_training_storage_types(packing, training_packing)
    packing = replace(packing, _corrections=corrections or Corrections())
    rows = chain([first], stream)
    return packing, encode_rows_and_group_by_shard(rows, packing, placement, int(bool(is_validation)), is_validation)
