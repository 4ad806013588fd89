"""The worker's training step with parameter servers."""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import reduce
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.collectives import allgatherv
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.distributed.worker.work_queue import AsyncWorkerTrainer
from sparkdl.strategies.research.parameter_server.node import ParameterServerSession
from sparkdl.strategies.research.parameter_server.pusher import GradientPusher
from sparkdl.strategies.research.parameter_server.recovery import AT, RECENT
from sparkdl.strategies.research.parameter_server.slices import ServerSettings
from sparkdl.train import PartialResult, StepResult, StepStats
from sparkdl.train.sparse.dirty_rows import EmbeddingRowSelection
from sparkdl.train.update import learning_rate

UNKNOWN = -1  # sentinel row index: any embedding row may have changed


class _ParameterServerTrainer(WorkerSteps):
    """Base class that runs a worker's training steps against parameter servers, with or without a staleness bound."""

    _allreduce_algorithm = "tree"
    _loss_totals: Array = np.zeros(2)  # sums of losses and weights of the pushes observed so far

    def _connect_to_servers(self, settings: ServerSettings, group: WorkerGroup) -> None:
        """Join the servers, after restoring this worker's optimizer state unless the servers run the optimizer.

        Ranks that act as one worker all take the state that the first of them saved.
        """
        context = self.context
        if settings.local:
            slots = {f"opt/{name}": slot for name, slot in context.run.opt_state.items()}
            context.restore_rank_state(slots, group.leader)
        self._settings = settings
        self.node = ParameterServerSession(settings, context, group)
        self._pusher = GradientPusher(settings, context, self.node, group)

    def build_step_stats_from_server_totals(self, losses: Array, rows: int) -> StepStats:
        """Build a step's statistics on a server-only rank, from the server's running loss and sample totals."""
        loss, weight = (losses - self._loss_totals).tolist()
        self._loss_totals = losses
        return StepStats(loss, weight, rows, learning_rate(self.context.task, self.context.run), 0.0)

    def optimizer_state(self) -> Mapping[str, Array]:
        rows = self.changed_embedding_rows()
        return self.node.optimizer_state(None if rows is None else rows.rows)

    def reports_skipped_updates(self) -> bool:
        return self._pusher.group.leads

    def changed_embedding_rows(self) -> EmbeddingRowSelection | None:
        return None if self.node.embedding_sharding is None else self.context.run.changed_rows()

    def per_rank_state(self) -> Mapping[str, Array]:
        return self.node.per_rank_state()

    def get_recovery_state(self) -> Mapping[str, Array] | None:
        pusher = self._pusher
        if not self._settings.replicate:
            return None
        at = np.array([*pusher.begun, pusher.clock, self.context.run.step])
        return self.node.stop_and_export_recovery_state() | {AT: at, RECENT: pusher.recent}

    def collect_epoch_metrics(self) -> dict[str, Any]:
        return super().collect_epoch_metrics() | self.node.collect_push_metrics()

    def close(self, error: BaseException | None = None) -> None:
        try:
            self.node.close(error)
        finally:  # a failure of a server must not leave an asynchronous trainer's queue running
            super().close(error)

    def _pull_all_weights(self, min_server_progress: int) -> Array:
        """Pull the up-to-date weights, including the embedding rows that any rank modified.

        All ranks must call this together.
        """
        run, changed = self.context.run, self.changed_embedding_rows()
        if self.node.embedding_sharding is not None:
            own = np.array([UNKNOWN]) if changed is None else changed.rows
            rows = reduce(np.union1d, allgatherv(self.context.comm, own))
            run.mark_rows_changed(None if UNKNOWN in rows[:1] else rows)
            changed = run.changed_rows()
        changed_rows = None if changed is None else changed.rows
        return self.node.pull_all_weights(self._pusher.clock, min_server_progress, changed_rows)

    def _attach_changed_embedding_rows(self, step: StepResult) -> StepResult:
        """Attach the modified embedding rows to a step result."""
        return step if self.node.embedding_sharding is None else step._replace(changed=self._pusher.rows)


