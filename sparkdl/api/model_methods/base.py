"""The fields of a trained model, and the members that all of its jobs share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Self, cast

import numpy as np

from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.columns.text.encoders import set_encoder_device, set_encoder_precision
from sparkdl.data import DataInfo
from sparkdl.defaults.resolved import ResolvedSettings
from sparkdl.errors import ConfigError
from sparkdl.nn import Model
from sparkdl.tasks import Task
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import get_task
from sparkdl.train import History, Metric
from sparkdl.train.profiling.profile import Profile


@dataclass(frozen=True, eq=False, repr=False)
class ModelBase:
    """The state of a `TrainedModel`, which documents the fields."""

    model: Model
    params: Array
    data: DataInfo
    metrics: tuple[Metric, ...] = ()
    history: History = field(default_factory=History)
    stop_reason: str | None = None
    profile: Profile | None = None
    updates: int = 0
    record: Mapping[str, Any] | None = None
    saved_epoch: int | None = field(default=None, kw_only=True)
    verdict: Verdict | None = field(default=None, kw_only=True)
    settings: ResolvedSettings | None = field(default=None, kw_only=True)
    _module: Any = field(default=None, kw_only=True)  # the untrained PyTorch module, which is never saved or pickled
    _loaded_module: Any = field(default=None, kw_only=True)  # likewise from `from_pretrained`; `fit` does not import it

    def __post_init__(self) -> None:
        data = set_encoder_precision(self.data, self.model.precision)
        object.__setattr__(self, "data", set_encoder_device(data, self.model.device, self.model.scoring))
        has_threshold = self.data.threshold is not None
        if self.verdict is not None and self.verdict.ignores_threshold != has_threshold:
            object.__setattr__(self, "verdict", replace(self.verdict, ignores_threshold=has_threshold))
        if self.data.has_default_scaling:
            scaling = cast(Any, self.data.preprocess)
            object.__setattr__(self, "model", self.model.expect_standardized_inputs(scaling.mean, scaling.std))

    @property
    def classes(self) -> tuple[Label, ...]:
        """Class labels in the order of the predicted probabilities. Empty for regression and sigmoid outputs."""
        return self.data.classes

    @property
    def targets(self) -> tuple[Label, ...]:
        """The name of each output of a quantile, multi-label or multi-target model. Empty for other models.

        The names are quantile levels, class names or label column names, in the order of the predictions.
        """
        return Scorer(self.model, self.params, self.data).targets

    @property
    def threshold(self) -> float | None:
        """The model's decision threshold, or None if it has none.

        For a classifier, this is the probability that `with_threshold` has set. For an anomaly detector, it is the
        score above which a row is an anomaly, and comes from `with_threshold` or `contamination`.
        """
        return self.bound_task.get_threshold(self.model.loss, self.data)

    @property
    def bound_task(self) -> Task:
        """The object that implements the model's task."""
        return get_task(self.data, self.model.loss)

    @property
    def _network(self) -> Network:
        return Network(self.model, self.params)

    @cached_property
    def scorer(self) -> Scorer:
        """The `Scorer` that preprocesses rows and runs the network on them, without Spark."""
        self.bound_task.require_single_rows()
        return Scorer(self.model, self.params, self.data)

    def with_invalid_rows_allowed(self) -> Self:
        """Return a copy of the model that gives invalid rows a missing prediction instead of raising DataError."""
        return replace(self, data=replace(self.data, spec=replace(self.data.spec, handle_invalid="skip")))

    def to_layers(self, method: str) -> Self:
        """Return a model of sparkdl's layers that predicts the same."""
        if (layered := self._untie()) is None:
            raise ConfigError(
                f"{method} needs a network of sparkdl's layers, but this one was imported from PyTorch. Use PyTorch's "
                "own tools on the result of to_torch. To score one of its submodules, as for embeddings, call "
                "sparkdl.from_pretrained(model.to_torch().encoder, features)."
            )
        return layered

    def _untie(self) -> Self | None:
        """Return the model with the tied weights of an ONNX network copied, or None for a PyTorch module."""
        if not self.model.net.is_imported:
            return self
        if (untied := self.model.net.untie(self.model.layout.view_by_layer(self.params))) is None:
            return None
        net, weights = untied
        model = replace(self.model, net=net, constants=None)
        params = np.concatenate([weights[segment.name].ravel() for segment in model.layout.segments])
        return replace(self, model=model, params=params)
