"""The driver's event loop for a pool of workers: it hands out work, copies shards and reacts to lost workers.

Workers hold rows but no training state, and connect only to the driver. Losing one therefore costs only the share that
it was computing. Each shard is copied to a second worker, and a worker that arrives later gets copies too.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from sparkdl._base.logs import inform
from sparkdl._base.stopping import get_stop_request
from sparkdl._base.typing import Array
from sparkdl.backends.base import Backend, Shards, WorkerStart, get_job_error
from sparkdl.backends.errors import DriverUnreachableError, InsufficientSlotsError
from sparkdl.comm import TransportOptions
from sparkdl.compiled import KernelStatus
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.data import Placement
from sparkdl.distributed.driver.coordinator import GONE
from sparkdl.distributed.driver.launch import NOTICE_S
from sparkdl.distributed.driver.supervisor import WRITE_S
from sparkdl.distributed.failure import FailureEvidence, RankFailure
from sparkdl.distributed.pool.jobs import MAX_FAILURES, WorkerJob, WorkerJobs
from sparkdl.distributed.pool.protocol import BLOCK, CHUNK_BYTES, GRADIENT, READ, VALIDATE, WRITE, Work
from sparkdl.distributed.pool.schedule import Member, WorkQueue, plan_copies
from sparkdl.distributed.pool.worker import run_worker
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.restart_budget import RestartBudget
from sparkdl.errors import TrainingError
from sparkdl.train import PartialResult, TrainingLoop
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import ResourceUsage, ResourceUsageByRank

log = logging.getLogger(__name__)

TICK_S = 0.01  # interval at which idle workers look for late work
POLL_S = 0.5  # interval for asking the backend about the workers that have not connected


class Result(NamedTuple):
    """The first answer to a piece of work, with the worker's rank and the version of the weights that it used."""

    work: Work
    part: PartialResult
    rank: int
    version: int


@dataclass(eq=False)
class _Copy:
    """A shard on its way to a worker. `chunk` has been read at `offset` of `file`, and is still to be written."""

    shard: int
    source: Member
    target: Member
    file: int = 0
    offset: int = 0
    chunk: Array | None = None


