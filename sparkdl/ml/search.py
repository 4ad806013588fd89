"""Hyperparameter search as a Spark ML estimator."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Self

from pyspark import keyword_only
from pyspark.ml import Estimator, Model
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.sql import DataFrame

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.config.choices import SCHEMA
from sparkdl.config.search_space import parse_search_space, serialize_search_space
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.ml.arguments import match_column_case_to_params
from sparkdl.ml.objects import SOURCE
from sparkdl.ml.params import NameOrDict, SetParamsMixin, add_param_getters, add_param_setters, declare_param
from sparkdl.ml.stages import NetworkEstimator, StagePersistenceMixin
from sparkdl.samplers import Sampler
from sparkdl.samplers.space import Space
from sparkdl.tuning import search

# Params that `search` names differently.
ARGUMENTS = {"parallelism": "slots", "maxParameters": "max_parameters", "maxOperations": "max_operations"}


def _serialize_search_space(value: Any) -> dict[str, Any]:
    """Validate a search space and convert it to JSON-serializable form."""
    if not isinstance(value, Mapping):
        raise InvalidTypeError(
            f"space must be a dict from configuration keys to candidate values; got {type(value).__name__}."
        )
    dicts = {key: choices for key, choices in value.items() if isinstance(choices, Mapping)}
    parsed = parse_search_space(dicts, ConfigLocation(SOURCE, "space")).distributions if dicts else {}
    return serialize_search_space(Space.from_dict({key: parsed.get(key, choices) for key, choices in value.items()}))


def _serialize_search_algorithm(value: Any) -> dict[str, Any]:
    table: dict[str, Any] = SCHEMA.dump(SCHEMA.convert(Sampler, value, ConfigLocation(SOURCE, "sampler")), Sampler)
    return table


@add_param_getters
class _SearchParams(Params, StagePersistenceMixin):
    """Params shared by the search and its fitted model."""

    space = declare_param(
        "space",
        'values to try for each configuration key, such as {"optimizer.lr": [0.001, 0.01]}',
        _serialize_search_space,
    )
    sampler = declare_param(
        "sampler", 'a search algorithm, its name or a dict; defaults to "asha"', _serialize_search_algorithm
    )
    monitor = declare_param("monitor", "metric that ranks the trials, such as val_auc", TypeConverters.toString)
    mode = declare_param(
        "mode", '"min", "max", or "auto" to infer the direction from the metric', TypeConverters.toString
    )
    parallelism = declare_param(
        "parallelism", "number of concurrent trials; defaults to filling all task slots", TypeConverters.toInt
    )
    ensemble = declare_param("ensemble", "number of best trials to combine into the final model", TypeConverters.toInt)
    folder = declare_param(
        "folder", "folder for trial records, from which a search can resume", TypeConverters.toString
    )
    maxParameters = declare_param("maxParameters", "most parameters of the final model", TypeConverters.toFloat)
    maxOperations = declare_param(
        "maxOperations", "most operations with which the final model predicts one row", TypeConverters.toFloat
    )

    def copy(self, extra: dict[Param[Any], Any] | None = None) -> Self:
        """Return a copy of this stage, and of its estimator or its best model.

        Args:
            extra: Param values to override in either copy.
        """
        new = super().copy({param: value for param, value in (extra or {}).items() if param.parent == self.uid})
        for name in self.nested:
            inner = getattr(self, name)
            setattr(new, name, None if inner is None else inner.copy(extra))
        return new


@add_param_setters
class NeuralNetworkSearch(_SearchParams, SetParamsMixin, Estimator["NeuralNetworkSearchModel"]):
    """Tune a `NeuralNetworkClassifier` or `NeuralNetworkRegressor` and keep the best model.

    The data is prepared once for all trials. Trials run concurrently, each with one worker unless the estimator sets
    `numWorkers`. `fit` raises TrainingError if every trial fails.

    Args:
        estimator: The estimator to tune.
        space: Values to try for each configuration key, such as `{"optimizer.lr": [0.001, 0.01]}`.
        sampler: Search algorithm object, name or dict. Defaults to "asha".
        monitor: Metric that ranks the trials, such as "val_auc".
        mode: "min", "max", or "auto" to infer the direction from the metric.
        parallelism: Number of concurrent trials. Defaults to filling all task slots.
        ensemble: Number of best trials to combine into the final model.
        folder: Folder for trial records, from which an interrupted search resumes.
        maxParameters: Most parameters of the final model. Larger trials are not trained.
        maxOperations: Most operations with which the final model predicts one row, as a limit on its latency.
    """

    __module__ = "sparkdl.ml"

    nested = ("estimator",)

    _input_kwargs: dict[str, Any]

    @keyword_only
    def __init__(
        self,
        *,
        estimator: NetworkEstimator | None = None,
        space: Mapping[str, Any] | None = None,
        sampler: Sampler | NameOrDict | None = None,
        monitor: str | None = None,
        mode: str | None = None,
        parallelism: int | None = None,
        ensemble: int | None = None,
        folder: str | None = None,
        maxParameters: float | None = None,
        maxOperations: float | None = None,
    ) -> None:
        super().__init__()
        self.estimator = estimator
        self.setParams(**{name: value for name, value in self._input_kwargs.items() if name != "estimator"})

    def _fit(self, dataset: DataFrame) -> NeuralNetworkSearchModel:
        estimator = self.estimator
        started = time.monotonic()
        if estimator is None or not self.isSet("space"):
            raise ConfigError("NeuralNetworkSearch requires both estimator and space. Pass them to the constructor.")
        options: dict[str, Any] = {
            ARGUMENTS.get(param.name, param.name): value for param, value in self.extractParamMap().items()
        }
        options["space"] = parse_search_space(options["space"], ConfigLocation(SOURCE, "space")).distributions
        if "sampler" in options:
            options["sampler"] = SCHEMA.convert(Sampler, options["sampler"], ConfigLocation(SOURCE, "sampler"))
        dataset = match_column_case_to_params(estimator, dataset)
        with estimator.prepare_fit(dataset) as arguments:
            result = search(dataset, **{**arguments, "workers": arguments["workers"] or 1}, **options)
        best = estimator.wrap_model(result.model, {"searching": time.monotonic() - started})
        assert isinstance(best, Model)
        model = NeuralNetworkSearchModel(best, result.results.to_dict("records"), result.to_toml())
        return self._copyValues(model._resetUid(self.uid))


class NeuralNetworkSearchModel(_SearchParams, Model):
    """Model fitted by `NeuralNetworkSearch`.

    Attributes:
        bestModel: The fitted model that `transform` applies.
        trials: Hyperparameters and metrics of each trial, best first.
        bestSettings: The best trial's hyperparameters as TOML.
    """

    __module__ = "sparkdl.ml"

    nested = ("bestModel",)

    def __init__(
        self, bestModel: Model | None = None, trials: Sequence[Mapping[str, Any]] = (), bestSettings: str = ""
    ) -> None:
        super().__init__()
        self.bestModel = bestModel
        self.trials = list(trials)
        self.bestSettings = str(bestSettings)

    def _transform(self, dataset: DataFrame) -> DataFrame:
        assert self.bestModel is not None  # None only until a saved model is loaded
        return self.bestModel.transform(dataset)
