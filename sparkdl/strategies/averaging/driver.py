"""Model averaging through the driver, with one ordinary Spark job per round: broadcast, local steps, tree reduction.

A task's result depends only on the broadcast and on its shard, so Spark may repeat the task anywhere.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.core.model_averaging import apply_mean_change
from sparkdl.data import ShardHandle
from sparkdl.nn.layout import Layout
from sparkdl.optim import OuterOptimizer
from sparkdl.strategies._advice import JobOverheadMonitor
from sparkdl.strategies._local_steps import drop_replicas
from sparkdl.strategies.averaging.rounds import AveragingRoundState, compute_mean_learning_rate
from sparkdl.strategies.tree_aggregate import DriverSteps, choose_tree_depth
from sparkdl.train import FitSpec, PartialResult, StepResult, StepStats, StepVector, TrainingLoop, TrainState
from sparkdl.train.sparse.exchange import EmbeddingExchange
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.step.gradient import get_cached_shard_worker
from sparkdl.train.weight_average import select_average, without_average

OUTER_SLOTS = "outer/"  # key prefix of the outer optimizer's state in the strategy state


@dataclass(frozen=True)
class LocalSgdConfig:
    """Configuration of local SGD, where a round is several independent steps followed by a weight average.

    Attributes:
        period: Local steps per round.
        outer: The optimizer applied to the averaged weights.
        start_step: Rounds before this step consist of a single step.
        average_slots: Whether the local optimizer states are averaged instead of reset.
        timeout_s: Time limit for one worker's round.
    """

    period: int
    outer: OuterOptimizer
    start_step: int
    average_slots: bool
    timeout_s: float


def get_outer_optimizer_state(outer: OuterOptimizer, run: TrainState, trainable: int) -> dict[str, Array]:
    """Return the state of the optimizer that local SGD applies to the averaged weights (the outer optimizer).

    The state is kept in `run.strategy_state` and created on first use. `trainable` is the trainable parameter count.
    """
    for name, slot in outer.init(run.params[:trainable]).items():
        run.strategy_state.setdefault(f"{OUTER_SLOTS}{name}", slot)
    return {n.removeprefix(OUTER_SLOTS): a for n, a in run.strategy_state.items() if n.startswith(OUTER_SLOTS)}


class _Steps(NamedTuple):
    """The local steps between two weight averages: their epoch, and their minibatch indices in that epoch."""

    epoch: int
    indices: range


class _Round(NamedTuple):
    """What a task needs besides the broadcast, which holds the weights and then each vector in `slots`.

    Attributes:
        steps: The steps to take.
        following: The steps of the next round, whose embedding rows the task lists.
        rows: The embedding rows that the broadcast and the result cover, or None for the whole model.
        slots: The names of the optimizer's floating-point vectors.
        counts: The rest of the optimizer's state.
        progress: The progress counters of the fit.
        schedule: The state of the learning rate schedule.
    """

    steps: _Steps
    following: _Steps
    rows: Array | None
    slots: list[str]
    counts: Mapping[str, Array]
    progress: Mapping[str, Any]
    schedule: Mapping[str, Any]

    def split(self, layout: Layout, values: Array) -> list[Array]:
        """Return views of the weights, of each optimizer vector, and of whatever follows them."""
        return np.split(values, layout.size + layout.num_trainable * np.arange(len(self.slots) + 1))


class DriverAveragingTrainer(DriverSteps):
    """Runs local SGD from the driver, with one Spark job per averaging round.

    In a round, each worker takes up to `period` steps independently. The driver then averages their weights and updates
    the global model. A round never crosses an epoch boundary. With plain SGD, a one-step round equals a synchronous
    step. Of sparse embedding tables, only the rows that the round looks up are sent.
    """

    def __init__(
        self, rounds: LocalSgdConfig, loop: TrainingLoop, shards: Shards, backend: Backend, task: BroadcastRef[FitSpec]
    ) -> None:
        super().__init__(loop, shards, backend, task, rounds.timeout_s)
        self._rounds = rounds
        run = loop.run
        drop_replicas(run)
        trainable = loop.task.model.layout.num_trainable
        outer = get_outer_optimizer_state(rounds.outer, run, trainable)
        slots = {name: slot for name, slot in sorted(without_average(run.opt_state).items()) if slot.dtype.kind == "f"}
        average = select_average(run.opt_state)
        self._state = AveragingRoundState(run.params, run.params, outer, slots, trainable, average)
        self._overhead = JobOverheadMonitor.for_rounds(rounds.period, len(shards.handles), backend.slots())
        self._listed_rows: dict[_Steps, Array | None] = {}  # by the last job, for the next round
        self._num_rounds = 0

    def step(self, epoch: int, index: int) -> StepResult:
        loop = self._loop
        run = loop.run
        started = time.perf_counter()
        with loop.save_if_failing():
            plan = self._plan_round(epoch, index)
        steps = range(run.step, run.step + len(plan.steps.indices))
        working = _select_rows(loop.task, plan.rows)
        with self._state.restrict_to_embedding_rows(working) as state:
            start = np.concatenate([state.shared, *state.slots.values()])
            with loop.time_phase("job"), loop.save_if_failing(), self._backend.share(start) as shared:
                job = functools.partial(_run_round, self._fit_spec, shared, plan)
                part = self._aggregate(job, start.nbytes, self._pace)
            job_s = time.perf_counter() - started
            with loop.time_phase("update"):
                sums = self._apply_round(state, plan.split((working or loop.task.model).layout, part.vec), steps)
        self._listed_rows = {plan.following: part.rows}
        self._num_rounds += 1
        run.record_job_usage(part.usage, job_s, kernels=part.kernels)
        self._overhead.record_step_time(job_s, part.work_s, (loop.task.total_steps - run.step) // self._rounds.period)
        return StepResult(sums, part.metrics, part.profile, updates=len(steps), changed=plan.rows)

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = {"rounds": self._num_rounds, "period": self._rounds.period}
        self._num_rounds = 0
        return record

    def _aggregate(self, fn: Callable[..., PartialResult], nbytes: int, pace: AdaptiveTimeout) -> PartialResult:
        """Run one job, and sum its results of `nbytes` bytes each."""
        depth = choose_tree_depth(len(self._shards.handles), nbytes, self._backend.max_result_bytes)
        return self._backend.tree_aggregate(self._shards, fn, _add_results, depth, pace)

    def _plan_round(self, epoch: int, index: int) -> _Round:
        fit_spec = self._loop.task
        run = self._loop.run
        steps = self._list_steps(run.step, epoch, index)
        position = divmod(epoch * fit_spec.steps_per_epoch + steps.indices.stop, fit_spec.steps_per_epoch)
        following = self._list_steps(run.step + len(steps.indices), *position)
        rows = self._listed_rows.get(steps)
        if rows is None and fit_spec.sparse_embeddings is not None:
            rows = self._aggregate(functools.partial(_list_rows, self._fit_spec, steps), 0, AdaptiveTimeout()).rows
        slots = list(self._state.slots)
        counts = {name: slot for name, slot in without_average(run.opt_state).items() if name not in slots}
        return _Round(steps, following, rows, slots, counts, run.get_progress_counters(), run.schedule_state)

    def _list_steps(self, step: int, epoch: int, index: int) -> _Steps:
        count = 1 if step < self._rounds.start_step else self._rounds.period
        return _Steps(epoch, range(index, min(index + count, self._loop.task.steps_per_epoch)))

    def _apply_round(self, state: AveragingRoundState, sums: list[Array], steps: range) -> StepStats:
        """Update the global model in place from the workers' summed results, which `_Round.split` has divided."""
        rounds = self._rounds
        fit_spec = self._loop.task
        run = self._loop.run
        change, *slots, totals = sums
        loss, weight, rows, skipped = totals.tolist()
        lr = compute_mean_learning_rate(fit_spec, run, steps)
        with state.track_moving_average(fit_spec, steps):
            if (divisor := fit_spec.divisor(weight, rows)) > 0:
                outer_step = functools.partial(state.step_outer, rounds.outer, lr, len(self._shards.handles))
                apply_mean_change(state.params, state.shared, change / divisor, outer_step)
                for slot, total in zip(state.slots.values(), slots, strict=True):
                    slot[...] = total / divisor if rounds.average_slots else 0
        if "t" in run.opt_state and rounds.average_slots:
            run.opt_state["t"] += len(steps)
        run.step = steps.stop
        run.skipped += int(skipped)
        return StepStats(loss, weight, int(rows), lr, 0.0)


