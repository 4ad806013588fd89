"""Resuming allreduce from a surviving rank, which holds the same training state as the lost one."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import broadcast
from sparkdl.comm.collectives import allgatherv
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.train import StepStats, TrainState
from sparkdl.train.state import StateSnapshot
from sparkdl.train.step.negatives import NegativeExchange, evaluate_groups, evaluate_whole_groups

LOSS_SUMS = slice(3)  # the loss, sample weight and row count, with which the sums of a `MetricSet` begin


class LockstepSteps(WorkerSteps):
    """Base class of the allreduce steps.

    If `is_replicated`, every rank holds the whole training state. A step must then finish communicating before it
    changes that state, so that a failure of another rank leaves it whole. Of the epoch's metric sums, only
    `_global_sums` cover all ranks, because the others are not part of a step's message.
    """

    runs_in_lockstep = True
    _global_sums = LOSS_SUMS

    def __init__(self, context: WorkerContext, is_replicated: bool = False) -> None:
        super().__init__(context)
        self._is_replicated = is_replicated and context.comm.size > 1
        allgather = partial(allgatherv, context.comm)
        context.worker.negatives = NegativeExchange(context.comm.rank, allgather, self.allreduce)
        if self._is_replicated:
            broadcast(context.comm, context.run.epoch_metrics[self._global_sums])

    def evaluate(self, params: Array) -> Array:
        task = self.context.task
        if not shares_negatives(task.model.loss):
            return super().evaluate(params)
        worker = self.context.worker
        sums, rest = evaluate_whole_groups(task, worker.reader, self.parameters())
        self.allreduce(sums)
        return np.add(sums, evaluate_groups(task.metrics, worker.negatives.gather(rest)[0]))

    def reduce_metric_sums(self, sums: Array) -> Array:
        total = super().reduce_metric_sums(sums)
        if self._is_replicated:
            total[self._global_sums] = sums[self._global_sums]
        return total

    def get_recovery_state(self) -> Mapping[str, Array] | None:
        comm = self.context.comm
        run = self.context.run
        # More copies would only flood the driver. These ranks span two executors, whether Spark deals the ranks out in
        # turn or in blocks.
        if not self._is_replicated or comm.rank not in (0, 1, comm.size - 1):
            return None
        if not run.step_in_epoch:
            # Rank 0 may have died with the epoch's record. Reopen the epoch, so that its validation is repeated. A
            # driver that has the record also has this state, and ignores the earlier epoch.
            run.epoch -= 1
            run.step_in_epoch = run.steps_per_epoch
        return run.snapshot().arrays

    def _record_global_loss(self, metrics: Array, stats: StepStats) -> None:
        """Put the loss of all ranks into this rank's metric sums of a step, so that no rank's share can be lost."""
        if self._is_replicated:
            metrics[LOSS_SUMS] = stats.loss, stats.weight, stats.rows


def restore_from_replica(run: TrainState, survivors: SurvivorStates) -> bool:
    """Adopt the state of the most advanced survivor, in place. Return False if none is ahead of the driver."""
    epoch_start = run.step - run.step_in_epoch
    steps_by_rank = {
        rank: counters["step"]
        for rank, counters in sorted(survivors.counters.items())  # rank 0 also has the metric sums of earlier launches
        if counters["step"] == epoch_start + counters["step_in_epoch"]  # or its last update lacks its metrics
    }
    rank = max(steps_by_rank, key=steps_by_rank.__getitem__, default=None)
    if rank is None or steps_by_rank[rank] <= run.step:
        return False
    own = run.snapshot()
    arrays = {**own.arrays, **survivors.arrays[rank]}
    run.restore(StateSnapshot(arrays, {**own.values, "run": survivors.counters[rank]}))
    return True
