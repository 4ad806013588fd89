"""The strategy that runs `core.tree_aggregate`.

If the workers share negatives, an earlier job of each step brings their embeddings to the driver, which computes the
loss. If they divide minibatches by tokens, a job before each block of steps brings the block's rows.
"""

from __future__ import annotations

import functools
import logging
import math
import operator
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field

import numpy as np

from sparkdl import simulate
from sparkdl._base.fields import NATURAL, POSITIVE, check_fields
from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.core import tree_aggregate
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.errors import ConfigError
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.strategies._advice import JobOverheadMonitor
from sparkdl.strategies._resizing import train_through_driver
from sparkdl.strategies.allreduce.deterministic_steps import list_reduction_subtrees_by_rank
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, PartialResult, ShardWorker, StepResult, StepRunner, StepVector, TrainingLoop
from sparkdl.train.deterministic.virtual_workers import wrap_if_virtual_workers_enabled
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.resident import can_stay_on_device, train_alone_on_device
from sparkdl.train.sparse.exchange import StepGradient
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.step import negatives
from sparkdl.train.step.gradient import get_cached_shard_worker
from sparkdl.train.step.relay import RowRelay, read_block, receive_rows

log = logging.getLogger(__name__)

# Measured on local Spark 4.3: a vector that reaches the driver costs pickling, a socket and an addition; one more
# level of the tree costs a stage and moves every vector once more, though in parallel.
DRIVER_BYTES_PER_S = 120e6
STAGE_S = 0.1

# The weights, the rows if they are divided by tokens, and `dz` by shard.
_StepInputs = tuple[BroadcastRef[Array], BroadcastRef[Array] | None, BroadcastRef[list[Array]] | None]


@dataclass(frozen=True)
class TreeAggregate(Strategy):
    """Sum gradients with a tree of Spark tasks and update the weights on the driver.

    The result equals single-worker training up to rounding, for any number of workers. Spark retries failed tasks. A
    job is also retried if one task takes several times as long as any earlier task.

    With P workers and n bytes of weights, a tree of depth d takes d * (s + ceil(P ** (1 / d)) * (a + n * (b + 1 / r)))
    seconds per step, plus about n * b for the broadcast. Here s is the latency of a Spark stage, a the latency of a
    message, b the time to send a byte, and r the bytes per second that a task deserializes and adds.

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
        from sparkdl.simulate.synchronous import SimulatedDriverAggregation

        return SimulatedDriverAggregation(STAGE_S, DRIVER_BYTES_PER_S, depth=self.depth)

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
        if len(shards.handles) == 1 and backend.slots().within == "process" and can_stay_on_device(loop.task):
            with closing(ShardWorker(loop.task, ShardReader(shards.handles[0], loop.task.info))) as worker:
                train_alone_on_device(loop, worker)  # a tree of one node needs no exchange
            return
        with backend.share(loop.task) as shared:
            loop.run_remaining_epochs(_TreeAggregateTrainer(self, loop, shards, backend, shared))


class DriverSteps(StepRunner):
    """Base class of trainers that keep the weights on the driver, and sum the workers' results in a tree."""

    _depth = 1  # of the tree

    def __init__(
        self, loop: TrainingLoop, shards: Shards, backend: Backend, task: BroadcastRef[FitSpec], timeout_s: float
    ) -> None:
        self._loop = loop
        self._shards = shards
        self._backend = backend
        self._fit_spec = task
        self._pace = AdaptiveTimeout(timeout_s)
        self._evaluation_pace = AdaptiveTimeout(timeout_s)
        if not getattr(backend, "reuses_processes", True):
            question(
                log,
                "spark.python.worker.reuse is false, so each Spark job of this fit starts new Python processes, which "
                'takes seconds. Set it to true, or use strategy = "allreduce", which trains in one job.',
            )

    def evaluate(self, params: Array) -> Array:
        metrics = self._loop.task.evaluation_metrics
        nbytes = 8 * metrics.accumulator_size if metrics.function_metrics else 0  # their rows may outweigh the gradient
        depth = choose_tree_depth(len(self._shards.handles), nbytes, self._backend.max_result_bytes)
        return self._sum_over_shards(evaluate_shard, params, self._evaluation_pace, depth).finalize_sums().metrics

    def _sum_over_shards(
        self, fn: Callable[..., PartialResult], params: Array, pace: AdaptiveTimeout, min_depth: int = 1
    ) -> PartialResult:
        """Broadcast the weights, and sum `fn(task, weights, shard)` over the shards."""
        with self._backend.share(params) as weights:
            job = functools.partial(fn, self._fit_spec, weights)
            depth = max(self._depth, min_depth)
            return self._backend.tree_aggregate(self._shards, job, PartialResult.add_in_place, depth, pace)


