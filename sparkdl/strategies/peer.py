"""Base class of the strategies whose workers communicate directly. It launches them and restarts them on failure."""

from __future__ import annotations

import logging
import secrets
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal, Protocol

from sparkdl._base.fields import NATURAL, check_fields
from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array
from sparkdl.backends.base import (
    Backend,
    ProcessGroupCredentials,
    Shards,
    TaskSlots,
    choose_wait_s,
    record_wait,
    wait_for_slots,
)
from sparkdl.backends.errors import InsufficientSlotsError
from sparkdl.comm import TransportOptions
from sparkdl.comm.compress import Uncompressed
from sparkdl.comm.descriptors import reserve_descriptors
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.comm.transport.tls import prepare_for_launch
from sparkdl.compiled.dispatch import inherit_kernels
from sparkdl.distributed.context import BY_RANK, OF_RANK, WorkerContext, WorkerSteps
from sparkdl.distributed.driver.coordinator import Coordinator
from sparkdl.distributed.driver.launch import LaunchMonitor
from sparkdl.distributed.failure import LaunchFailure
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.restart_budget import RestartBudget
from sparkdl.distributed.state_parts import StatePartitioning
from sparkdl.distributed.worker.main import DriverAddress, WorkerJob, run_rank
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.strategies._advice import CommunicationMonitor, Remedy, advise_on_local_steps
from sparkdl.strategies._local_steps import drop_replicas, estimate_default_averaging
from sparkdl.strategies._resizing import is_finished, replace_shards
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.traits import StrategyTraits, is_built_in
from sparkdl.strategies.tree_aggregate import TreeAggregate
from sparkdl.train import FitSpec, TrainingLoop, TrainState

log = logging.getLogger(__name__)

MAX_DEFAULT_WORKERS = 1 << 16
NETWORK_ADVICE = (
    "Executors must be able to connect to each other and to the driver; see port_range, interface and cidr in "
    "strategy.network"
)
TOO_FEW = "The options of the strategy need more, so add executors"
MARGIN_BYTES = 1 << 20  # allowance in a report beyond the arrays of the training state
THREAD_DESCRIPTORS = 4  # of a rank inside the driver: both ends of its connection, and its shard files
OWN_VECTORS = 3  # extra parameter-sized vectors per rank: local weights, and two residuals or gossip copies


