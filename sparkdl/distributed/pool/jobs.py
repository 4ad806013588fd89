"""Keep the ranks of a pool filled: start one backend job per worker, admit it, and replace it when it is lost."""

from __future__ import annotations

import logging
import secrets
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial

from sparkdl.backends.base import (
    Backend,
    LaunchHandle,
    ProcessGroupCredentials,
    StartsSingleWorkers,
    WorkerStart,
    get_job_error,
)
from sparkdl.comm import TransportOptions
from sparkdl.comm.descriptors import reserve_descriptors
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.comm.transport.tls import prepare_for_launch
from sparkdl.data import ShardHandle
from sparkdl.distributed.driver.coordinator import Coordinator
from sparkdl.distributed.driver.supervisor import GRACE_S, SETTLE_S
from sparkdl.distributed.pool.protocol import TICKETS, build_answer_schemas, compute_message_limit
from sparkdl.distributed.pool.schedule import Member
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.worker.main import DriverAddress
from sparkdl.errors import ConfigError
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

MAX_FAILURES = 4  # consecutive workers of one rank that may be lost without a result, as in spark.task.maxFailures
DESCRIPTORS = 8  # per worker: its connection, and its shard files if it runs inside the driver
EXIT_TICK_S = 0.01


@dataclass(eq=False)
class WorkerJob:
    """One start of a worker.

    Attributes:
        ticket: The number with which it authenticates.
        start: Its rank, and the shard that the backend gives it.
        handle: Its job in the backend.
        member: Its state in the scheduler, once it has connected.
        started_at: When it was requested, on the monotonic clock.
        place: Its host and process.
        sender: Sends its requests, so that a slow connection delays no other worker.
    """

    ticket: int
    start: WorkerStart
    handle: LaunchHandle
    member: Member | None = None
    started_at: float = field(default_factory=time.monotonic)
    place: str = ""
    sender: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(1, "sparkdl-pool"))

    @property
    def name(self) -> str:
        """Its rank and, if known, its host and process, for messages."""
        return f"rank {self.start.rank}" + (f" (host {self.place})" if self.place else "")


class WorkerJobs:
    """The jobs of a pool's workers, and their connections to the driver. Everything ends when `stack` closes.

    Every start has a new ticket, which the coordinator accepts once. Spark's retry of a lost task is therefore refused.

    Attributes:
        coordinator: Receives the workers' messages.
        driver: What a worker needs in order to connect.
        by_ticket: The workers that have been started and not dismissed.
        failures: For each rank, the number of workers lost since its last result.
    """

    def __init__(
        self, fit_spec: FitSpec, size: int, backend: Backend, network: TransportOptions, stack: ExitStack
    ) -> None:
        check_backend(backend)
        assert isinstance(backend, StartsSingleWorkers)
        reserve_descriptors(f"The driver of {size} workers", size, DESCRIPTORS * size)
        self._size = size
        self._tickets = iter(range(TICKETS))
        self._ending: list[LaunchHandle] = []
        self.by_ticket: dict[int, WorkerJob] = {}
        self.failures = Counter[int]()
        group = ProcessGroupCredentials(uuid.uuid4().hex, 0, secrets.token_bytes(32))
        identity = RankCredentials.from_job_credentials(TICKETS, TICKETS + 1, group.job_id, 0, group.secret)
        network = prepare_for_launch(network)
        options = replace(network, interface=None, cidr=None, route_to=backend.driver_host)
        self._start_worker = stack.enter_context(backend.open_worker_launcher())
        limit = compute_message_limit(fit_spec)
        coordinator = Coordinator(identity, options, limit, schemas=build_answer_schemas(fit_spec), concurrent=size)
        self.coordinator = stack.enter_context(coordinator)
        self.driver = DriverAddress(group, (backend.driver_host, coordinator.port), network)

    def list_vacant_ranks(self) -> list[int]:
        """List the ranks that have no job and have not been given up."""
        taken = {job.start.rank for job in self.by_ticket.values()}
        return [rank for rank in range(self._size) if rank not in taken and self.failures[rank] < MAX_FAILURES]

    def start(self, start: WorkerStart, run: Callable[[int, ShardHandle | None], None]) -> None:
        """Start a job that calls `run` with a new ticket and its shard."""
        ticket = next(self._tickets)
        self.by_ticket[ticket] = WorkerJob(ticket, start, self._start_worker(start, partial(run, ticket)))

    def send(self, job: WorkerJob, message: Message) -> None:
        """Send a message without waiting. Its arrays must not change. A failure is reported as a lost connection."""

        def send_or_disconnect() -> None:
            if not self.coordinator.send(job.ticket, *message):
                self.coordinator.disconnect(job.ticket)

        job.sender.submit(send_or_disconnect)

    def dismiss(self, job: WorkerJob, is_collected: bool = False) -> None:
        """Disconnect a worker and cancel its job, unless the job has ended and `is_collected` by `wait`."""
        del self.by_ticket[job.ticket]
        self.coordinator.disconnect(job.ticket)
        job.sender.shutdown()
        if not is_collected:
            job.handle.cancel()
            self._ending.append(job.handle)

    def collect_dismissed(self) -> None:
        """Release the dismissed jobs that have ended. Cancel the others again, as they may only just have started."""
        ending = self._ending
        self._ending = []
        for handle in ending:
            if not handle.done():
                handle.cancel()
                self._ending.append(handle)
            elif (error := get_job_error(handle)) is not None:
                log.debug("the job of a dismissed worker has ended: %s", error)

    def stop_all(self) -> None:
        """Let the connected workers exit, cancel the others and any that are slow, and wait for the jobs to end."""
        connected = [job for job in self.by_ticket.values() if job.member is not None]
        for job in [job for job in self.by_ticket.values() if job.member is None]:
            self.dismiss(job)  # first, or it would take the slot of a worker that exits
        for job in connected:
            self.send(job, Message(MessageKind.END))
        _wait_for_jobs([job.handle for job in connected], SETTLE_S)
        for job in connected:
            self.dismiss(job)
        deadline = time.monotonic() + GRACE_S
        while self._ending and time.monotonic() < deadline:
            _wait_for_jobs(self._ending, SETTLE_S / 10)
            self.collect_dismissed()


def check_backend(backend: Backend) -> None:
    """Raise ConfigError unless the backend can run a pool."""
    if not isinstance(backend, StartsSingleWorkers):
        raise ConfigError(
            "strategy.redundant and strategy.elastic need a backend that starts workers one by one; got "
            f"{type(backend).__name__}. Use a classic Spark session, threads or processes, or turn the option off."
        )


def _wait_for_jobs(handles: Collection[LaunchHandle], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not all(handle.done() for handle in handles) and time.monotonic() < deadline:
        time.sleep(EXIT_TICK_S)
