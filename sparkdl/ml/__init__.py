"""Neural network estimators for Spark ML pipelines, CrossValidator and evaluators."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.ml._forecaster import NeuralNetworkForecaster, NeuralNetworkForecastingModel
    from sparkdl.ml._recommender import NeuralNetworkRecommendationModel, NeuralNetworkRecommender
    from sparkdl.ml.classifier import NeuralNetworkClassificationModel, NeuralNetworkClassifier
    from sparkdl.ml.encoder import PretrainedEncoder
    from sparkdl.ml.regressor import NeuralNetworkRegressionModel, NeuralNetworkRegressor
    from sparkdl.ml.search import NeuralNetworkSearch, NeuralNetworkSearchModel
    from sparkdl.ml.summary import TrainingSummary

export_lazily(__name__)

__all__ = [
    "NeuralNetworkClassificationModel",
    "NeuralNetworkClassifier",
    "NeuralNetworkForecaster",
    "NeuralNetworkForecastingModel",
    "NeuralNetworkRecommendationModel",
    "NeuralNetworkRecommender",
    "NeuralNetworkRegressionModel",
    "NeuralNetworkRegressor",
    "NeuralNetworkSearch",
    "NeuralNetworkSearchModel",
    "PretrainedEncoder",
    "TrainingSummary",
]
