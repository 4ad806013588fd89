"""The estimator that predicts classes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyspark import keyword_only
from pyspark.ml.classification import ProbabilisticClassificationModel, ProbabilisticClassifier
from pyspark.ml.linalg import DenseVector, Vector
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from typing_extensions import Self

from sparkdl.api.inference.scoring import EXACT, Outputs, transform
from sparkdl.errors import ConfigError, DataError
from sparkdl.ml.params import with_setters
from sparkdl.ml.stages import NetworkEstimator, NetworkModel

__all__ = ["NeuralNetworkClassificationModel", "NeuralNetworkClassifier"]

HIDDEN = "__sparkdl_index"  # a column that is there only while labels are looked up


class _ClassifierParams(Params):
    """What the classifier and its model have in common beside Spark ML's own."""

    predictedLabelCol = Param(
        Params._dummy(),
        "predictedLabelCol",
        "column for the predicted label itself, where labels are not numbers and predictionCol has its index",
        typeConverter=TypeConverters.toString,
    )

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(predictedLabelCol="predictedLabel")

    def getPredictedLabelCol(self) -> str:
        """Gets the value of predictedLabelCol."""
        return self.getOrDefault(self.predictedLabelCol)


@with_setters
class NeuralNetworkClassifier(NetworkEstimator, _ClassifierParams, ProbabilisticClassifier):
    """Trains a neural network that predicts the class of a row.

    All arguments are params and may be left out; `explainParams()` describes them. Labels may be numbers, strings or
    booleans. A column with an empty name is left out.

    Errors of `fit`: DataError for data that cannot be trained on, ConfigError for settings that do not go together,
    TrainingError where training fails.
    """

    __module__ = "sparkdl.ml"  # by which saved Pipelines find it

    _input_kwargs: dict[str, Any]

    @keyword_only
    def __init__(
        self,
        *,
        featuresCol: str | Sequence[str] = "features",
        labelCol: str = "label",
        predictionCol: str = "prediction",
        probabilityCol: str = "probability",
        rawPredictionCol: str = "rawPrediction",
        predictedLabelCol: str = "predictedLabel",
        thresholds: Sequence[float] | None = None,
        weightCol: str | None = None,
        validationIndicatorCol: str | None = None,
        network: Any = None,
        data: Mapping[str, Any] | None = None,
        maxIter: int | None = None,
        batchSize: int | None = None,
        stepSize: float | None = None,
        seed: int = 0,
        numWorkers: int | None = None,
        loss: Any = None,
        optimizer: Any = None,
        schedule: Any = None,
        training: Any = None,
        strategy: Any = None,
        callbacks: Sequence[Any] | None = None,
        initialModel: Any = None,
    ) -> None:
        super().__init__()
        self.setParams(**self._input_kwargs)

    def setParams(self, **params: Any) -> Self:
        """Sets any of the constructor's params; None leaves one as it is."""
        return self._set(**{name: value for name, value in params.items() if value is not None})

    def begun(self) -> tuple[NeuralNetworkClassificationModel, None]:
        """As `NetworkEstimator.begun`."""
        return NeuralNetworkClassificationModel(), None


class NeuralNetworkClassificationModel(NetworkModel, _ClassifierParams, ProbabilisticClassificationModel):
    """What `NeuralNetworkClassifier.fit` returns.

    Where labels are not numbers, `prediction` is the label's index among `labels`, and `predictedLabel` the label.
    """

    __module__ = "sparkdl.ml"

    @property
    def labels(self) -> tuple[Any, ...]:
        """The classes, in the order of their probabilities."""
        return self.trained.classes or (0, 1)  # what a loss with a single output tells apart

    @property
    def numClasses(self) -> int:
        return len(self.labels)

    def predictRaw(self, value: Vector) -> Vector:
        """The raw predictions for one vector of features."""
        return DenseVector(self._scored(value, "raw"))

    def predictProbability(self, value: Vector) -> Vector:
        """The probability of each class for one vector of features."""
        return DenseVector(self._scored(value, "probability"))

    def setPredictedLabelCol(self, value: str) -> Self:
        """Sets predictedLabelCol."""
        return self._set(predictedLabelCol=value)

    def _transform(self, dataset: DataFrame) -> DataFrame:
        labels, name, index = self.labels, self.getPredictedLabelCol(), self.getPredictionCol()
        numbers = type(labels[0]) in (int, float) and max(map(abs, labels)) <= EXACT
        thresholds = tuple(self.getThresholds()) if self.isDefined("thresholds") else ()
        if thresholds and len(thresholds) != len(labels):
            raise ConfigError(f"thresholds has {len(thresholds)} entries; the model has {len(labels)} classes.")
        named = bool(name) and not numbers
        if named and name in dataset.columns:
            raise DataError(f"column {name!r} is in the data already. Drop it, or set another predictedLabelCol.")
        if named and not index:
            index = HIDDEN
        outputs = Outputs(index, self.getProbabilityCol(), self.getRawPredictionCol(), thresholds, indexed=not numbers)
        scored = transform(dataset, self._scorer(outputs))
        if not named:
            return scored
        label = F.get(F.lit(list(labels)), F.col(f"`{index}`").cast("int"))
        return scored.withColumn(name, label).drop(HIDDEN)
