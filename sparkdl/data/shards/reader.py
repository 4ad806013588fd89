"""Reading of preprocessed minibatches from a worker's shard."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.vision.payloads import PayloadDecoder
from sparkdl.data.info import DataInfo, encode_out_of_fold
from sparkdl.data.shards.hashing import assign_shards
from sparkdl.data.shards.memory_limit import limit_cache_bytes
from sparkdl.data.shards.shard import Decode, RawRowArrays, Shard, ShardFileInfo, ShardHandle, shard_batch_to_arrays

Batch = tuple[Array, Array, Array | None]
KEPT_BYTES = 64 << 20  # shards up to this size are preprocessed once for all epochs
CHUNK_ROWS = 8192
PRELOAD_CHUNK_ROWS = 2048  # preprocessed together; their columns stay in the CPU cache
BAG_EXPANSION = 24  # approximate bytes of n-grams per byte of stored text
LIST_EXPANSION = 2  # other values of varying length become float64


class ShardReader:
    """Reads preprocessed batches of features x, targets y and sample weights w from one worker's data files.

    x has shape (N, *shape). y holds int64 class indices, or float64 targets (N, *target_shape). w holds float64 weights
    (N,) or is None. Files are memory-mapped on first use, which can raise `ShardMissing`.

    Args:
        handle: Locations and row counts of the shard's training and validation files.
        info: Description of the data, including its preprocessing.
        out_of_fold: Compute each row's target statistics without its fold. False treats the rows as new data.
    """

    def __init__(self, handle: ShardHandle, info: DataInfo, *, out_of_fold: bool = True) -> None:
        self.handle, self.info = handle, info
        self._is_out_of_fold = out_of_fold
        self.train_rows, self.valid_rows = handle.train.rows, handle.valid.rows
        self._preloaded: dict[bytes, Batch] = {}  # by the bytes of the row indices
        # The current step's rows from all shards, if they are divided by tokens.
        self.shared_rows: pa.RecordBatch = None

    @classmethod
    def from_batches(cls, info: DataInfo, train: Batch, valid: Batch) -> ShardReader:
        """Create a reader of preprocessed rows in memory, as the only shard of `info`."""
        files = (ShardFileInfo("", len(y), 0, 0) for _, y, _ in (train, valid))
        reader = cls(ShardHandle(0, next(files), next(files), ""), info)
        reader._cached_train_rows = train
        reader._cached_validation_rows = valid
        return reader

    def preload(self, minibatches: Sequence[Array]) -> None:
        """Read and preprocess several minibatches in one pass, and keep each until `read_training_batch` asks for it.

        Args:
            minibatches: The row indices (N,) within the shard of each minibatch. They replace any earlier ones.
        """
        self._preloaded.clear()
        minibatches = [index for index in minibatches if len(index)]
        if not minibatches or self._cached_train_rows is not None:
            return
        stored = self._train_shard.gather(np.concatenate(minibatches))
        starts = np.cumsum([0, *map(len, minibatches)])
        per_chunk = max(1, PRELOAD_CHUNK_ROWS // len(minibatches[0]))
        for first in range(0, len(minibatches), per_chunk):
            bounds = starts[first : first + per_chunk + 1]
            chunk = self._preprocess(RawRowArrays(*take_rows(stored, np.arange(bounds[0], bounds[-1]))))
            for i, (start, stop) in enumerate(pairwise(bounds - bounds[0]), first):
                self._preloaded[minibatches[i].tobytes()] = take_rows(chunk, np.arange(start, stop))

    def read_training_batch(self, index: Array, change: Callable[[Array], Array] | None = None) -> Batch:
        """Read and preprocess selected training rows.

        Args:
            index: Row indices within the shard.
            change: Optional augmentation function, applied to the stored features before preprocessing.

        Returns:
            The features, targets and sample weights (x, y, w). w is None if the data has no weight column.
        """
        if not len(index):
            return self._make_empty_batch()
        if change is None and (cached := self._cached_train_rows) is not None:
            return take_rows(cached, index)
        if change is None and self._preloaded and (batch := self._preloaded.pop(index.tobytes(), None)) is not None:
            return batch
        rows = self._train_shard.gather(index)
        return self._preprocess(rows if change is None else rows._replace(x=change(rows.x)))

    def read_stored_rows(self, index: Array) -> pa.RecordBatch:
        """Read the training rows with these indices (N,) in the shard, in their storage format."""
        return self._train_shard.copy_record_batch(index)

    def read_shared_batch(self, shared: pa.RecordBatch, index: Array) -> Batch:
        """Preprocess the rows with these indices (N,) among the `shared` rows of a step."""
        return self._preprocess(shard_batch_to_arrays(shared.take(index))) if len(index) else self._make_empty_batch()

    def read_augmented_batch(self, index: Array, augment: Decode) -> Batch:
        """Read training rows, let `augment` decode and change their features and labels, and preprocess them."""
        if not len(index):
            return self._make_empty_batch()
        if not self.handle.train.path:  # rows in memory exist only after preprocessing
            x, y, w = self.read_training_batch(index)
            return *augment(PayloadDecoder(), x, y), w
        return self._preprocess(self._train_shard._gather(index, decode=augment))

    @property
    def decoder(self) -> PayloadDecoder:
        """Decodes the images and masks of the training rows.

        :meta private:
        """
        return self._train_shard._decoder if self.handle.train.path else PayloadDecoder()

    def read_unprocessed_batch(self, index: Array, augment: Decode | None = None) -> Batch:
        """Read training rows with encoded labels, but leave their features as stored. The rows must be in a file.

        :meta private:
        """
        rows = self._train_shard._gather(index, decode=augment)
        return rows.x, self.info.encode_stored_labels(rows.y), rows.w

    def read_uncached_batch(self, index: Array) -> Batch:
        """Do as `read_training_batch` does, without filling the cache, for a caller that keeps the rows itself.

        :meta private:
        """
        if not self.handle.train.path:
            return self.read_training_batch(index)
        return self._preprocess(self._train_shard.gather(index))

    def list_rows_in_file_order(self) -> Array:
        """Return the indices of all training rows, in the order in which they are read fastest.

        :meta private:
        """
        return np.argsort(self._train_shard._order) if self.handle.train.path else np.arange(self.train_rows)

    def cache_training_rows(self, max_bytes: int, map_chunks: Callable[..., Iterable[Batch]]) -> None:
        """Keep the preprocessed training rows if they take at most `max_bytes`. `map_chunks` may be a parallel `map`.

        :meta private:
        """
        if self.handle.train.path and self.__dict__.get("_cached_train_rows") is None:
            file_bytes = self.handle.train.bytes
            rows = self._preprocess_shard_if_cacheable(self._train_shard, file_bytes, max_bytes, map_chunks)
            self._cached_train_rows = rows

    def iter_training_batches(self, rows: int) -> Iterator[Batch]:
        """Read all training rows of the shard in a fixed order.

        Args:
            rows: Maximum number of rows per batch.

        Returns:
            An iterator over batches of preprocessed features, targets and sample weights (x, y, w).
        """
        return map(self._preprocess, self._train_shard.iter_row_batches(rows))

    def iter_validation_batches(self, rows: int, row_range: slice = slice(None)) -> Iterator[Batch]:
        """Read validation rows of the shard in a fixed order.

        Args:
            rows: Maximum number of rows per batch.
            row_range: Slice of the shard's validation rows to read.

        Yields:
            Batches of preprocessed features, targets and sample weights (x, y, w).
        """
        start, stop, _ = row_range.indices(self.valid_rows)
        for offset in range(start, stop, rows):
            index = np.arange(offset, min(offset + rows, stop))
            cached = self._cached_validation_rows
            yield (
                self._preprocess(self._validation_shard.gather(index)) if cached is None else take_rows(cached, index)
            )

    def slice_by_hash_range(self, count: int) -> list[tuple[slice, slice]]:
        """Divide the shard's rows into groups by their row hash.

        Args:
            count: Number of equal ranges into which all possible 64-bit hashes are divided.

        Returns:
            For each range, a slice of this shard's training rows and a slice of its validation rows. Slices may be
            empty.
        """
        shards = self._train_shard, self._validation_shard
        bounds = [np.searchsorted(assign_shards(s.row_hashes, count), np.arange(count + 1)) for s in shards]
        train, valid = ([slice(*pair) for pair in pairwise(each.tolist())] for each in bounds)
        return list(zip(train, valid, strict=True))

    def close(self) -> None:
        """Unmap the shard files and drop cached rows."""
        self._preloaded.clear()
        for name in ("_train", "_validation"):
            self.__dict__.pop(f"_cached{name}_rows", None)
            if (shard := self.__dict__.pop(f"{name}_shard", None)) is not None:
                shard.close()

    @cached_property
    def _train_shard(self) -> Shard:
        return Shard.open(self.handle.train)

    @cached_property
    def _validation_shard(self) -> Shard:
        return Shard.open(self.handle.valid)

    @cached_property
    def _cached_train_rows(self) -> Batch | None:
        return self._preprocess_shard_if_cacheable(self._train_shard, self.handle.train.bytes)

    @cached_property
    def _cached_validation_rows(self) -> Batch | None:
        return self._preprocess_shard_if_cacheable(self._validation_shard, self.handle.valid.bytes)

    def _preprocess_shard_if_cacheable(
        self,
        shard: Shard,
        file_bytes: int,
        max_bytes: int | None = None,
        map_chunks: Callable[..., Iterable[Batch]] = map,
    ) -> Batch | None:
        """Preprocess all rows of a shard for caching across epochs. Return None if the shard is empty or too large."""
        info = self.info
        width = 8 * (math.prod(info.shape) + math.prod(info.target_shape) + 1)
        has_bags = any(part.sparse and part.size for part in getattr(info.shape, "parts", ()))
        expansion = BAG_EXPANSION if has_bags else 0 if info.max_batch_rows is None else LIST_EXPANSION
        if not 0 < shard.rows * width + expansion * file_bytes <= limit_cache_bytes(max_bytes or KEPT_BYTES):
            return None
        chunks = np.split(np.arange(shard.rows), range(CHUNK_ROWS, shard.rows, CHUNK_ROWS))
        x, y, w = zip(*map_chunks(lambda index: self._preprocess(shard.gather(index)), chunks), strict=True)
        return np.concatenate(x), np.concatenate(y), None if w[0] is None else np.concatenate(w)

    def _preprocess(self, rows: RawRowArrays) -> Batch:
        x = encode_out_of_fold(self.info, rows.x) if self._is_out_of_fold else self.info.preprocess(rows.x)
        return x, self.info.encode_stored_labels(rows.y), rows.w

    def _make_empty_batch(self) -> Batch:
        info = self.info
        y = np.empty((0, *info.target_shape), np.int64 if info.labels is not None else np.float64)
        return np.empty((0, *info.shape), info.spec.dtype), y, None if info.spec.weight is None else np.empty(0)


def take_rows(rows: Batch, index: Array) -> Batch:
    """Copy the rows of a batch at the given indices."""
    x, y, w = rows
    return x.take(index, axis=0), y.take(index, axis=0), None if w is None else w.take(index)
