"""Model averaging through the driver, with one ordinary Spark job per round of local steps."""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.data import ShardHandle
from sparkdl.nn.layout import Layout
from sparkdl.optim import OuterOptimizer
from sparkdl.strategies.tree_aggregate import choose_tree_depth, evaluate_shard
from sparkdl.train import (
    FitSpec,
    PartialResult,
    StepResult,
    StepRunner,
    StepStats,
    StepVector,
    TrainingLoop,
    TrainState,
    apply_update,
    get_cached_shard_worker,
)
from sparkdl.train.update import learning_rate

__all__ = ["OUTER_SLOTS", "DriverAveragingTrainer", "LocalSgdConfig", "get_outer_optimizer_state"]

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


@dataclass(frozen=True)
class _LocalSgdUpdateVector:
    """The flat vector that is summed over the workers after each round of local SGD steps.

    The vector holds a worker's parameter changes and optimizer state. Both are multiplied by the total weight of the
    samples that the worker trained on.
    """

    values: Array
    step: StepVector
    slots: dict[str, Array]

    @classmethod
    def from_flat_array(cls, layout: Layout, optimizer_state_names: list[str], values: Array) -> Self:
        """Wrap a flat array, with views of its parameter changes and of each named optimizer state vector."""
        head, m = StepVector.compute_buffer_length(layout), layout.num_trainable
        step = StepVector.wrap_array(layout, values[:head])
        return cls(
            values, step, {n: values[head + i * m : head + (i + 1) * m] for i, n in enumerate(optimizer_state_names)}
        )

    @staticmethod
    def length(layout: Layout, optimizer_state_names: list[str]) -> int:
        """Return the length of the vector that a worker sends after its local steps.

        The vector holds parameter changes, loss totals, optimizer state and a count of skipped steps.
        """
        return StepVector.compute_buffer_length(layout) + len(optimizer_state_names) * layout.num_trainable + 1


def _list_float_optimizer_states(run: TrainState) -> list[str]:
    """List the floating-point optimizer state vectors, which can be averaged."""
    return sorted(name for name, slot in run.opt_state.items() if slot.dtype.kind == "f")


class DriverAveragingTrainer(StepRunner):
    """Runs local SGD from the driver, with one Spark job per averaging round.

    In a round, each worker takes up to `period` steps independently. The driver then averages their weights and updates
    the global model. A round never crosses an epoch boundary. With plain SGD, a one-step round equals a synchronous
    step.
    """

    def __init__(
        self, rounds: LocalSgdConfig, loop: TrainingLoop, shards: Shards, backend: Backend, task: BroadcastRef[FitSpec]
    ) -> None:
        self._rounds, self._loop, self._shards, self._backend, self._task = rounds, loop, shards, backend, task
        run, layout = loop.run, loop.task.model.layout
        self._outer = get_outer_optimizer_state(rounds.outer, run, layout.num_trainable)
        self._slots = _list_float_optimizer_states(run)
        nbytes = _LocalSgdUpdateVector.length(layout, self._slots) * run.params.itemsize
        self._depth = choose_tree_depth(len(shards.handles), nbytes, backend.max_result_bytes)
        self._pace, self._evaluation_pace = AdaptiveTimeout(rounds.timeout_s), AdaptiveTimeout(rounds.timeout_s)

    def step(self, epoch: int, index: int) -> StepResult:
        loop, run = self._loop, self._loop.run
        count = 1 if run.step < self._rounds.start_step else self._rounds.period
        count = min(count, loop.task.steps_per_epoch - index)
        started = time.perf_counter()
        with ExitStack() as stack, loop.time_phase("job"):
            params = stack.enter_context(self._backend.share(run.params))
            slots = {n: stack.enter_context(self._backend.share(a)) for n, a in sorted(run.opt_state.items())}
            state = {"run": run.get_progress_counters(), "schedule": run.schedule_state}
            fn = functools.partial(
                _run_local_steps_and_record_usage, self._task, params, slots, state, epoch, index, count
            )
            part = self._backend.tree_aggregate(self._shards, fn, PartialResult.add_in_place, self._depth, self._pace)
        run.record_job_usage(part.usage, time.perf_counter() - started, kernels=part.kernels)
        with loop.time_phase("update"):
            sums = self._apply_averaged_update(
                _LocalSgdUpdateVector.from_flat_array(loop.task.model.layout, self._slots, part.vec), count
            )
        return StepResult(sums, part.metrics, part.profile, updates=count)

    def evaluate(self, params: Array) -> Array:
        with self._backend.share(params) as weights:
            fn = functools.partial(evaluate_shard, self._task, weights)
            part = self._backend.tree_aggregate(
                self._shards, fn, PartialResult.add_in_place, self._depth, self._evaluation_pace
            )
            return part.metrics

    def _apply_averaged_update(self, summed_update: _LocalSgdUpdateVector, num_steps: int) -> StepStats:
        """Update the global model in place with the workers' mean weight change over `num_steps` local SGD steps."""
        rounds, run, sums = self._rounds, self._loop.run, summed_update.step
        weights, statistics = run.params[: sums.trainable], run.params[sums.trainable :]
        if sums.sample_weight_sum > 0:
            lr = learning_rate(self._loop.task, run)
            rounds.outer.step(
                weights, weights + sums.average_gradient_in_place(), self._outer, lr, len(self._shards.handles)
            )
            statistics += sums.average_gradient_in_place(sums.batch_norm_sums)
            for name, slot in summed_update.slots.items():
                run.opt_state[name][...] = sums.average_gradient_in_place(slot) if rounds.average_slots else 0
        if "t" in run.opt_state:
            run.opt_state["t"] += num_steps if rounds.average_slots else 0
        run.step += num_steps
        run.skipped += int(summed_update.values[-1])
        return StepStats(sums.loss, sums.sample_weight_sum, sums.num_rows, learning_rate(self._loop.task, run), 0.0)


