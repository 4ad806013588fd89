"""All preprocessed rows of a small table in memory, and their division into training and validation rows."""

from __future__ import annotations

import math
import operator
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import Backend, Shards
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.data import DataInfo, ShardHandle, ShardReader
from sparkdl.data.shards.reader import CHUNK_ROWS, Batch, take_rows

JOB_VALUES = 1 << 22  # of the rows, that one job brings to the driver

_Part = tuple[bool, tuple[int, int, int], Batch]  # whether the rows validate, their position, and the rows


class Rows(NamedTuple):
    """All preprocessed rows of a fit, in the order of their hashes. The training rows come first.

    `statistics` are the target statistics, if each division of the rows must compute them again.
    """

    batch: Batch
    train_rows: int
    statistics: TargetStatistics | None = None

    def split(self, fold: int | None) -> tuple[Batch, Batch]:
        """Return copies of the training and the validation rows of a fold. Without a fold, all rows train."""
        y = self.batch[1]
        is_valid = np.zeros(len(y), bool) if fold is None else select_fold(y, self.train_rows, fold)
        train, valid = (take_rows(self.batch, np.flatnonzero(mask)) for mask in (~is_valid, is_valid))
        if self.statistics is not None:  # they must omit this fold's labels
            statistics = self.statistics.with_totals(self.statistics.count([train]))
            statistics.refresh(train[0])
            statistics.refresh(valid[0])
        return train, valid


def collect_rows(shards: Shards, backend: Backend) -> Rows:
    """Bring all rows to the driver, in as many jobs as keep each result small."""
    info = shards.info
    values = (info.train_rows + info.valid_rows) * (math.prod(info.shape) + math.prod(info.target_shape))
    jobs = math.ceil(values / JOB_VALUES)
    parts = []
    for job in range(jobs):
        parts += backend.tree_aggregate(shards, partial(_read_rows, info, job, jobs), operator.add, 1)
    return _join_rows(parts)


def _read_rows(info: DataInfo, job: int, jobs: int, handle: ShardHandle) -> list[_Part]:
    """Return one job's share of each batch of a shard."""
    start = info.get_shard_start_row(handle.part)
    parts = []
    with closing(ShardReader(handle, info)) as reader:
        splits = reader.iter_training_batches(CHUNK_ROWS), reader.iter_validation_batches(CHUNK_ROWS)
        for is_valid, batches in zip((False, True), splits, strict=True):
            for number, batch in enumerate(batches):
                share = np.array_split(np.arange(len(batch[1])), jobs)[job]
                parts.append((is_valid, (start, number, job), take_rows(batch, share)))
    return parts


def _join_rows(parts: Iterable[_Part]) -> Rows:
    ordered = sorted(parts, key=lambda part: part[:2])
    x, y, w = zip(*(batch for _, _, batch in ordered), strict=True)
    batch = np.concatenate(x), np.concatenate(y), None if w[0] is None else np.concatenate(w)
    return Rows(batch, sum(len(y) for is_valid, _, (_, y, _) in ordered if not is_valid))


def select_fold(y: Array, train_rows: int, fold: int) -> Array:
    """Return which rows validate in a fold. Fold 0 consists of the rows after the first `train_rows`.

    The other folds are equally large, hold each class in proportion, and are disjoint as far as the rows suffice.
    """
    is_valid = np.arange(len(y)) >= train_rows
    count = len(y) - train_rows
    if not fold or not count:
        return is_valid
    classes = y if y.ndim == 1 and y.dtype.kind == "i" else np.zeros(len(y), np.int64)
    _, codes, sizes = np.unique(classes, return_inverse=True, return_counts=True)
    candidates = np.flatnonzero(sizes[codes[:train_rows]] > 1)  # the only row of a class must train
    if len(candidates) < count:
        return is_valid
    candidates = candidates[np.argsort(codes[candidates], kind="stable")]
    positions = np.arange(count) * len(candidates) // count + (fold - 1) % (len(candidates) // count)
    is_valid[:] = False
    is_valid[candidates[positions]] = True
    return is_valid
