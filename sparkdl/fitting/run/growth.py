"""Scaling a running fit up onto executors that arrive later.

The initial plan counts operations instead of timing them, so that a fit gets the same workers in every run. Scaling up
depends on when executors arrive anyway, so it corrects the plan's estimate with the measured step times.

Under dynamic allocation, the fit requests the executors itself. At the end of each epoch, it decides whether more
workers save more time than restarting the workers costs.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from dataclasses import replace
from statistics import median

from sparkdl._base.logs import inform
from sparkdl.backends.base import SchedulerClient, Shards, count_hosts
from sparkdl.data import Placement
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.plan.workers import WorkerChoice, accepts_workers, choose_more_workers, protect_batch_norm
from sparkdl.fitting.plan.workload import Workload
from sparkdl.fitting.shards.dataset import Dataset
from sparkdl.strategies import Strategy
from sparkdl.strategies.copies import drop_needless_spreading
from sparkdl.strategies.replica_batches import grow_batches
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.train import TrainState

log = logging.getLogger(__name__)

HAND_OVER_S = 10.0  # least time to stop the workers and to start more on new executors
REGROUP_BYTES_PER_S = 20e6  # per worker
POLL_S = 1.0
REQUEST_S = 10.0  # interval of repeated requests, which Spark replaces whenever its own need changes
SETTLE_S = 3.0  # executors that were granted together register within this time of each other
TIMED_STEPS = 64
MIN_TIMED_STEPS = 3  # the median then ignores the step that loads the kernels
MAX_REQUEST_FACTOR = 4  # on the current workers; an estimate for more would be too far from the measurement


class FitGrowth:
    """Decides when a fit takes more workers, and requests their executors. It implements `Growth`.

    Attributes:
        cluster: The plan's cluster, with the strategy of the latest launch.
        workers: The worker count of the latest launch.
    """

    def __init__(self, plan: FitPlan, dataset: Dataset, run: TrainState) -> None:
        self.cluster = replace(dataset.cluster, strategy=plan.strategy)
        self.workers = plan.workers
        self._plan = plan
        self._run = run
        self._backend = dataset.backend
        self._scheduler = dataset.backend if isinstance(dataset.backend, SchedulerClient) else None
        self._choice: WorkerChoice | None = None
        self._first_record = len(run.history)
        self._is_resized = "workers" in run.history
        self._is_explained = False
        # A fixed cluster must exceed the slots that the last decision knew, or equal runs would get unequal workers.
        self._known_slots = 0 if self.cluster.slots.dynamic else self.cluster.slots.tasks or 0
        self._slots = 0
        self._requested = 0
        self._step_s = deque[float](maxlen=TIMED_STEPS)
        self._last_step = (run.step_in_epoch, run.epoch_seconds)
        self._start_s = 0.0
        self._launched_at = time.monotonic()
        self._polled_at = -math.inf
        self._changed_at = -math.inf
        self._requested_at = -math.inf

    @property
    def is_possible(self) -> bool:
        gets_executors = self._scheduler is not None or not self.cluster.slots.dynamic
        has_later_epoch = self._run.epochs - self._run.epoch > 1
        return gets_executors and has_later_epoch and self._find_obstacle(self._plan.workers) is None

    @property
    def is_due(self) -> bool:
        return self._choice is not None

    def place_workers(self, shards: Shards) -> tuple[Strategy, Placement]:
        assert self._choice is not None
        placement = self.cluster.place(self._choice.workers)
        return self._choice.strategy, drop_needless_spreading(placement, shards, self._backend)

    def record_launch(self, strategy: Strategy, workers: int) -> None:
        if workers != self.workers:
            self._is_resized = True
            self._label_history()
        if is_built_in(self._plan.strategy):  # a custom one may call a built-in one, and cannot take more workers
            self.cluster = replace(self.cluster, strategy=strategy)
        self.workers = workers
        self._choice = None
        self._step_s.clear()
        self._launched_at = time.monotonic()

    def record_step(self) -> None:
        run = self._run
        now = time.monotonic()
        step, seconds = self._last_step if self._last_step[0] < run.step_in_epoch else (0, 0.0)
        self._last_step = (run.step_in_epoch, run.epoch_seconds)
        elapsed_s = run.epoch_seconds - seconds
        if not self._step_s:
            self._start_s = now - self._launched_at - elapsed_s
        self._step_s.append(elapsed_s / max(1, run.step_in_epoch - step))
        is_settled = self._is_explained and self.cluster.is_fixed
        if self.cluster.slots.tasks is not None and not is_settled and now - self._polled_at >= POLL_S:
            self._polled_at = now
            self._poll_cluster()

    def record_epoch(self) -> None:
        self._last_step = (0, 0.0)
        if self._is_resized:
            self._label_history()
        are_arriving = time.monotonic() - self._changed_at < SETTLE_S and self._slots != self._requested
        # One more short epoch costs less than a second hand-over.
        if self._slots <= self._known_slots or (are_arriving and self._run.epoch_seconds < HAND_OVER_S):
            return
        fit_spec = self._plan.fit_spec
        strategy = self.cluster.strategy
        counts = filter(self.cluster.count_readers, range(self._choose_count(self._slots), self.workers, -1))
        if workers := next((count for count in counts if accepts_workers(strategy, fit_spec, count)), 0):
            choice = WorkerChoice(strategy, workers, "executors have arrived")
            choice = protect_batch_norm(choice, self.cluster, fit_spec, self._plan.workload)
            self._choice = choice if choice.workers > self.workers else None
            self._known_slots = self._slots

    def withdraw_request(self) -> None:
        """Cancel the fit's request for executors, so that Spark alone decides their number."""
        if self._scheduler is not None and self._requested:
            self._requested = 0
            self._scheduler.request_slots(0)

    def _label_history(self) -> None:
        for record in self._run.history.records[self._first_record :]:
            record["workers"] = self.workers
        self._first_record = len(self._run.history)

    def _poll_cluster(self) -> None:
        """Count the usable task slots. Under dynamic allocation, request more if they would shorten the fit."""
        slots = self.cluster.slots
        if self._measure_remaining_work() is None:
            self.withdraw_request()
            return
        usable = self._backend.poll_slot_count() or 0
        self._known_slots = min(self._known_slots, usable or self._known_slots)  # lost executors may come back
        if self._scheduler is not None:
            usable -= max(0, self._scheduler.count_running_tasks() - self.workers)
        if usable != self._slots:
            self._slots = usable
            self._changed_at = time.monotonic()
        if not slots.dynamic:
            return
        most = MAX_REQUEST_FACTOR * self.workers
        wanted = self._choose_count(min(most, slots.limit or most))
        if wanted == self.workers:
            self.withdraw_request()
        elif wanted <= usable or (self._requested and time.monotonic() - self._requested_at < REQUEST_S):
            return
        elif self._scheduler is not None and self._scheduler.request_slots(wanted):
            self._requested = wanted
            self._requested_at = time.monotonic()
        else:
            self._explain(wanted, "this Spark session cannot request executors. Set training.workers to get more")

    def _measure_remaining_work(self) -> Workload | None:
        """Return the `Workload` that remains after this epoch, calibrated on the measured step times.

        Return None if too few steps have been timed, or if the fit ends sooner than the workers could be restarted.
        """
        run = self._run
        share = None if run.workers is None else run.workers.compute_busy_share()
        if share is None or len(self._step_s) < MIN_TIMED_STEPS:
            return None
        step_s = median(self._step_s)
        steps = (run.epochs - run.epoch - bool(run.step_in_epoch)) * run.steps_per_epoch
        if steps * step_s <= HAND_OVER_S:
            return None
        fit_spec = self._plan.fit_spec
        batch_size = min(fit_spec.training.batch_size, fit_spec.info.train_rows)  # local steps may have enlarged it
        planned = self._plan.workload
        inference_s = planned.inference_s * steps / fit_spec.total_steps
        remaining = replace(planned, steps=steps, batch_size=batch_size, inference_s=inference_s)
        return remaining.calibrate(self.workers, self.cluster.exchange, step_s, share)

    def _choose_count(self, slots: int) -> int:
        """Return the allowed worker count, up to `slots`, that finishes the fit soonest."""
        if slots <= self.workers or (work := self._measure_remaining_work()) is None:
            return self.workers
        hand_over_s = max(HAND_OVER_S, self._start_s) + work.shard_bytes / REGROUP_BYTES_PER_S / self.workers
        paying = choose_more_workers(self.cluster, self._plan.fit_spec, work, self.workers, slots, hand_over_s)
        obstacle = None
        for count in range(paying, self.workers, -1):
            if (obstacle := self._find_obstacle(count)) is None:
                return count
        if obstacle is not None:
            self._explain(paying, obstacle)
        return self.workers

    def _find_obstacle(self, workers: int) -> str | None:
        """Return why the fit may not grow to `workers`, or None if it may."""
        cluster = self.cluster
        traits = get_traits(cluster.strategy)
        if cluster.is_explicit or cluster.scales_lr:
            return f"training.{'workers' if cluster.is_explicit else 'scale_lr'} fixes the count"
        if cluster.is_fixed or traits.state == "shared":
            return f"{type(cluster.strategy).__name__} cannot add workers with these options. Allreduce can"
        if self._plan.device is not None and not self._plan.device.gpus.are_slots:
            return "its task slots share GPUs. Set spark.task.resource.gpu.amount to 1"
        if self._plan.depends_on_workers:
            return "the network depends on how a minibatch is divided. Set training.virtual_workers to fix that"
        if traits.count_replicas is not None and workers > self._plan.workers:
            synchronous = self._plan.before_replicas or self._plan.fit_spec
            replicas = traits.count_replicas(synchronous, workers, count_hosts(self._backend))
            needed = grow_batches(synchronous, replicas).local_steps.batch_factor
            if needed > max(1, self._plan.fit_spec.local_steps.batch_factor):
                return "more replicas would lose accuracy with its batch size. Use allreduce, or set training.workers"
        return None

    def _explain(self, workers: int, obstacle: str) -> None:
        if not self._is_explained:
            self._is_explained = True
            inform(
                log,
                "the fit does not grow from %d to %d workers, because %s.",
                self.workers,
                workers,
                obstacle,
                quiet=self.cluster.is_explicit,
            )
