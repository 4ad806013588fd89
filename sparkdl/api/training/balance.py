"""Replicating the training rows on all workers, so that each minibatch can be balanced by token count."""

from __future__ import annotations

import logging
import math
import operator
from dataclasses import replace
from typing import cast

import pyarrow as pa

from sparkdl.backends import Backend, Shards
from sparkdl.data import ShardHandle
from sparkdl.data.shards.balance import SharedRows
from sparkdl.data.shards.regroup import read_shard_blocks
from sparkdl.data.tabular.encoder import TableEncoder
from sparkdl.data.vision.augmenter import find_tuned_images
from sparkdl.defaults.balance import BALANCE
from sparkdl.nn import BatchNorm
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

RESULT_MARGIN = 4  # on the size of the features, for the labels and for Spark's serialization


def has_large_batches(task: FitSpec) -> bool:
    """Return whether the training set and the global batch are large enough to balance tokens among workers."""
    rules = BALANCE.select(task.info.spec)
    update_rows = task.training.batch_size * task.training.accumulate
    return task.info.train_rows >= rules.least_rows and update_rows >= rules.least_batch


def can_balance(task: FitSpec, strategy: Strategy | None) -> bool:
    """Return whether a fit can balance its minibatches among the workers by token count."""
    info = task.info
    if info.lengths is None or not has_large_batches(task):
        return False
    if info.train_rows * info.lengths.row_bytes > BALANCE.select(info.spec).most_bytes:
        return False
    if task.teacher is not None:  # each worker keeps the teacher's predictions for its own rows
        return False
    # Images and batch normalization need equal numbers of rows instead.
    layers = iter_layers(task.model.net, task.model.in_shape)
    if find_tuned_images(info) or any(isinstance(layer, BatchNorm) for layer, _ in layers):
        return False
    # Virtual workers promise the same weights under every strategy that has them.
    return is_built_in(strategy) and (get_traits(strategy).balances_tokens or bool(task.training.virtual_workers))


def share_rows(task: FitSpec, strategy: Strategy, shards: Shards, backend: Backend) -> FitSpec:
    """Return the `FitSpec` with all training rows attached, if the fit balances its minibatches by token count."""
    info = task.info
    if info.lengths is None or not can_balance(task, strategy):
        return task
    needed = math.ceil(RESULT_MARGIN * info.train_rows * info.lengths.row_bytes)
    if needed > (limit := backend.max_result_bytes or math.inf):
        log.warning(
            "To divide minibatches by tokens, spark.driver.maxResultSize must be at least %d bytes; got %d. Raise it, "
            "or each step waits for the worker with the longest rows.",
            needed,
            limit,
        )
        return task
    batches = backend.tree_aggregate(shards, _read_training_rows, operator.add, 1)
    return replace(task, shared_rows=SharedRows.from_batches(batches, cast(TableEncoder, info.preprocess).columns))


def _read_training_rows(handle: ShardHandle) -> list[pa.RecordBatch]:
    return [block.rows for block in read_shard_blocks([handle]) if not block.valid]
