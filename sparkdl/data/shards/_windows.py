"""Reading of shard files through one memory map, or through short-lived ones if the address space is limited."""

from __future__ import annotations

import io
import mmap
import os
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array

MAGIC_BYTES = 8  # precede the stream of messages in an Arrow file
PREFETCH_BYTES = 128 << 10  # the kernel may ignore the rest of a longer request
FEW_ROWS = 64  # up to this many rows of a column are read one by one, which is faster than their page faults


class WindowReader(io.RawIOBase):
    """The stream of messages in an Arrow file, which Arrow reads without a copy. With `is_whole`, it is mapped once."""

    def __init__(self, path: str, is_whole: bool) -> None:
        self._position = MAGIC_BYTES
        self._whole: memoryview | None = None
        self._file: Any = io.BytesIO()  # `close` also runs if this constructor fails
        self._file = open(path, "rb", buffering=0)  # noqa: SIM115
        self.size = os.fstat(self._file.fileno()).st_size
        if is_whole:
            with self._file:  # the map has its own descriptor
                self._whole = self.map_range(0, self.size)

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        return bytes(self.read_buffer(self.size if size < 0 else size))

    def read_buffer(self, size: int) -> memoryview:
        """Return the next bytes without a copy. Arrow prefers this method to `read`."""
        data = self.map_range(self._position, min(size, self.size - self._position))
        self._position += len(data)
        return data

    def map_range(self, start: int, size: int) -> memoryview:
        """Map a range of the file, until the result and all views of it are dropped."""
        if size <= 0:
            return memoryview(b"")
        if self._whole is not None:
            return self._whole[start : start + size]
        skipped = start % mmap.ALLOCATIONGRANULARITY
        window = mmap.mmap(self._file.fileno(), skipped + size, access=mmap.ACCESS_READ, offset=start - skipped)
        return memoryview(window)[skipped:]

    def release_pages(self, start: int, stop: int) -> None:
        """Release a range of the whole map from this process's memory. It stays in the kernel's page cache."""
        if self._whole is not None and hasattr(mmap, "MADV_DONTNEED"):
            start -= start % mmap.PAGESIZE
            cast(mmap.mmap, self._whole.obj).madvise(mmap.MADV_DONTNEED, start, stop - start)

    def prefetch(self, starts: Array, stops: Array) -> None:
        """Start reading ascending ranges from the disk, all at once. A page fault would read megabytes around each."""
        if not hasattr(os, "posix_fadvise"):
            return
        starts = starts - starts % mmap.PAGESIZE
        has_gap = (starts[1:] > stops[:-1]) | (starts[1:] // PREFETCH_BYTES != starts[:-1] // PREFETCH_BYTES)
        ranges = zip(starts[np.append(True, has_gap)].tolist(), stops[np.append(has_gap, True)].tolist(), strict=True)
        for first, stop in ranges:
            for start in range(first, stop, PREFETCH_BYTES):
                size = min(PREFETCH_BYTES, stop - start)
                if self._whole is None:
                    os.posix_fadvise(self._file.fileno(), start, size, os.POSIX_FADV_WILLNEED)
                else:
                    cast(mmap.mmap, self._whole.obj).madvise(mmap.MADV_WILLNEED, start, size)

    def read_ranges(self, starts: list[int], size: int) -> bytes:
        """Return the concatenation of ranges of equal size. Several threads may call this at once."""
        descriptor = self._file.fileno()
        return b"".join([os.pread(descriptor, size, start) for start in starts])

    def close(self) -> None:
        super().close()
        self._whole = None
        self._file.close()


class ColumnExtent:
    """The place in the file of one column of a record batch. `shift` converts addresses to offsets in the file."""

    def __init__(self, values: pa.Array, shift: int) -> None:
        _, *index, data = values.buffers()
        self._start = data.address + shift if data is not None and data.size else 0
        self._row_bytes = 0 if index else values.type.byte_width
        self._offsets = None
        if index:
            dtype = np.int32 if pa.types.is_string(values.type) else np.int64
            offsets = np.frombuffer(index[0], dtype, len(values) + 1)
            self._offsets = offsets.astype(np.min_scalar_type(offsets[-1]))

    def locate(self, rows: Array) -> Array:
        """Return the offsets in the file at which these rows start."""
        return self._start + (rows * self._row_bytes if self._offsets is None else self._offsets[rows].astype(np.int64))


class WindowedColumn:
    """One column of a record batch that is mapped only during `take`. The arguments are those of `EncryptedColumn`."""

    def __init__(self, file: WindowReader, values: pa.Array, view: Any, shift: int) -> None:
        self._file = file
        self._ranges = [(buffer.address + shift, buffer.size) for buffer in values.buffers()[1:]]
        self._variable_type = None
        if isinstance(view, pa.Array):
            self._variable_type = values.type
            view = np.empty(0, object)
        self.shape: tuple[int, ...] = (len(values), *view.shape[1:])
        self.dtype = view.dtype
        self._row_bytes = view[:1].nbytes

    def take(self, rows: Array, axis: int = 0) -> Array:
        """Return the given rows, like `numpy.ndarray.take` along the first axis."""
        if self._variable_type is not None:
            buffers = [pa.py_buffer(self._file.map_range(*each)) for each in self._ranges]
            values = pa.Array.from_buffers(self._variable_type, self.shape[0], [None, *buffers])
            return np.asarray(values.take(pa.array(rows)).to_numpy(zero_copy_only=False))
        start, size = self._ranges[0]
        if len(rows) > FEW_ROWS:
            return np.ndarray(self.shape, self.dtype, self._file.map_range(start, size)).take(rows, axis=0)
        data = self._file.read_ranges([start + row * self._row_bytes for row in rows.tolist()], self._row_bytes)
        return np.ndarray((len(rows), *self.shape[1:]), self.dtype, data)
