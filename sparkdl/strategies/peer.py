"""Modes in which workers communicate with each other: launches them, and again after a failure."""

from __future__ import annotations

import logging
import secrets
import time
import uuid
from abc import ABC, abstractmethod
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

from sparkdl.backends.base import Backend, GroupId, Shards, Slots
from sparkdl.comm import TransportOptions
from sparkdl.comm.transport.auth import Identity
from sparkdl.comm.transport.tls import with_certificate
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.driver.coordinator import Coordinator
from sparkdl.distributed.driver.launch import Launch
from sparkdl.distributed.failure import Failure
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.state_parts import StateParts
from sparkdl.distributed.worker.main import DriverAddress, WorkerJob, run_rank
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import NATURAL, check_fields
from sparkdl.simulate import SimulatedMode
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.tree_aggregate import TreeAggregate
from sparkdl.train import Loop, Run, Task

__all__ = ["PeerStrategy"]

log = logging.getLogger(__name__)

SLOTS_S = 60.0  # how long to wait for the slots of lost executors to come back
POLL_S = 0.5
MARGIN_BYTES = 1 << 20  # that a report may hold besides the run's own arrays
OWN_VECTORS = 3  # a rank may have, like the parameters and beside slots: weights, two memories or public copies


@dataclass(frozen=True)
class PeerStrategy(ABC):
    """Base of the modes in which workers communicate with each other. A subclass says how they make a step.

    All workers run at the same time; on Spark in one barrier stage. A worker that fails, freezes or is cut off is
    noticed within `network.timeout_s`. Then all workers end and are started again, at most `max_restarts` times, from
    the last state that the driver has: that of the last epoch or checkpoint. Some modes lose less, because the
    surviving workers hold the newest state (`recover`).

    few_slots: what to do where fewer tasks can run at once than there are workers. "error" refuses, "run" takes as many
    workers as there are slots, "tree_aggregate" trains through the driver instead, which also replaces this mode where
    workers cannot reach each other. min_workers: with how few workers training may go on after executors are lost (0:
    all must come back first). Those that come back later take part again from the next epoch on.
    """

    max_restarts: int = field(default=3, kw_only=True, metadata=NATURAL)
    min_workers: int = field(default=0, kw_only=True, metadata=NATURAL)
    few_slots: Literal["error", "run", "tree_aggregate"] = field(default="error", kw_only=True)
    network: TransportOptions = field(default_factory=TransportOptions, kw_only=True)

    def __post_init__(self) -> None:
        check_fields(self)
        if self.few_slots not in ("error", "run", "tree_aggregate"):
            raise InvalidValueError(f'few_slots must be "error", "run" or "tree_aggregate"; got {self.few_slots!r}.')

    @abstractmethod
    def steps(self, context: WorkerContext) -> WorkerSteps:
        """Returns what makes this mode's steps on one rank. All ranks call it together."""

    @abstractmethod
    def simulated(self, workers: int) -> SimulatedMode:
        """As `Strategy.simulated`."""

    def check(self, task: Task, workers: int) -> None:  # noqa: B027  # most modes go with any task
        """Raises ConfigError, or warns, where the mode does not suit the task. Called before the first launch."""

    def state_parts(self, task: Task, workers: int) -> StateParts | None:
        """Returns how the run's state is spread over the workers; None where each of them holds all of it."""
        return None

    def recover(self, run: Run, survivors: SurvivorStates) -> bool:
        """Brings run to where the surviving workers stood when another was lost; False leaves it as it is."""
        return False

    def workers_within(self, slots: int) -> int:
        """Returns on how many workers this mode can train with so many slots, at most; 0 where they do not suffice."""
        return slots

    def placement(self, workers: int) -> Placement:
        """As `Strategy.placement`: every worker trains."""
        return Placement.of(workers)

    def plan(self, workers: int, slots: Slots) -> tuple[Strategy, int]:
        """Returns this strategy, or the one that few_slots names, and the number of workers (0: the backend's).

        Errors: ConfigError where all workers cannot run at once.
        """
        if slots.dynamic:
            return self._instead(
                "Workers that train together need a fixed number of executors, but spark.dynamicAllocation.enabled is "
                "true",
                "Set it to false and give the number of executors",
                workers,
            )
        if slots.unreached and self.network.port_range is None:  # of other ports nothing is known
            return self._instead(
                f"Workers that train together connect with this process, but executors cannot reach it at "
                f"{slots.unreached}",
                "Run it in the cluster's network, or open ports to it and name them in strategy.network.port_range",
                workers,
            )
        usable = self.workers_within(slots.tasks or 0) or slots.tasks or 0  # `placement` says why it is too few
        if slots.tasks is None or (workers or 1) <= slots.tasks:
            return self, workers or usable
        if self.few_slots == "run" and usable:
            log.warning("training on %d workers instead of %d: there are no more slots", usable, workers)
            return self, usable
        return self._instead(
            f"{workers or 1} workers that train together need as many task slots at once; this cluster has "
            f"{slots.tasks}",
            "Lower training.workers, add executors or cores (spark.task.cpus counts per task), set "
            'strategy.few_slots = "run"',
            workers,
        )

    def train(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """Trains loop.task over the shards, and starts again after failures that need not recur."""
        restart, wanted = 0, len(shards.handles)
        self.check(loop.task, wanted)
        if self.state_parts(loop.task, wanted) is not None:
            loop.run.move_to_disk()
        with loop.watching(), ExitStack() as stack:
            while not _is_over(loop):
                failure = self._attempt(loop, shards, backend, restart, wanted)
                if failure is None:
                    if not _is_over(loop):
                        workers = self._workers_now(backend, len(shards.handles), wanted)
                        shards = self._spread(loop.task, shards, backend, stack, workers)
                    continue
                if loop.run.stop_reason is not None:
                    log.info("the workers ended while the fit was being stopped: %s", failure.error)
                    return
                if restart == 0 and self.few_slots == "tree_aggregate" and _is_unreachable(failure.error):
                    log.warning(
                        "%s. Training by tree aggregation instead, which is slower. Let executors connect with each "
                        "other and with the driver; strategy.network has port_range, interface and cidr for that.",
                        failure.error,
                    )
                    TreeAggregate().go_on(loop, shards, backend)
                    return
                if restart == self.max_restarts or not failure.transient:
                    raise failure.error
                restart += 1
                self._go_back(loop, failure, len(shards.handles), restart)
                shards = self._recovered(failure, shards, backend, stack, loop.task)

    def _attempt(self, loop: Loop, shards: Shards, backend: Backend, attempt: int, wanted: int) -> Failure | None:
        """Launches the workers. They end after an epoch, without a failure, where more of those wanted can run."""
        run, size = loop.run, len(shards.handles)
        group = GroupId(uuid.uuid4().hex, attempt, secrets.token_bytes(32))
        if run.step_in_epoch == 0:
            run.epoch_metrics = loop.task.metrics.zeros()
        arrays, values = run.state()
        # Every rank may have state of its own.
        limit = (size + 2) * sum(a.nbytes for a in arrays.values()) + size * OWN_VECTORS * run.params.nbytes
        identity = Identity.of(size, size + 1, group.job_id, attempt, group.secret)
        network = with_certificate(self.network)
        here = replace(network, interface=None, cidr=None, route_to=backend.driver_host)
        with ExitStack() as stack:
            parts = self.state_parts(loop.task, size)
            fixed = replace(run, strategy_state={}).state().arrays  # the mode's own may change their shapes
            if parts is not None:
                fixed = {name: a for name, a in fixed.items() if name == "metrics"}
            coordinator = stack.enter_context(Coordinator(identity, here, limit + MARGIN_BYTES, fixed))
            job = WorkerJob(
                self,
                replace(loop.task, info=shards.info),
                values,
                None if loop.checkpoints is None else loop.checkpoints.every_steps,
                () if parts is None else parts.of_rank,
            )
            shared = stack.enter_context(backend.share(job))
            held = [arrays.items()] if parts is None else [parts.take(k, arrays) for k in range(len(parts.parts))]
            states = [{name: stack.enter_context(backend.share(a)) for name, a in part} for part in held]
            driver = DriverAddress(group, (backend.driver_host, coordinator.port), network)
            peers = backend.run_peers(shards, partial(run_rank, driver, shared, states))

            def more_can_run() -> bool:
                return self._workers_now(backend, size, wanted) > size

            return Launch(loop, coordinator, peers, self.network, parts, more_can_run).follow()

    def _go_back(self, loop: Loop, failure: Failure, workers: int, restart: int) -> None:
        """Brings the run to where training goes on, and tells."""
        survivors = SurvivorStates.of(failure.survivors, loop.run, workers, loop.task.steps_per_epoch)
        recovered = survivors is not None and self.recover(loop.run, survivors)
        loop.run.note_changed(None)  # survivors may have changed any row
        log.warning(
            "%s; going on from %sepoch %d, step %d (restart %d of %d)",
            failure.error,
            "what the surviving workers hold, " if recovered else "",
            loop.run.epoch,
            loop.run.step,
            restart,
            self.max_restarts,
        )

    def _recovered(self, failure: Failure, shards: Shards, backend: Backend, stack: ExitStack, task: Task) -> Shards:
        """Returns the shards to go on with: the same, or fewer for fewer slots.

        Lost ones are written before the next launch: within it, this could take longer than a rank may take to connect.
        """
        wanted = len(shards.handles)
        slots = _slots(backend, wanted)
        if slots < wanted:
            workers = self.workers_within(slots)
            if not self.min_workers or not workers or workers < self.min_workers:
                raise failure.error
            return self._spread(task, shards, backend, stack, workers)
        backend.heal(shards, failure.missing)
        return shards

    def _workers_now(self, backend: Backend, size: int, wanted: int) -> int:
        """Returns how many workers can train, `size` of those wanted or more, since slots may have come back."""
        slots = None if size == wanted else backend.slots_meanwhile()
        return size if slots is None else max(size, self.workers_within(min(slots, wanted)))

    def _spread(self, task: Task, shards: Shards, backend: Backend, stack: ExitStack, workers: int) -> Shards:
        """Returns the shards for so many workers, which live as long as the stack."""
        if workers == len(shards.handles):
            return shards
        log.warning("going on with %d workers instead of %d", workers, len(shards.handles))
        placement = replace(self.placement(workers), ranges=task.training.virtual_workers)
        shards = backend.spread(shards, placement)
        stack.callback(shards.delete)
        return shards

    def _instead(self, problem: str, remedy: str, workers: int) -> tuple[Strategy, int]:
        if self.few_slots != "tree_aggregate":
            raise ConfigError(
                f'{problem}. {remedy}, or let strategy.few_slots = "tree_aggregate" train through the driver.'
            )
        log.warning("%s. Training by tree aggregation instead, which is slower.", problem)
        return TreeAggregate(), workers


def _is_over(loop: Loop) -> bool:
    """Whether no epoch is left to train."""
    return loop.run.stop_reason is not None or loop.run.epoch >= loop.task.training.epochs


def _is_unreachable(error: Exception) -> bool:
    """Whether workers could not start together, or not connect with each other or with the driver."""
    signs = ("the ranks could not connect", "cannot reach the driver", "the workers could not start together")
    return any(said in str(error) for said in signs)


def _slots(backend: Backend, wanted: int) -> int:
    """Returns the number of task slots, at most `wanted`, after waiting for lost ones to come back."""
    deadline = time.monotonic() + SLOTS_S
    while True:
        found = backend.slots().tasks
        if found is None or found >= wanted:
            return wanted
        if time.monotonic() >= deadline:
            return found
        time.sleep(POLL_S)