def _run_local_steps_and_record_usage(*args: Any) -> PartialResult:
    """Run one worker's local SGD steps, and return its weight changes together with its resource usage."""
    return PartialResult.compute_and_measure_usage(args[-1].part, functools.partial(_run_local_sgd_steps, *args))


def _run_local_sgd_steps(
    task: BroadcastRef[FitSpec],
    params: BroadcastRef[Array],
    optimizer_state: Mapping[str, BroadcastRef[Array]],
    state: Mapping[str, Any],
    epoch: int,
    first_step: int,
    num_steps: int,
    shard: ShardHandle,
) -> PartialResult:
    """Train a copy of the broadcast weights for `num_steps` steps on one data shard, and return the weight changes."""
    spec, worker = task.value, get_cached_shard_worker(task.value, shard)
    layout = spec.model.layout
    run = TrainState(params.value.copy(), {name: shared.value.copy() for name, shared in optimizer_state.items()})
    run.schedule_state = dict(state["schedule"])
    run.restore_counters(state["run"])
    sums, loss, weight, rows = StepVector.empty(layout, run.params.dtype), 0.0, 0.0, 0
    metrics, data_s, profile = spec.metrics.create_accumulator(), 0.0, None
    for i in range(first_step, first_step + num_steps):
        part = worker.gradient(run.params, epoch, i, sums)
        metrics += part.metrics
        data_s += part.data_s
        if profile is None:
            profile = part.profile
        elif part.profile is not None:
            profile.merge(part.profile)
        summary = apply_update(spec, run, sums)
        loss, weight, rows = loss + summary.loss, weight + summary.weight, rows + summary.rows
    names = _list_float_optimizer_states(run)
    total = _LocalSgdUpdateVector.from_flat_array(
        layout, names, np.empty(_LocalSgdUpdateVector.length(layout, names), run.params.dtype)
    )
    total.step.set_totals(loss, weight, rows)
    np.subtract(run.params, params.value, out=total.step.gradient_and_buffer_sums)
    total.step.gradient_and_buffer_sums[...] *= weight
    for name, slot in total.slots.items():
        np.multiply(run.opt_state[name], weight, out=slot)
    total.values[-1] = run.skipped - state["run"]["skipped"]
    return PartialResult(total.values, metrics, data_s, profile)
