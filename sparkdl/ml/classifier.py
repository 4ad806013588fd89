"""The Spark ML classifier and its fitted model."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Self

from pyspark import keyword_only
from pyspark.ml.classification import ProbabilisticClassificationModel, ProbabilisticClassifier
from pyspark.ml.linalg import DenseVector, Vector
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.sql import DataFrame

from sparkdl._base.devices import Device
from sparkdl._base.hints import explain_unsupported_keywords
from sparkdl.api.model import TrainedModel
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.torch.optimizers import TorchOptimizer, TorchScheduler
from sparkdl.ml.params import PARAM_HINTS, NameOrDict, NetworkLike, add_param_setters, declare_param
from sparkdl.ml.stages import NetworkEstimator, NetworkModel
from sparkdl.nn import Loss
from sparkdl.optim import Optimizer, Schedule
from sparkdl.read.spark.columns import quote_column
from sparkdl.strategies import Strategy
from sparkdl.tasks import OutputColumns
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Effort, Training

MAX_ABSENT_CLASSES = 1000  # beyond this, labels are codes such as years, and padding the vectors would waste memory


class _ClassifierParams(Params):
    """Params shared by the classifier and its model, in addition to Spark ML's."""

    predictedLabelCol: Param[str] = declare_param(
        "predictedLabelCol",
        "output column for string or boolean labels, for which predictionCol holds the class index",
        TypeConverters.toString,
    )
    indexByLabel: Param[bool] = declare_param(
        "indexByLabel",
        "whether probability[k] belongs to integer label k, as in MLlib; if false, only labels seen in training have "
        "an entry",
        TypeConverters.toBoolean,
    )
    topK: Param[int] = declare_param(
        "topK", "length of the output columns topLabels and topProbabilities; 0 omits them", TypeConverters.toInt
    )

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(predictedLabelCol="predictedLabel", indexByLabel=True, topK=0)

    def getTopK(self) -> int:
        """Return `topK`, the number of most probable labels to output per row."""
        return self.getOrDefault(self.topK)

    def getIndexByLabel(self) -> bool:
        """Return whether position k of the probability vector belongs to integer label k."""
        return self.getOrDefault(self.indexByLabel)

    def getPredictedLabelCol(self) -> str:
        """Return the name of the output column for predicted string or boolean labels."""
        return self.getOrDefault(self.predictedLabelCol)


