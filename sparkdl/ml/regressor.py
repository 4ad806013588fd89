"""The estimator that predicts values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyspark import keyword_only
from pyspark.ml.regression import RegressionModel, Regressor
from pyspark.sql import DataFrame
from typing_extensions import Self

from sparkdl.api.inference.scoring import Outputs, transform
from sparkdl.ml.params import with_setters
from sparkdl.ml.stages import NetworkEstimator, NetworkModel
from sparkdl.nn import MSE

__all__ = ["NeuralNetworkRegressionModel", "NeuralNetworkRegressor"]


@with_setters
class NeuralNetworkRegressor(NetworkEstimator, Regressor["NeuralNetworkRegressionModel"]):
    """Trains a neural network that predicts a number, or a vector of numbers.

    All arguments are params and may be left out; `explainParams()` describes them. The loss is the mean squared error
    where none is set.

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

    def begun(self) -> tuple[NeuralNetworkRegressionModel, MSE]:
        """As `NetworkEstimator.begun`."""
        return NeuralNetworkRegressionModel(), MSE()


class NeuralNetworkRegressionModel(NetworkModel, RegressionModel[Any]):
    """What `NeuralNetworkRegressor.fit` returns."""

    __module__ = "sparkdl.ml"

    def _transform(self, dataset: DataFrame) -> DataFrame:
        return transform(dataset, self._scorer(Outputs(self.getPredictionCol())))
