"""The contract of tasks that bring their own network and hyperparameters."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

import numpy as np

from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.nn import Layer, Loss
from sparkdl.optim import Optimizer, Schedule
from sparkdl.tasks.base import Task
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training

BASELINE_PREFIX = "baseline_"  # of a metric that measures the task's baseline instead of the network


class Defaults(NamedTuple):
    """The default hyperparameters of a task's network, which the user's settings override."""

    optimizer: Optimizer
    schedule: Schedule
    training: Training
    callbacks: Sequence[Callback] = ()


class NetworkTask(Task):
    """Base class of tasks with a built-in network, such as "anomaly". Naming the task or the network selects both.

    Attributes:
        options: The entry of `config.choices.NETWORKS`, whose parameters are the network's keys under [model].
        for_other_networks: The task that this task's name stands for if the user brings a network.
        estimator: The name of the task's own Spark ML estimator, if the regressor cannot train it.
    """

    network: ClassVar[str]
    options: ClassVar[Any]
    for_other_networks: ClassVar[Task | None] = None
    estimator: ClassVar[str | None] = None

    stores_metrics = False
    measures_baseline = True

    @abstractmethod
    def check_fit(
        self, options: Mapping[str, Any], loss: object, metrics: Sequence[Metric], has_validation_set: bool
    ) -> tuple[Metric, ...]:
        """Raise ConfigError for arguments of `fit` that do not apply. Return the metrics that compute `metrics`."""

    @abstractmethod
    def build_model(self, data: DataInfo, options: Mapping[str, Any], loss: Loss | None) -> tuple[Layer, Loss]:
        """Build the network from its options under [model], and the loss from the user's, if any."""

    @abstractmethod
    def choose_defaults(self, info: DataInfo, is_warm_start: bool, *, given: Training | None = None) -> Defaults:
        """Choose the hyperparameters for the examples that `info` describes. `given` holds the user's options."""

    def name_rule(self) -> SettingSource:
        """Return the source that a model reports for the values of `choose_defaults`."""
        return SettingSource(f'the network "{self.network}", by number of training examples', type(self).__module__)

    def match_saved_model(self, net: Layer, loss: Loss, saved: Mapping[str, Any]) -> tuple[Layer, Loss]:
        """Adapt the result of `build_model` to the flattened settings of a network that is resumed or fine-tuned."""
        return net, loss

    def choose_search_metric(self, spec: DataSpec, searched_keys: Collection[str]) -> Metric | None:
        """Return the validation metric that ranks the trials of a search, or None for the training loss."""
        return self.primary_metric

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return np.empty(0)


def split_baseline(results: Mapping[str, Any]) -> tuple[dict[str, float], dict[str, float]]:
    """Separate the numbers among `results` into the network's metrics and the baseline's, under the same names."""
    numbers = {name: float(value) for name, value in results.items() if isinstance(value, int | float)}
    own = {name: value for name, value in numbers.items() if not name.startswith(BASELINE_PREFIX)}
    return own, {name.removeprefix(BASELINE_PREFIX): value for name, value in numbers.items() if name not in own}
