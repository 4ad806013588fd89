"""Synchronous training through the driver: one Spark job an update.

The driver broadcasts the weights, every worker computes the gradient sums over its rows of the minibatch, a tree of
tasks adds them up, and the driver updates the weights. This is the simplest synchronous mode, and needs no connections
but Spark's own. Its price is a Spark job for every update.
"""

from __future__ import annotations

import functools
import logging
import math
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from statistics import median

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.backends.base import Backend, Pace, Remote, Shards, Slots
from sparkdl.data import Handle, Placement
from sparkdl.errors import ConfigError
from sparkdl.fields import POSITIVE, Interval, check_fields
from sparkdl.strategies.allreduce.deterministic_steps import roots_of_ranks
from sparkdl.train import Loop, Part, Step, Steps, StepVector, Task, WorkingSet, apply_update, open_worker
from sparkdl.train.deterministic.virtual_workers import who_computes

__all__ = ["FixedCost", "TreeAggregate", "evaluate_shard", "tree_depth"]

log = logging.getLogger(__name__)

# Measured on local Spark 4.3: a vector that reaches the driver costs pickling, a socket and an addition; one more
# level of the tree costs a stage and moves every vector once more, though in parallel.
DRIVER_BYTES_PER_S = 120e6
STAGE_S = 0.1

WATCHED = 11  # updates whose times tell what a job costs
RULES = 5.0  # times the workers' own time that an update takes where the fixed cost rules
WORTH_S = 60.0  # what it must add up to before it is worth a warning


