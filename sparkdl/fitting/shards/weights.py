"""Measuring the mean weight of the training rows, by which the gradients of a weighted fit are divided."""

from __future__ import annotations

import math
import operator
from dataclasses import replace
from functools import partial

from sparkdl.backends import Backend, Shards
from sparkdl.backends.base import BroadcastRef
from sparkdl.data import ShardHandle
from sparkdl.data.shards.shard import Shard
from sparkdl.train import FitSpec
from sparkdl.train.step.divisor import CHUNK_OUTPUTS, Divisor, sum_loss_weights


def add_divisor(fit_spec: FitSpec, shards: Shards, backend: Backend) -> FitSpec:
    """Return the fit with a constant divisor per row, if it has sample weights or class weights."""
    if not fit_spec.is_weighted:
        return fit_spec
    with backend.share(fit_spec) as shared:
        sums = backend.tree_aggregate(shards, partial(_sum_weights, shared), operator.add, 1)
    return replace(fit_spec, divisor=Divisor.from_total(math.fsum(sums), fit_spec.info.train_rows))


def _sum_weights(shared: BroadcastRef[FitSpec], handle: ShardHandle) -> list[float]:
    info = shared.value.info
    with Shard.open(handle.train) as shard:
        batches = shard.iter_labels(1 + CHUNK_OUTPUTS // math.prod(info.target_shape))
        return [sum_loss_weights(shared.value.model, info.encode_stored_labels(y), w) for _, y, w in batches]
