"""Gathering of rows from all shards, for fits that balance each minibatch across workers by token count.

Rows are gathered for a block of steps at a time, so neither the memory nor the latency of a step grows with the
dataset. Connected workers allgather the block. Otherwise the driver collects the block, and sends each step's rows with
the weights. The `BatchPlan` alone determines a block, so training can resume at any step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.text.lengths import RowLengths, count_tokens
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.data.shards.balance import divide_by_tokens
from sparkdl.data.shards.pack import concat_batches
from sparkdl.data.shards.wire import deserialize_rows, serialize_rows
from sparkdl.train.config import FitSpec
from sparkdl.train.step.gradient import ShardWorker

BLOCK_BYTES = 4 << 20  # of the rows of all shards, unless one step has more


def read_block(worker: ShardWorker, epoch: int, step: int) -> Array:
    """Serialize this worker's training rows for the block of steps that begins at `step`.

    Two columns are added: "row" is the global row index, and "position" is the place in the epoch's shuffled order.
    """
    fit_spec = worker.task
    step_rows = fit_spec.training.batch_size * fit_spec.training.accumulate
    row_bytes = cast(RowLengths, fit_spec.info.lengths).row_bytes + 8 * math.prod(fit_spec.info.target_shape)
    steps = math.ceil(BLOCK_BYTES / (step_rows * row_bytes))
    positions, index = worker.shuffle_rows(epoch)
    own = slice(*np.searchsorted(positions, [step * step_rows, (step + steps) * step_rows]))
    index = worker.rows.start + index[own]
    if not len(index):
        return np.empty(0, np.uint8)
    rows = worker.reader.read_stored_rows(index).append_column("row", worker.rows.offset + index)
    return np.frombuffer(serialize_rows(rows.append_column("position", positions[own])), np.uint8)


def receive_rows(worker: ShardWorker, rows: Array | None) -> ShardWorker:
    """Store a step's rows, as serialized by `RowRelay.divide_step`, in the worker's reader. Return the worker."""
    worker.reader.shared_rows = None if rows is None else deserialize_rows(rows)
    return worker


class RowRelay:
    """Holds the current block of rows. `gather(epoch, step)` returns the results of `read_block` for all shards."""

    def __init__(self, fit_spec: FitSpec, gather: Callable[[int, int], Iterable[Array]]) -> None:
        self._fit_spec = fit_spec
        self._gather = gather
        self._next: tuple[int, int] | None = None  # the epoch and the step with which the rest of the block begins

    def divide_step(self, epoch: int, step: int) -> Array | None:
        """Serialize a step's rows with an added "worker" column that balances the token counts across workers.

        Return None if the fit does not balance tokens.
        """
        fit_spec = self._fit_spec
        if not fit_spec.shared_rows:
            return None
        if (epoch, step) != self._next:
            parts = [deserialize_rows(part) for part in self._gather(epoch, step) if part.size]
            self._block = concat_batches(parts).sort_by("position")
        rows = self._block.take(np.arange(fit_spec.count_rows_in_step(step)))
        self._block = self._block[len(rows) :]
        self._next = (epoch, step + 1) if len(self._block) else None
        columns = cast(TableEncoder, fit_spec.info.preprocess).columns
        tokens = count_tokens(columns, np.frombuffer(rows["x"].buffers()[1], build_record_dtype(columns), len(rows)))
        owners = divide_by_tokens(tokens, fit_spec.training.virtual_workers or len(fit_spec.info.train_counts))
        return np.frombuffer(serialize_rows(rows.append_column("worker", owners)), np.uint8)
