"""How workers train with parameter servers: in clocks that keep more or less in step, or each at its own pace."""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import reduce
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import allgatherv, allreduce
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.distributed.worker.work_queue import AsyncSteps
from sparkdl.strategies.parameter_server.node import ServerNode
from sparkdl.strategies.parameter_server.pusher import Pusher
from sparkdl.strategies.parameter_server.recovery import AT, RECENT
from sparkdl.strategies.parameter_server.slices import ServerSettings
from sparkdl.train import Part, Step, StepSums
from sparkdl.train.sparse.dirty_rows import TableRows
from sparkdl.train.update import learning_rate

__all__ = ["AsyncServerSteps", "ClockSteps", "ServerSettings"]

UNKNOWN = -1  # in place of the rows that have changed, where any may have


class _ServerSteps(WorkerSteps):
    """What both ways have in common."""

    node: ServerNode
    _pusher: Pusher
    _settings: ServerSettings
    _known: Array = np.zeros(2)  # sums of losses and weights of the pushes observed so far

    def observed(self, losses: Array, rows: int) -> StepSums:
        """A step of others, from sums over all pushes until then (2,)."""
        loss, weight = (losses - self._known).tolist()
        self._known = losses
        return StepSums(loss, weight, rows, learning_rate(self.context.task, self.context.run), 0.0)

    def allreduce(self, vec: Array) -> None:
        allreduce(self.context.comm, vec, algorithm="tree")

    def optimizer_state(self) -> Mapping[str, Array]:
        rows = self.changed_rows()
        return self.node.optimizer_state(None if rows is None else rows.rows)

    def changed_rows(self) -> TableRows | None:
        return None if self.node.tables is None else self.context.run.changed_rows()

    def own_state(self) -> Mapping[str, Array]:
        return self.node.own_state()

    def survivor_state(self) -> Mapping[str, Array] | None:
        pusher = self._pusher
        if not self._settings.replicate:
            return None
        at = np.array([*pusher.begun, pusher.clock, self.context.run.step])
        return self.node.survivor_state() | {AT: at, RECENT: pusher.recent}

    def figures(self) -> dict[str, Any]:
        return super().figures() | self.node.figures()

    def _pull_all(self, need: int) -> Array:
        """The weights with all that has been pushed. Of large tables, rows travel that some rank has changed.

        All ranks call it together, and know these rows afterwards.
        """
        run, changed = self.context.run, self.changed_rows()
        if self.node.tables is not None:
            own = np.array([UNKNOWN]) if changed is None else changed.rows
            rows = reduce(np.union1d, allgatherv(self.context.comm, own))
            run.note_changed(None if UNKNOWN in rows[:1] else rows)
            changed = run.changed_rows()
        return self.node.pull_all(self._pusher.clock, need, None if changed is None else changed.rows)

    def _with_rows(self, step: Step) -> Step:
        """The step with the rows of large tables that it has changed, on the servers or here."""
        return step if self.node.tables is None else step._replace(changed=self._pusher.rows)