def _select_rows(fit_spec: FitSpec, rows: Array | None) -> EmbeddingWorkingSet | None:
    if rows is None or fit_spec.sparse_embeddings is None:
        return None
    return EmbeddingWorkingSet(fit_spec.model, fit_spec.sparse_embeddings, rows)


def _add_results(a: PartialResult, b: PartialResult) -> PartialResult:
    rows = None if a.rows is None or b.rows is None else np.union1d(a.rows, b.rows)
    return a.add_in_place(b)._replace(rows=rows)


def _list_rows(task: BroadcastRef[FitSpec], steps: _Steps, shard: ShardHandle) -> PartialResult:
    """Return a result that holds only the sparse embedding rows that a shard looks up in some steps."""
    worker = get_cached_shard_worker(task.value, shard)
    selections = (worker.prefetch_minibatches(steps.epoch, index) for index in steps.indices)
    rows = [selection.rows for selection in selections if selection is not None]
    return PartialResult(np.zeros(0), np.zeros(0), rows=np.unique(np.concatenate(rows)) if rows else None)


def _run_round(
    task: BroadcastRef[FitSpec], start: BroadcastRef[Array], plan: _Round, shard: ShardHandle
) -> PartialResult:
    """Run one worker's round. The result also has its resource usage, and its embedding rows of the next round."""
    train = functools.partial(_train_locally, task.value, start.value, plan, shard)
    part = PartialResult.compute_and_measure_usage(shard.part, train)
    return part._replace(rows=_list_rows(task, plan.following, shard).rows)


