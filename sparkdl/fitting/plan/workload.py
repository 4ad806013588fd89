"""An estimate of a fit's duration for each worker count.

The estimate counts operations and bytes instead of timing anything. The same fit therefore always gets the same worker
count, and the driver compiles no kernels. The constants describe one AVX-512 core and a 10 Gbit/s network, and
`bench/scaling/workers.py` compares them with measured steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from sparkdl._base.inputs import Inputs
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError, reraise_as
from sparkdl.fitting.plan.balance import can_balance
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.nn import BatchNorm, EmbeddingBag, Model
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layers.encoders import estimate_layer_costs
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.nn.transforms.transfer import match_parameters
from sparkdl.simulate.cluster import ETHERNET, OPERATIONS_PER_S
from sparkdl.strategies import Strategy
from sparkdl.train import FitSpec
from sparkdl.train.divided_muon import does_dividing_pay, is_orthogonalization_divided, list_muon_matrices

Exchange = Literal["threads", "host", "network", "driver", "rare"]  # how the workers combine gradients

ACTIVATION_S = 2e-10  # per value that a layer reads or writes
COLUMN_S = 3e-7  # to read and encode one table column of one row
LAYER_S = 5e-5  # interpreter time per layer or table column in each step
STEP_S = 3e-4  # interpreter time of the training loop
UPDATE_S = 2e-9  # per parameter
ORTHOGONALIZE_S = 5e-10  # per parameter of a Muon matrix and element of its shorter side
LOOKUP_BYTES = 8  # stored for each n-gram or entry of a sparse vector

HOST_MESSAGE_S = 5e-5  # the software's time for one round of an allreduce
MESSAGE_S = {"host": HOST_MESSAGE_S, "network": HOST_MESSAGE_S + 2 * ETHERNET.alpha}
BYTE_S = {"host": 2.5e-10, "network": ETHERNET.beta + 2 * ETHERNET.gamma}
JOB_S = 0.06  # of one Spark job
TASK_S = 2e-3  # the driver's time for each task of a job
START_S = 2.0  # to start more Python workers and regroup the shards
CONNECT_S = 0.01  # per rank
MAX_SLOWDOWN = 4.0  # of a slow or busy core against these constants


@dataclass(frozen=True)
class Workload:
    """The amounts of computation and communication in a fit.

    Attributes:
        steps: Number of updates.
        batch_size: Rows in one minibatch of all workers.
        accumulate: Minibatches per update.
        row_s: Time of the forward and backward passes for one row.
        interpreter_s: Fixed time per minibatch, independent of its number of rows.
        update_s: Time of the optimizer step without orthogonalization, which every worker repeats.
        gradient_bytes: Size of the gradient that the workers combine.
        inference_s: Time of all validations, and of a teacher's predictions, on one worker.
        batch_norms: Number of layers that normalize with batch statistics.
        shard_bytes: Size of all shards on disk.
        matrix_costs: For each matrix that Muon orthogonalizes, its size times its shorter side.
        matrix_bytes: Size of the orthogonalized matrices if they can be sharded among the ranks, or else 0.
        longest_row: If minibatches are divided by tokens, the length of their longest row as a multiple of the mean.
    """

    steps: int
    batch_size: int
    accumulate: int
    row_s: float
    interpreter_s: float
    update_s: float
    gradient_bytes: float
    inference_s: float
    batch_norms: int
    shard_bytes: int
    matrix_costs: tuple[int, ...] = ()
    matrix_bytes: int = 0
    longest_row: float = 0.0

    def estimate_fit_s(self, workers: int, exchange: Exchange, sync_batch_norm: bool = False) -> float:
        """Estimate the time from the first step to the last, plus the time to start more than one worker."""
        step_s = self.estimate_step_s(workers, exchange, sync_batch_norm)
        return estimate_start_s(workers, exchange) + self.steps * step_s + self.inference_s / workers

    def estimate_step_s(self, workers: int, exchange: Exchange, sync_batch_norm: bool = False) -> float:
        """Estimate the time of one update."""
        rows = self._count_busiest_rows(workers)
        interpreter_s = self.interpreter_s * (workers if exchange == "threads" else 1)  # threads share one lock
        minibatch_s = interpreter_s + rows * self.row_s
        if sync_batch_norm:
            minibatch_s += 2 * self.batch_norms * _estimate_exchange_s(0, workers, exchange)
        exchange_s = _estimate_exchange_s(self.gradient_bytes, workers, exchange)
        return self.accumulate * minibatch_s + exchange_s + self.update_s + self._estimate_muon_s(workers, exchange)

    def calibrate(self, workers: int, exchange: Exchange, step_s: float, busy_share: float) -> Workload:
        """Return the workload rescaled so that one update on `workers` takes the measured `step_s`.

        `busy_share` is the fraction of `step_s` spent computing. Up to `MAX_SLOWDOWN`, extra time is attributed to a
        slower core. The remainder is per-row work that the operation count has missed, such as a custom layer's. Only
        per-row time shrinks with more workers.
        """
        without_rows = replace(self, row_s=0.0)
        busy_s = busy_share * step_s
        slowdown = min(MAX_SLOWDOWN, busy_s / self.estimate_step_s(workers, "rare"))
        rows_s = busy_s - slowdown * without_rows.estimate_step_s(workers, "rare")
        rows = self.accumulate * self._count_busiest_rows(workers)
        unexplained_s = step_s - rows_s - without_rows.estimate_step_s(workers, exchange)
        return replace(self, row_s=rows_s / rows, update_s=self.update_s + unexplained_s)

    def _count_busiest_rows(self, workers: int) -> float:
        """Return the busiest worker's share of a minibatch, as an equivalent number of rows of average length."""
        return max(math.ceil(self.batch_size / workers), self.longest_row / self.accumulate)

    def _estimate_muon_s(self, workers: int, exchange: Exchange) -> float:
        """Estimate Muon's orthogonalization time per step, in float64 on every rank or in float32 on one rank each."""
        total = sum(self.matrix_costs)
        if not self.matrix_bytes or exchange == "rare":
            return ORTHOGONALIZE_S * total
        if workers == 1 or exchange == "driver":
            return ORTHOGONALIZE_S * total / 2
        if not does_dividing_pay(total, workers):
            return ORTHOGONALIZE_S * total
        busiest = max(total / workers, *self.matrix_costs)
        return ORTHOGONALIZE_S * busiest / 2 + _estimate_exchange_s(self.matrix_bytes, workers, exchange)