@dataclass(frozen=True)
class TreeAggregate:
    """Gradients are summed in a tree of `depth` levels, and the driver updates the weights. Depth 0 chooses.

    The result equals that of one worker on the same data to rounding, whatever the number of workers.

    Spark retries failed tasks. A worker counts as frozen when its part of a job takes several times as long as any part
    before, at the latest after timeout_s; then the job is tried again.
    """

    depth: int = field(default=0, metadata={"within": Interval(0, math.inf, "[)", integer=True)})
    timeout_s: float = field(default=3600.0, metadata=POSITIVE)

    def __post_init__(self) -> None:
        check_fields(self)

    def placement(self, workers: int) -> Placement:
        """As `Strategy.placement`: every worker trains."""
        return Placement.of(workers)

    def plan(self, workers: int, slots: Slots) -> tuple[TreeAggregate, int]:
        """As `Strategy.plan`. Any number of slots will do, since tasks need not run at the same time."""
        return self, workers

    def simulated(self, workers: int) -> simulate.SimulatedMode:
        """As `Strategy.simulated`."""
        return simulate.SimulatedThroughDriver(STAGE_S, DRIVER_BYTES_PER_S, depth=self.depth)

    def train(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """Trains loop.task over the shards. Each update and each evaluation is one job of the backend."""
        with loop.watching():
            self.go_on(loop, shards, backend)

    def go_on(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """Does what `train` does, where the loop is being watched already."""
        task, run = loop.task, loop.run
        parts, nbytes = len(shards.handles), StepVector.length(task.model.layout) * run.params.itemsize
        if task.training.virtual_workers is not None:
            nbytes *= max(map(len, roots_of_ranks(task.training.virtual_workers, parts)))
        depth = self.depth or tree_depth(parts, nbytes, backend.max_result_bytes)
        with backend.share(task) as shared:
            paces = Pace(self.timeout_s), Pace(self.timeout_s)
            loop.train(_TreeSteps(loop, shards, backend, shared, depth, *paces))


class FixedCost:
    """Warns, once, where most of the time of updates is Spark's fixed cost of a job."""

    def __init__(self) -> None:
        self._seconds: list[tuple[float, float]] = []

    def note(self, job_s: float, work_s: float, left: int) -> None:
        """An update took so long, in which all workers together computed for work_s; so many are left to make."""
        if len(self._seconds) == WATCHED:
            return
        self._seconds.append((job_s, work_s))
        if len(self._seconds) < WATCHED:
            return
        job_s, work_s = (median(column) for column in zip(*self._seconds, strict=True))
        if job_s > RULES * work_s and (job_s - work_s) * left > WORTH_S:
            log.warning(
                "An update takes %.2g s, of which the workers compute %.2g s; the rest is what a Spark job costs, "
                "%.0f s until the end of the fit. Let the workers train among themselves (strategy = "
                '"allreduce"), or raise training.batch_size.',
                job_s,
                work_s,
                (job_s - work_s) * left,
            )


@dataclass(frozen=True)
class _TreeSteps(Steps):
    loop: Loop
    shards: Shards
    backend: Backend
    task: Remote[Task]
    depth: int
    pace: Pace
    evaluation_pace: Pace
    fixed_cost: FixedCost = field(default_factory=FixedCost)

    def step(self, epoch: int, index: int) -> Step:
        loop, started = self.loop, time.perf_counter()
        with loop.span("job"), ExitStack() as stack:
            with loop.span("broadcast"):
                params = stack.enter_context(self.backend.share(loop.run.params))
            fn = functools.partial(_gradient, self.task, params, epoch, index)
            plus = Part.plus if loop.task.tables is None else functools.partial(_joined, self.task)
            part = self.backend.tree_aggregate(self.shards, fn, plus, self.depth, self.pace).total()
        loop.run.note_job(part.usage, time.perf_counter() - started)
        with loop.span("update"):
            working = _working_set(loop.task, part)
            if working is None:
                sums = apply_update(loop.task, loop.run, StepVector.over(loop.task.model.layout, part.vec))
            else:
                sums = working.update(loop.task, loop.run, StepVector.over(working.layout, part.vec))
        self.fixed_cost.note(time.perf_counter() - started, part.work_s, loop.task.total_steps - loop.run.step)
        return Step(sums, part.metrics, part.profile, changed=part.rows)

    def evaluate(self, params: Array) -> Array:
        with self.backend.share(params) as weights:
            fn = functools.partial(evaluate_shard, self.task, weights)
            part = self.backend.tree_aggregate(self.shards, fn, Part.plus, self.depth, self.evaluation_pace)
            return part.total().metrics


def tree_depth(parts: int, nbytes: int, limit: int | None) -> int:
    """Returns the depth at which a tree adds up `parts` vectors of `nbytes` soonest.

    With depth d the driver receives ceil(parts^(1/d)) vectors, after d - 1 stages in which each node adds as many.
    limit: bytes that the driver may receive. Errors: ConfigError where even two vectors exceed it.
    """
    depths = range(1, max(1, math.ceil(math.log2(max(parts, 2)))) + 1)
    fan_in = {d: max(min(2, parts), math.ceil(parts ** (1 / d))) for d in depths}
    fitting = [d for d in depths if limit is None or fan_in[d] * nbytes <= limit]
    if not fitting:
        raise ConfigError(
            f"A reduction must fit spark.driver.maxResultSize: {fan_in[depths[-1]]} vectors of "
            f"{nbytes / 2**20:,.1f} MiB exceed its {(limit or 0) / 2**20:,.0f} MiB. "
            "Raise the setting, or use a smaller model."
        )
    return min(fitting, key=lambda d: d * fan_in[d] * nbytes / DRIVER_BYTES_PER_S + (d - 1) * STAGE_S)


def _gradient(task: Remote[Task], params: Remote[Array], epoch: int, step: int, handle: Handle) -> Part:
    worker = open_worker(task.value, handle)
    return Part.measured(handle.part, lambda: who_computes(worker).sums(params.value, epoch, step))


def _joined(task: Remote[Task], a: Part, b: Part) -> Part:
    """The sum of two parts, with the rows of large tables that either has."""
    working = _working_set(task.value, a)
    assert working is not None
    assert b.rows is not None
    return working.joined([b.rows]).sum(a, b)


def _working_set(task: Task, part: Part) -> WorkingSet | None:
    if task.tables is None or part.rows is None:
        return None
    return WorkingSet(task.model, task.tables, part.rows)


def evaluate_shard(task: Remote[Task], params: Remote[Array], handle: Handle) -> Part:
    """Returns the metric sums over the validation rows of one shard."""
    worker = open_worker(task.value, handle)
    return who_computes(worker).evaluate(params.value)
