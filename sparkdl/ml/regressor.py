"""The Spark ML regressor and its fitted model."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from pyspark import keyword_only
from pyspark.ml.regression import RegressionModel, Regressor

from sparkdl._base.devices import Device
from sparkdl._base.hints import explain_unsupported_keywords
from sparkdl.api.model import TrainedModel
from sparkdl.fitting.arguments.torch.optimizers import TorchOptimizer, TorchScheduler
from sparkdl.ml.params import PARAM_HINTS, NameOrDict, NetworkLike, add_param_setters
from sparkdl.ml.stages import NetworkEstimator, NetworkModel
from sparkdl.nn import Loss
from sparkdl.optim import Optimizer, Schedule
from sparkdl.strategies import Strategy
from sparkdl.tasks import OutputColumns
from sparkdl.tasks.registry import REGRESSION
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Effort, Training


@add_param_setters
class NeuralNetworkRegressor(NetworkEstimator, Regressor["NeuralNetworkRegressionModel"]):
    """Spark ML estimator that trains a neural network to predict a number or a vector.

    It takes the params of `NeuralNetworkClassifier` that are not specific to classification, and raises the same
    errors. The params below differ in meaning.

    Args:
        labelCol: Column of numeric, array or vector targets, or a list of numeric columns.
        predictionCol: Output column for the predicted value or vector.
        loss: Loss object, name or dict. Defaults to mean squared error.

    Example:
        >>> NeuralNetworkRegressor(featuresCol=["rooms", "city"], labelCol="price", loss="huber").getLabelCol()
        'price'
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
    ) -> None:
        super().__init__()
        self.setParams(**self._input_kwargs)

    def create_model_and_default_loss(self) -> tuple[NeuralNetworkRegressionModel, Loss]:
        """Return an empty regression model and the default loss, mean squared error."""
        return NeuralNetworkRegressionModel(), REGRESSION.default_loss


class NeuralNetworkRegressionModel(NetworkModel, RegressionModel[Any]):
    """Model fitted by `NeuralNetworkRegressor`."""

    __module__ = "sparkdl.ml"

    def _get_output_columns(self) -> OutputColumns:
        return OutputColumns(self.getPredictionCol())
