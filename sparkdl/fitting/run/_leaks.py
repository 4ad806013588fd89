"""Detection of feature columns that nearly determine the label on their own.

Each row's label is predicted as that of another row with the same or an adjacent value in the column, and the error is
compared with that of a random row. Categories are stored as hashes, so a unique id gets a random neighbor.
"""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.data import DataInfo
from sparkdl.data.shards.hashing import hash_rows
from sparkdl.fitting.shards.sample import Rows
from sparkdl.tasks import Task

MAX_ERROR = 0.05  # of all rows, each left out in turn, relative to the error of random neighbors
MAX_VALID_ERROR = 0.25  # of the validation rows, which are few, with training rows as their neighbors
MIN_RANDOM_ERRORS = 20  # if random neighbors err on fewer rows, a column could be right by chance
MAX_TARGETS = 100


def list_leak_candidates(info: DataInfo) -> dict[str, int]:
    """Return the position of each column with one value per row, by name. A model's only column is no candidate."""
    if math.prod(info.target_shape) > MAX_TARGETS:
        return {}
    if isinstance(info.preprocess, TableEncoder):
        columns = info.preprocess.columns
        is_scalar = [not column.is_variable_length and not np.dtype(column.dtype).shape for column in columns]
        names = ["" if column.origin else column.name for column in columns]
    else:
        names = list(info.spec.features)
        is_scalar = [info.shape == (len(names),)] * len(names)
    return {name: i for i, name in enumerate(names) if name and is_scalar[i] and len(info.spec.features) > 1}


def find_leaks(task: Task, info: DataInfo, train: Rows, valid: Rows | None) -> tuple[str, ...]:
    """Name the columns that nearly determine the labels of rows that were held out."""
    x = train.x if valid is None else np.concatenate([train.x, valid.x])
    y = train.y if valid is None else np.concatenate([train.y, valid.y])
    if len(y) < MIN_RANDOM_ERRORS:
        return ()
    # A duplicate would reveal its row's label through every column. Hash order also shuffles the rows.
    row_bytes = np.hstack([part.view(np.uint8).reshape(len(y), -1) for part in (x, y)])
    distinct = np.unique(hash_rows(row_bytes), return_index=True)[1]
    x = x[distinct]
    measure_errors = task.build_label_distance(y[distinct])
    is_valid = distinct >= len(train.y)
    random_errors = measure_errors(np.roll(np.arange(len(x)), 1))
    if np.count_nonzero(random_errors) < MIN_RANDOM_ERRORS:
        return ()

    def is_leak(values: Array) -> bool:
        if measure_errors(_find_neighbors(values)).mean() > MAX_ERROR * random_errors.mean():
            return False
        # With a split by key, a column may determine the label only within a group.
        errors = measure_errors(_find_neighbors_among(values, np.flatnonzero(~is_valid)))[is_valid]
        return bool(errors.sum() <= MAX_VALID_ERROR * random_errors.mean() * len(errors))

    candidates = list_leak_candidates(info)
    if candidates and isinstance(info.preprocess, TableEncoder):
        records = x.view(build_record_dtype(info.preprocess.columns))
        return tuple(name for name, i in candidates.items() if is_leak(records[f"f{i}"]))
    return tuple(name for name, i in candidates.items() if is_leak(x[:, i]))


def _find_neighbors(values: Array) -> Array:
    """For each row, find another row with the same value, or else with an adjacent one."""
    order = np.argsort(values, kind="stable")
    takes_next = np.append(values[order[:-1]] == values[order[1:]], False)
    takes_next[0] = True
    neighbors = np.empty_like(order)
    neighbors[order] = np.where(takes_next, np.roll(order, -1), np.roll(order, 1))
    return neighbors


def _find_neighbors_among(values: Array, candidates: Array) -> Array:
    """For each row, find one of the rows `candidates` with the same value, or else with an adjacent one."""
    order = candidates[np.argsort(values[candidates], kind="stable")]
    first = np.searchsorted(values[order], values, "left")
    ties = np.searchsorted(values[order], values, "right") - first
    return np.asarray(order.take(first + np.arange(len(values)) % np.maximum(ties, 1), mode="clip"))
