"""Monitoring a metric across epochs and tracking its best value."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.train.metrics.metric_set import MetricSet
from sparkdl.train.state import TrainState

MonitorMode = Literal["auto", "min", "max"]

HIGHER_IS_BETTER = (
    "accuracy",
    "auc",
    "average_precision",
    "entity_f1",
    "f1",
    "hit_rate",
    "iou_binary",
    "iou_micro",
    "match_accuracy",
    "mean_iou",
    "ndcg",
    "precision",
    "r2",
    "recall",
    "top_",
)
LOWER_IS_BETTER = (
    "deviance",
    "log_loss",
    "loss",
    "mae",
    "mase",
    "mse",
    "perplexity",
    "pinball",
    "reconstruction_error",
    "rmse",
)


def get_metric_direction(monitor: str, mode: MonitorMode = "auto") -> int:
    """Return +1 if higher values of a metric are better and -1 if lower values are.

    Raises:
        ConfigError: If `mode` is invalid, or is "auto" for a metric that is not built in.
    """
    if mode == "auto":
        name = monitor.removeprefix("val_")
        if name.startswith(HIGHER_IS_BETTER):
            return 1
        if name.startswith(LOWER_IS_BETTER):
            return -1
        raise ConfigError(
            f'mode="auto" cannot infer whether to minimize or maximize {monitor!r}. Set mode="min" or "max".'
        )
    if mode not in ("min", "max"):
        raise ConfigError(f'mode must be "auto", "min" or "max"; got {mode!r}.')
    return 1 if mode == "max" else -1


def require_known_direction(metrics: MetricSet, monitor: str | None, mode: str | None) -> None:
    """Raise ConfigError if `monitor` is a custom metric function and `mode` is "auto".

    The name of such a function, like `f1_loss`, does not reliably show whether higher is better.
    """
    for function in metrics.function_metrics:
        is_known = function.is_from_sklearn or function.name in HIGHER_IS_BETTER + LOWER_IS_BETTER
        if mode == "auto" and not is_known and monitor in (function.name, f"val_{function.name}"):
            raise ConfigError(f'mode="auto" cannot infer the direction of {monitor!r}. Set mode="min" or "max".')


@dataclass
class MonitoredMetric:
    """Reads the metric that a callback watches from each epoch's logs. `sign` is +1 to maximize it, -1 to minimize."""

    name: str
    mode: MonitorMode = "auto"
    sign: int = field(init=False)

    def __post_init__(self) -> None:
        self.sign = get_metric_direction(self.name, self.mode)

    def check_metric_available(self, run: TrainState) -> None:
        """Raise ConfigError if the fit is known not to compute the monitored metric."""
        if run.figures:
            self._check_metric_name(run.figures)

    def _check_metric_name(self, available_names: Sequence[str]) -> None:
        if self.name not in available_names:
            raise ConfigError(
                f"monitor must name a metric of the fit; got {self.name!r}. Available: {', '.join(available_names)}."
                + (" Metrics that start with val_ require validation data." if self.name.startswith("val_") else "")
            )

    def read_metric_value(self, run: TrainState, logs: Mapping[str, Any]) -> float | None:
        """Return the metric's value, or None if the epoch lacks it, for example because validation was skipped."""
        if self.name not in logs:
            self._check_metric_name(run.figures or tuple(logs))
            return None
        value = logs[self.name]
        if not isinstance(value, int | float):
            raise ConfigError(
                f"monitor must name a single number; {self.name!r} is {type(value).__name__}. "
                "Choose a scalar metric, such as val_loss."
            )
        return float(value)


@dataclass
class BestEpochTracker:
    """The best metric value so far, with its epoch and weights. NaN is never an improvement."""

    sign: int
    value: float | None = None
    epoch: int = 0
    params: Array | None = None

    def record_if_best(self, value: float, run: TrainState, min_delta: float = 0.0, keep_weights: bool = True) -> bool:
        """Store a metric value if it beats the best so far by more than `min_delta`, and return whether it did.

        If `keep_weights` is true, a copy of the current weights is stored with the new best value.
        """
        if math.isnan(value) or (self.value is not None and self.sign * (value - self.value) <= min_delta):
            return False
        self.value = value
        self.epoch = run.epoch
        if keep_weights:
            self.params = run.copy_model_params()
        return True

    def restore_best_weights(self, run: TrainState) -> None:
        """Copy the best weights, if any were kept, into `run.params`."""
        if self.params is not None:
            np.copyto(run.params, self.params)
            run.restored_epoch = self.epoch

    def state_dict(self) -> dict[str, Any]:
        """Return the best value, epoch and weights, to be stored in a checkpoint."""
        state: dict[str, Any] = {} if self.value is None else {"value": self.value, "epoch": self.epoch}
        return state if self.params is None else state | {"params": self.params}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the best value, epoch and weights from a checkpoint."""
        self.value = state.get("value")
        self.epoch = state.get("epoch", 0)
        self.params = state.get("params")