class _TreeAggregateTrainer(DriverSteps):
    def __init__(
        self, options: TreeAggregate, loop: TrainingLoop, shards: Shards, backend: Backend, task: BroadcastRef[FitSpec]
    ) -> None:
        super().__init__(loop, shards, backend, task, options.timeout_s)
        parts = len(shards.handles)
        nbytes = StepVector.compute_buffer_length(loop.task.model.layout) * loop.run.params.itemsize
        if (virtual_workers := loop.task.training.virtual_workers) is not None:
            nbytes *= max(map(len, list_reduction_subtrees_by_rank(virtual_workers, parts)))
        self._depth = options.depth or choose_tree_depth(parts, nbytes, backend.max_result_bytes)
        self._overhead = JobOverheadMonitor.for_tree_aggregation(loop.task, parts, backend.slots())
        self._update_task = divide_orthogonalization(loop.task)
        self._gathers_negatives = shares_negatives(loop.task.model.loss) and parts > 1
        self._compared: Array | None = None  # the metric sums of the step, if the driver computes its loss
        self._relay = RowRelay(loop.task, functools.partial(self._gather_block, AdaptiveTimeout(options.timeout_s)))

    def step(self, epoch: int, index: int) -> StepResult:
        compute = functools.partial(_compute_gradient, self._fit_spec, epoch, index)
        update = functools.partial(self._update, time.perf_counter())
        broadcast = functools.partial(self._broadcast, epoch, index)
        return tree_aggregate.step(self._loop.run.params, broadcast, compute, self._sum_gradients, update)

    def _gather_block(self, pace: AdaptiveTimeout, epoch: int, index: int) -> list[Array]:
        fit_spec = self._fit_spec
        return self._gather(
            lambda shard: read_block(get_cached_shard_worker(fit_spec.value, shard), epoch, index), pace
        )

    @contextmanager
    def _broadcast(self, epoch: int, index: int, params: Array) -> Iterator[_StepInputs]:
        """Broadcast the weights, any rows that are divided by tokens, and any gradients of shared negatives."""
        loop = self._loop
        with loop.time_phase("job"), loop.save_if_failing(), ExitStack() as stack:
            divided = self._relay.divide_step(epoch, index)
            with loop.time_phase("broadcast"):
                weights = stack.enter_context(self._backend.share(params))
                rows = None if divided is None else stack.enter_context(self._backend.share(divided))
            dz = None
            if self._gathers_negatives:
                embed = functools.partial(_embed_rows, self._fit_spec, epoch, index, (weights, rows, None))
                parts = self._gather(embed, self._pace)
                with np.errstate(all="ignore"):
                    whole, self._compared = negatives.compare_rows(loop.task.metrics, np.concatenate(parts))
                by_shard = np.split(whole, np.cumsum([len(part) for part in parts[:-1]]))
                dz = stack.enter_context(self._backend.share(by_shard))
            yield weights, rows, dz

    def _sum_gradients(self, compute: Callable[[ShardHandle], PartialResult]) -> PartialResult:
        plus = functools.partial(_add_gradients, self._fit_spec)
        total: PartialResult = self._backend.tree_aggregate(self._shards, compute, plus, self._depth, self._pace)
        return total.finalize_sums()

    def _update(self, started: float, part: PartialResult) -> StepResult:
        loop = self._loop
        gradient = _wrap_gradient(loop.task, part)
        if self._compared is not None:
            gradient.sums.set_totals(*self._compared[:3])
            part = part._replace(metrics=self._compared)
        job_s = time.perf_counter() - started
        loop.run.record_job_usage(part.usage, job_s, kernels=part.kernels)
        with loop.time_phase("update"):
            sums = gradient.apply(self._update_task, loop.run)
        self._overhead.record_step_time(job_s, part.work_s, loop.task.total_steps - loop.run.step)
        return StepResult(sums, part.metrics, part.profile, changed=part.rows)

    def evaluate(self, params: Array) -> Array:
        if not self._gathers_negatives:
            return super().evaluate(params)
        with self._backend.share(params) as weights:
            parts = self._gather(functools.partial(_evaluate_groups, self._fit_spec, weights), self._evaluation_pace)
        rest = np.concatenate([rows for _, rows in parts])
        return sum((sums for sums, _ in parts), negatives.evaluate_groups(self._loop.task.metrics, rest))

    def _gather[T](self, fn: Callable[[ShardHandle], T], pace: AdaptiveTimeout) -> list[T]:
        """Return the results of `fn` in the order of the shards."""
        results = self._backend.tree_aggregate(self._shards, lambda h: {h.part: fn(h)}, operator.or_, 1, pace)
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
    task: BroadcastRef[FitSpec], epoch: int, step: int, inputs: _StepInputs, shard: ShardHandle
) -> PartialResult:
    params, rows, dz = inputs
    own = receive_rows(get_cached_shard_worker(task.value, shard), None if rows is None else rows.value)
    own.negatives = negatives.NegativeExchange(dz=None if dz is None else dz.value[shard.part])
    worker = wrap_if_virtual_workers_enabled(own)
    compute = worker.compute_transient_sums if isinstance(worker, ShardWorker) else worker.compute_gradient_sums
    return PartialResult.compute_and_measure_usage(shard.part, lambda: compute(params.value, epoch, step))


