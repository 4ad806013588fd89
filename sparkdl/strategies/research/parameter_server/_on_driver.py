"""Training steps of a parameter server on the driver, whose workers may be slow, join or leave."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.distributed.pool.pool import Result, WorkerPool
from sparkdl.distributed.pool.protocol import BLOCK, GRADIENT, VALIDATE, Work
from sparkdl.optim.blocks import norm
from sparkdl.strategies.research.parameter_server.node import _append_trace
from sparkdl.strategies.research.parameter_server.weights import Damping, Event, _compute_damping_factor
from sparkdl.train import StepResult, StepRunner, StepStats, StepVector, TrainingLoop, TrainState, apply_update
from sparkdl.train.deterministic.tree_sum import TreeSum
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.step.relay import RowRelay
from sparkdl.train.update import ParameterShard, get_optimizer_at

APPLIED = "applied_minibatches"  # in the strategy's state within an epoch: 0 or 1 by step and share


def count_elastic_shares(run: TrainState, workers: int) -> int:
    """Return into how many shares to divide a minibatch: one per worker, unless a resumed epoch has other shares."""
    applied = run.strategy_state.get(APPLIED)
    is_resumed = (
        applied is not None
        and len(applied) == run.steps_per_epoch
        and applied.sum() // applied.shape[1] == run.step_in_epoch
    )
    if applied is not None and is_resumed:
        return int(applied.shape[1])
    run.strategy_state.pop(APPLIED, None)
    return workers


class _PoolSteps(StepRunner):
    def __init__(self, loop: TrainingLoop, pool: WorkerPool) -> None:
        self._loop = loop
        self._fit_spec = loop.task
        self._run = loop.run
        self._pool = pool
        self._relay = RowRelay(loop.task, self._gather_block)

    def evaluate(self, params: Array) -> Array:
        total = TreeSum(self._pool.shares)
        for result in self._compute_all_shares(VALIDATE, params, self._run.epoch, 0):
            total.add((0, result.work.share), (result.part.metrics,))
        return total.total[0]

    def collect_epoch_metrics(self) -> dict[str, Any]:
        counted = [self._pool.counted.pop(rank, 0) for rank in range(self._pool.size)]
        return {"pushes": counted}

    def _gather_block(self, epoch: int, index: int) -> list[Array]:
        return [result.part.vec for result in self._compute_all_shares(BLOCK, self._run.params, epoch, index)]

    def _compute_all_shares(self, kind: str, params: Array, epoch: int, index: int) -> Iterator[Result]:
        """Yield one result for each share, in order of arrival."""
        pool = self._pool
        pool.publish(params, self._run.step, self._relay.divide_step(epoch, index) if kind == GRADIENT else None)
        pool.submit(Work(kind, epoch, index, share) for share in range(pool.shares))
        for _ in range(pool.shares):
            yield pool.receive()


class RedundantSteps(_PoolSteps):
    """Synchronous steps in which each virtual worker's first result counts, whichever worker computed it."""

    def step(self, epoch: int, index: int) -> StepResult:
        total = TreeSum(self._pool.shares)
        profile = None
        with self._loop.save_if_failing():
            for result in self._compute_all_shares(GRADIENT, self._run.params, epoch, index):
                total.add((0, result.work.share), (result.part.vec, result.part.metrics))
                profile = _merge_profiles(profile, result.part.profile)
        vec, metrics = total.total
        sums = StepVector.wrap_array(self._fit_spec.model.layout, vec)
        return StepResult(apply_update(self._fit_spec, self._run, sums), metrics, profile)

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = super().collect_epoch_metrics() | {"pushes_dropped": self._pool.discarded}
        self._pool.discarded = 0
        return record


class ElasticSteps(_PoolSteps):
    """Asynchronous steps. Each share of each minibatch is applied on arrival, once per epoch.

    A step is as many pushes as a minibatch has shares. A checkpoint lists the applied shares, so the workers need not
    synchronize for it.
    """

    def __init__(self, loop: TrainingLoop, pool: WorkerPool, damping: Damping, trace: str) -> None:
        super().__init__(loop, pool)
        self._damping = damping
        self._trace = trace
        interrupted = int(np.sum(self._run.strategy_state.get(APPLIED, 0))) % pool.shares  # pushes of a partial step
        self._version = self._run.step * pool.shares + interrupted
        self._staleness: list[int] = []

    def step(self, epoch: int, index: int) -> StepResult:
        run = self._run
        pool = self._pool
        if pool.is_idle:
            self._submit_rest_of_epoch(epoch, index)
        metrics = self._fit_spec.metrics.create_accumulator()
        profile = None
        stats = []
        events = []
        while self._version < (run.step + 1) * pool.shares:
            pool.publish(run.params, self._version)
            with self._loop.save_if_failing():
                result = pool.receive()
            events.append(self._describe_push(result))
            stats.append(self._apply_push(result))
            metrics += result.part.metrics
            profile = _merge_profiles(profile, result.part.profile)
        run.step += 1
        if pool.is_idle:
            del run.strategy_state[APPLIED]
        if self._trace:
            _append_trace(self._trace, 0, events)
        loss, weight, rows, _, norms = np.sum(stats, axis=0).tolist()
        return StepResult(StepStats(loss, weight, int(rows), stats[0].lr, norms / len(stats)), metrics, profile)

    def collect_epoch_metrics(self) -> dict[str, Any]:
        staleness = self._staleness or [0]
        self._staleness = []
        figures = {"staleness": float(np.mean(staleness)), "staleness_max": max(staleness)}
        return super().collect_epoch_metrics() | figures

    def _submit_rest_of_epoch(self, epoch: int, index: int) -> None:
        state = self._run.strategy_state
        if APPLIED not in state:
            state[APPLIED] = np.zeros((self._fit_spec.steps_per_epoch, self._pool.shares), np.uint8)
            state[APPLIED][:index] = 1  # by the strategy that wrote the checkpoint
        state[APPLIED] = state[APPLIED].copy()  # a checkpoint's array may be read-only
        self._pool.submit(Work(GRADIENT, epoch, *place) for place in np.argwhere(state[APPLIED] == 0).tolist())

    def _apply_push(self, result: Result) -> StepStats:
        """Update the weights with one gradient, without advancing the step counter."""
        fit_spec = self._fit_spec
        run = self._run
        layout = fit_spec.model.layout
        staleness = self._version - result.version
        factor = _compute_damping_factor(self._damping, staleness, self._pool.size)
        where = slice(0, layout.num_trainable)

        def apply_damped_step(mean: Array, lr: float) -> None:
            optimizer = get_optimizer_at(fit_spec, run.step, run.schedule_state)
            optimizer.step(run.params[where], mean, run.opt_state, lr * factor, layout.trainable_segments)

        damped = ParameterShard(where, layout.trainable_segments, norm, step=apply_damped_step)
        stats = apply_update(fit_spec, run, StepVector.wrap_array(layout, result.part.vec), own=damped)
        run.step -= 1
        run.strategy_state[APPLIED][result.work.step, result.work.share] = 1
        self._version += 1
        self._staleness.append(staleness)
        return stats

    def _describe_push(self, result: Result) -> Event:
        work = result.work
        push = {"event": "push", "worker": result.rank, "version": self._version + 1}
        minibatch = {"epoch": work.epoch, "index": work.step, "share": work.share}
        return push | minibatch | {"staleness": self._version - result.version}


def _merge_profiles(total: Profile | None, other: Profile | None) -> Profile | None:
    if total is not None and other is not None:
        total.merge(other)
    return total or other
