"""Shard files: memory-mapped Arrow files that hold one worker's share of the dataset."""

from __future__ import annotations

import json
import os
import resource
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.resources import is_out_of_descriptors
from sparkdl._base.typing import Array
from sparkdl.columns.vision.payloads import PayloadDecoder
from sparkdl.data.shards._encrypted import EncryptedColumn
from sparkdl.data.shards._windows import ColumnExtent, WindowedColumn, WindowReader
from sparkdl.data.shards.memory_limit import is_out_of_memory, limit_cache_bytes
from sparkdl.data.shards.records import RecordLayout, parse_record_layout
from sparkdl.errors import SparkdlError
from sparkdl.storage.encryption import DecryptingReader

Decode = Callable[[PayloadDecoder, Array, Array], tuple[Array, Array]]  # of stored features and labels

RESIDENT_BYTES = 64 << 20  # larger files have their pages released after each access, or are decrypted row by row


class ShardMissing(SparkdlError):
    """A worker's data file is absent, unreadable or has the wrong row count or checksum, so it must be rewritten."""


class ShardFileInfo(NamedTuple):
    """Description of one shard file.

    Attributes:
        path: Location on the worker's disk. Empty if there are no rows.
        rows: Number of rows.
        bytes: File size.
        checksum: Sum of the row hashes modulo 2**64.
        key: The key that the file is encrypted with, or "".
    """

    path: str
    rows: int
    bytes: int
    checksum: int
    key: str = ""

    def __repr__(self) -> str:
        return f"ShardFileInfo{tuple(self)[:4]}"  # without the key


class ShardHandle(NamedTuple):
    """The file locations and statistics of one shard, which is one worker's share of the dataset.

    Attributes:
        part: Shard index.
        train: File of training rows.
        valid: File of validation rows.
        stats: Dataset statistics collected while writing, as JSON. Empty once the driver has merged them.
    """

    part: int
    train: ShardFileInfo
    valid: ShardFileInfo
    stats: str


def drop_statistics(handles: Iterable[ShardHandle]) -> tuple[ShardHandle, ...]:
    """Return the shards' descriptions without their column statistics, which training tasks do not need."""
    return tuple(handle._replace(stats="") for handle in handles)


class RawRowArrays(NamedTuple):
    """Stored rows before preprocessing: features x (N, *shape), targets y (N, ...) and weights w (N,) or None."""

    x: Array
    y: Array
    w: Array | None


