"""Model averaging through the driver: a round of local updates is one Spark job, which needs no barrier."""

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
from sparkdl.backends.base import Backend, Pace, Remote, Shards
from sparkdl.data import Handle
from sparkdl.nn.layout import Layout
from sparkdl.optim import OuterOptimizer
from sparkdl.strategies.tree_aggregate import evaluate_shard, tree_depth
from sparkdl.train import Loop, Part, Run, Step, Steps, StepSums, StepVector, Task, apply_update, open_worker
from sparkdl.train.update import learning_rate

__all__ = ["OUTER_SLOTS", "RoundSteps", "Rounds", "outer_state"]

OUTER_SLOTS = "outer/"  # names of the outer optimizer's slots in the mode's state


@dataclass(frozen=True)
class Rounds:
    """How weights are averaged: after `period` updates, by `outer`.

    Before start_step a round has one update. average_slots: whether those of the local optimizers are averaged too, or
    set to zero. timeout_s: how long a worker's part of a round may take.
    """

    period: int
    outer: OuterOptimizer
    start_step: int
    average_slots: bool
    timeout_s: float


def outer_state(outer: OuterOptimizer, run: Run, trainable: int) -> dict[str, Array]:
    """The outer optimizer's slots, which live in run.strategy_state; made there if they are new."""
    for name, slot in outer.init(run.params[:trainable]).items():
        run.strategy_state.setdefault(f"{OUTER_SLOTS}{name}", slot)
    return {n.removeprefix(OUTER_SLOTS): a for n, a in run.strategy_state.items() if n.startswith(OUTER_SLOTS)}


@dataclass(frozen=True)
class _RoundVector:
    """What one round adds up over the workers: [`step`, a step vector | the optimizer's slots].

    The step vector's sums are of what the weights have moved by, each worker's times its weight; so are the slots.
    """

    values: Array
    step: StepVector
    slots: dict[str, Array]

    @classmethod
    def over(cls, layout: Layout, names: list[str], values: Array) -> Self:
        """names: of the slots, vectors over the trainable parameters."""
        head, m = StepVector.length(layout), layout.num_trainable
        step = StepVector.over(layout, values[:head])
        return cls(values, step, {n: values[head + i * m : head + (i + 1) * m] for i, n in enumerate(names)})

    @staticmethod
    def length(layout: Layout, names: list[str]) -> int:
        """How many values there are."""
        return StepVector.length(layout) + len(names) * layout.num_trainable


def _slot_names(run: Run) -> list[str]:
    """Of the slots that can be averaged."""
    return sorted(name for name, slot in run.opt_state.items() if slot.dtype.kind == "f")


class RoundSteps(Steps):
    """A step is a round: up to `period` updates by every worker, an average of weights, an outer update.

    A round ends with its epoch. One of a single update is a synchronous step where the optimizer is plain SGD.
    """

    def __init__(self, rounds: Rounds, loop: Loop, shards: Shards, backend: Backend, task: Remote[Task]) -> None:
        self._rounds, self._loop, self._shards, self._backend, self._task = rounds, loop, shards, backend, task
        run, layout = loop.run, loop.task.model.layout
        self._outer = outer_state(rounds.outer, run, layout.num_trainable)
        self._slots = _slot_names(run)
        nbytes = _RoundVector.length(layout, self._slots) * run.params.itemsize
        self._depth = tree_depth(len(shards.handles), nbytes, backend.max_result_bytes)
        self._pace, self._evaluation_pace = Pace(rounds.timeout_s), Pace(rounds.timeout_s)

    def step(self, epoch: int, index: int) -> Step:
        loop, run = self._loop, self._loop.run
        count = 1 if run.step < self._rounds.start_step else self._rounds.period
        count = min(count, loop.task.steps_per_epoch - index)
        started = time.perf_counter()
        with ExitStack() as stack, loop.span("job"):
            params = stack.enter_context(self._backend.share(run.params))
            slots = {n: stack.enter_context(self._backend.share(a)) for n, a in sorted(run.opt_state.items())}
            state = {"run": run.counters(), "schedule": run.schedule_state}
            fn = functools.partial(_measured_round, self._task, params, slots, state, epoch, index, count)
            part = self._backend.tree_aggregate(self._shards, fn, Part.plus, self._depth, self._pace)
        run.note_job(part.usage, time.perf_counter() - started)
        with loop.span("update"):
            sums = self._average(_RoundVector.over(loop.task.model.layout, self._slots, part.vec), count)
        return Step(sums, part.metrics, part.profile, updates=count)

    def evaluate(self, params: Array) -> Array:
        with self._backend.share(params) as weights:
            fn = functools.partial(evaluate_shard, self._task, weights)
            part = self._backend.tree_aggregate(self._shards, fn, Part.plus, self._depth, self._evaluation_pace)
            return part.metrics

    def _average(self, found: _RoundVector, count: int) -> StepSums:
        """Update the run in place from sums over all workers, which made `count` updates each."""
        rounds, run, sums = self._rounds, self._loop.run, found.step
        weights, statistics = run.params[: sums.trainable], run.params[sums.trainable :]
        if sums.weight > 0:
            lr = learning_rate(self._loop.task, run)
            rounds.outer.step(weights, weights + sums.mean(), self._outer, lr, len(self._shards.handles))
            statistics += sums.mean(sums.buffers)
            for name, slot in found.slots.items():
                run.opt_state[name][...] = sums.mean(slot) if rounds.average_slots else 0
        if "t" in run.opt_state:
            run.opt_state["t"] += count if rounds.average_slots else 0
        run.step += count
        return StepSums(sums.loss, sums.weight, sums.rows, learning_rate(self._loop.task, run), 0.0)


def _measured_round(*given: Any) -> Part:
    """`_local_round`, with what it took."""
    return Part.measured(given[-1].part, functools.partial(_local_round, *given))


def _local_round(
    task: Remote[Task],
    params: Remote[Array],
    slots: Mapping[str, Remote[Array]],
    state: Mapping[str, Any],
    epoch: int,
    index: int,
    count: int,
    handle: Handle,
) -> Part:
    """`count` updates over one shard from the shared weights; a `_RoundVector` of them."""
    own, worker = task.value, open_worker(task.value, handle)
    layout = own.model.layout
    run = Run(params.value.copy(), {name: shared.value.copy() for name, shared in slots.items()})
    run.schedule_state = dict(state["schedule"])
    run.count_from(state["run"])
    sums, loss, weight, rows = StepVector.empty(layout, run.params.dtype), 0.0, 0.0, 0
    metrics, data_s, profile = own.metrics.zeros(), 0.0, None
    for i in range(index, index + count):
        part = worker.gradient(run.params, epoch, i, sums)
        metrics += part.metrics
        data_s += part.data_s
        if profile is None:
            profile = part.profile
        elif part.profile is not None:
            profile.merge(part.profile)
        made = apply_update(own, run, sums)
        loss, weight, rows = loss + made.loss, weight + made.weight, rows + made.rows
    names = _slot_names(run)
    total = _RoundVector.over(layout, names, np.empty(_RoundVector.length(layout, names), run.params.dtype))
    total.step.set_figures(loss, weight, rows)
    np.subtract(run.params, params.value, out=total.step.sums)
    total.step.sums[...] *= weight
    for name, slot in total.slots.items():
        np.multiply(run.opt_state[name], weight, out=slot)
    return Part(total.values, metrics, data_s, profile)