def _embed_rows(task: BroadcastRef[FitSpec], epoch: int, step: int, inputs: _StepInputs, shard: ShardHandle) -> Array:
    params, rows, _ = inputs
    worker = receive_rows(get_cached_shard_worker(task.value, shard), None if rows is None else rows.value)
    batches = [worker.load_training_batch(index, epoch) for index in worker.rows.get_minibatch_indices(epoch, step)]
    ctx = worker.create_forward_context(epoch, step, None)
    return negatives.embed_rows(task.value.model, params.value, batches, ctx)


def _evaluate_groups(
    task: BroadcastRef[FitSpec], params: BroadcastRef[Array], shard: ShardHandle
) -> tuple[Array, Array]:
    return negatives.evaluate_whole_groups(task.value, get_cached_shard_worker(task.value, shard).reader, params.value)


def _add_gradients(task: BroadcastRef[FitSpec], a: PartialResult, b: PartialResult) -> PartialResult:
    """Add two workers' gradients. A sparse one covers only the embedding rows that its worker looked up."""
    if a.rows is None or b.rows is None or (tables := task.value.sparse_embeddings) is None:
        return a.add_in_place(b)
    return EmbeddingWorkingSet(task.value.model, tables, a.rows).union_with_rows([b.rows]).add_sparse_gradients(a, b)


def _wrap_gradient(fit_spec: FitSpec, part: PartialResult) -> StepGradient:
    if fit_spec.sparse_embeddings is None or part.rows is None:
        return StepGradient(StepVector.wrap_array(fit_spec.model.layout, part.vec))
    working = EmbeddingWorkingSet(fit_spec.model, fit_spec.sparse_embeddings, part.rows)
    return StepGradient(StepVector.wrap_array(working.layout, part.vec), working)


def evaluate_shard(task: BroadcastRef[FitSpec], params: BroadcastRef[Array], handle: ShardHandle) -> PartialResult:
    """Compute the metric sums over the validation rows of one shard."""
    worker = get_cached_shard_worker(task.value, handle)
    return wrap_if_virtual_workers_enabled(worker).evaluate(params.value)
