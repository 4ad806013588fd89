"""Steps in which all ranks apply the same update, so that a fit can resume from the state of any survivor."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from functools import partial

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import broadcast
from sparkdl.comm.collectives import allgatherv
from sparkdl.core import ring_allreduce
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.nn import CommunicationHooks
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.optim.muon import Ranks
from sparkdl.strategies._core_steps import CoreSteps, ReducerSteps
from sparkdl.train import StepStats, StepVector, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.sparse.exchange import EmbeddingExchange, StepGradient
from sparkdl.train.state import StateSnapshot
from sparkdl.train.step.negatives import NegativeExchange, evaluate_groups, evaluate_whole_groups
from sparkdl.train.step.relay import RowRelay, read_block, receive_rows

LOSS_SUMS = slice(3)  # the loss, sample weight and row count, with which the sums of a `MetricSet` begin


class LockstepSteps(ReducerSteps):
    """Base class of the allreduce steps.

    If `is_replicated`, every rank holds the whole training state. A step must then finish communicating before it
    changes that state, so that a failure of another rank leaves it whole. Of the epoch's metric sums, only
    `_global_sums` cover all ranks, because the others are not part of a step's message.
    """

    runs_in_lockstep = True
    _global_sums = LOSS_SUMS

    def __init__(self, context: WorkerContext, algorithm: str, is_replicated: bool) -> None:
        super().__init__(context, algorithm)
        self._is_replicated = is_replicated and context.comm.size > 1
        allgather = partial(allgatherv, context.comm)
        context.worker.negatives = NegativeExchange(context.comm.rank, allgather, self.allreduce)
        self._relay = RowRelay(context.task, lambda epoch, step: allgather(read_block(context.worker, epoch, step)))
        if self._is_replicated:
            broadcast(context.comm, context.run.epoch_metrics[self._global_sums])

    def evaluate(self, params: Array) -> Array:
        fit_spec = self.context.task
        if not shares_negatives(fit_spec.model.loss):
            return super().evaluate(params)
        worker = self.context.worker
        sums, rest = evaluate_whole_groups(fit_spec, worker.reader, self.parameters())
        self.allreduce(sums)
        return np.add(sums, evaluate_groups(fit_spec.metrics, worker.negatives.gather(rest)[0]))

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


class AllReduceSteps(LockstepSteps, CoreSteps):
    """Base class of the trainers that run `core.ring_allreduce.step`. Each subclass has its own `reduce_gradient`."""

    _exchange: EmbeddingExchange | None = None  # exchanges sparse embedding rows; None for dense gradients

    def __init__(self, algorithm: str, sync_batch_norm: bool, context: WorkerContext, is_replicated: bool) -> None:
        super().__init__(context, algorithm, is_replicated)
        if self._exchange is None:  # the ranks of a host may share this buffer's memory
            length = StepVector.compute_buffer_length(context.task.model.layout)
            values = self._reducer.allocate_shared_zeros(length, context.run.params.dtype)
            self._sums = StepVector.wrap_array(context.task.model.layout, values)
        ranks = Ranks(context.comm.rank, context.comm.size, self.allreduce)
        self._update_task = divide_orthogonalization(context.task, ranks)
        context.worker.exchange = CommunicationHooks(allreduce=self.allreduce if sync_batch_norm else None)

    @abstractmethod
    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        """Sum the gradients of all ranks, and return the part that this rank applies."""

    def close(self, error: BaseException | None = None) -> None:
        self.context.worker.exchange = CommunicationHooks()

    def _run_step(self, epoch: int, index: int) -> StepStats:
        receive_rows(self.context.worker, self._relay.divide_step(epoch, index))
        compute = partial(self._compute_gradient, self._exchange, epoch, index)
        stats = ring_allreduce.step(compute, partial(self._sum_gradients, self.reduce_gradient), self._update)
        if self._is_replicated:  # with the loss of all ranks in each rank's sums, no rank's share can be lost
            self._part.metrics[LOSS_SUMS] = stats.loss, stats.weight, stats.rows
        return stats

    def _update(self, total: StepGradient) -> StepStats:
        return total.apply(self._update_task, self.context.run)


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