def estimate_start_s(workers: int, exchange: Exchange) -> float:
    """Estimate how much longer several workers take to start than one."""
    return 0.0 if workers == 1 or exchange == "threads" else START_S + CONNECT_S * workers


def measure_workload(
    fit_spec: FitSpec, freeze: Sequence[str], shard_bytes: int, *, strategy: Strategy | None = None
) -> Workload:
    """Count the work of a fit whose parameters are not frozen yet. `shard_bytes` is 0 if the data was not read."""
    model = fit_spec.model
    training = fit_spec.training
    info = fit_spec.info
    layers = list(iter_layers(model.net, model.in_shape))
    columns = len(model.in_shape.parts) if isinstance(model.in_shape, Inputs) else 0
    row_bytes = shard_bytes / (info.train_rows + info.valid_rows)
    forward_s = _estimate_forward_s(model, info)
    frozen = find_frozen_parameters(fit_spec, freeze)
    batch_size = min(training.batch_size, info.train_rows)
    lookups = row_bytes / LOOKUP_BYTES if any(isinstance(layer, EmbeddingBag) for layer, _ in layers) else 0.0
    updated = _count_updated_parameters(fit_spec, frozen, batch_size * training.accumulate, lookups)
    statistics = sum(s.name.endswith("/var") and s.name not in frozen for s in model.layout.segments)
    imported_batch_norms = sum(layer.count_imported_batch_norms(frozen) for layer, _ in layers)
    validations = training.epochs / training.validate_every
    inference_s = validations * info.valid_rows * (forward_s + COLUMN_S * columns)
    if fit_spec.teacher is not None:  # its predictions are cached unless the rows are augmented
        passes = training.epochs if training.augment else 1
        inference_s += passes * info.train_rows * _estimate_forward_s(fit_spec.teacher.model, info)
    matrices = [stack for stack in list_muon_matrices(fit_spec) if stack.segment.name not in frozen]
    matrix_values = sum(math.prod(stack.shape) for stack in matrices)
    # The allgather of the embeddings costs half as much as the allreduce of their gradient.
    shared = 1.5 * batch_size * training.accumulate * math.prod(model.out_shape) * shares_negatives(model.loss)
    lengths = info.lengths if can_balance(fit_spec, strategy) else None
    return Workload(
        steps=fit_spec.total_steps,
        batch_size=batch_size,
        accumulate=training.accumulate,
        row_s=3 * forward_s + COLUMN_S * (columns + lookups),
        interpreter_s=STEP_S + LAYER_S * (len(layers) + columns),
        update_s=UPDATE_S * updated,
        gradient_bytes=(updated + shared) * np.dtype(training.dtype).itemsize,
        inference_s=inference_s,
        batch_norms=min(statistics, sum(isinstance(layer, BatchNorm) for layer, _ in layers)) + imported_batch_norms,
        shard_bytes=shard_bytes,
        matrix_costs=tuple(cost for stack in matrices for cost in stack.costs),
        matrix_bytes=matrix_values * np.dtype(training.dtype).itemsize
        if is_orthogonalization_divided(fit_spec, 1)
        else 0,
        longest_row=lengths.estimate_longest_row(batch_size * training.accumulate) if lengths else 0.0,
    )