class WorkerPool:
    """Computes work on as many of `len(shards.handles)` workers as the backend grants, until `stack` closes.

    Args:
        loop: The training loop on the driver.
        shards: The training data.
        backend: Starts the workers.
        stack: Takes the pool's resources.
        shares: Number of hash ranges into which each minibatch is divided.
        duplicates: Whether late work is also given to another worker.
        network: Timeouts, addresses and encryption.
        max_restarts: How often all workers may be restarted without an update in between, because a shard has no
            holder and gets no task slot.

    Attributes:
        counted: Accepted gradients by rank. The caller may reset it.
        discarded: Gradients that arrived after another worker's. The caller may reset it.
    """

    def __init__(
        self,
        loop: TrainingLoop,
        shards: Shards,
        backend: Backend,
        stack: ExitStack,
        *,
        shares: int,
        duplicates: bool,
        network: TransportOptions,
        max_restarts: int,
    ) -> None:
        self.size = len(shards.handles)
        self.shares = shares
        self.counted = Counter[int]()
        self.discarded = 0
        self._loop = loop
        self._backend = backend
        self._network = network
        self._restarts = RestartBudget(max_restarts, loop.run.step)
        self._original = shards
        self._queue = WorkQueue(duplicates)
        self._usage = loop.run.workers = ResourceUsageByRank(self.size)
        self._jobs = WorkerJobs(loop.task, self.size, backend, network, stack)
        self._launch_stack = stack.enter_context(ExitStack())
        self._members: dict[Member, WorkerJob] = {}
        self._copies: list[_Copy] = []
        self._copying: dict[Member, _Copy] = {}  # the workers that have been asked to read or write a chunk
        self._arrays: dict[str, Array] = {}
        self._version = 0
        self._snapshot: dict[str, Array] | None = None
        self._up_to_date: set[Member] = set()
        self._versions: dict[Member, int] = {}
        self._last_error: Exception | None = None
        self._warned_at = -math.inf
        self._left_at = math.inf  # when `receive` last returned
        self._launch(min(self.size, backend.poll_slot_count() or self.size))

    @property
    def is_idle(self) -> bool:
        """Whether all submitted work has a result."""
        return self._queue.is_empty

    def publish(self, params: Array, version: int, rows: Array | None = None) -> None:
        """Set the weights, and any token-balanced minibatch rows, for all work that starts later.

        Call this after each change of the weights.
        """
        self._arrays = {"params": params} if rows is None else {"params": params, "rows": rows}
        self._version = version
        self._snapshot = None
        self._up_to_date.clear()

    def submit(self, works: Iterable[Work]) -> None:
        """Queue work of one kind."""
        self._queue.submit(works)

    def receive(self) -> Result:
        """Run the pool until a piece of work has its first result.

        Raises:
            TrainingError: If a failure is permanent, or no workers can be started.
        """
        self._discount_absence()
        while True:
            if time.monotonic() >= self._next_poll:
                self._maintain()
            self._send_requests()
            report = self._jobs.coordinator.receive_next_report(TICK_S)
            if report is None:
                continue
            job = self._jobs.by_ticket.get(report.rank)
            if report.message.kind == GONE:
                self._jobs.coordinator.release(report.rank)
            if job is None:
                self._jobs.coordinator.disconnect(report.rank)
            elif (result := self._handle_message(job, report.message)) is not None:
                self._left_at = time.monotonic()
                return result

    def _discount_absence(self) -> None:
        """Keep a long callback or checkpoint, during which nobody read the answers, out of all timeouts."""
        absent_s = time.monotonic() - self._left_at
        if absent_s > POLL_S:
            self._progress_at += absent_s
            for member in self._members:
                member.since += absent_s

    def _launch(self, count: int) -> None:
        """Divide the rows into `count` shards, each of which a worker must bring before training goes on."""
        self._launch_stack.close()
        self._members.clear()
        count = min(count, self.shares)
        placement = Placement.from_rank_count(count, ranges=self.shares)
        shards = self._original
        if count != self.size or self.shares != (self._loop.task.training.virtual_workers or self.size):
            log.info("starting with %d of %d workers; the others join when they get a task slot", count, self.size)
            shards = self._backend.spread(shards, placement)
            self._launch_stack.callback(shards.delete)
        task = self._launch_stack.enter_context(self._backend.share(self._loop.task.with_shard_sizes(shards.info)))
        self._launch_stack.callback(self._jobs.stop_all)
        self._shards = shards
        self._run_worker = inherit_kernels(partial(run_worker, self._jobs.driver, task, shards.handles, self.shares))
        self._queue.shares = [placement.get_hash_ranges(shard) for shard in range(count)]
        self._requested: set[int] = set()  # the shards that the backend has been asked for
        self._has_started = False
        self._progress_at = time.monotonic()
        self._next_poll = 0.0

    def _maintain(self) -> None:
        """Notice failed starts and hung workers, and start workers for the vacant ranks."""
        get_stop_request().raise_if_aborted()
        jobs = self._jobs
        now = time.monotonic()
        self._next_poll = now + POLL_S
        jobs.collect_dismissed()
        for job in [job for job in jobs.by_ticket.values() if job.member is None and job.handle.done()]:
            if not jobs.coordinator.has_connected(job.ticket):  # otherwise its messages say why it ended
                error = get_job_error(job.handle) or TrainingError("its job has ended")
                if isinstance(error, DriverUnreachableError) and not self._members:
                    raise error
                self._lose(job, error, is_collected=True)
        limit_s = self._network.operation_timeout_s
        for member, job in list(self._members.items()):
            if (member.work is not None or member in self._copying) and now - member.since > limit_s:
                request = "copying a part of a shard" if member.work is None else "its share"
                self._lose(job, TrainingError(f"{job.name} has not finished {request} within {limit_s:g} s"))
        if orphans := self._list_orphans():
            self._request_shards(orphans, now)
            return
        self._progress_at = now
        for rank in jobs.list_vacant_ranks():
            jobs.start(WorkerStart(self._shards, rank), self._run_worker)

    def _list_orphans(self) -> list[int]:
        """List the shards that no worker holds."""
        return [shard for shard in range(len(self._shards.handles)) if not self._queue.holders[shard]]

    def _request_shards(self, orphans: list[int], now: float) -> None:
        """Have the backend start workers with the shards that no worker holds. Failing that, restart all workers."""
        jobs = self._jobs
        if self._loop.run.signal is not None:
            raise TrainingError("The fit was interrupted while it waited for workers.")
        for job in list(jobs.by_ticket.values()):
            if job.start.shard is None and (job.member is None or not job.member.shards):
                self._dismiss(job)  # its task slot is needed
        starting = {job.start.shard: job for job in jobs.by_ticket.values() if job.member is None}
        missing = [shard for shard in orphans if shard not in starting]
        vacant = jobs.list_vacant_ranks()
        if len(missing) > len(vacant):
            self._restart(len(self._members) + len(starting) + len(vacant), f"no worker holds shard {missing[0]}")
            return
        for shard, rank in zip(missing, vacant, strict=False):
            jobs.start(WorkerStart(self._shards, rank, shard, rewrite=shard in self._requested), self._run_worker)
            self._requested.add(shard)
        if missing or any(now - job.started_at < WRITE_S and job.handle.running() for job in starting.values()):
            self._progress_at = now
        if now - max(self._progress_at, self._warned_at) > NOTICE_S:
            self._warned_at = now
            inform(
                log,
                "waiting for task slots for the workers of %d shards. The wait ends after %g s without another slot "
                "(strategy.network.start_timeout_s).",
                len(orphans),
                self._network.start_timeout_s,
            )
        if now - self._progress_at > self._network.start_timeout_s:
            reason = f"the worker for shard {orphans[0]} got no task slot within {self._network.start_timeout_s:g} s"
            if not self._members:
                raise InsufficientSlotsError(
                    f"No worker is running, and {reason}. Free up the cluster or raise "
                    "strategy.network.start_timeout_s.",
                    0,
                )
            self._restart(len(self._members), reason)

    def _restart(self, count: int, reason: str) -> None:
        """Stop all workers, and regroup the rows for `count` new ones. No update is lost."""
        error = self._last_error or TrainingError(f"Training cannot continue: {reason}.")
        if not count:
            raise error
        if self._has_started:
            self._restarts.record_progress(self._loop.run.step)
            self._restarts.spend(error)
        inform(log, "%s; restarting with %d workers at step %d", reason, count, self._loop.run.step)
        for member in self._members:
            self._queue.remove(member)
        self._copies.clear()
        self._copying.clear()
        self._launch(count)

    def _handle_message(self, job: WorkerJob, message: Message) -> Result | None:
        kind = message.kind
        data = message.data
        rank = job.start.rank
        if kind == MessageKind.HELLO:
            self._admit(job, message)
        elif kind == MessageKind.KERNELS:
            self._usage.record_numba_status(rank, KernelStatus(*(data[name] for name in KernelStatus._fields)))
        elif kind == MessageKind.USAGE:
            self._usage.record_usage(rank, ResourceUsage(*(data[name] for name in ResourceUsage._fields)))
        elif kind == MessageKind.FAILED:
            evidence = FailureEvidence({rank: job.place} if job.place else {}, {rank: RankFailure(**data)})
            failure = evidence.find_root_cause(TrainingError(data["text"]))
            if not failure.transient:
                raise failure.error
            self._lose(job, failure.error)
        elif kind == GONE:
            self._lose(job, TrainingError(f"{job.name} was lost: {data['reason']}"))
        elif job.member is not None and kind in (READ, WRITE):
            self._advance_copy(self._copying.pop(job.member), message)
        elif job.member is not None and kind in (GRADIENT, VALIDATE, BLOCK):
            return self._accept_result(job.member, message)
        return None

    def _admit(self, job: WorkerJob, hello: Message) -> None:
        data = hello.data
        member = job.member = Member(job.start.rank, (data["host"], data["parent"]))
        job.place = self._usage.places[member.rank] = f"{data['host']}, process {data['pid']}"
        self._members[member] = job
        if job.start.shard is not None:
            self._queue.add_holder(member, job.start.shard)
        if self._has_started:
            log.info("%s has joined at step %d", job.name, self._loop.run.step)
        self._progress_at = time.monotonic()
        self._plan_copies()
        if not self._list_orphans():
            self._next_poll = 0.0  # the ranks without a shard may start now

    def _lose(self, job: WorkerJob, error: Exception, is_collected: bool = False) -> None:
        """Dismiss a failed worker, and queue its work again. The next poll starts a successor."""
        get_stop_request().raise_if_aborted()
        rank = job.start.rank
        self._dismiss(job, is_collected)
        self._jobs.failures[rank] += 1
        self._last_error = error
        is_final = self._jobs.failures[rank] >= MAX_FAILURES
        outcome = f"giving up rank {rank} after {MAX_FAILURES} failures" if is_final else "starting another worker"
        inform(log, "%s; %s", error, outcome, quiet=not (job.member or is_final))
        self._next_poll = 0.0

    def _dismiss(self, job: WorkerJob, is_collected: bool = False) -> None:
        self._jobs.dismiss(job, is_collected)
        if (member := job.member) is not None:
            del self._members[member]
            self._queue.remove(member)
            self._versions.pop(member, None)
            self._copying.pop(member, None)
            self._copies = [copy for copy in self._copies if member not in (copy.source, copy.target)]
            self._plan_copies()

    def _plan_copies(self) -> None:
        if self._list_orphans():
            return
        held = {member: set(member.shards) for member in self._members}
        for copy in self._copies:
            held[copy.target].add(copy.shard)
        for shard, target in plan_copies(held, len(self._shards.handles)):
            source = min(self._queue.holders[shard], key=lambda holder: holder.predict_s(GRADIENT, 0.0))
            self._copies.append(_Copy(shard, source, target))

    def _advance_copy(self, copy: _Copy, answer: Message) -> None:
        if copy not in self._copies:  # its other end was lost
            return
        if answer.kind == READ:
            copy.chunk = answer.arrays["bytes"]
            return
        assert copy.chunk is not None
        is_last = copy.chunk.size < CHUNK_BYTES
        copy.file += is_last
        copy.offset = 0 if is_last else copy.offset + CHUNK_BYTES
        copy.chunk = None
        if copy.file == 2:
            self._copies.remove(copy)
            self._queue.add_holder(copy.target, copy.shard)

    def _accept_result(self, member: Member, answer: Message) -> Result | None:
        work = member.work
        assert work is not None
        self._jobs.failures[member.rank] = 0
        if not self._queue.finish(member, time.monotonic()):
            self.discarded += work.kind == GRADIENT
            return None
        self.counted[member.rank] += work.kind == GRADIENT
        profile = None if answer.data["profile"] is None else Profile.from_dict(answer.data["profile"])
        part = PartialResult(answer.arrays["vec"], answer.arrays["metrics"], profile=profile)
        return Result(work, part, member.rank, self._versions[member])

    def _send_requests(self) -> None:
        """Give each idle worker a chunk to copy, or else work. Work begins once the first copies are complete."""
        now = time.monotonic()
        in_flight = set(self._copying.values())
        for copy in self._copies:
            member = copy.source if copy.chunk is None else copy.target
            if copy not in in_flight and member.work is None and member not in self._copying:
                self._copying[member] = copy
                member.since = now
                position = {"shard": copy.shard, "file": copy.file, "offset": copy.offset}
                arrays = {} if copy.chunk is None else {"bytes": copy.chunk}
                self._jobs.send(self._members[member], Message(WRITE if arrays else READ, position, arrays))
        if not self._has_started:
            if self._copies or self._list_orphans():
                return
            self._has_started = True
        for member, job in self._members.items():
            if member.work is None and member not in self._copying and (work := self._queue.assign(member, now)):
                self._jobs.send(job, Message(work.kind, work._asdict(), self._take_new_weights(member)))

    def _take_new_weights(self, member: Member) -> dict[str, Array]:
        """Return the weights and rows to send with a worker's next request, or {} if the worker already has them."""
        if member in self._up_to_date:
            return {}
        if self._snapshot is None:  # the weights are sent while the next update changes the original
            self._snapshot = {name: array.copy() for name, array in self._arrays.items()}
        self._up_to_date.add(member)
        self._versions[member] = self._version
        return self._snapshot
