"""A `TrainedModel` as a stage of a pipeline."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyspark.ml import Transformer

from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.model import TrainedModel
from sparkdl.ml.classifier import NeuralNetworkClassifier
from sparkdl.ml.regressor import NeuralNetworkRegressor
from sparkdl.ml.stages import NetworkModel


def wrap_as_stage(model: TrainedModel, params: Mapping[str, Any]) -> NetworkModel:
    """Wrap a trained model as a Spark ML model stage with `params`. This implements `TrainedModel.to_stage`."""
    scorer = Scorer(model.model, model.params, model.data)
    kind = NeuralNetworkClassifier if scorer.predicts_probabilities else NeuralNetworkRegressor
    spec = model.data.spec
    columns: dict[str, Any] = {"featuresCol": list(spec.features), "labelCol": spec.label or "label"}
    return kind(**{**columns, **params}).wrap_model(model, {})


def accept_models_as_stages() -> None:
    """Register `TrainedModel` as a Transformer, so that a Pipeline accepts it. Saving the pipeline needs `to_stage`."""
    Transformer.register(TrainedModel)