class ClockSteps(_ServerSteps):
    """A worker's pull waits until others have come so far; all make the same number of updates in an epoch.

    Dedicated ranks observe every clock, so that their loop goes on with that of the others.
    """

    def __init__(self, settings: ServerSettings, context: WorkerContext) -> None:
        super().__init__(context)
        self.group = group = WorkerGroup(context.comm, context.new_group, settings.group, settings.dedicated)
        _restore_slots(settings, context, group)
        self.node = ServerNode(settings, context, group)
        self._settings, self._pusher = settings, Pusher(settings, context, self.node, group)

    def step(self, epoch: int, index: int) -> Step:
        return self._with_rows(self._train(epoch, index) if self.group.trains else self._observe(index))

    def parameters(self) -> Array:
        return self._pull_all(self._pusher.clock)

    def close(self, error: BaseException | None = None) -> None:
        self.node.close(error)

    def _train(self, epoch: int, index: int) -> Step:
        context, run, pusher, at = self.context, self.context.run, self._pusher, self.context.run.step
        if pusher.made == 0 or not self._settings.local:
            asked = time.perf_counter()
            stop, behind = self._pull()
            context.spent_s["exposed"] += time.perf_counter() - asked
            run.step += behind  # a late worker goes on where the others are
            left = context.task.steps_per_epoch - index
            if stop or behind >= left or (behind and self._is_due()):
                if stop:
                    run.stop(context.stop_request or "the driver asked for it")
                return self._idle(run.step - at, index)
            index += behind
            pusher.begin()
        part, sums = pusher.minibatch(epoch, index)
        if index + 1 == context.task.steps_per_epoch or self._is_due():
            pusher.push_window()
        made = run.step - at
        pusher.recent += part.metrics  # as the loop does to the epoch's
        return Step(sums._replace(rows=self._rows(index + 1 - made, made)), part.metrics, part.profile, made)

    def _pull(self) -> tuple[bool, int]:
        """Get the weights to go on from; whether to stop, and how many clocks the others have closed meanwhile."""
        pusher, stop_request = self._pusher, self.context.stop_request is not None
        need = max(0, pusher.clock - (self._settings.lead or 0))
        answer = self.node.pull(self.context.run.params, pusher.clock, need, begins=True, stop_request=stop_request)
        behind = answer.progress - pusher.clock if self._settings.quorum else 0
        pusher.clock += behind
        return answer.stop, behind

    def _observe(self, index: int) -> Step:
        """Wait for the next clock of the workers."""
        context, run, pusher, asked = self.context, self.context.run, self._pusher, time.perf_counter()
        answer, losses = self.node.client.watch(pusher.clock, pusher.clock + 1, context.stop_request is not None)
        context.spent_s["exposed"] += time.perf_counter() - asked
        made = 0
        if answer.stop:
            run.stop(context.stop_request or "the driver asked for it")
        else:
            pusher.clock += 1
            made = self._window(index)
            run.step += made
        return Step(self.observed(losses, self._rows(index, made)), np.zeros_like(run.epoch_metrics), None, made)

    def _window(self, index: int) -> int:
        """Updates until the next push."""
        window, every = self._settings.window, self.context.every_steps
        window = min(window, self.context.task.steps_per_epoch - index)
        return window if every is None else min(window, every - self.context.run.step % every)

    def _is_due(self) -> bool:
        every = self.context.every_steps
        return every is not None and self.context.run.step % every == 0

    def _rows(self, index: int, made: int) -> int:
        return sum(self.context.task.rows_of(index + i) for i in range(made))

    def _idle(self, made: int, index: int) -> Step:
        lr = learning_rate(self.context.task, self.context.run)
        nothing = StepSums(0.0, 0.0, self._rows(index, made), lr, 0.0)
        return Step(nothing, np.zeros_like(self.context.run.epoch_metrics), None, made)


class AsyncServerSteps(_ServerSteps, AsyncSteps):
    """No worker waits for another; a queue assigns minibatches to the free ones."""

    def __init__(self, settings: ServerSettings, context: WorkerContext) -> None:
        super().__init__(context, WorkerGroup(context.comm, context.new_group, settings.group, settings.dedicated))
        _restore_slots(settings, context, self.group)
        self.node = ServerNode(settings, context, self.group)
        self._settings, self._pusher = settings, Pusher(settings, context, self.node, self.group)

    def step(self, epoch: int, index: int) -> Step:
        return self._with_rows(super().step(epoch, index))

    def update(self, epoch: int, index: int) -> tuple[Part, StepSums]:
        context, pusher, asked = self.context, self._pusher, time.perf_counter()
        if pusher.made == 0 or not self._settings.local:
            self.node.pull(context.run.params, pusher.clock, 0, begins=False)
            context.spent_s["exposed"] += time.perf_counter() - asked
            pusher.begin()
        return pusher.minibatch(epoch, index)

    def idle(self) -> StepSums:
        if self.group.trains:
            return super().idle()
        return self.observed(self.node.client.watch(0, 0, stop_request=False)[1], 0)

    def parameters(self) -> Array:
        self._pusher.push_window()
        pushed = np.array([self._pusher.clock if self.group.leads else 0])
        self.allreduce(pushed)
        return self._pull_all(int(pushed[0]))

    def close(self, error: BaseException | None = None) -> None:
        try:
            self.node.close(error)
        finally:  # a failure of a server must not leave the queue running
            super().close(error)


def _restore_slots(settings: ServerSettings, context: WorkerContext, group: WorkerGroup) -> None:
    """Workers that update go on with their own slots, all members of a group with their leader's."""
    if settings.local:
        context.restore_own({f"opt/{name}": slot for name, slot in context.run.opt_state.items()}, group.leader)