def _train_locally(fit_spec: FitSpec, start: Array, plan: _Round, shard: ShardHandle) -> PartialResult:
    """Train a copy of the broadcast state on one shard.

    The result's vector holds the change of the weights and the new optimizer state, both times the sum of the steps'
    divisors. The sums of the loss, the sample weights, the rows and the skipped steps follow.
    """
    started = time.perf_counter()
    worker = get_cached_shard_worker(fit_spec, shard)
    layout = fit_spec.model.layout
    working = _select_rows(fit_spec, plan.rows)
    params, *slots, _ = plan.split((working or fit_spec.model).layout, start)
    opt_state = {n: _expand(working, slot, layout.num_trainable) for n, slot in zip(plan.slots, slots, strict=True)}
    opt_state |= {name: count.copy() for name, count in plan.counts.items()}
    run = TrainState(_expand(working, params, layout.size), opt_state, schedule_state=dict(plan.schedule))
    run.restore_counters(plan.progress)
    sums = StepVector.empty(layout, start.dtype) if working is None else None
    totals = np.zeros(3)
    total = PartialResult(np.zeros(0), fit_spec.metrics.create_accumulator())
    epoch, indices = plan.steps
    for index in indices:
        part, gradient, _ = worker.compute_step_gradient(EmbeddingExchange(), run.params, epoch, index, sums)
        stats = gradient.apply(fit_spec, run)
        totals += stats.loss, stats.weight, stats.rows
        total = total.add_in_place(part._replace(vec=total.vec))
    ends = [run.params, *(opt_state[name] for name in plan.slots)]
    ends = ends if working is None else [working.gather_from_full_vector(end) for end in ends]
    ends[0] -= params
    vec = np.concatenate([*ends, totals, [run.skipped - plan.progress["skipped"]]], dtype=start.dtype)
    vec[: start.size] *= fit_spec.divisor(*totals[1:])
    return total._replace(vec=vec, work_s=time.perf_counter() - started)


def _expand(working: EmbeddingWorkingSet | None, values: Array, size: int) -> Array:
    """Copy broadcast values into a new vector of the whole model. Embedding rows that the round never reads are 0."""
    if working is None:
        return values.copy()
    whole = np.zeros(size, values.dtype)
    working.scatter_into_full_vector(values, whole)
    return whole
