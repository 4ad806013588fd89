"""Deciding whether scoring a file is too little work to repay compiling. Rows in memory may be one request of many."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

import pyarrow as pa

from sparkdl.api.inference.scoring import Scorer
from sparkdl.nn.small_jobs import count_small_rows

MAX_ROWS = 5000  # which are read ahead
TEXT_FACTOR = 8  # texts may be much longer than `RowCost` assumes


def find_row_limit(scorer: Scorer) -> float:
    """Return the number of rows that the largest small job has."""
    model = scorer.model
    encoders = scorer.data.encoders.values()
    if model.precision != "float32" or any(encoder.precision != "float32" for encoder in encoders):
        return 0
    cost = scorer.row_cost
    weights = [model.layout.constants, *(encoder.weights for encoder in encoders)]
    return min(MAX_ROWS, count_small_rows(cost.operations * (TEXT_FACTOR if cost.text_chars else 1), weights))


def read_ahead(scorer: Scorer, batches: Iterable[pa.RecordBatch]) -> tuple[bool, Iterator[pa.RecordBatch]]:
    """Read until a job is known to be small or large. Return whether it is small, and all of its batches."""
    spare_rows = find_row_limit(scorer)
    batches = iter(batches)
    ahead = []
    while spare_rows >= 1 and (batch := next(batches, None)) is not None:
        ahead.append(batch)
        spare_rows -= batch.num_rows
    return spare_rows >= 1, itertools.chain((ahead.pop(0) for _ in range(len(ahead))), batches)
