"""Entry point of a rank: connect to the other ranks, train, and report to the driver.

Rank 0 sends metrics and snapshots of the training state. A stop request from the driver reaches all ranks with the next
training step or, after an epoch, before the next epoch begins.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.security import Security, get_security, inherit_security
from sparkdl._base.typing import Array, Shape
from sparkdl.backends.base import BroadcastRef, GroupMembership, LaunchedRank, ProcessGroupCredentials
from sparkdl.comm import CommError, Transport, TransportOptions, barrier
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.compiled import kernel_status
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps, WorkerStepsFactory, split_rank_state
from sparkdl.distributed.failure import RankFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.recovery import send_survivor_state
from sparkdl.distributed.worker.groups import NewGroup, create_group_factory
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.distributed.worker.remote_state import RemoteArray
from sparkdl.distributed.worker.snapshots import SnapshotTimer
from sparkdl.errors import TrainingError
from sparkdl.train import FitSpec, ShardWorker, TrainingLoop, TrainState
from sparkdl.train.callbacks.base import Callback, Logs
from sparkdl.train.sparse.dirty_rows import ROWS
from sparkdl.train.state import StateSnapshot

log = logging.getLogger(__name__)

LOG_S = 0.1  # interval between batches of step reports
KEPT_LOGS = 2048  # more steps than fit into `LOG_S`


@dataclass(frozen=True)
class DriverAddress:
    """The information that a rank needs to connect to the driver.

    It is sent with the task closure rather than with the job, so that a failure to load the job can be reported.

    Attributes:
        group: Process group of all ranks.
        address: Host and port of the `Coordinator`.
        network: Options for every transport.
        security: What the Spark application's settings require of the ranks.
        max_answer_bytes: Size of the largest array that the driver may send.
    """

    group: ProcessGroupCredentials
    address: tuple[str, int]
    network: TransportOptions
    security: Security = field(default_factory=get_security, kw_only=True)
    max_answer_bytes: int = field(default=0, kw_only=True)


@dataclass(frozen=True)
class WorkerJob:
    """The description of the fit that every rank receives, excluding the state arrays.

    Attributes:
        mode: Training strategy.
        task: Specification of the fit.
        values: Non-array values of the initial `StateSnapshot`.
        every_steps: Steps between state reports, or None to report only after each epoch.
        parts: Index of each rank's model partition. Empty if every rank holds the full model.
        all_to_all: Whether every rank exchanges messages with every other, so that all pairs connect at the start.
        writes_checkpoints: Whether the driver stores the state that the ranks report.
        observes_each_step: Whether a user's callback must get the logs of every step.
        follows_failure: Whether an earlier launch of this fit has failed.
        remote_shapes: Shapes of the per-rank state arrays that stay on the driver, by name.
    """

    mode: WorkerStepsFactory
    task: FitSpec
    values: Mapping[str, Any]
    every_steps: int | None = None
    parts: tuple[int, ...] = ()
    all_to_all: bool = field(default=False, kw_only=True)
    writes_checkpoints: bool = field(default=True, kw_only=True)
    observes_each_step: bool = field(default=True, kw_only=True)
    follows_failure: bool = field(default=False, kw_only=True)
    remote_shapes: Mapping[str, Shape] = field(default_factory=dict, kw_only=True)

    def should_send_partition_to_driver(self, rank: int) -> bool:
        """Return whether a rank must send its share of a split model to the driver.

        If several ranks store the same parameters, only the lowest rank sends them.
        """
        return bool(self.parts) and self.parts.index(self.parts[rank]) == rank


def run_rank(
    driver: DriverAddress,
    job: BroadcastRef[WorkerJob],
    states: Sequence[Mapping[str, BroadcastRef[Array]]],
    member: LaunchedRank,
) -> None:
    """Run one rank from connection to final report, and report any failure to the driver.

    `member` provides the rank number and the data shard.
    `states` holds the arrays of the initial `StateSnapshot` for each model partition.
    """
    inherit_security(driver.security)
    network, group = driver.network, driver.group
    size = member.size + 1
    identity = RankCredentials.from_job_credentials(member.rank, size, group.job_id, group.attempt, group.secret)
    with DriverConnection.connect(driver.address, identity, network, max_bytes=driver.max_answer_bytes) as link:
        try:
            link.send(MessageKind.HELLO, {"host": socket.gethostname(), "pid": os.getpid()})
            worker_job, handle = job.value, member.handle
            peers = tuple(range(member.size)) if worker_job.all_to_all else None
            membership = GroupMembership(member.rank, member.size, peers)
            with member.connect(group, network, link.allgather, membership) as comm:
                new_group = create_group_factory(member, group, network, link.allgather)
                arrays = states[worker_job.parts[member.rank] if worker_job.parts else 0]
                _train(worker_job, arrays, handle, comm, new_group, link, network)
        except BaseException as error:
            _report_failure(link, member.size, error)
            raise


def _train(
    job: WorkerJob,
    arrays: Mapping[str, BroadcastRef[Array]],
    shard: ShardHandle,
    comm: Transport,
    new_group: NewGroup,
    driver: DriverConnection,
    network: TransportOptions,
) -> None:
    run = _restore_train_state(
        StateSnapshot({name: np.array(shared.read_once()) for name, shared in arrays.items()}, job.values), comm.rank
    )
    remote = {name: RemoteArray(driver, name, shape) for name, shape in job.remote_shapes.items()}
    rank_state, run.strategy_state = split_rank_state(run.strategy_state | remote)
    with ExitStack() as stack:
        worker = ShardWorker(job.task, ShardReader(shard, job.task.info))
        stack.callback(worker.close)
        joined = [comm]

        def join_process_group(name: str, endpoints: Sequence[GroupMembership]) -> list[Transport]:
            transports = new_group(name, endpoints)
            joined.extend(transports)
            for transport in transports:
                stack.push(transport)  # after an error, its other ranks are told
            return transports

        context = WorkerContext(job.task, run, comm, worker, join_process_group, job.every_steps, own=rank_state)
        context.writes_checkpoints = job.writes_checkpoints
        context.observes_each_step = job.observes_each_step
        context.network = network
        driver.send(MessageKind.KERNELS, kernel_status()._asdict())
        steps = job.mode.create_worker_steps(context)
        stack.push(lambda kind, error, traceback: steps.close(error))
        driver.usage = lambda: context.build_usage_report(sum(transport.sent_bytes for transport in joined))
        reporter = _DriverProgressReporter(context, steps, driver, job)
        loop = TrainingLoop(job.task, run, [reporter])
        try:
            loop.run_remaining_epochs(steps)
            reporter.finish(loop)
            barrier(comm)
        except CommError:
            reporter.send_recovery_state()
            raise


def _restore_train_state(state: StateSnapshot, rank: int) -> TrainState:
    """Build a rank's initial training state. Only rank 0 keeps the partial epoch metrics, as they get summed."""
    run = TrainState(state.arrays["params"])
    run.restore(state)
    if rank:
        run.epoch_metrics[...] = 0
    return run