@add_param_setters
class NeuralNetworkClassifier(NetworkEstimator, _ClassifierParams, ProbabilisticClassifier):
    """Spark ML estimator that trains a neural network classifier.

    All params are optional. `fit` raises DataError for unusable data, ConfigError for incompatible params and
    TrainingError if training fails.

    Args:
        featuresCol: A vector, array or image column, or a list of raw columns.
        labelCol: Column of numeric, string or boolean labels. For multi-label classification, either a column of string
            lists ("tags") or a list of 0/1 columns.
        predictionCol: Output column for the label, or its index if it is not numeric. An empty name omits an output.
        probabilityCol: Output column for the class probabilities.
        rawPredictionCol: Output column for the centered logits.
        predictedLabelCol: Output column for string or boolean labels.
        thresholds: One value per class. The class with the largest probability / threshold is predicted.
        weightCol: Column of sample weights.
        validationIndicatorCol: Boolean column that marks the validation rows.
        network: Model zoo name, layers, dict or builder function. The default depends on the feature types.
        data: Additional `DataSpec` options.
        maxIter: Maximum number of epochs or L-BFGS iterations.
        batchSize: Global minibatch size.
        stepSize: Learning rate.
        seed: Random seed.
        numWorkers: Number of training tasks. Defaults to as many task slots as shorten the fit.
        loss: Loss object, name or dict. Defaults to softmax cross-entropy.
        optimizer: Optimizer object, name or dict, or the `torch.optim` optimizer of a module.
        schedule: Learning rate schedule object, name or dict, or a PyTorch scheduler.
        training: A `sparkdl.Training` or a dict of training options.
        strategy: Distributed training strategy object, name or dict.
        callbacks: Callbacks such as `EarlyStopping()`.
        initialModel: Model, or path of a `TrainedModel`, to fine-tune.
        layers: Layer sizes from input to output, as in MLlib's MultilayerPerceptronClassifier.
        solver: "l-bfgs" for full-batch training, which is the default with `layers`.
        tol: Convergence tolerance of L-BFGS.
        blockSize: Accepted for compatibility with MLlib, and ignored.
        indexByLabel: Whether `probability[k]` belongs to integer label k, as Spark's evaluators assume.
        effort: On a small table, "fast" trains one network, "default" five, and "best" selects 12 by cross-validation.
        device: "cuda" trains on the GPUs that Spark assigns, "cpu" with NumPy, and "auto" on GPUs if that pays.
        attributionsCol: Output column that maps each feature to its attribution. See `TrainedModel.explain`.
        attributionTarget: The class, tag, label column or quantile that the attributions explain.
        topK: Add the columns `topLabels` and `topProbabilities` with this many entries, best first.

    Example:
        >>> classifier = NeuralNetworkClassifier(featuresCol=["age", "job"], labelCol="income")
        >>> classifier.setMaxIter(5).getMaxIter()
        5
    """

    __module__ = "sparkdl.ml"  # saved pipelines import the class by this path

    _input_kwargs: dict[str, Any]

    @explain_unsupported_keywords(PARAM_HINTS)
    @keyword_only
    def __init__(
        self,
        *,
        featuresCol: str | Sequence[str] = "features",
        labelCol: str | Sequence[str] = "label",
        predictionCol: str = "prediction",
        probabilityCol: str = "probability",
        rawPredictionCol: str = "rawPrediction",
        predictedLabelCol: str = "predictedLabel",
        thresholds: Sequence[float] | None = None,
        weightCol: str | None = None,
        validationIndicatorCol: str | None = None,
        network: NetworkLike | None = None,
        data: Mapping[str, Any] | None = None,
        maxIter: int | None = None,
        batchSize: int | None = None,
        stepSize: float | None = None,
        seed: int = 0,
        numWorkers: int | None = None,
        loss: Loss | NameOrDict | None = None,
        optimizer: Optimizer | TorchOptimizer | NameOrDict | None = None,
        schedule: Schedule | TorchScheduler | NameOrDict | None = None,
        training: Training | Mapping[str, Any] | None = None,
        strategy: Strategy | NameOrDict | None = None,
        callbacks: Sequence[Callback | NameOrDict] | None = None,
        initialModel: NetworkModel | TrainedModel | str | os.PathLike[str] | None = None,
        layers: Sequence[int] | None = None,
        solver: str | None = None,
        tol: float | None = None,
        blockSize: int | None = None,
        effort: Effort | None = None,
        device: Device | None = None,
        attributionsCol: str | None = None,
        attributionTarget: str | float | None = None,
        indexByLabel: bool = True,
        topK: int = 0,
    ) -> None:
        super().__init__()
        self.setParams(**self._input_kwargs)

    def create_model_and_default_loss(self) -> tuple[NeuralNetworkClassificationModel, None]:
        """Return an unfitted classification model, and None as the loss so that `fit` chooses its default."""
        return NeuralNetworkClassificationModel(), None


