"""What the estimators of forecasters and recommenders share."""

from __future__ import annotations

from typing import Any, Self

from pyspark.ml.param.shared import HasSeed
from pyspark.sql import DataFrame

from sparkdl._base.text import format_suggestion
from sparkdl.api.model import TrainedModel
from sparkdl.errors import InvalidTypeError
from sparkdl.fitting.fit import fit
from sparkdl.ml.arguments import SEED_MODULUS, initial_model_as_path
from sparkdl.ml.params import FitParams, NetworkParams, SetParamsMixin, get_param_values
from sparkdl.ml.summary import Stopwatch, TrainingSummary


class HistoryEstimator(HasSeed, SetParamsMixin):
    """Base class of the estimators whose task reads histories and brings its own network."""

    maxIter = NetworkParams.maxIter
    numWorkers = NetworkParams.numWorkers
    device = FitParams.device
    initialModel = FitParams.initialModel

    def setParams(self, **params: Any) -> Self:
        """Set several params.

        Args:
            **params: Any arguments of the constructor.

        Returns:
            This estimator.
        """
        params = self._drop_ignored_params(params)
        known = [param.name for param in self.params]
        if unknown := [name for name in params if name not in known]:
            hint = format_suggestion(unknown[0], known, noun="params")
            raise InvalidTypeError(f"{type(self).__name__} has no param {unknown[0]!r}. {hint}")
        return super().setParams(**params)

    def _drop_ignored_params(self, params: dict[str, Any]) -> dict[str, Any]:
        return params

    def _train(self, dataset: DataFrame, network: str, spec: Any, stopwatch: Stopwatch) -> TrainedModel:
        values = get_param_values(self)
        training = {"seed": values["seed"] % SEED_MODULUS}
        if "maxIter" in values:
            training["epochs"] = values["maxIter"]
        with initial_model_as_path(values.get("initialModel")) as weights:
            options = {"training": training, "weights": weights, "workers": values.get("numWorkers", 0)}
            return fit(dataset, network, spec, callbacks=[stopwatch], device=values.get("device"), **options)

    def _summarize(self, trained: TrainedModel, stopwatch: Stopwatch) -> TrainingSummary:
        stopwatch.start_phase("")
        saved = trained.saved_record
        return TrainingSummary(trained.history, stopwatch.seconds, trained.stop_reason, savedMetrics=saved)
