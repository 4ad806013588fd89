"""The training loop shared by all strategies: epochs, steps, validation, callbacks and checkpoints."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from sparkdl._base.stopping import get_stop_request, shield_from_stop
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.optim.groups import GroupPlateau
from sparkdl.train.callbacks.base import Callback, Callbacks
from sparkdl.train.callbacks.monitor import require_known_direction
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.config import FitSpec
from sparkdl.train.growth import Growth
from sparkdl.train.interrupt import stop_on_interrupt
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.sparse.dirty_rows import DirtyRowTracker
from sparkdl.train.state import TrainState
from sparkdl.train.step import allocator
from sparkdl.train.steps import StepRunner
from sparkdl.train.update import StepStats, learning_rate_at
from sparkdl.train.weight_average import move_to_average, prepare_average

log = logging.getLogger(__name__)


@contextmanager
def _ignore_errors_when_stopping() -> Iterator[None]:
    """Keep the model if the block fails because its Spark jobs were cancelled, or because Ctrl-C has ended the JVM."""
    request = get_stop_request()
    try:
        yield
    except Exception as error:
        request.abort_if_cancelled(error)
        if not request.is_set:
            raise
        log.info("an error occurred while the fit was being stopped: %s", error)


class TrainingLoop:
    """Runs the training loop, on the driver or, for peer-to-peer strategies, on every worker.

    A distribution strategy passes its implementation of a training step (`StepRunner`) to `fit`. If the workers run
    their own loops, the driver instead enters `manage_fit_lifecycle` and forwards their reports to
    `record_reported_step`, `record_finished_epoch` and `save_checkpoint_if_due`.

    An epoch ends with validation, the schedule, the history, the callbacks and the checkpoint, in that order. The
    checkpoint therefore includes the callbacks' decisions.

    Args:
        task: Model, optimizer and hyperparameters.
        run: Training state, updated in place.
        callbacks: Callbacks, called in order.
        checkpoints: Checkpoint writer, or None.
        growth: Decides when a built-in strategy takes more workers, or None if it never does.

    Raises:
        ConfigError: If the schedule monitors an unknown metric.
    """

    def __init__(
        self,
        task: FitSpec,
        run: TrainState,
        callbacks: Sequence[Callback] = (),
        checkpoints: CheckpointManager | None = None,
        *,
        growth: Growth | None = None,
    ) -> None:
        self.task = task
        self.run = run
        self.callbacks = Callbacks(callbacks)
        self.checkpoints = checkpoints
        self.growth = growth
        self.profile = Profile("driver") if task.training.profile else None
        self._last_step_updates = 1
        self._last_reported_step = -1
        self._checks_bfloat16 = task.training.precision == "bfloat16" and task.training.device == "cpu"
        run.epochs = task.training.epochs
        run.steps_per_epoch = task.steps_per_epoch
        run.figures = self._list_history_columns()
        tables = task.sparse_embeddings
        run.marks = None if tables is None else DirtyRowTracker(task.model.layout, tables)
        run.ema_decay = task.training.ema_decay
        prepare_average(run.opt_state, run.params, run.step, run.ema_decay, tables is not None)
        watched = task.schedule.monitored_metric
        metrics = task.metric_names  # excludes times, which differ by worker
        if watched is not None and watched not in metrics:
            raise ConfigError(f"schedule.monitor must name a metric; got {watched!r}. Available: {', '.join(metrics)}.")
        monitors = [(getattr(each, "monitor", None), getattr(each, "mode", None)) for each in callbacks]
        for monitor, mode in [*monitors, *([(checkpoints.keep_best, checkpoints.mode)] if checkpoints else [])]:
            require_known_direction(task.metrics, monitor, mode)

    @property
    def observes_each_step(self) -> bool:
        """Whether a user's callback must see every step. Otherwise a device may report several as one.

        :meta private:
        """
        hooks = (type(callback).step_end for callback in self.callbacks.items.values())
        return not all(hook.__module__.startswith("sparkdl.") for hook in hooks)

    def time_phase(self, name: str) -> AbstractContextManager[None]:
        """Return a context manager that times the phase `name` if profiling is enabled.

        Args:
            name: Label of the phase in the profile, such as "evaluate".
        """
        return nullcontext() if self.profile is None else self.profile.span(name)

    @contextmanager
    def manage_fit_lifecycle(self) -> Iterator[None]:
        """Handle interrupts, call the callbacks' start and end hooks, and write the final checkpoint on exit."""
        with stop_on_interrupt(self.run):
            self.callbacks.begin(self.run)
            try:
                with _ignore_errors_when_stopping():
                    yield
            except BaseException as e:
                self.callbacks.on_failure(self.run, e)
                raise
            finally:
                allocator.release_freed_memory()
            self._save_final_checkpoint()
            self._adopt_averaged_weights()
            with _ignore_errors_when_stopping(), shield_from_stop():
                self.callbacks.end(self.run)

    def fit(self, steps: StepRunner) -> None:
        """Train from the current state until the last epoch or a stop request.

        Args:
            steps: The strategy's implementation of training steps and validation.
        """
        with self.manage_fit_lifecycle():
            self.run_remaining_epochs(steps)

    def run_remaining_epochs(self, steps: StepRunner) -> None:
        """Run the remaining epochs without handling interrupts or calling the callbacks' start and end hooks.

        Args:
            steps: The strategy's implementation of training steps and validation.
        """
        run = self.run
        while run.epoch < self.task.training.epochs and run.stop_reason is None:
            self._run_epoch(steps)
            if self.growth is not None and self.growth.is_due:
                return  # the strategy continues with more workers

    def notify_step_end(self, logs: Mapping[str, float]) -> None:
        """Pass the logs of a completed update to the callbacks.

        Args:
            logs: The update's metrics by name.
        """
        if self._checks_bfloat16 and self.run.workers is not None:
            self._checks_bfloat16 = not self.run.workers.report_bfloat16_emulation()
        if self.growth is not None:
            self.growth.record_step()
        self.callbacks.step_end(self.run, logs)

    def record_reported_step(self, counters: Mapping[str, Any], logs: Mapping[str, float]) -> None:
        """Pass a step that a worker has reported to the callbacks, unless they have seen it before a failure.

        Args:
            counters: The progress counters after the step.
            logs: The update's metrics by name.
        """
        if counters["step"] > self._last_reported_step:
            self._last_reported_step = counters["step"]
            self.run.restore_counters(counters)
            self.notify_step_end(logs)

    def record_finished_epoch(self, record: Mapping[str, Any]) -> None:
        """Append a finished epoch's metrics to the training history and pass them to the callbacks.

        Args:
            record: The epoch's metrics by name.

        Raises:
            TrainingError: If a loss on pairs of rows, such as a contrastive or ranking loss, has found no usable pair
                in the first epoch.
        """
        if self.task.model.loss.compared_rows and not self.run.history and record.get("loss") == 0:
            raise TrainingError(
                "The training loss is 0, so the model learns nothing. A query needs negatives: a hard negative, or "
                "other rows in its group with another query and another positive. Add such rows, or compare all rows "
                "of a minibatch with loss=nn.InBatchContrastive(group_size=None)."
            )
        self.run.history.append(record)
        if self.growth is not None:
            self.growth.record_epoch()
        self.callbacks.epoch_end(self.run, record)

    def save_checkpoint_if_due(self) -> None:
        """Write a checkpoint if one is due after the last update or epoch."""
        if self.checkpoints is not None:
            self.callbacks.store_callback_states(self.run)
            if self.run.step_in_epoch:
                self.checkpoints.save_after_step_if_due(self.run, self._last_step_updates)
            else:
                self.checkpoints.save_after_epoch_if_due(self.run, self._last_step_updates)

    @contextmanager
    def save_if_failing(self) -> Iterator[None]:
        """Write a checkpoint if the block fails. Use this for work on the cluster that leaves the state consistent.

        Do not use it in `StepRunner.evaluate`, during which the state may hold the moving average of the weights.
        """
        try:
            yield
        except TrainingError as error:
            try:
                if self.run.step:
                    self._save_final_checkpoint()
            except TrainingError as unsaved:  # must not hide the first error
                raise error from unsaved
            raise

    def _save_final_checkpoint(self) -> None:
        if self.checkpoints is not None:
            self.callbacks.store_callback_states(self.run)
            self.checkpoints.save_final(self.run)

    def _adopt_averaged_weights(self) -> None:
        """Make the moving average of the weights, if there is one, the result of the fit."""
        run = self.run
        move_to_average(run.opt_state, run.params, run.step, run.ema_decay)
        run.ema_decay = None

    def _list_history_columns(self) -> tuple[str, ...]:
        return ("epoch", "step", *self.task.metric_names, "lr", "seconds", "samples_per_s")

    def _run_epoch(self, steps: StepRunner) -> None:
        run = self.run
        if run.step_in_epoch == 0:
            run.epoch_metrics = self.task.metrics.create_accumulator()
            run.epoch_rows = 0
            run.epoch_seconds = 0.0
        while run.step_in_epoch < self.task.steps_per_epoch:
            if not self._run_step(steps) or run.stop_reason is not None:
                break
        if run.step_in_epoch >= self.task.steps_per_epoch:  # greater if the checkpoint had longer epochs
            self._validate_and_finish_epoch(steps)

    def _run_step(self, steps: StepRunner) -> bool:
        """Run one update. Return False if it failed after a stop request, e.g. because Ctrl-C ended the JVM."""
        run = self.run
        started = time.perf_counter()
        try:
            step = steps.step(run.epoch, run.step_in_epoch)
        except Exception as e:
            run.mark_rows_changed(None)  # the step may have changed any row before it failed
            if run.stop_reason is None:
                raise
            log.info("the interrupted step did not complete: %s", e)
            return False
        run.mark_rows_changed(step.changed)
        if step.profile is not None:
            run.profile = run.profile or Profile()
            run.profile.merge(step.profile)
            if self.profile is not None:
                self.profile.merge(step.profile)
        run.epoch_metrics += step.metrics
        run.epoch_rows += step.sums.rows
        run.step_in_epoch += step.updates
        self._last_step_updates = step.updates
        run.epoch_seconds += time.perf_counter() - started
        if isinstance(schedule := self.task.schedule, GroupPlateau):
            loss = step.sums.loss / (self.task.divisor(step.sums.weight, step.sums.rows) or 1)
            schedule.observe_update(run.schedule_state, float(loss), run.step_in_epoch, self.task.steps_per_epoch)
        self.notify_step_end(self._build_step_logs(step.sums))
        if run.step_in_epoch < self.task.steps_per_epoch:
            self.save_checkpoint_if_due()
        return True

    def _build_step_logs(self, sums: StepStats) -> dict[str, float]:
        run = self.run
        return {
            "loss": self.task.model.loss.unit * sums.loss / sums.weight if sums.weight else 0.0,
            "lr": sums.lr,
            "grad_norm": sums.grad_norm,
            "samples_per_s": run.epoch_rows / max(run.epoch_seconds, 1e-9),
        }

    def _validate_and_finish_epoch(self, steps: StepRunner) -> None:
        run = self.run
        task = self.task
        record: dict[str, Any] = {"epoch": run.epoch + 1, "step": run.step}
        record |= task.metrics.results(steps.reduce_metric_sums(run.epoch_metrics))
        last = run.epoch + 1 == task.training.epochs
        is_evaluated = task.info.valid_rows or task.evaluation_metrics.names != task.metrics.names
        if is_evaluated and (last or (run.epoch + 1) % task.training.validate_every == 0):
            with self.time_phase("evaluate"), self.save_if_failing():
                sums = steps._evaluate_moving_average(run) if run.ema_decay else steps.evaluate(run.params)
            prefix = "val_" if task.info.valid_rows else ""
            for name, value in task.evaluation_metrics.results(sums).items():
                record.setdefault(prefix + name, value)
        record["lr"] = learning_rate_at(task, run.step - 1, run.schedule_state)  # rate of the epoch's last update
        record["seconds"] = run.epoch_seconds
        record["samples_per_s"] = run.epoch_rows / max(run.epoch_seconds, 1e-9)
        record |= steps.collect_epoch_metrics()
        run.epoch = run.epoch + 1
        run.step_in_epoch = 0
        task.schedule.observe(run.schedule_state, record)
        self.record_finished_epoch(record)
        self.save_checkpoint_if_due()
        steps.sync_stop_decision()