def _estimate_forward_s(model: Model, info: DataInfo) -> float:
    """Estimate the time of the forward pass for a row of the mean length."""
    costs = [model.net.estimate_cost(model.in_shape)]
    if info.lengths is not None:
        costs = estimate_layer_costs(model.net, model.in_shape, info.lengths.mean_tokens)
    return sum(cost.work / OPERATIONS_PER_S + ACTIVATION_S * max(0, cost.moved - cost.parameters) for cost in costs)


def _estimate_exchange_s(nbytes: float, workers: int, exchange: Exchange) -> float:
    """Estimate the time to sum one array over the workers."""
    if exchange == "driver":
        return JOB_S + TASK_S * workers + 2 * math.sqrt(workers) * nbytes * BYTE_S["network"]
    if workers == 1 or exchange == "rare":
        return 0.0
    if exchange == "threads":
        return workers * (MESSAGE_S["host"] + nbytes * BYTE_S["host"])
    message_s = math.log2(workers) * MESSAGE_S[exchange]
    if exchange == "network" and workers.bit_count() > 1:
        # The ranks beyond a power of two first hand over their whole array, unless the rounds of a ring cost less.
        message_s = min(message_s + 2 * nbytes * BYTE_S[exchange], 2 * (workers - 1) * MESSAGE_S[exchange])
    return message_s + 2 * (1 - 1 / workers) * nbytes * BYTE_S[exchange]


def find_frozen_parameters(fit_spec: FitSpec, freeze: Sequence[str]) -> set[str]:
    """Return the names of the parameters that a fit will freeze: those of `freeze`, and parts of its encoders."""
    model = fit_spec.model
    freeze = [*choose_input_recipe(fit_spec.info).list_frozen_patterns(fit_spec), *freeze]
    shapes = model.layout.shapes()
    with reraise_as(ConfigError, "model.freeze", ValueError):
        return set(match_parameters(shapes, freeze))


def _count_updated_parameters(fit_spec: FitSpec, frozen: Collection[str], rows: int, lookups_per_row: float) -> float:
    """Count the values that one step updates: the dense parameters, and the embedding rows that it looks up."""
    share_by_name: dict[str, float] = {}
    for table in fit_spec.sparse_embeddings.tables if fit_spec.sparse_embeddings else ():
        used = rows * lookups_per_row or table.estimate_used_rows(fit_spec.info, rows)
        share_by_name |= dict.fromkeys(table.names, min(1.0, used / table.size))
    segments = (s for s in fit_spec.model.layout.trainable_segments if s.name not in frozen)
    return sum((s.stop - s.start) * share_by_name.get(s.name, 1.0) for s in segments)
