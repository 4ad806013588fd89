"""Classification and regression metrics, accumulated as sums that can be added across workers."""

from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.classification import (
    AUC,
    F1,
    Accuracy,
    AverageKind,
    ConfusionMatrix,
    LogLoss,
    Precision,
    Recall,
    TopKAccuracy,
)
from sparkdl.train.metrics.metric_set import METRICS, MetricSet, decode_metric, default_metrics, encode_metric
from sparkdl.train.metrics.regression import R2, MeanAbsoluteError, MeanSquaredError

__all__ = [
    "AUC",
    "F1",
    "METRICS",
    "R2",
    "Accuracy",
    "AverageKind",
    "ConfusionMatrix",
    "LogLoss",
    "MeanAbsoluteError",
    "MeanSquaredError",
    "Metric",
    "MetricSet",
    "Precision",
    "Recall",
    "TopKAccuracy",
    "decode_metric",
    "default_metrics",
    "encode_metric",
]
