"""Asynchronous training steps, with a work queue that assigns minibatches to idle workers.

With P workers and S steps, an epoch has S * P local minibatches, and faster workers take more of them. Ranks
synchronize only at the end of an epoch and at checkpoints. A worker group counts as one worker.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from sparkdl.backends.base import GroupMembership
from sparkdl.comm import CommError, Transport
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.train import PartialResult, StepResult, StepStats
from sparkdl.train.update import learning_rate

TAG = 0


class WorkerCommand(IntEnum):
    """The work queue's instruction to a worker: train on a minibatch, synchronize because none is left, or stop.

    To a rank that only runs a parameter server, `TRAIN` means that the workers have advanced.
    """

    TRAIN = 0
    NONE_LEFT = 1
    STOP = 2


class WorkQueueReply(NamedTuple):
    """The work queue's reply to a worker: whether to train, and the number of minibatches assigned so far."""

    assignment: WorkerCommand
    assigned: int


def serve_minibatch_queue(t: Transport) -> None:
    """Hand out minibatches to asynchronous workers until all disconnect. Runs as the last rank of transport `t`.

    A request is (limit, stop request, need). `limit` caps the total number of assigned minibatches, and is negative
    when a rank leaves. After a stop request nothing more is assigned, so all ranks see the same total. A rank that does
    not train sets `need`, and is answered once that many minibatches are assigned or no more will be.
    """
    present, assigned, stopping, waiting = list(range(t.rank)), 0, False, dict[int, tuple[int, int]]()
    request = np.empty(3, np.int64)
    while present:
        rank = t.wait_any(present)
        assert rank is not None
        t.recv(rank, TAG, request)
        limit, stop_request, need = request.tolist()
        if limit < 0:
            present.remove(rank)
            continue
        stopping = stopping or bool(stop_request)
        waiting[rank] = limit, need
        for client, (end, enough) in list(waiting.items()):
            if_any_left = WorkerCommand.STOP if stopping else WorkerCommand.TRAIN
            answer = WorkerCommand.NONE_LEFT if assigned >= end else if_any_left
            if answer is not WorkerCommand.TRAIN or assigned >= enough:
                assigned += answer is WorkerCommand.TRAIN and not enough
                t.isend(client, TAG, np.array([answer, assigned]))
                del waiting[client]
        # The rank just served comes last.
        after = present.index(rank) + 1
        present = [*present[after:], *present[:after]]


class ServiceThread:
    """A background thread that answers other ranks' requests, such as a parameter server or a work queue.

    The thread has its own connections, and runs until all clients disconnect or communication fails.
    """

    def __init__(self, serve: Callable[[Transport], None], transport: Transport, name: str) -> None:
        self._serve, self._transport = serve, transport
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=f"sparkdl-{name}", daemon=True)
        self._thread.start()

    def raise_if_failed(self) -> None:
        """Re-raise the service thread's exception, unless it was a communication error."""
        if self._error is not None and not isinstance(self._error, CommError):
            raise self._error

    def close(self) -> None:
        """Wait until all clients have left or communication has failed."""
        self._thread.join()

    def _run(self) -> None:
        with self._transport:
            try:
                self._serve(self._transport)
            except BaseException as e:
                self._error = e
                self._transport.abort(f"{type(e).__name__}: {e}")


class AsyncWorkerTrainer(WorkerSteps):
    """Base class of training steps in which workers do not wait for each other.

    Each worker iterates over its own data shard, and asks a shared work queue before each minibatch. The global step is
    the number of assigned minibatches divided by the number of workers. If several ranks act as one worker, the first
    rank asks the queue and broadcasts the answer.
    """

    def __init__(self, context: WorkerContext, group: WorkerGroup | None = None) -> None:
        super().__init__(context)
        self.group = group = group or WorkerGroup(context.comm, context.new_group)
        rank, size = context.comm.rank, context.comm.size
        endpoints = [GroupMembership(rank, size + 1, (size,) if group.is_parameter_server_client else ())]
        endpoints += [GroupMembership(size, size + 1, ())] if rank == 0 else []
        comm, *own = context.new_group("queue", endpoints)
        ranks = (*group.clients, size)
        self._queue = Subgroup(comm, ranks) if group.is_parameter_server_client else comm
        self._service = ServiceThread(serve_minibatch_queue, Subgroup(own[0], ranks), "queue") if own else None
        self._base = self._local_step = context.run.step

    @abstractmethod
    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        """Run one local update on this worker's rows of minibatch `index` of `epoch`. It may change run.step."""

    def build_idle_step_stats(self) -> StepStats:
        """Return the statistics of a step in which this rank did not train."""
        return StepStats(0.0, 0.0, 0, learning_rate(self.context.task, self.context.run), 0.0)

    def step(self, epoch: int, index: int) -> StepResult:
        context, run = self.context, self.context.run
        boundary, previous_step = self._next_sync_step(index), run.step
        started = time.perf_counter()
        assignment, assigned = self._request_work(boundary)
        context.spent_s["exposed"] += time.perf_counter() - started
        reached = self._base + assigned // self.group.count
        if assignment is WorkerCommand.TRAIN and self.group.trains:
            part, sums = self.train_on_minibatch(*divmod(self._local_step, context.task.steps_per_epoch))
            self._local_step += 1
            reached = min(reached, boundary - 1)
        else:
            part, sums = PartialResult(np.empty(0), np.zeros_like(run.epoch_metrics)), self.build_idle_step_stats()
            if assignment is WorkerCommand.STOP:
                run.stop(context.stop_request or "the driver asked for it")
        run.step = reached
        advanced = reached - previous_step
        rows = sum(context.task.count_rows_in_step(index + i) for i in range(advanced))
        return StepResult(sums._replace(rows=rows), part.metrics, part.profile, advanced)

    def close(self, error: BaseException | None = None) -> None:
        if error is not None:
            self._queue.abort(f"{type(error).__name__}: {error}")
        self.group.close(error)
        with suppress(CommError), self._queue:  # if that has failed before, it has been reported
            if self.group.is_parameter_server_client:
                self._queue.isend(self._queue.size - 1, TAG, np.array([-1, 0, 0])).wait()
        if self._service is not None:
            self._service.close()

    def _request_work(self, next_sync_step: int) -> WorkQueueReply:
        group, answer = self.group, np.empty(2, np.int64)
        if group.is_parameter_server_client:
            queue, limit = self._queue.size - 1, (next_sync_step - self._base) * group.count
            need = 0 if group.trains else (self.context.run.step - self._base + 1) * group.count
            self._queue.isend(queue, TAG, np.array([limit, self.context.stop_request is not None, need])).wait()
            self._queue.recv(queue, TAG, answer)
        group.broadcast(answer)
        assignment, assigned = answer.tolist()
        return WorkQueueReply(WorkerCommand(assignment), assigned)

    def _next_sync_step(self, step_in_epoch: int) -> int:
        """Return the step of the next synchronization: the end of the epoch or an earlier checkpoint."""
        step, every = self.context.run.step, self.context.every_steps
        end = step - step_in_epoch + self.context.task.steps_per_epoch
        return end if every is None else min(end, (step // every + 1) * every)
