"""What one rank runs: it connects with the other ranks, trains, and reports to the driver.

Rank 0 reports steps, epochs and states. The driver's answers reach all ranks with the next step or, after an epoch,
before the next one begins.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.backends.base import Endpoint, GroupId, Member, Remote
from sparkdl.comm import CommError, Transport, TransportOptions, barrier
from sparkdl.comm.transport.auth import Identity
from sparkdl.data import Handle, ShardReader
from sparkdl.distributed.context import BY_RANK, PeerMode, WorkerContext, WorkerSteps, split_own
from sparkdl.distributed.failure import RankFailure
from sparkdl.distributed.protocol.messages import MessageKind
from sparkdl.distributed.recovery import send_survivor_state
from sparkdl.distributed.worker.groups import NewGroup, group_maker
from sparkdl.distributed.worker.link import Link
from sparkdl.train import Callback, Loop, Run, ShardWorker, Task
from sparkdl.train.callbacks.base import Logs
from sparkdl.train.sparse.dirty_rows import ROWS
from sparkdl.train.state import RunState

__all__ = ["DriverAddress", "WorkerJob", "run_rank"]

log = logging.getLogger(__name__)

LOG_S = 0.1  # steps are reported together, this often


@dataclass(frozen=True)
class DriverAddress:
    """How a rank finds the driver, and through it the other ranks.

    It is sent with the code, not with the job's data, so that a failure to load those can be reported.
    group: of all ranks. address: host and port of the driver's `Coordinator`. network: the options of every transport.
    """

    group: GroupId
    address: tuple[str, int]
    network: TransportOptions


@dataclass(frozen=True)
class WorkerJob:
    """What every rank gets besides arrays.

    values: those of the `RunState` to start from. every_steps: updates between two states that the driver wants.
    parts: the number of the part of the model that each rank holds; empty where all hold the whole model.
    """

    mode: PeerMode
    task: Task
    values: Mapping[str, Any]
    every_steps: int | None = None
    parts: tuple[int, ...] = ()

    def reports_part(self, rank: int) -> bool:
        """Whether a rank reports its part of the model to the driver: the first of those that hold it does."""
        return bool(self.parts) and self.parts.index(self.parts[rank]) == rank


def run_rank(
    driver: DriverAddress, job: Remote[WorkerJob], states: Sequence[Mapping[str, Remote[Array]]], member: Member
) -> None:
    """Runs one rank from connecting to its last report. A failure is reported to the driver, then to the other ranks.

    states: the arrays of the `RunState` to start from, for each part of the model.
    """
    network, group = driver.network, driver.group
    identity = Identity.of(member.rank, member.size + 1, group.job_id, group.attempt, group.secret)
    with Link.to(driver.address, identity, network) as link:
        try:
            link.send(MessageKind.HELLO, {"host": socket.gethostname(), "pid": os.getpid()})
            given, handle = job.value, member.handle
            with member.connect(group, network, link.allgather) as comm:
                new_group = group_maker(member, group, network, link.allgather)
                _train(given, states[given.parts[member.rank] if given.parts else 0], handle, comm, new_group, link)
        except BaseException as error:
            _report(link, member.size, error)
            raise


def _train(
    job: WorkerJob,
    arrays: Mapping[str, Remote[Array]],
    handle: Handle,
    comm: Transport,
    new_group: NewGroup,
    link: Link,
) -> None:
    run = _restored(
        RunState({name: np.array(shared.read_once()) for name, shared in arrays.items()}, job.values), comm.rank
    )
    own, run.strategy_state = split_own(run.strategy_state)
    with ExitStack() as stack:
        worker = ShardWorker(job.task, ShardReader(handle, job.task.info))
        stack.callback(worker.close)
        joined = [comm]

        def join(name: str, endpoints: Sequence[Endpoint]) -> list[Transport]:
            found = new_group(name, endpoints)
            joined.extend(found)
            for transport in found:
                stack.push(transport)  # after an error, its other ranks are told
            return found

        context = WorkerContext(job.task, run, comm, worker, join, job.every_steps, own=own)
        steps = job.mode.steps(context)
        stack.push(partial(_close, steps))
        link.usage = lambda: context.usage(sum(transport.sent_bytes for transport in joined))
        reporter = _Reporter(context, steps, link, job)
        loop = Loop(job.task, run, [reporter])
        try:
            loop.train(steps)
            reporter.last(loop)
            barrier(comm)
        except CommError:
            send_survivor_state(link, run, steps.survivor_state())
            raise


def _restored(state: RunState, rank: int) -> Run:
    """The run from which this rank goes on. Rank 0 alone keeps the figures of the epoch so far: they are summed."""
    run = Run(state.arrays["params"])
    run.restore(state)
    if rank:
        run.epoch_metrics[...] = 0
    return run


def _close(steps: WorkerSteps, kind: type[BaseException] | None, error: BaseException | None, tb: object) -> None:
    steps.close(error)


class _Reporter(Callback):
    """Reports to the driver what the loop does. Every rank has one, since a state is gathered from all of them."""

    def __init__(self, context: WorkerContext, steps: WorkerSteps, link: Link, job: WorkerJob) -> None:
        self._context, self._steps, self._link, self._every = context, steps, link, job.every_steps
        self._first = context.comm.rank == 0
        self._divided, self._reports_part = bool(job.parts), job.reports_part(context.comm.rank)
        self._sent = context.run.step  # the step whose state the driver has
        self._logs: list[dict[str, Any]] = []
        self._logged = time.monotonic()

    def step_end(self, run: Run, logs: Logs) -> None:
        if self._first:
            self._logs.append({"run": run.counters(), "logs": dict(logs)})
            if time.monotonic() - self._logged >= LOG_S:
                self._flush()
            self._poll()
        due = self._every is not None and run.step % self._every == 0 and run.step != self._sent
        if due and run.step_in_epoch < run.steps_per_epoch:
            self._send_state(MessageKind.STATE, self._steps.totals(run.epoch_metrics), {})

    def epoch_end(self, run: Run, record: Logs) -> None:
        self._send_state(MessageKind.EPOCH, run.epoch_metrics, {"record": run.history[-1]})

    def last(self, loop: Loop) -> None:
        """Sends the state in which the loop has ended, unless the driver has it, and this rank's profile."""
        if loop.run.step_in_epoch:
            self._send_state(MessageKind.STATE, self._steps.totals(loop.run.epoch_metrics), {})
        profile = None if loop.profile is None else loop.profile.to_dict()
        self._link.send(MessageKind.END, {"profile": profile})

    def _send_state(self, kind: MessageKind, metrics: Array, data: dict[str, Any]) -> None:
        """Sends the state from rank 0, and waits for the driver's answer. All ranks call it together.

        Where each holds a part of the model, that goes straight to the driver. Of large tables the driver gets the rows
        that have changed since the last state, if these are known.
        """
        run, params = self._context.run, self._steps.parameters()
        self._sent = run.step
        rows = self._steps.changed_rows()
        optimizer, mode = dict(self._steps.optimizer_state()), dict(self._steps.mode_state(rows))
        state = replace(run, params=params, opt_state=optimizer, strategy_state=mode, epoch_metrics=metrics).state()
        if run.marks is not None:
            run.marks.clear()
        held = {name: a for name, a in state.arrays.items() if self._divided and name.startswith(("params", "opt/"))}
        if self._divided:
            own = {f"strategy/{BY_RANK}{name}": a for name, a in self._steps.part_state().items()}
            self._link.send(MessageKind.PART, {}, own | (held if self._reports_part else {}))
        if not self._first:
            return
        self._flush()
        rest = {name: a for name, a in state.arrays.items() if name not in held}
        if rows is not None:
            rest = {**rows.take(rest), ROWS: rows.rows}
        self._link.send(kind, {**data, **state.values}, rest)
        self._obey(self._link.receive().data)

    def _flush(self) -> None:
        if self._logs:
            self._link.send(MessageKind.STEPS, {"steps": self._logs})
        self._logs, self._logged = [], time.monotonic()

    def _poll(self) -> None:
        if (message := self._link.poll()) is not None:
            self._obey(message.data)

    def _obey(self, data: Mapping[str, Any]) -> None:
        self._context.stop_request = data.get("stop") or self._context.stop_request


def _report(link: Link, size: int, error: BaseException) -> None:
    """Reports to the driver why this rank fails, if it can still be reached."""
    try:
        link.send(MessageKind.FAILED, RankFailure.of(error, size).to_dict())
    except Exception as e:
        log.warning("a failure could not be reported to the driver: %s", e)