class Shard(AbstractContextManager["Shard"]):
    """Random access to the rows of a memory-mapped file that holds one worker's training or validation data.

    Rows are indexed in the order of their hashes, so indices do not depend on the order of writing. The file may be
    larger than memory: above RESIDENT_BYTES, pages are released after each read. If it takes too much of a limited
    address space, a read maps one column of one record batch at a time. An encrypted file is decrypted into memory up
    to RESIDENT_BYTES, and otherwise at each read. Compressed images and masks are decoded at each read. Once a read
    has missed the page cache, the pages of all rows of a read are requested from the disk together.

    Args:
        piece: Path, row count and checksum of the file to open.

    Raises:
        ShardMissing: If the file is absent or its checksum does not match.
    """

    def __init__(self, piece: ShardFileInfo) -> None:
        self.rows = piece.rows
        self._file: WindowReader | DecryptingReader | None = None
        self._batches: list[dict[str, Any]] = []
        self._offsets = [0]  # in the file, of each record batch and of the end of the last
        self._extents: list[dict[str, ColumnExtent]] = []  # by record batch, if the file is large and not encrypted
        self._is_cold = False  # whether a read has had to wait for the disk
        self._record: RecordLayout | None = None  # set if the features have mixed dtypes
        self._decoder = PayloadDecoder()
        hashes = self._open_and_read_hashes(piece) if self.rows else np.empty(0, np.uint64)
        self._starts = np.cumsum([0, *(b["h"].shape[0] for b in self._batches)])
        checksum = int(hashes.sum(dtype=np.uint64))
        if (len(hashes), checksum) != (piece.rows, piece.checksum):
            self.close()
            raise ShardMissing(
                f"The cached training data file {piece.path} is corrupt: it holds {len(hashes)} rows with checksum "
                f"{checksum:x}; expected {piece.rows} with "
                f"checksum {piece.checksum:x}. Run training again to rewrite the file."
            )

    @classmethod
    def open(cls, shard_file: ShardFileInfo) -> Shard:
        """Memory-map a shard file.

        Args:
            shard_file: Path, row count and checksum of the file.

        Returns:
            The open shard, which can be used as a context manager.

        Raises:
            ShardMissing: If the file is absent or its checksum does not match.
        """
        return cls(shard_file)

    @property
    def row_hashes(self) -> Array:
        """The uint64 hash of each row, in ascending order, which is also the order in which rows are indexed."""
        h = self._read_hashes()
        h.sort()
        return h

    @cached_property
    def _order(self) -> Array:
        """The position in the file of each row."""
        return np.argsort(self._read_hashes(), kind="stable").astype(np.uint32 if self.rows < 2**32 else np.int64)

    def _read_hashes(self) -> Array:
        hashes = [np.empty(0, np.uint64)]
        for i, batch in enumerate(self._batches):
            hashes.append(batch["h"].take(np.arange(batch["h"].shape[0])))
            self._release_memory_pages(i)
        return np.concatenate(hashes)

    def gather(self, index: Array) -> RawRowArrays:
        """Copy selected rows out of the file.

        Args:
            index: Row indices (N,) within this shard.

        Returns:
            The features, targets and sample weights of the rows, before preprocessing.
        """
        return self._gather(index)

    def copy_record_batch(self, index: Array) -> pa.RecordBatch:
        """Copy the rows with these indices (N,), of which there is at least one, in their storage format."""
        columns = self._copy_columns(self._order[index].astype(np.int64), self._schema.names)
        return pa.record_batch([_to_arrow(columns[field.name], field.type) for field in self._schema], self._schema)

    def _gather(self, index: Array, without: tuple[str, ...] = (), decode: Decode | None = None) -> RawRowArrays:
        """Copy rows, except for the stored columns in `without`: "x" (features) or "v" (variable-length bytes)."""
        if not self._batches:
            return RawRowArrays(np.empty(0), np.empty(0), None)
        return self._copy_rows(self._order[index].astype(np.int64), without, decode)

    def _copy_rows(self, position: Array, without: tuple[str, ...] = (), decode: Decode | None = None) -> RawRowArrays:
        """Copy the rows at these positions (N,) in the file. `decode` replaces the plain decoding of the payloads."""
        if self._decoder.image is not None and "x" not in without:
            without = ()  # the payloads are the features
        out = self._copy_columns(position, [name for name in self._batches[0] if name not in ("h", *without)])
        if "x" in without:
            x, y = self._decoder._replace(image=None).decode(np.empty((len(position), 0)), out["y"])
            return RawRowArrays(x, y, out.get("w"))
        x = out["x"] if self._record is None else self._record.records_to_matrix(out["x"])
        x = out["v"] if self._decoder.image else attach_variable_length_bytes(x, out.get("v"))
        x, y = (decode or PayloadDecoder.decode)(self._decoder, x, out["y"])
        return RawRowArrays(x, y, out.get("w"))

    def _copy_columns(self, position: Array, names: list[str]) -> dict[str, Array]:
        file_order = np.argsort(position)
        bounds = np.searchsorted(position[file_order], self._starts)
        out = {name: _allocate_like(self._batches[0][name], len(position)) for name in names}
        parts = [(i, file_order[bounds[i] : bounds[i + 1]]) for i in np.flatnonzero(np.diff(bounds)).tolist()]
        faults = _count_disk_faults() if self._extents else None
        for done, (i, destinations) in enumerate(parts):
            if faults is not None and (self._is_cold or _count_disk_faults() > faults):
                self._is_cold = True
                faults = None
                for later, selected in parts[done:]:
                    self._prefetch(later, position[selected] - self._starts[later], names)
            rows = position[destinations] - self._starts[i]
            for name, target in out.items():
                target[destinations] = _take_rows(self._batches[i][name], rows)
            self._release_memory_pages(i)
        return out

    def _prefetch(self, batch_index: int, rows: Array, names: Iterable[str]) -> None:
        assert isinstance(self._file, WindowReader)
        for extent in map(self._extents[batch_index].__getitem__, names):
            self._file.prefetch(extent.locate(rows), extent.locate(rows + 1))

    def iter_row_batches(self, rows: int, *, is_sorted: bool = True) -> Iterator[RawRowArrays]:
        """Read all rows in batches, sorted by row hash so that the order is reproducible.

        Args:
            rows: Maximum number of rows per batch.
            is_sorted: False reads the file from start to end, which is faster and suffices for exact sums.

        Yields:
            The features, targets and sample weights of each batch, before preprocessing.
        """
        for offset in range(0, self.rows, rows):
            index = np.arange(offset, min(offset + rows, self.rows))
            yield self.gather(index) if is_sorted else self._copy_rows(index)

    def iter_labels(self, rows: int) -> Iterator[RawRowArrays]:
        """Read the targets and the sample weights in the order of the file, at most `rows` at a time."""
        for offset in range(0, self.rows, rows):
            yield self._copy_rows(np.arange(offset, min(offset + rows, self.rows)), without=("x", "v"))

    def close(self) -> None:
        """Unmap the file. The shard is empty afterwards."""
        self._batches.clear()
        self.rows = 0
        if self._file is not None:
            self._file.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open_and_read_hashes(self, piece: ShardFileInfo) -> Array:
        """Open the file, create views of its columns, and return the row hashes in file order."""
        is_whole = piece.bytes <= limit_cache_bytes(RESIDENT_BYTES if piece.key else piece.bytes)
        on_disk: Any = EncryptedColumn if piece.key else WindowedColumn
        hashes = [np.empty(0, np.uint64)]
        with open_shard_file(piece, is_whole) as self._file:
            for batch, shift in read_batches(self._file):
                self._record = parse_record_layout(batch.schema.field("x").metadata[b"dtype"].decode())
                self._schema = batch.schema
                self._decoder = PayloadDecoder.from_schema(batch.schema)
                columns = batch_to_columns(batch)
                hashes.append(columns["h"].copy())  # a view would keep the whole batch in memory
                if not is_whole:
                    columns = {name: on_disk(self._file, batch[name], view, shift) for name, view in columns.items()}
                if piece.key:
                    columns["h"] = hashes[-1]
                elif piece.bytes > RESIDENT_BYTES:
                    self._extents.append({name: ColumnExtent(batch[name], shift) for name in columns})
                self._batches.append(columns)
                self._offsets.append(self._file.tell())
                self._release_memory_pages(len(self._batches) - 1)
        return np.concatenate(hashes)

    def _release_memory_pages(self, batch_index: int) -> None:
        """Release the pages of record batch `batch_index` of a large file.

        This must happen right after each read, because the kernel may map a whole huge page around each row that is
        touched.
        """
        if isinstance(self._file, WindowReader) and self._file.size > RESIDENT_BYTES:
            self._file.release_pages(*self._offsets[batch_index : batch_index + 2])