class _DriverProgressReporter(Callback):
    """Report training progress to the driver. It runs on every rank, because gathering a state is collective."""

    def __init__(self, context: WorkerContext, steps: WorkerSteps, link: DriverConnection, job: WorkerJob) -> None:
        self._context, self._steps, self._link, self._every = context, steps, link, job.every_steps
        self._is_root = context.comm.rank == 0
        self._partitioned, self._reports_part = bool(job.parts), job.should_send_partition_to_driver(context.comm.rank)
        self._sent = context.run.step  # the step whose state the driver has
        self._skipped = context.run.skipped  # the total of all ranks at that step
        # In lockstep, the other ranks keep their latest logs too, in case rank 0 dies before it has sent them.
        self._logs: deque[dict[str, Any]] = deque(maxlen=None if self._is_root else KEPT_LOGS)
        self._logged = time.monotonic()
        self._has_trained = False
        self._is_answer_due = False
        self._timer = SnapshotTimer(context.comm, context.run, job.follows_failure)

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if self._is_root or self._steps.runs_in_lockstep:
            self._logs.append({"run": run.get_progress_counters(), "logs": dict(logs)})
        if not self._has_trained:
            self._has_trained = True
            self._link.send(MessageKind.STEPS, {"steps": []})
        if self._is_root:
            if time.monotonic() - self._logged >= LOG_S:
                self._send_buffered_step_logs()
            self._poll_for_stop_request()
        if run.step_in_epoch >= run.steps_per_epoch:
            return
        if self._every is not None and run.step % self._every == 0 and run.step != self._sent:
            self._send_state(MessageKind.STATE, self._steps.reduce_metric_sums(run.epoch_metrics), {})
            self._wait_for_answer()
        elif self._steps.runs_in_lockstep and self._timer.is_due(run.step):
            started = time.monotonic()
            self._send_state(MessageKind.STATE, self._steps.reduce_metric_sums(run.epoch_metrics), {})
            self._timer.record_snapshot(run.step, time.monotonic() - started)

    def epoch_end(self, run: TrainState, record: Logs) -> None:
        self._send_state(MessageKind.EPOCH, run.epoch_metrics, {"record": run.history[-1]})
        self._wait_for_answer()

    def finish(self, loop: TrainingLoop) -> None:
        """Send the final state if the driver does not have it yet, followed by this rank's profile."""
        if loop.run.step_in_epoch:
            self._send_state(MessageKind.STATE, self._steps.reduce_metric_sums(loop.run.epoch_metrics), {})
            self._wait_for_answer()
        profile = None if loop.profile is None else loop.profile.to_dict()
        self._link.send(MessageKind.KERNELS, kernel_status()._asdict())
        if self._link.usage is not None:  # a short fit ends before the first periodic report
            self._link.send(MessageKind.USAGE, self._link.usage())
        self._link.send(MessageKind.END, {"profile": profile})

    def send_recovery_state(self) -> None:
        """After another rank has failed, send this rank's state and the step logs that the driver may lack."""
        arrays = self._steps.get_recovery_state()
        if arrays is not None:
            with suppress(TrainingError):  # the driver is gone too
                self._send_buffered_step_logs()
        send_survivor_state(self._link, self._context.run, arrays)

    def _send_state(self, message_kind: MessageKind, metrics: Array, data: dict[str, Any]) -> None:
        """Send the training state from rank 0, once the driver has the previous one. All ranks call this together.

        Model partitions go directly to the driver. Sparse embedding tables are reduced to their changed rows, if known.
        """
        self._wait_for_answer()
        run, params = self._context.run, self._steps.parameters()
        self._sent = run.step
        self._sum_skipped_updates()
        rows = self._steps.changed_embedding_rows()
        optimizer, mode = dict(self._steps.optimizer_state()), dict(self._steps.gather_strategy_state(rows))
        state = replace(run, params=params, opt_state=optimizer, strategy_state=mode, epoch_metrics=metrics).snapshot()
        if run.marks is not None:
            run.marks.clear()
        prefixes = ("params", "opt/") if self._partitioned else ()
        partition = {name: a for name, a in state.arrays.items() if name.startswith(prefixes)}
        if self._partitioned:
            residuals = self._steps.get_per_parameter_compressor_state()
            own = {f"strategy/{BY_RANK}{name}": a for name, a in residuals.items()}
            self._link.send(MessageKind.PART, {}, own | (partition if self._reports_part else {}))
        if not self._is_root:
            return
        self._send_buffered_step_logs()
        rest = {name: a for name, a in state.arrays.items() if name not in partition}
        if rows is not None:
            rest = {**rows.extract_selected_rows(rest), ROWS: rows.rows}
        self._link.send(message_kind, {**data, **state.values}, rest)
        self._is_answer_due = True
        self._timer.record_snapshot(run.step)
        if self._partitioned:  # the driver's work of joining the partitions must count toward a snapshot's cost
            self._wait_for_answer()

    def _wait_for_answer(self) -> None:
        """Wait until the driver has handled the last state."""
        while self._is_answer_due:
            self._handle_driver_message(self._link.receive())

    def _sum_skipped_updates(self) -> None:
        """Set `run.skipped` to the number of non-finite updates that all ranks together have skipped."""
        run = self._context.run
        if self._context.task.training.on_nonfinite == "skip":
            skips = np.array([run.skipped - self._skipped if self._steps.reports_skipped_updates() else 0], np.float64)
            self._steps.allreduce(skips)
            run.skipped = self._skipped = self._skipped + int(skips[0])

    def _send_buffered_step_logs(self) -> None:
        if self._logs:
            self._link.send(MessageKind.STEPS, {"steps": list(self._logs)})
        self._logs.clear()
        self._logged = time.monotonic()

    def _poll_for_stop_request(self) -> None:
        if (message := self._link.poll()) is not None:
            self._handle_driver_message(message)

    def _handle_driver_message(self, message: Message) -> None:
        if message.kind == MessageKind.GO:
            self._is_answer_due = False
        self._context.stop_request = message.data.get("stop") or self._context.stop_request


def _report_failure(driver: DriverConnection, world_size: int, error: BaseException) -> None:
    """Report this rank's exception to the driver, if the driver is still reachable."""
    try:
        driver.send(MessageKind.FAILED, RankFailure.from_exception(error, world_size).to_dict())
    except Exception as e:
        inform(log, "a failure could not be reported to the driver: %s", e)
