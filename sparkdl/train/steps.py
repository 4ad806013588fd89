"""The interface through which the training loop runs a strategy's updates."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, NamedTuple

from sparkdl._base.typing import Array
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.state import TrainState
from sparkdl.train.update import StepStats
from sparkdl.train.weight_average import move_to_average


class StepResult(NamedTuple):
    """The loss, metrics and timings that a distribution strategy reports after a training step.

    Attributes:
        sums: Statistics summed over all workers.
        metrics: Metric sums to add to the epoch's totals.
        profile: Timings, if the step was profiled.
        updates: Number of optimizer updates made.
        changed: Sparse embedding rows whose parameters or state changed, or None if any may have changed.
    """

    sums: StepStats
    metrics: Array
    profile: Profile | None = None
    updates: int = 1
    changed: Array | None = None


class StepRunner(ABC):
    """The strategy-specific part of training: running updates and validation across the workers.

    If each worker runs its own loop, training metric sums stay local until `reduce_metric_sums` reduces them.
    """

    @abstractmethod
    def step(self, epoch: int, index: int) -> StepResult:
        """Run one optimizer step, or several consecutive steps if the strategy runs them as a group.

        Parameters, optimizer state and the step counter change in place.

        Args:
            epoch: Epoch number, counted from 0.
            index: Position of the update in the epoch.

        Returns:
            The loss and metric sums, and the number of optimizer steps made.
        """

    @abstractmethod
    def evaluate(self, params: Array) -> Array:
        """Evaluate the model on all workers' validation rows, and return the running sums of the loss and metrics.

        Args:
            params: Flat parameter vector to evaluate.
        """

    def _evaluate_moving_average(self, run: TrainState) -> Array:
        """Run `evaluate` on the moving average of the weights."""
        raw = run.params.copy()
        try:
            # In place, because a strategy that partitions the model evaluates the weights that it trains.
            move_to_average(run.opt_state, run.params, run.step, run.ema_decay)
            return self.evaluate(run.params)
        finally:
            run.params[...] = raw

    def reduce_metric_sums(self, sums: Array) -> Array:
        """Reduce an epoch's training metric sums over all workers.

        Args:
            sums: The local metric sums.

        Returns:
            The global metric sums. The default implementation returns `sums` unchanged.
        """
        return sums

    def collect_epoch_metrics(self) -> dict[str, Any]:
        """Return strategy-specific metrics to add to the finished epoch's training history entry."""
        return {}

    def sync_stop_decision(self) -> None:  # noqa: B027  # optional hook
        """Synchronize the decision to stop or continue across workers, after an epoch's callbacks have run."""
