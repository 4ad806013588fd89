"""What the estimators for classes and for values have in common, and their models."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar

import pyarrow as pa
from pyspark.ml.linalg import Vector
from pyspark.ml.util import MLReadable, MLWritable
from pyspark.sql import DataFrame

from sparkdl.api import TrainedModel, fit
from sparkdl.api.inference.scoring import Outputs, Scorer
from sparkdl.errors import ConfigError
from sparkdl.inputs import Inputs
from sparkdl.ml.arguments import arguments, weights_of
from sparkdl.ml.params import FitParams, NetworkParams
from sparkdl.ml.storing import StageReader, StageWriter
from sparkdl.ml.summary import Stopwatch, TrainingSummary
from sparkdl.nn import Loss

__all__ = ["NetworkEstimator", "NetworkModel", "Stored"]


class Stored(MLReadable[Any], MLWritable):
    """A stage that is saved and loaded as Spark ML's are. nested: attributes that hold stages within this one."""

    nested: ClassVar[tuple[str, ...]] = ()

    def write(self) -> StageWriter:
        """Returns what saves it: `write().overwrite().save(path)`."""
        return StageWriter(self)

    @classmethod
    def read(cls) -> StageReader[Any]:
        """Returns what loads it; `load(path)` is short for `read().load(path)`."""
        return StageReader(cls)


class NetworkEstimator(NetworkParams, FitParams, Stored):
    """Base of the estimators. Several threads may fit the same one at a time."""

    @abstractmethod
    def begun(self) -> tuple[Any, Loss | None]:
        """An empty model of the kind that it trains, and the loss where none is set."""

    def _fit(self, dataset: DataFrame) -> Any:
        watch = Stopwatch()
        with self.given(dataset) as given:
            trained = fit(dataset, **given | {"callbacks": [watch, *given["callbacks"]]})
        watch.phase("")
        return self.modelled(trained, watch.seconds)

    @contextmanager
    def given(self, dataset: DataFrame) -> Iterator[dict[str, Any]]:
        """The arguments of `sparkdl.fit` that the params stand for, while the context is open."""
        found = arguments(self, dataset, self.begun()[1])
        start = self.getOrDefault("initialModel") if self.isDefined("initialModel") else found["weights"]
        with weights_of(start) as weights:
            yield found | {"weights": weights}

    def modelled(self, trained: TrainedModel, seconds: Mapping[str, float]) -> Any:
        """A trained model as a stage that has the params of this one."""
        model = self.begun()[0]
        model.trained, model.summary = trained, TrainingSummary(trained.history, seconds, trained.stop_reason)
        return self._copyValues(model._resetUid(self.uid))


class NetworkModel(NetworkParams, Stored):
    """Base of the models. trained: the model as the rest of sparkdl has it. summary: how it came about."""

    trained: TrainedModel
    summary: TrainingSummary

    @property
    def hasSummary(self) -> bool:
        """Always: it is saved with the model."""
        return True

    @property
    def numFeatures(self) -> int:
        """Columns of a table, or numbers of an array."""
        shape = self.trained.data.shape
        return len(shape.parts) if isinstance(shape, Inputs) else math.prod(shape)

    def evaluate(self, dataset: DataFrame) -> dict[str, Any]:
        """Loss and metrics over labelled rows, each counting once."""
        return self.trained.evaluate(dataset)

    def predict(self, value: Vector) -> float:
        """The prediction for one vector of features."""
        return float(self._scored(value, "prediction"))

    def _scorer(self, outputs: Outputs) -> Scorer:
        """With the names of the columns as they are now, which may have been set since the fit."""
        trained = self.trained
        return Scorer(trained.model, trained.params, trained.data, outputs)

    def _scored(self, value: Vector, name: str) -> Any:
        """One of the outputs for one vector of features."""
        columns = self.trained.data.scoring_spec.read_columns
        if len(columns) != 1:
            raise ConfigError(f"The features are {len(columns)} columns: use transform, on a DataFrame that has them.")
        outputs = Outputs(raw="raw", indexed=True)
        batch = pa.record_batch({columns[0]: pa.array([value.toArray()])})
        return self._scorer(outputs).score(batch).field(name)[0].as_py()