class BoundedStalenessTrainer(_ParameterServerTrainer):
    """Runs training steps against parameter servers. A worker waits if it is too far ahead of the slowest.

    Server-only ranks wait for each update, so that their step counters keep pace with the workers.
    """

    def __init__(self, settings: ServerSettings, context: WorkerContext) -> None:
        super().__init__(context)
        self.group = WorkerGroup(context.comm, context.new_group, settings.group, settings.dedicated)
        self._connect_to_servers(settings, self.group)

    def step(self, epoch: int, index: int) -> StepResult:
        result = self._run_training_step(epoch, index) if self.group.trains else self._wait_for_worker_progress(index)
        return self._attach_changed_embedding_rows(result)

    def parameters(self) -> Array:
        return self._pull_all_weights(self._pusher.clock)

    def _run_training_step(self, epoch: int, index: int) -> StepResult:
        context, run, pusher, at = self.context, self.context.run, self._pusher, self.context.run.step
        if pusher.made == 0 or not self._settings.local:
            wait_started = time.perf_counter()
            stop, behind = self._pull_weights()
            context.spent_s["exposed"] += time.perf_counter() - wait_started
            run.step += behind  # a straggler skips the clocks that closed without it
            left = context.task.steps_per_epoch - index
            if stop or behind >= left or (behind and self._is_checkpoint_due()):
                if stop:
                    run.stop(context.stop_request or "the driver asked for it")
                return self._build_skipped_step_result(run.step - at, index)
            index += behind
            pusher.begin_local_steps()
        part, sums = pusher.train_minibatch(epoch, index)
        if index + 1 == context.task.steps_per_epoch or self._is_checkpoint_due():
            pusher.push_weight_delta()
        count = run.step - at
        pusher.recent += part.metrics  # lets recovery roll back the epoch's metrics
        stats = sums._replace(rows=self._count_samples_in_steps(index + 1 - count, count))
        return StepResult(stats, part.metrics, part.profile, count)

    def _pull_weights(self) -> tuple[bool, int]:
        """Pull the weights. Return whether to stop, and how many updates the servers made without this worker."""
        pusher, stop_request = self._pusher, self.context.stop_request is not None
        need = max(0, pusher.clock - (self._settings.lead or 0))
        answer = self.node.pull(self.context.run.params, pusher.clock, need, begins=True, stop_request=stop_request)
        behind = answer.progress - pusher.clock if self._settings.quorum else 0
        pusher.clock += behind
        return answer.stop, behind

    def _wait_for_worker_progress(self, index: int) -> StepResult:
        """On a server-only rank, wait until the workers complete their next update."""
        context, run, pusher, wait_started = self.context, self.context.run, self._pusher, time.perf_counter()
        is_stopping = context.stop_request is not None
        answer, losses = self.node.client.wait_for_progress(pusher.clock, pusher.clock + 1, is_stopping)
        context.spent_s["exposed"] += time.perf_counter() - wait_started
        count = 0
        if answer.stop:
            run.stop(context.stop_request or "the driver asked for it")
        else:
            pusher.clock += 1
            count = self._count_steps_until_push(index)
            run.step += count
        stats = self.build_step_stats_from_server_totals(losses, self._count_samples_in_steps(index, count))
        return StepResult(stats, np.zeros_like(run.epoch_metrics), None, count)

    def _count_steps_until_push(self, index: int) -> int:
        """Count the local training steps until workers next send an update to the parameter servers."""
        window, every = self._settings.window, self.context.every_steps
        window = min(window, self.context.task.steps_per_epoch - index)
        return window if every is None else min(window, every - self.context.run.step % every)

    def _is_checkpoint_due(self) -> bool:
        every = self.context.every_steps
        return every is not None and self.context.run.step % every == 0

    def _count_samples_in_steps(self, first_step: int, num_steps: int) -> int:
        return sum(self.context.task.count_rows_in_step(first_step + i) for i in range(num_steps))

    def _build_skipped_step_result(self, num_steps: int, first_step: int) -> StepResult:
        lr = learning_rate(self.context.task, self.context.run)
        empty = StepStats(0.0, 0.0, self._count_samples_in_steps(first_step, num_steps), lr, 0.0)
        return StepResult(empty, np.zeros_like(self.context.run.epoch_metrics), None, num_steps)


class AsyncParameterServerTrainer(_ParameterServerTrainer, AsyncWorkerTrainer):
    """Runs fully asynchronous training against parameter servers. A work queue assigns minibatches to idle workers."""

    def __init__(self, settings: ServerSettings, context: WorkerContext) -> None:
        super().__init__(context, WorkerGroup(context.comm, context.new_group, settings.group, settings.dedicated))
        self._connect_to_servers(settings, self.group)

    def step(self, epoch: int, index: int) -> StepResult:
        return self._attach_changed_embedding_rows(super().step(epoch, index))

    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        context, pusher, wait_started = self.context, self._pusher, time.perf_counter()
        if pusher.made == 0 or not self._settings.local:
            self.node.pull(context.run.params, pusher.clock, 0, begins=False)
            context.spent_s["exposed"] += time.perf_counter() - wait_started
            pusher.begin_local_steps()
        return pusher.train_minibatch(epoch, index)

    def build_idle_step_stats(self) -> StepStats:
        if self.group.trains:
            return super().build_idle_step_stats()
        _, losses = self.node.client.wait_for_progress(0, 0, stop_request=False)
        return self.build_step_stats_from_server_totals(losses, 0)

    def parameters(self) -> Array:
        self._pusher.push_weight_delta()
        pushed = np.array([self._pusher.clock if self.group.leads else 0])
        self.allreduce(pushed)
        return self._pull_all_weights(int(pushed[0]))
