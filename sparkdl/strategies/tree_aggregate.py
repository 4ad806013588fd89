"""Synchronous training through the driver, with one Spark job per step.

The driver broadcasts the weights, each worker sums the gradients of its rows, a tree of tasks reduces the sums, and the
driver applies the update. Executors need no connections besides Spark's own. If the workers share negatives, an earlier
job brings their embeddings to the driver, which computes the loss.
"""

from __future__ import annotations

import functools
import math
import operator
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.data import ShardHandle
from sparkdl.errors import ConfigError
from sparkdl.fields import NATURAL, POSITIVE, check_fields
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.strategies._advice import JobOverheadMonitor
from sparkdl.strategies._deprecated import add_spare_property
from sparkdl.strategies._resizing import train_through_driver
from sparkdl.strategies.allreduce.deterministic_steps import list_reduction_subtrees_by_rank
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import (
    EmbeddingWorkingSet,
    FitSpec,
    PartialResult,
    ShardWorker,
    StepResult,
    StepRunner,
    StepVector,
    TrainingLoop,
    get_cached_shard_worker,
)
from sparkdl.train.deterministic.virtual_workers import wrap_if_virtual_workers_enabled
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.sparse.exchange import StepGradient
from sparkdl.train.step import negatives

# Measured on local Spark 4.3: a vector that reaches the driver costs pickling, a socket and an addition; one more
# level of the tree costs a stage and moves every vector once more, though in parallel.
DRIVER_BYTES_PER_S = 120e6
STAGE_S = 0.1

_T = TypeVar("_T")