class FallbackStrategy(Strategy, Protocol):
    """A strategy that can take over a fit whose workers cannot run at the same time."""

    def continue_training(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Run the remaining epochs through the driver, without restarting callbacks."""


@dataclass(frozen=True)
class PeerStrategy(Strategy, ABC):
    """Base class of the strategies whose workers communicate directly. Subclasses define the training step.

    All workers run at the same time, on Spark as the tasks of one stage. A worker that crashes, hangs or loses its
    connection is detected within `network.timeout_s`. All workers then restart from the last state that the driver has,
    or from the surviving workers' state if the strategy implements `recover`. If Spark decommissions an executor, the
    workers stop after the current step and start again on other executors, which does not count as a restart.

    Args:
        max_restarts: Maximum number of restarts after transient failures, without progress in between.
        min_workers: Fewest workers to continue with if executors are lost or not granted. 0 means 1 if the fit
            chooses the worker count, and otherwise leaves the decision to `on_insufficient_slots`. Lost
            executors that come back rejoin at the next epoch.
        on_insufficient_slots: What to do if there are fewer task slots than workers. "error" raises, "run" uses the
            available slots, and "tree_aggregate" trains through the driver. The last also applies if the workers cannot
            connect to each other, and warns of any dropped option that affects the weights.
        network: Timeouts, addresses and encryption of the connections.
    """

    max_restarts: int = field(default=3, kw_only=True, metadata=NATURAL)
    min_workers: int = field(default=0, kw_only=True, metadata=NATURAL)
    on_insufficient_slots: Literal["error", "run", "tree_aggregate"] = field(default="error", kw_only=True)
    network: TransportOptions = field(default_factory=TransportOptions, kw_only=True)

    def __post_init__(self) -> None:
        check_fields(self)

    @abstractmethod
    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        """Create the training step implementation for the rank of `context`. All ranks call this together.

        Args:
            context: This rank's training state, data and connections to the other ranks.

        Returns:
            The object that runs this rank's training steps.
        """

    @property
    def traits(self) -> StrategyTraits:
        make_elastic = partial(replace, self, min_workers=self.min_workers or 1)
        return StrategyTraits(state="one_optimizer", check=self.check, make_elastic=make_elastic)

    def check(self, task: FitSpec, workers: int) -> None:  # an optional hook
        """Validate the fit before the first launch, raising ConfigError if this strategy cannot run it.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Number of workers.
        """

    def get_state_partitioning(self, task: FitSpec, workers: int) -> StatePartitioning | None:
        """Return how the training state is partitioned over the workers, or None if each holds all of it.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Number of workers.
        """
        return None

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        """Restore the training state from the workers that survived a failure. By default, do nothing.

        Args:
            run: The driver's training state, which is updated in place.
            survivors: The step counters and arrays that the surviving workers sent to the driver.

        Returns:
            Whether the training state was restored.
        """
        return False

    def max_workers_for_slots(self, slots: int) -> int:
        """Return the largest usable worker count for `slots` task slots, or 0 if there are too few.

        Args:
            slots: How many tasks the cluster can run concurrently.

        Returns:
            The number of workers to start, or 0 if the cluster is too small.
        """
        return slots

    def create_fallback(self) -> FallbackStrategy:
        """Return the strategy that trains through the driver when the workers cannot run together."""
        return TreeAggregate()

    def describe_fallback_changes(self) -> list[str]:
        """List the features that affect the trained weights and that a fallback to tree aggregation would drop."""
        return [f"the {type(self).__name__} algorithm and all of its options"]

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        """Choose the strategy and the worker count for a cluster, before any data is read.

        Args:
            workers: Requested number of workers, or 0 for the default.
            slots: Task slots of the cluster.

        Returns:
            This strategy or its fallback, and the number of workers (0 lets the backend choose).

        Raises:
            ConfigError: If the workers cannot all run at once or cannot reach the driver, and no fallback is allowed.
        """
        if slots.unreached and self.network.port_range is None:  # the probe did not try the ports of a range
            self._warn_of_fallback_or_raise(
                f"The workers must connect to this process, but executors cannot reach it at {slots.unreached}",
                "Run it inside the cluster's network, open ports and list them in strategy.network.port_range",
            )
            return self.create_fallback(), workers
        capacity = slots.capacity
        if slots.dynamic and not workers:
            # The default is only a guess at what the cluster will grant, so fewer workers are acceptable.
            counts = range(slots.default or slots.tasks or 1, (capacity or MAX_DEFAULT_WORKERS) + 1)
            if default := next(filter(None, map(self.max_workers_for_slots, counts)), 0):
                return replace(self, min_workers=self.min_workers or 1), default
        # If this is too few, `placement` explains why.
        usable = self.max_workers_for_slots(capacity or 0) or capacity or 0
        if capacity is None or (workers or 1) <= capacity:
            return self, workers or usable
        if self.on_insufficient_slots == "run" and usable:
            question(log, "training on %d workers instead of %d: there are no more task slots", usable, workers)
            return self, usable
        self._warn_of_fallback_or_raise(
            f"Training on {workers or 1} workers requires that many task slots at once; this cluster "
            f"{'can scale to' if slots.dynamic else 'has'} {capacity}",
            'Use fewer workers, add executors or cores, set on_insufficient_slots to "run" to use the available slots',
        )
        return self.create_fallback(), workers

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Train on the shards, restarting the workers after transient failures.

        Args:
            loop: Training loop, whose state is updated in place.
            shards: One data shard per worker.
            backend: Backend that runs the workers.

        Raises:
            TrainingError: If a failure is permanent or `max_restarts` is exceeded.
            ConfigError: If the driver or a worker may not open enough files and sockets.
        """
        strategy = self  # more workers may have to synchronize batch normalization
        attempt = 0
        budget = RestartBudget(self.max_restarts, loop.run.step)
        wanted = len(shards.handles)
        self.check(loop.task, wanted)
        if self.get_state_partitioning(loop.task, wanted) is not None:
            loop.run.move_to_disk()
        with loop.manage_fit_lifecycle(), ExitStack() as stack:
            while not is_finished(loop):
                failure = strategy._launch_workers(loop, shards, backend, attempt, wanted)
                if failure is None:
                    budget.record_progress(loop.run.step)
                    if is_finished(loop):
                        break
                    with loop.save_if_failing():
                        if loop.growth is not None and loop.growth.is_due:
                            strategy, placement = loop.growth.place_workers(shards)
                            shards = replace_shards(shards, placement, backend, stack)
                            wanted = max(wanted, len(shards.handles))
                        else:
                            shards = self._move_shards(loop.task, shards, backend, stack, wanted)
                elif loop.run.stop_reason is not None:
                    log.info("the workers exited while the fit was being stopped: %s", failure.error)
                elif isinstance(failure.error, InsufficientSlotsError):
                    if failure.transient:
                        inform(log, "another fit of this application holds the task slots; waiting for it")
                        continue
                    if failure.error.started:
                        record_wait(backend, failure.error.started, self._choose_launch_wait_s(loop))
                    with loop.save_if_failing():
                        wanted = self._choose_worker_count_after_partial_start(loop.task, failure.error)
                        shards = self._reshard(loop.task, shards, backend, stack, wanted) if wanted else shards
                    if not wanted:
                        return strategy._continue_with_fallback(loop, shards, backend, stack)
                elif failure.unreachable and attempt == 0 and self.on_insufficient_slots == "tree_aggregate":
                    self._warn_of_fallback(f"{str(failure.error).rstrip('.')}. {NETWORK_ADVICE}")
                    return strategy._continue_with_fallback(loop, shards, backend, stack)
                elif not failure.transient:
                    with loop.save_if_failing() if attempt else nullcontext():  # keeps the survivors' state
                        raise failure.error
                else:
                    attempt += 1
                    with loop.save_if_failing():
                        self._restore_state_for_restart(loop, failure, len(shards.handles), budget)
                        shards = self._recover_shards(failure, shards, backend, stack, loop.task)
        return None

    def _exchanges_all_to_all(self, fit_spec: FitSpec) -> bool:
        """Return whether every pair of ranks exchanges messages, so that the descriptor check must allow for it."""
        return False

    def _list_remedies(self, fit_spec: FitSpec, workers: int) -> list[Remedy]:
        """List the settings that would shorten a fit that spends most of its time communicating."""
        traits = self.traits
        if fit_spec.training.virtual_workers is not None or traits.is_full_batch or traits.state == "partitioned":
            return []
        kept, work = estimate_default_averaging(fit_spec, workers)
        remedies = [Remedy('strategy = "model_averaging"', kept, work=work)] if kept < 1 else []
        if getattr(self, "compressor", None) == Uncompressed() and fit_spec.sparse_embeddings is None:
            remedies.append(Remedy('strategy.compressor = "int8"', 0.25))
        return remedies

    def _warn_of_costly_options(self, fit_spec: FitSpec, replicas: int) -> None:
        """Warn of options that are known to cost accuracy with this many separately trained replicas."""

    def _estimate_traffic(self, fit_spec: FitSpec, replicas: int) -> float | None:
        """Estimate the bytes per synchronous local step relative to allreduce's. None rules out advice on them."""
        return None

    def _choose_launch_wait_s(self, loop: TrainingLoop) -> float:
        """Return how long the workers that have started wait for the next one to get a task slot."""
        can_grow = loop.growth is not None and loop.growth.is_possible
        return choose_wait_s(self.network, can_grow and self.min_workers == 1)

    def _launch_workers(
        self, loop: TrainingLoop, shards: Shards, backend: Backend, attempt: int, requested_workers: int
    ) -> LaunchFailure | None:
        """Launch the workers once and return the failure, if any.

        The launch also ends cleanly after an epoch if more of the `requested_workers` can now get a slot or the fit
        should grow, and after any step if an executor is being decommissioned.
        """
        run = loop.run
        size = len(shards.handles)
        if loop.growth is not None:
            loop.growth.record_launch(self, size)
        reserve_descriptors(f"The driver of {size} workers", size, THREAD_DESCRIPTORS * size)
        group = ProcessGroupCredentials(uuid.uuid4().hex, attempt, secrets.token_bytes(32))
        if run.step_in_epoch == 0:
            run.epoch_metrics = loop.task.metrics.create_accumulator()
        arrays, values = run.snapshot()
        # Every rank may have state of its own.
        limit = (size + 2) * sum(a.nbytes for a in arrays.values()) + size * OWN_VECTORS * run.params.nbytes
        identity = RankCredentials.from_job_credentials(size, size + 1, group.job_id, attempt, group.secret)
        network = prepare_for_launch(self.network)
        driver_options = replace(network, interface=None, cidr=None, route_to=backend.driver_host)
        with ExitStack() as stack:
            parts = self.get_state_partitioning(loop.task, size)
            fixed = replace(run, strategy_state={}).snapshot().arrays  # strategy state may change shape
            if parts is not None:
                fixed = {name: a for name, a in fixed.items() if name == "metrics"}
            coordinator = stack.enter_context(Coordinator(identity, driver_options, limit + MARGIN_BYTES, fixed))
            remote = {}
            if parts is None and is_built_in(self):  # a custom strategy may use the state of all ranks as arrays
                names = [name for name in run.strategy_state if name.startswith((BY_RANK, OF_RANK))]
                arrays = dict(arrays)
                remote = {name: arrays.pop(f"strategy/{name}").shape for name in names}
            job = WorkerJob(
                self,
                loop.task.with_shard_sizes(shards.info),
                values,
                None if loop.checkpoints is None else loop.checkpoints.every_steps,
                () if parts is None else parts.of_rank,
                all_to_all=self._exchanges_all_to_all(loop.task),
                writes_checkpoints=loop.checkpoints is not None,
                observes_each_step=loop.observes_each_step,
                follows_failure=attempt > 0,
                remote_shapes=remote,
            )
            shared = stack.enter_context(backend.share(job))
            partitions: Sequence[Iterable[tuple[str, Array]]] = [arrays.items()]
            if parts is not None:
                partitions = [parts.iter_partition_arrays(k, arrays) for k in range(len(parts.parts))]
            states = [{name: stack.enter_context(backend.share(a)) for name, a in part} for part in partitions]
            driver = DriverAddress(group, (backend.driver_host, coordinator.port), network, max_answer_bytes=limit)
            with loop.save_if_failing():
                peers = backend.run_peers(shards, inherit_kernels(partial(run_rank, driver, shared, states)))

            def can_add_workers() -> bool:
                if loop.growth is not None and loop.growth.is_due:
                    return True
                return self._poll_scale_up_worker_count(loop.task, backend, size, requested_workers) > size

            communication = CommunicationMonitor(run)
            first_epoch = run.epoch + 1
            timed_epoch = min(first_epoch + 1, run.epochs)  # the first one also loads the kernels

            def on_epoch(record: Mapping[str, Any]) -> None:
                replicas = record.get("replicas", size)  # only the ranks know which of them share a host
                if record["epoch"] == first_epoch and not attempt:
                    self._warn_of_costly_options(loop.task, replicas)
                is_timed = record["epoch"] == timed_epoch and not attempt and replicas > 1
                if is_timed and (traffic := self._estimate_traffic(loop.task, replicas)):
                    advise_on_local_steps(loop.task, record, traffic)
                communication.record_epoch(record, self._list_remedies(loop.task, replicas))

            monitor = LaunchMonitor(
                loop,
                coordinator,
                peers,
                self.network,
                parts,
                can_add_workers,
                on_epoch=on_epoch,
                partial_timeout_s=self._choose_launch_wait_s(loop),
            )
            return monitor.wait_for_completion()

    def _restore_state_for_restart(
        self, loop: TrainingLoop, failure: LaunchFailure, workers: int, budget: RestartBudget
    ) -> None:
        """Set the training state to resume from, and log the restart. Raise the failure if no restart is left."""
        survivors = SurvivorStates.from_messages(failure.survivors, loop.run, workers, loop.task.steps_per_epoch)
        recovered = survivors is not None and self.recover(loop.run, survivors)
        loop.run.mark_rows_changed(None)  # survivors may have changed any row
        if failure.all_trained:  # asynchronous ranks also advance beside a rank that fails in every launch
            budget.record_progress(loop.run.step)
        budget.spend(failure.error)
        inform(
            log,
            "%s; resuming from %sepoch %d, step %d (restart %d of %d)",
            failure.error,
            "the surviving workers' state, " if recovered else "",
            loop.run.epoch,
            loop.run.step,
            budget.used,
            self.max_restarts,
        )

    def _move_shards(
        self, fit_spec: FitSpec, shards: Shards, backend: Backend, stack: ExitStack, wanted: int
    ) -> Shards:
        """Prepare the data shards for the next launch, after the workers have stopped to gain or to leave executors."""
        size = len(shards.handles)
        workers = self._poll_scale_up_worker_count(fit_spec, backend, size, wanted)
        if workers > size:
            return self._reshard(fit_spec, shards, backend, stack, workers)
        error = TrainingError("A decommissioned executor was not replaced")
        return self._recover_shards(LaunchFailure(error, transient=True), shards, backend, stack, fit_spec)

    def _recover_shards(
        self, failure: LaunchFailure, shards: Shards, backend: Backend, stack: ExitStack, fit_spec: FitSpec
    ) -> Shards:
        """Prepare the data shards for a restart: rebuild lost shards, or reshard if fewer workers remain."""
        wanted = len(shards.handles)
        may_shrink = bool(self.min_workers) or self.on_insufficient_slots != "error"
        found = wait_for_slots(backend, wanted, choose_wait_s(self.network, may_shrink and self.min_workers <= 1))
        slots = 0 if found.dynamic else found.tasks or 0  # under dynamic allocation, the launch requests executors
        if 0 < slots < wanted:
            workers = self._count_valid_workers(fit_spec, slots)
            if not may_shrink or workers < max(1, self.min_workers):
                remedy = f"Set strategy.min_workers = {workers} to continue on fewer" if workers else TOO_FEW
                cause = str(failure.error).rstrip(".")
                failure.error.args = (f"{cause}. Task slots remain for {slots} of {wanted} workers. {remedy}.",)
                raise failure.error
            return self._reshard(fit_spec, shards, backend, stack, workers)
        backend.rebuild_shards(shards, failure.missing)
        return shards

    def _poll_scale_up_worker_count(
        self, fit_spec: FitSpec, backend: Backend, current_workers: int, requested_workers: int
    ) -> int:
        """Return the number of workers that could run now, between `current_workers` and `requested_workers`."""
        slots = None if current_workers == requested_workers else backend.poll_slot_count()
        if slots is None:
            return current_workers
        return max(current_workers, self._count_valid_workers(fit_spec, min(slots, requested_workers)))

    def _count_valid_workers(self, fit_spec: FitSpec, slots: int) -> int:
        """Return the most workers that fit the slots and that the strategy's options allow, or 0."""
        for workers in filter(None, map(self.max_workers_for_slots, range(slots, 0, -1))):
            with suppress(ConfigError):
                self.check(fit_spec, workers)
                return workers
        return 0

    def _reshard(self, fit_spec: FitSpec, shards: Shards, backend: Backend, stack: ExitStack, workers: int) -> Shards:
        """Reshard the data for `workers` workers. The new shards replace those that `stack` deletes."""
        if workers == len(shards.handles):
            return shards
        placement = replace(self.placement(workers), ranges=fit_spec.training.virtual_workers)
        return replace_shards(shards, placement, backend, stack)

    def _choose_worker_count_after_partial_start(self, fit_spec: FitSpec, error: InsufficientSlotsError) -> int:
        """Decide how to continue when only some workers got a task slot.

        Return a smaller worker count, or 0 to fall back to tree aggregation. Raise an error if neither is allowed.
        """
        workers = self._count_valid_workers(fit_spec, error.started or 0)
        if (self.min_workers or self.on_insufficient_slots == "run") and workers >= max(1, self.min_workers):
            return workers
        if self.on_insufficient_slots != "tree_aggregate" or error.started == 0:
            advice = ', or set on_insufficient_slots to "run" or "tree_aggregate"' if error.started else ""
            raise InsufficientSlotsError(
                f"{error}. Use fewer workers, free up the cluster or raise strategy.network.start_timeout_s{advice}.",
                error.started,
            )
        self._warn_of_fallback(str(error))
        return 0

    def _warn_of_fallback_or_raise(self, problem: str, advice: str) -> None:
        """Warn of the fallback to tree aggregation, or raise ConfigError if it is not enabled."""
        if self.on_insufficient_slots != "tree_aggregate":
            raise ConfigError(
                f'{problem}. {advice}, or set on_insufficient_slots to "tree_aggregate" to train through the driver.'
            )
        self._warn_of_fallback(problem)

    def _warn_of_fallback(self, problem: str) -> None:
        inform(log, "%s. Training by tree aggregation instead, which is slower.", problem)
        if changes := self.describe_fallback_changes():
            question(
                log,
                "The fallback to tree aggregation drops %s, so the trained weights can differ. To prevent this, set "
                'on_insufficient_slots to "error" or "run".',
                " and ".join(changes),
            )

    def _count_fallback_workers(self, fit_spec: FitSpec, workers: int) -> int:
        """Return how many of the workers the fallback strategy may use."""
        return workers

    def _continue_with_fallback(self, loop: TrainingLoop, shards: Shards, backend: Backend, stack: ExitStack) -> None:
        workers = self._count_fallback_workers(loop.task, len(shards.handles))
        shards = self._reshard(loop.task, shards, backend, stack, workers)
        if self.traits.has_local_updates:
            drop_replicas(loop.run)
        loop.task = loop.task.with_shard_sizes(shards.info)  # the number of shards may have changed
        self.create_fallback().continue_training(loop, shards, backend)
