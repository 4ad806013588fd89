"""A search for settings as a stage of a Pipeline: an estimator that trains another with many settings."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from pyspark import keyword_only
from pyspark.ml import Estimator, Model
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.sql import DataFrame
from typing_extensions import Self

from sparkdl.config import SCHEMA, Where
from sparkdl.config.search_space import read_space, write_space
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.ml.objects import SOURCE
from sparkdl.ml.params import with_getters, with_setters
from sparkdl.ml.stages import NetworkEstimator, Stored
from sparkdl.samplers import Sampler, Space
from sparkdl.tuning import search

__all__ = ["NeuralNetworkSearch", "NeuralNetworkSearchModel"]


def _space(value: Any) -> dict[str, Any]:
    """A space as a configuration has it, which can be saved."""
    if not isinstance(value, Mapping):
        raise InvalidTypeError(f"space is a table of keys with their values; got {type(value).__name__}.")
    plain = {key: found for key, found in value.items() if isinstance(found, Mapping)}
    read = read_space(plain, Where(SOURCE, "space")).distributions if plain else {}
    return write_space(Space.of({key: read.get(key, found) for key, found in value.items()}))


def _sampler(value: Any) -> dict[str, Any]:
    table: dict[str, Any] = SCHEMA.dump(SCHEMA.convert(Sampler, value, Where(SOURCE, "sampler")), Sampler)
    return table


def _param(name: str, doc: str, convert: Any) -> Param[Any]:
    return Param(Params._dummy(), name, doc, typeConverter=convert)


class _SearchParams(Params):
    """What says how to search."""

    space = _param(
        "space", 'keys of a configuration with the values to try, as {"optimizer.lr": [0.001, 0.01]}', _space
    )
    sampler = _param("sampler", 'the algorithm, its name or its table; "asha" where not set', _sampler)
    monitor = _param("monitor", "the figure that trials are compared by, as val_auc", TypeConverters.toString)
    mode = _param("mode", 'whether "min" or "max" of it is better; "auto" knows most', TypeConverters.toString)
    parallelism = _param("parallelism", "trials at a time; as many as fit where not set", TypeConverters.toInt)
    ensemble = _param("ensemble", "how many of the best trials make the model", TypeConverters.toInt)
    folder = _param("folder", "where records are kept, from which a search goes on", TypeConverters.toString)


with_getters(_SearchParams)


@with_setters
class NeuralNetworkSearch(_SearchParams, Stored, Estimator["NeuralNetworkSearchModel"]):
    """Trains a NeuralNetworkClassifier or NeuralNetworkRegressor with many settings, and keeps the best model.

    The data are prepared once, and trials run side by side on the slots of the application: each with one worker, or
    with the estimator's `numWorkers`. `sparkdl.tuning.search` describes the params.

    Errors of `fit`: those of the estimator; TrainingError where all trials fail.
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
        sampler: Any = None,
        monitor: str | None = None,
        mode: str | None = None,
        parallelism: int | None = None,
        ensemble: int | None = None,
        folder: str | None = None,
    ) -> None:
        super().__init__()
        self.estimator = estimator
        self.setParams(**{name: value for name, value in self._input_kwargs.items() if name != "estimator"})

    def setParams(self, **params: Any) -> Self:
        """Sets any of the constructor's params but the estimator; None leaves one as it is."""
        return self._set(**{name: value for name, value in params.items() if value is not None})

    def copy(self, extra: Any = None) -> Self:
        """A copy, also of the estimator, whose params `extra` may hold too."""
        new = super().copy({param: value for param, value in (extra or {}).items() if param.parent == self.uid})
        new.estimator = None if self.estimator is None else self.estimator.copy(extra)
        return new

    def _fit(self, dataset: DataFrame) -> NeuralNetworkSearchModel:
        estimator, started = self.estimator, time.monotonic()
        if estimator is None or not self.isSet("space"):
            raise ConfigError("NeuralNetworkSearch needs an estimator, and a space of settings to try.")
        said: dict[str, Any] = {param.name: value for param, value in self.extractParamMap().items()}
        said["space"] = read_space(said["space"], Where(SOURCE, "space")).distributions
        if "sampler" in said:
            said["sampler"] = SCHEMA.convert(Sampler, said["sampler"], Where(SOURCE, "sampler"))
        if "parallelism" in said:
            said["slots"] = said.pop("parallelism")
        with estimator.given(dataset) as given:
            found = search(dataset, **{**given, "workers": given["workers"] or 1}, **said)
        best = estimator.modelled(found.model, {"searching": time.monotonic() - started})
        model = NeuralNetworkSearchModel(best, found.results.to_dict("records"), found.to_toml())
        return self._copyValues(model._resetUid(self.uid))


class NeuralNetworkSearchModel(_SearchParams, Stored, Model):
    """What `NeuralNetworkSearch.fit` returns. bestModel: the stage that transforms.

    trials: a record for each trial, the best first. bestSettings: those of the best one, as a configuration has them.
    """

    __module__ = "sparkdl.ml"

    nested = ("bestModel",)

    def __init__(self, bestModel: Any = None, trials: Sequence[Mapping[str, Any]] = (), bestSettings: str = "") -> None:
        super().__init__()
        self.bestModel, self.trials, self.bestSettings = bestModel, list(trials), str(bestSettings)

    def copy(self, extra: Any = None) -> Self:
        """A copy, also of the best model, whose params `extra` may hold too."""
        new = super().copy({param: value for param, value in (extra or {}).items() if param.parent == self.uid})
        new.bestModel = None if self.bestModel is None else self.bestModel.copy(extra)
        return new

    def _transform(self, dataset: DataFrame) -> DataFrame:
        scored: DataFrame = self.bestModel.transform(dataset)
        return scored
