"""Blocks of packed rows into the files of one shard."""

from __future__ import annotations

import errno
import os
import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import numpy as np
import pyarrow as pa

from sparkdl.data.schema import Packing
from sparkdl.data.shards.duplicates import EqualRows
from sparkdl.data.shards.pack import PackedRows, joined
from sparkdl.data.shards.shard import Handle, Piece
from sparkdl.data.stats.dataset import Stats
from sparkdl.errors import TrainingError

__all__ = ["BATCH_BYTES", "PartWriter", "ShardWriter"]

BATCH_BYTES = 16 << 20  # of a record batch: what a writer holds before it writes
ENDS = ("train", "valid")


class ShardWriter:
    """Streams packed rows into one uncompressed Arrow file, in record batches of about BATCH_BYTES.

    The file appears under `path` when it is complete; without rows there is none.
    """

    def __init__(self, path: str, batch_bytes: int = BATCH_BYTES) -> None:
        self._path, self._aside = path, path + ".part"
        self._batch_bytes = batch_bytes
        self._pending: list[pa.RecordBatch] = []
        self._held = self._rows = self._written = self._checksum = 0
        self._schema: pa.Schema | None = None
        self._file: pa.OSFile | None = None
        self._out: pa.RecordBatchFileWriter | None = None

    def write(self, rows: pa.RecordBatch) -> None:
        """Add rows. Those whose shapes differ from the first ones' are left out: the statistics tell of them."""
        self._schema = self._schema or rows.schema
        if rows.schema != self._schema:
            return
        self._pending.append(rows)
        self._held += rows.nbytes
        self._rows += rows.num_rows
        self._checksum += int(rows.column("h").to_numpy().sum(dtype=np.uint64))
        if self._held >= self._batch_bytes:
            with _full_disk(self._path, self._written):
                self._flush()

    def close(self) -> Piece:
        """Complete the file."""
        if not self._rows:
            return Piece("", 0, 0, 0)
        with _full_disk(self._path, self._written):
            self._flush()
            self._shut()
        os.replace(self._aside, self._path)
        return Piece(self._path, self._rows, os.path.getsize(self._path), self._checksum % 2**64)

    def discard(self) -> None:
        """Leave nothing behind."""
        with suppress(OSError):  # what is left to write need not find room
            self._shut()
        for path in (self._aside, self._path):
            if os.path.exists(path):
                os.remove(path)

    def _flush(self) -> None:
        if self._out is None:
            self._file = pa.OSFile(self._aside, "wb")
            self._out = pa.ipc.new_file(self._file, self._schema)
        if self._pending:
            large = min(rows.nbytes for rows in self._pending) >= self._batch_bytes // 4
            for rows in self._pending if large else [joined(self._pending)]:
                self._out.write_batch(rows)
                self._written += rows.nbytes
        self._pending.clear()
        self._held = 0

    def _shut(self) -> None:
        if self._out is not None and self._file is not None:
            out, file, self._out, self._file = self._out, self._file, None, None
            with file:
                out.close()


@contextmanager
def _full_disk(path: str, written: int) -> Iterator[None]:
    """Say of a write that finds no room where that was, and which setting names another place."""
    try:
        yield
    except OSError as e:
        if e.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        folder = os.path.dirname(path)
        setting = "spark.local.dir" if "SPARK_LOCAL_DIRS" in os.environ else "TMPDIR"
        raise TrainingError(
            f"no space is left on host {socket.gethostname()} in {folder}: {written / 1e6:,.0f} MB of a shard were "
            f"written, and there is more to come. Free some, or name a folder on a larger disk in {setting}."
        ) from e


class PartWriter:
    """Writes one shard: training and validation rows apart, and the notes that come with them.

    With the packing of its rows it divides those that are equal between the two (see `EqualRows`).

    A context manager: an exception inside leaves no file behind. Names are never used twice, so that a task that is
    tried again, or runs twice, cannot spoil a file that is being read.
    """

    def __init__(self, part: int, folder: str, batch_bytes: int = BATCH_BYTES, packing: Packing | None = None) -> None:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        name = os.path.join(folder, f"shard-{part:05d}-{uuid.uuid4().hex[:12]}")
        self.part = part
        self._files = {valid: ShardWriter(f"{name}.{end}.arrow", batch_bytes) for valid, end in enumerate(ENDS)}
        self._stats, self._equals = Stats(), None if packing is None else EqualRows(packing)

    def add(self, block: PackedRows) -> None:
        """Take one block."""
        if block.note is not None:
            self._stats.merge(Stats.from_json(block.note))
        if block.rows is not None:
            divided = [(block.valid, block.rows)] if self._equals is None else self._equals(block.valid, block.rows)
            for valid, rows in divided:
                self._files[valid].write(rows)

    def close(self) -> Handle:
        """Complete the shard."""
        if self._equals is not None:
            self._stats.merge(self._equals.stats)
        return Handle(self.part, self._files[False].close(), self._files[True].close(), self._stats.to_json())

    def __enter__(self) -> PartWriter:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            for file in self._files.values():
                file.discard()
