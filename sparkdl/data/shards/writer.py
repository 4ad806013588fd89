"""Writers for shard files, the Arrow files on local disk that hold each worker's share of the dataset."""

from __future__ import annotations

import errno
import os
import socket
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import numpy as np
import pyarrow as pa

from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.duplicates import DuplicateRowTrainValidSplitter
from sparkdl.data.shards.pack import ShardWriterMessage, concat_batches
from sparkdl.data.shards.shard import ShardFileInfo, ShardHandle
from sparkdl.data.stats.dataset import DatasetStats
from sparkdl.errors import TrainingError
from sparkdl.storage.encryption import EncryptingWriter

BATCH_BYTES = 16 << 20  # buffered before a record batch is written
MAX_SLICE_OVERHEAD = 4  # a slice of a batch that is this much larger is copied, instead of keeping that batch in memory
SPLITS = ("train", "valid")


class ShardWriter:
    """Streams a shard's rows into one uncompressed Arrow file, in record batches of about BATCH_BYTES.

    The file is renamed to `path` once it is complete. If there are no rows, no file is created. With a `key`,
    the file is encrypted.
    """

    def __init__(self, path: str, batch_bytes: int = BATCH_BYTES, *, key: str = "") -> None:
        self._key = key
        self._path, self._temporary_path = path, path + ".part"
        self._batch_bytes = batch_bytes
        self._pending: list[pa.RecordBatch] = []
        self._pending_bytes = self._rows = self._written = self._checksum = 0
        self._schema: pa.Schema | None = None
        self._file: pa.OSFile | EncryptingWriter | None = None
        self._out: pa.RecordBatchFileWriter | None = None

    def write(self, rows: pa.RecordBatch) -> None:
        """Append a block of rows to the shard file.

        A block whose sample shape differs from the first block's is skipped. The dataset statistics report the
        mismatch.
        """
        self._schema = self._schema or rows.schema
        if rows.schema != self._schema:
            return
        if rows.get_total_buffer_size() > MAX_SLICE_OVERHEAD * rows.nbytes:
            rows = rows.take(pa.array(np.arange(rows.num_rows)))
        self._pending.append(rows)
        self._pending_bytes += rows.nbytes
        self._rows += rows.num_rows
        self._checksum += int(rows.column("h").to_numpy().sum(dtype=np.uint64))
        if self._pending_bytes >= self._batch_bytes:
            with _convert_disk_full_error(self._path, self._written):
                self._flush()

    def close(self) -> ShardFileInfo:
        """Finish writing the shard file, and return its path, row count, size and checksum."""
        if not self._rows:
            return ShardFileInfo("", 0, 0, 0)
        with _convert_disk_full_error(self._path, self._written):
            self._flush()
            self._close_file()
        os.replace(self._temporary_path, self._path)
        return ShardFileInfo(self._path, self._rows, os.path.getsize(self._path), self._checksum % 2**64, self._key)

    def discard(self) -> None:
        """Close and delete the file, whether or not it is complete."""
        with suppress(OSError):  # closing may fail on a full disk
            self._close_file()
        for path in (self._temporary_path, self._path):
            if os.path.exists(path):
                os.remove(path)

    def _flush(self) -> None:
        if self._out is None and self._key:
            self._file = EncryptingWriter(self._temporary_path, self._key)
            self._out = pa.ipc.new_stream(self._file, self._schema)
        elif self._out is None:
            self._file = pa.OSFile(self._temporary_path, "wb")
            self._out = pa.ipc.new_file(self._file, self._schema)
        if self._pending:
            large = min(rows.nbytes for rows in self._pending) >= self._batch_bytes // 4
            for rows in self._pending if large else [concat_batches(self._pending)]:
                self._out.write_batch(rows)
                self._written += rows.nbytes
        self._pending.clear()
        self._pending_bytes = 0

    def _close_file(self) -> None:
        if self._out is not None and self._file is not None:
            out, file, self._out, self._file = self._out, self._file, None, None
            with file:
                out.close()


@contextmanager
def _convert_disk_full_error(path: str, bytes_written: int) -> Iterator[None]:
    """Convert a disk-full error to a TrainingError that names the host, the folder and the setting to change."""
    try:
        yield
    except OSError as e:
        if e.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        folder = os.path.dirname(path)
        setting = "spark.local.dir" if "SPARK_LOCAL_DIRS" in os.environ else "TMPDIR"
        raise TrainingError(
            f"no space is left on host {socket.gethostname()} in {folder}: {bytes_written / 1e6:,.0f} MB of a shard "
            f"were written before the disk filled up. Free some space, or set a folder on a larger disk in {setting}."
        ) from e


class TrainValidWriter(AbstractContextManager["TrainValidWriter"]):
    """Writes the training and validation files of one shard and merges the shard's statistics.

    If the dataset's storage settings (`packing`) are given, duplicate rows are divided between the two files according
    to the validation fraction. Used as a context manager, the writer deletes the files on error. File names are unique,
    so a retried or speculative task cannot overwrite a file that is in use. With a `key`, both files are encrypted.
    """

    def __init__(
        self,
        part: int,
        folder: str,
        batch_bytes: int = BATCH_BYTES,
        packing: RowStorageSpec | None = None,
        *,
        key: str = "",
    ) -> None:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        name = os.path.join(folder, f"shard-{part:05d}-{uuid.uuid4().hex[:12]}")
        self.part = part
        self._files = {
            valid: ShardWriter(f"{name}.{split}.arrow", batch_bytes, key=key) for valid, split in enumerate(SPLITS)
        }
        self._stats = DatasetStats()
        self._duplicates = None if packing is None else DuplicateRowTrainValidSplitter(packing)

    def add(self, block: ShardWriterMessage) -> None:
        """Append received rows to the training or validation file, and accumulate any statistics sent with them."""
        if block.note is not None:
            self._stats.merge(DatasetStats.from_json(block.note))
        if block.rows is not None:
            split = self._duplicates
            for valid, rows in [(block.valid, block.rows)] if split is None else split(block.valid, block.rows):
                self._files[valid].write(rows)

    def close(self) -> ShardHandle:
        """Finish the training and validation files, and return their locations and statistics."""
        if self._duplicates is not None:
            self._stats.merge(self._duplicates.stats)
        return ShardHandle(self.part, self._files[False].close(), self._files[True].close(), self._stats.to_json())

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            for file in self._files.values():
                file.discard()
