"""Spooling without Spark: Arrow batches of this process into the same shards that Spark would make of the same data."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain

import pyarrow as pa

from sparkdl.data.info import DataInfo
from sparkdl.data.labels import LabelMap
from sparkdl.data.schema import Packing, aligned, resolve
from sparkdl.data.shards.pack import PackedRows, pack_batches
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import Handle
from sparkdl.data.shards.writer import BATCH_BYTES, PartWriter
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.finalize import conclude
from sparkdl.data.tabular.encoder import Preparation, match_model
from sparkdl.errors import DataError

__all__ = ["LocalShards", "spool_local"]


class LocalShards:
    """The shards of a fit on this machine's disk; leaving the context deletes them.

    over: the same rows, read again, as shards for other ranks. It is set by who can read them again.
    """

    over: Callable[[Placement], LocalShards]

    def __init__(self, handles: tuple[Handle, ...], info: DataInfo, folder: str) -> None:
        self.handles, self.info = handles, info
        self._folder = folder

    def delete(self) -> None:
        """Remove the files."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def __enter__(self) -> LocalShards:
        return self

    def __exit__(self, *_: object) -> None:
        self.delete()


def spool_local(
    batches: Iterable[pa.RecordBatch],
    spec: DataSpec,
    shards: int | Placement,
    folder: str | os.PathLike[str],
    *,
    valid: Iterable[pa.RecordBatch] | None = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
) -> LocalShards:
    """Stream batches into shards, one for each rank, in a new folder under `folder`.

    shards: how many; or which rank reads which part, where some read none. valid: validation rows, where
    `spec` does not split them off. labels, preprocess: of a model to be evaluated or trained further; otherwise they
    are learnt. Memory: one batch and, over all shards, a few BATCH_BYTES.

    Errors: DataError for data that cannot be used; nothing is left behind.
    """
    parts = shards if isinstance(shards, int) else len(shards.parts)
    spec.check_spool(parts, valid is not None)
    placement = Placement.of(shards) if isinstance(shards, int) else shards
    place = os.path.join(folder, f"sparkdl-{uuid.uuid4().hex}")
    try:
        with ExitStack() as stack:
            packing, blocks = _pack(batches, spec, placement, None if valid is None else False, preprocess)
            writers = [
                stack.enter_context(PartWriter(part, place, max(BATCH_BYTES // parts, 1 << 20), packing))
                for part in range(parts)
            ]
            if valid is not None:
                blocks = chain(blocks, _pack(valid, spec, placement, True, preprocess, packing)[1])
            for block in blocks:
                writers[block.part].add(block)
            handles = tuple(writer.close() for writer in writers)
        return LocalShards(handles, conclude(handles, packing, labels, preprocess, placement), place)
    except BaseException:
        shutil.rmtree(place, ignore_errors=True)
        raise


def _pack(
    batches: Iterable[pa.RecordBatch],
    spec: DataSpec,
    placement: Placement,
    valid: bool | None,
    preprocess: Preparation | None,
    like: Packing | None = None,
) -> tuple[Packing, Iterator[PackedRows]]:
    stream = iter(batches)
    first = next(stream, None)
    if first is None:
        raise DataError("the data have no rows. Check the path, the filter and the dates.")
    packing = match_model(resolve(spec if like is None else like.further, first.schema), preprocess)
    packing = packing if like is None else aligned(packing, like)
    return packing, pack_batches(chain([first], stream), packing, placement, int(bool(valid)), valid)