@contextmanager
def open_shard_file(piece: ShardFileInfo, is_whole: bool = False) -> Iterator[WindowReader | DecryptingReader]:
    """Open a shard file, and close it only if the `with` block fails. Raise ShardMissing if it is absent or damaged."""
    try:
        with ExitStack() as on_error:
            file = DecryptingReader(piece.path, piece.key) if piece.key else WindowReader(piece.path, is_whole)
            on_error.callback(file.close)
            if os.path.getsize(piece.path) < piece.bytes:  # a stream may end after any message
                raise pa.ArrowInvalid("The file is incomplete")
            yield file
            on_error.pop_all()
    except (OSError, ValueError) as e:
        if is_out_of_descriptors(e) or is_out_of_memory(e):  # the file is intact, so rewriting it would not help
            raise
        raise ShardMissing(f"Cannot open the shard file {piece.path}: {e}") from e


def read_batches(file: WindowReader | DecryptingReader) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Yield each record batch, and the number that converts the addresses of its buffers to offsets in the file."""
    messages = pa.ipc.MessageReader.open_stream(file)
    first = next(messages, None)
    if first is None:
        raise pa.ArrowInvalid("The file is empty")
    schema = pa.ipc.read_schema(first)
    for message in messages:
        yield pa.ipc.read_record_batch(message, schema), file.tell() - message.body.size - message.body.address


def attach_variable_length_bytes(records: Array, payloads: Array | None) -> Array:
    """Combine each row's fixed-size features with its variable-length bytes, such as text or images.

    Return a structured array (N,) with the fields "record" and "payload". If `payloads` is None, return `records`
    unchanged.
    """
    if payloads is None:
        return records
    raw = f"V{records.itemsize}"
    rows = np.empty(len(records), [("record", raw), ("payload", object)])
    rows["record"], rows["payload"] = records.view(raw), payloads
    return rows


def shard_batch_to_arrays(batch: pa.RecordBatch) -> RawRowArrays:
    """Convert an Arrow batch in shard storage format to NumPy features, targets and sample weights, in row order."""
    columns = batch_to_columns(batch)
    rows, packed = np.arange(batch.num_rows), parse_record_layout(batch.schema.field("x").metadata[b"dtype"].decode())
    x = columns["x"] if packed is None else packed.records_to_matrix(columns["x"])
    payloads = _take_rows(columns["v"], rows) if "v" in columns else None
    decoder = PayloadDecoder.from_schema(batch.schema)
    x = payloads if decoder.image and payloads is not None else attach_variable_length_bytes(x, payloads)
    return RawRowArrays(*decoder.decode(x, _take_rows(columns["y"], rows)), columns.get("w"))


def batch_to_columns(batch: pa.RecordBatch) -> dict[str, Any]:
    """Return a zero-copy view of each column of an Arrow batch in shard storage format, by column name."""
    return {f.name: _view_column_as_numpy(f, batch.column(f.name)) for f in batch.schema}


def _view_column_as_numpy(field: pa.Field, values: pa.Array) -> Any:
    """View a shard file's column as a NumPy array without copying. Variable-length columns stay Arrow arrays."""
    if pa.types.is_string(values.type) or pa.types.is_large_binary(values.type):
        return values
    if not pa.types.is_fixed_size_binary(values.type):
        return np.from_dlpack(values)  # to_numpy() would import pandas, half a second of a worker's first step
    dtype, shape = (field.metadata[key].decode() for key in (b"dtype", b"shape"))
    data = values.buffers()[1].slice(values.offset * values.type.byte_width, len(values) * values.type.byte_width)
    if parse_record_layout(dtype):  # raw bytes: NumPy would copy a record field by field
        return np.frombuffer(data, f"V{values.type.byte_width}")
    return np.frombuffer(data, dtype).reshape(len(values), *json.loads(shape))


def _count_disk_faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_majflt


def _allocate_like(column: Any, rows: int) -> Array:
    if isinstance(column, pa.Array):
        return np.empty(rows, object)
    return np.empty((rows, *column.shape[1:]), column.dtype)


def _to_arrow(values: Array, arrow_type: pa.DataType) -> pa.Array:
    if values.dtype.hasobject:
        return pa.array(values, arrow_type)
    return pa.Array.from_buffers(arrow_type, len(values), [None, pa.py_buffer(values)])


def _take_rows(column: Any, rows: Array) -> Array:
    if isinstance(column, pa.Array):
        return np.asarray(column.take(pa.array(rows)).to_numpy(zero_copy_only=False))
    picked: Array = column.take(rows, axis=0)
    return picked
