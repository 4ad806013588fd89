"""Classification and regression metrics, accumulated as sums that can be added across workers."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.train.metrics._matching import MatchAccuracy
    from sparkdl.train.metrics._perplexity import Perplexity
    from sparkdl.train.metrics.base import Metric
    from sparkdl.train.metrics.classification import (
        AUC,
        F1,
        Accuracy,
        ConfusionMatrix,
        LogLoss,
        MeanIoU,
        Precision,
        Recall,
        RecallAtK,
        TopKAccuracy,
    )
    from sparkdl.train.metrics.entities import EntityF1
    from sparkdl.train.metrics.regression import (
        R2,
        Coverage,
        Deviance,
        MeanAbsoluteError,
        MeanSquaredError,
        Pinball,
        RootMeanSquaredError,
    )

export_lazily(__name__)

__all__ = [
    "AUC",
    "F1",
    "R2",
    "Accuracy",
    "ConfusionMatrix",
    "Coverage",
    "Deviance",
    "EntityF1",
    "LogLoss",
    "MatchAccuracy",
    "MeanAbsoluteError",
    "MeanIoU",
    "MeanSquaredError",
    "Metric",
    "Perplexity",
    "Pinball",
    "Precision",
    "Recall",
    "RecallAtK",
    "RootMeanSquaredError",
    "TopKAccuracy",
]