class NeuralNetworkClassificationModel(NetworkModel, _ClassifierParams, ProbabilisticClassificationModel):
    """Model fitted by `NeuralNetworkClassifier`.

    For string and boolean labels, `prediction` is an index into `labels` and `predictedLabel` is the label itself.
    """

    __module__ = "sparkdl.ml"

    @property
    def labels(self) -> tuple[Any, ...]:
        """The class labels, or a multi-label model's tags, in the order of the probability vector.

        With `indexByLabel`, small non-negative integer labels run from 0 to the largest, including absent ones.
        """
        if self.trained.targets:
            return self.trained.targets
        classes = self._classes
        limit = len(classes) + MAX_ABSENT_CLASSES
        if self.getIndexByLabel() and self._has_numeric_labels and all(0 <= k < limit and k == int(k) for k in classes):
            return tuple(map(type(classes[0]), range(int(max(classes)) + 1)))
        return classes

    @property
    def numClasses(self) -> int:
        """Length of the probability vector."""
        return len(self.labels)

    def predictRaw(self, value: Vector) -> Vector:
        """Compute the centered logits for a single row.

        Args:
            value: The row's feature vector.

        Returns:
            One logit per class, in the order of `labels`.
        """
        return DenseVector(self._score_vector(value, "raw"))

    def predictProbability(self, value: Vector) -> Vector:
        """Compute the class probabilities for a single row.

        Args:
            value: The row's feature vector.

        Returns:
            One probability per class, in the order of `labels`.
        """
        return DenseVector(self._score_vector(value, "probability"))

    def setPredictedLabelCol(self, value: str) -> Self:
        """Set `predictedLabelCol` and return this model.

        Args:
            value: Name of the output column for predicted string or boolean labels.
        """
        return self._set(predictedLabelCol=value)

    def setTopK(self, value: int) -> Self:
        """Set `topK` and return this model.

        Args:
            value: Number of most probable labels to output per row. 0 omits the top-k columns.
        """
        return self._set(topK=value)

    def setIndexByLabel(self, value: bool) -> Self:
        """Set `indexByLabel` and return this model.

        Args:
            value: If true, `probability[k]` belongs to integer label k. If false, only labels seen in training have an
                entry.
        """
        return self._set(indexByLabel=value)

    def _transform(self, dataset: DataFrame) -> DataFrame:
        scored = super()._transform(dataset)
        name = self.getPredictionCol()
        is_index = not self._has_numeric_labels or self.labels == tuple(range(self.numClasses))
        if not name or self.trained.targets or self.trained.data.spec.label_position or not is_index:
            return scored
        # IndexToString reads the names.
        values: Any = (
            {"num_vals": self.numClasses} if self._has_numeric_labels else {"vals": list(map(str, self.labels))}
        )
        metadata = {"ml_attr": {"type": "nominal", **values}}
        return scored.withColumn(name, quote_column(name).alias(name, metadata=metadata))

    @property
    def _classes(self) -> tuple[Any, ...]:
        return self.trained.classes or self.trained.targets or (0, 1)  # a sigmoid output has no stored classes

    @property
    def _has_numeric_labels(self) -> bool:
        return type(self._classes[0]) in (int, float) and max(map(abs, self._classes)) <= MAX_EXACT_INTEGER

    def _get_output_columns(self) -> OutputColumns:
        return OutputColumns(
            self.getPredictionCol(),
            self.getProbabilityCol(),
            self.getRawPredictionCol(),
            self._get_thresholds(),
            indexed=not self._has_numeric_labels,
            label="" if self._has_numeric_labels else self.getPredictedLabelCol(),
            index_by_label=self.labels != self._classes and not self.trained.data.spec.label_position,
            top_k=self.getTopK(),
            top_labels="topLabels",
            top_probabilities="topProbabilities",
        )

    def _get_thresholds(self) -> tuple[float, ...]:
        """Validate the per-class decision thresholds and return them in the order of the network's outputs."""
        if not (thresholds := self.getThresholds() if self.isDefined("thresholds") else []):
            return ()
        if self.trained.targets:
            raise ConfigError(
                "thresholds need one class per row, but this is a multi-label model. Clear the thresholds param and "
                "apply your cutoffs to the probability column."
            )
        if len(thresholds) not in (self.numClasses, len(self._classes)):
            raise ConfigError(f"thresholds must have one entry per class ({self.numClasses}); got {len(thresholds)}.")
        if not all(threshold >= 0 for threshold in thresholds):
            raise ConfigError(f"thresholds must not be negative; got {thresholds}.")
        labels = self.labels if len(thresholds) == self.numClasses else self._classes
        by_label = dict(zip(labels, thresholds, strict=True))
        return tuple(by_label[label] for label in self._classes)
