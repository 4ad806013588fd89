"""A worker's view of its shard: minibatches as a network takes them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import pairwise

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.info import DataInfo
from sparkdl.data.shards.hashing import owner
from sparkdl.data.shards.shard import Handle, Rows, Shard

__all__ = ["Batch", "ShardReader"]

Batch = tuple[Array, Array, Array | None]
KEPT_BYTES = 64 << 20  # of samples that are prepared once, for all epochs
AT_ONCE = 8192  # rows of them that are prepared at a time


class ShardReader:
    """Training and validation rows of one shard: x (N, *shape) of the training dtype, y class indices int64 or values
    float64 (N, *target_shape), as exact as the data have them, w (N,) float64 or None.

    Files are mapped at the first use; errors: `ShardMissing`.
    """

    def __init__(self, handle: Handle, info: DataInfo) -> None:
        self.handle, self.info = handle, info
        self.train_rows, self.valid_rows = handle.train.rows, handle.valid.rows

    def train_batch(self, index: Array, change: Callable[[Array], Array] | None = None) -> Batch:
        """The training rows with these places in the shard, 0..train_rows-1; x as stored goes through `change`."""
        if not len(index):
            return self._empty()
        if change is None and (ready := self._ready_train) is not None:
            return _taken(ready, index)
        rows = self._train.gather(index)
        return self._batch(rows if change is None else rows._replace(x=change(rows.x)))

    def train_chunks(self, rows: int) -> Iterator[Batch]:
        """All training rows once, in a fixed order, at most `rows` at a time."""
        return map(self._batch, self._train.chunks(rows))

    def valid_chunks(self, rows: int, among: slice = slice(None)) -> Iterator[Batch]:
        """All validation rows once, or those among these places, in a fixed order, at most `rows` at a time."""
        start, stop, _ = among.indices(self.valid_rows)
        for at in range(start, stop, rows):
            index = np.arange(at, min(at + rows, stop))
            ready = self._ready_valid
            yield self._batch(self._valid.gather(index)) if ready is None else _taken(ready, index)

    def ranges(self, count: int) -> list[tuple[slice, slice]]:
        """The places of training and validation rows in each of `count` equal ranges of hashes."""
        bounds = [np.searchsorted(owner(s.hashes, count), np.arange(count + 1)) for s in (self._train, self._valid)]
        train, valid = ([slice(*pair) for pair in pairwise(each.tolist())] for each in bounds)
        return list(zip(train, valid, strict=True))

    def close(self) -> None:
        """Release the files."""
        for name in ("_train", "_valid"):
            self.__dict__.pop(f"_ready{name}", None)
            if (shard := self.__dict__.pop(name, None)) is not None:
                shard.close()

    @cached_property
    def _train(self) -> Shard:
        return Shard.open(self.handle.train)

    @cached_property
    def _valid(self) -> Shard:
        return Shard.open(self.handle.valid)

    @cached_property
    def _ready_train(self) -> Batch | None:
        return self._ready(self._train)

    @cached_property
    def _ready_valid(self) -> Batch | None:
        return self._ready(self._valid)

    def _ready(self, shard: Shard) -> Batch | None:
        """All rows as a network takes them, where they are few: to prepare a minibatch costs as much as a small net."""
        info = self.info
        width = 8 * (math.prod(info.shape) + math.prod(info.target_shape) + 1)
        if not 0 < shard.rows * width <= KEPT_BYTES:
            return None
        x, y, w = zip(*map(self._batch, shard.chunks(AT_ONCE)), strict=True)
        return np.concatenate(x), np.concatenate(y), None if w[0] is None else np.concatenate(w)

    def _batch(self, rows: Rows) -> Batch:
        labels = self.info.labels
        y = labels.encode(rows.y) if labels is not None else rows.y.astype(np.float64, copy=False)
        return self.info.preprocess(rows.x), y, rows.w

    def _empty(self) -> Batch:
        info = self.info
        y = np.empty((0, *info.target_shape), np.int64 if info.labels is not None else np.float64)
        return np.empty((0, *info.shape), info.spec.dtype), y, None if info.spec.weight is None else np.empty(0)


def _taken(rows: Batch, index: Array) -> Batch:
    x, y, w = rows
    return x.take(index, axis=0), y.take(index, axis=0), None if w is None else w.take(index)