@add_spare_property
@dataclass(frozen=True)
class TreeAggregate(Strategy):
    """Sum gradients with a tree of Spark tasks and update the weights on the driver.

    The result equals single-worker training up to rounding, for any number of workers. Spark retries failed tasks. A
    job is also retried if one task takes several times as long as any earlier task.

    Args:
        depth: Number of levels of the reduction tree. 0 picks the fastest depth that fits `spark.driver.maxResultSize`.
        timeout_s: Time after which a task is always considered hung.
    """

    depth: int = field(default=0, metadata=NATURAL)
    timeout_s: float = field(default=3600.0, metadata=POSITIVE)

    def __post_init__(self) -> None:
        check_fields(self)

    @property
    def traits(self) -> StrategyTraits:
        return StrategyTraits(is_resizable=True, suits_large_batches=True, exchange="driver", balances_tokens=True)

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        return simulate.SimulatedDriverAggregation(STAGE_S, DRIVER_BYTES_PER_S, depth=self.depth)

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        with loop.manage_fit_lifecycle():
            self.continue_training(loop, shards, backend)

    def continue_training(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Run the remaining epochs of a fit that another strategy started, without restarting callbacks.

        Args:
            loop: The training loop, whose state is updated in place.
            shards: The training data, one shard per worker.
            backend: Runs the workers, as threads, processes or Spark tasks.
        """
        train_through_driver(self, loop, shards, backend, functools.partial(self._run_epochs, loop, backend))

    def _run_epochs(self, loop: TrainingLoop, backend: Backend, shards: Shards) -> None:
        task, run = loop.task, loop.run
        parts = len(shards.handles)
        nbytes = StepVector.compute_buffer_length(task.model.layout) * run.params.itemsize
        if task.training.virtual_workers is not None:
            nbytes *= max(map(len, list_reduction_subtrees_by_rank(task.training.virtual_workers, parts)))
        depth = self.depth or choose_tree_depth(parts, nbytes, backend.max_result_bytes)
        with backend.share(task) as shared:
            paces = AdaptiveTimeout(self.timeout_s), AdaptiveTimeout(self.timeout_s)
            overhead = JobOverheadMonitor.for_tree_aggregation(task, parts, backend.slots())
            loop.run_remaining_epochs(_TreeAggregateTrainer(loop, shards, backend, shared, depth, *paces, overhead))


@dataclass(frozen=True)
class _TreeAggregateTrainer(StepRunner):
    loop: TrainingLoop
    shards: Shards
    backend: Backend
    task: BroadcastRef[FitSpec]
    depth: int
    pace: AdaptiveTimeout
    evaluation_pace: AdaptiveTimeout
    overhead: JobOverheadMonitor

    @functools.cached_property
    def _update_task(self) -> FitSpec:
        return divide_orthogonalization(self.loop.task)

    def step(self, epoch: int, index: int) -> StepResult:
        loop = self.loop
        started = time.perf_counter()
        with loop.time_phase("job"), loop.save_if_failing(), ExitStack() as stack:
            with loop.time_phase("broadcast"):
                params = stack.enter_context(self.backend.share(loop.run.params))
            fn = functools.partial(_compute_gradient, self.task, params, epoch, index)
            compared = None
            if self._gathers_negatives:
                parts = self._gather(functools.partial(_embed_rows, self.task, params, epoch, index), self.pace)
                with np.errstate(all="ignore"):
                    dz, compared = negatives.compare_rows(loop.task.metrics, np.concatenate(parts))
                by_shard = np.split(dz, np.cumsum([len(rows) for rows in parts[:-1]]))
                fn = functools.partial(fn, dz=stack.enter_context(self.backend.share(by_shard)))
            plus = functools.partial(_add_gradients, self.task)
            part = self.backend.tree_aggregate(self.shards, fn, plus, self.depth, self.pace).finalize_sums()
        gradient = _wrap_gradient(loop.task, part)
        if compared is not None:
            gradient.sums.set_totals(*compared[:3])
            part = part._replace(metrics=compared)
        job_s = time.perf_counter() - started
        loop.run.record_job_usage(part.usage, job_s, kernels=part.kernels)
        with loop.time_phase("update"):
            sums = gradient.apply(self._update_task, loop.run)
        self.overhead.record_step_time(job_s, part.work_s, loop.task.total_steps - loop.run.step)
        return StepResult(sums, part.metrics, part.profile, changed=part.rows)

    def evaluate(self, params: Array) -> Array:
        with self.backend.share(params) as weights:
            if self._gathers_negatives:
                parts = self._gather(functools.partial(_evaluate_groups, self.task, weights), self.evaluation_pace)
                rest = np.concatenate([rows for _, rows in parts])
                return sum((sums for sums, _ in parts), negatives.evaluate_groups(self.loop.task.metrics, rest))
            fn = functools.partial(evaluate_shard, self.task, weights)
            part = self.backend.tree_aggregate(
                self.shards, fn, PartialResult.add_in_place, self.depth, self.evaluation_pace
            )
            return part.finalize_sums().metrics

    @property
    def _gathers_negatives(self) -> bool:
        return shares_negatives(self.loop.task.model.loss) and len(self.shards.handles) > 1

    def _gather(self, fn: Callable[[ShardHandle], _T], pace: AdaptiveTimeout) -> list[_T]:
        """Return the results of `fn` in the order of the shards."""
        results = self.backend.tree_aggregate(self.shards, lambda h: {h.part: fn(h)}, operator.or_, 1, pace)
        return [results[part] for part in sorted(results)]


def choose_tree_depth(num_partitions: int, nbytes: int, max_driver_bytes: int | None) -> int:
    """Choose the tree depth that sums `num_partitions` vectors of `nbytes` bytes fastest.

    At depth d the driver receives ceil(parts^(1/d)) vectors, after d - 1 stages with the same fan-in.

    Raises:
        ConfigError: If even two vectors exceed `max_driver_bytes`, the number of bytes that the driver may receive.
    """
    depths = range(1, max(1, math.ceil(math.log2(max(num_partitions, 2)))) + 1)
    fan_in = {d: max(min(2, num_partitions), math.ceil(num_partitions ** (1 / d))) for d in depths}
    fitting = [d for d in depths if max_driver_bytes is None or fan_in[d] * nbytes <= max_driver_bytes]
    if not fitting:
        raise ConfigError(
            f"A reduction must fit spark.driver.maxResultSize: {fan_in[depths[-1]]} vectors of "
            f"{nbytes / 2**20:,.1f} MiB exceed its {(max_driver_bytes or 0) / 2**20:,.0f} MiB. "
            "Raise the setting, or use a smaller model."
        )
    return min(fitting, key=lambda d: d * fan_in[d] * nbytes / DRIVER_BYTES_PER_S + (d - 1) * STAGE_S)


def _compute_gradient(
    task: BroadcastRef[FitSpec],
    params: BroadcastRef[Array],
    epoch: int,
    step: int,
    shard: ShardHandle,
    dz: BroadcastRef[list[Array]] | None = None,
) -> PartialResult:
    own = get_cached_shard_worker(task.value, shard)
    own.negatives = negatives.NegativeExchange(dz=None if dz is None else dz.value[shard.part])
    worker = wrap_if_virtual_workers_enabled(own)
    compute = worker.compute_transient_sums if isinstance(worker, ShardWorker) else worker.compute_gradient_sums
    return PartialResult.compute_and_measure_usage(shard.part, lambda: compute(params.value, epoch, step))


def _embed_rows(
    task: BroadcastRef[FitSpec], params: BroadcastRef[Array], epoch: int, step: int, shard: ShardHandle
) -> Array:
    worker = get_cached_shard_worker(task.value, shard)
    batches = [worker.load_training_batch(index, epoch) for index in worker.rows.get_minibatch_indices(epoch, step)]
    return negatives.embed_rows(
        task.value.model, params.value, batches, worker.create_forward_context(epoch, step, None)
    )


def _evaluate_groups(
    task: BroadcastRef[FitSpec], params: BroadcastRef[Array], shard: ShardHandle
) -> tuple[Array, Array]:
    return negatives.evaluate_whole_groups(task.value, get_cached_shard_worker(task.value, shard).reader, params.value)


def _add_gradients(task: BroadcastRef[FitSpec], a: PartialResult, b: PartialResult) -> PartialResult:
    """Add two workers' gradients. A sparse one covers only the embedding rows that its worker looked up."""
    if a.rows is None or b.rows is None or (tables := task.value.sparse_embeddings) is None:
        return a.add_in_place(b)
    return EmbeddingWorkingSet(task.value.model, tables, a.rows).union_with_rows([b.rows]).add_sparse_gradients(a, b)


def _wrap_gradient(task: FitSpec, part: PartialResult) -> StepGradient:
    if task.sparse_embeddings is None or part.rows is None:
        return StepGradient(StepVector.wrap_array(task.model.layout, part.vec))
    working = EmbeddingWorkingSet(task.model, task.sparse_embeddings, part.rows)
    return StepGradient(StepVector.wrap_array(working.layout, part.vec), working)


def evaluate_shard(task: BroadcastRef[FitSpec], params: BroadcastRef[Array], handle: ShardHandle) -> PartialResult:
    """Compute the metric sums over the validation rows of one shard."""
    worker = get_cached_shard_worker(task.value, handle)
    return wrap_if_virtual_workers_enabled(worker).evaluate(params.value)
