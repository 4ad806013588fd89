"""The training loop, callbacks, metrics and checkpoints. This package does not depend on Spark."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping, HistoryFile, StopAtValue, TimeBudget
    from sparkdl.train.callbacks.progress import Progress
    from sparkdl.train.config import FitSpec, Training
    from sparkdl.train.history import History
    from sparkdl.train.loop import TrainingLoop
    from sparkdl.train.metrics import Metric
    from sparkdl.train.metrics.metric_set import MetricSet
    from sparkdl.train.state import TrainState
    from sparkdl.train.step.gradient import ShardWorker
    from sparkdl.train.step.partial_result import PartialResult
    from sparkdl.train.step.vector import StepVector
    from sparkdl.train.steps import StepResult, StepRunner
    from sparkdl.train.update import StepStats, apply_update

export_lazily(__name__)

__all__ = [
    "BestModel",
    "Callback",
    "EarlyStopping",
    "FitSpec",
    "History",
    "HistoryFile",
    "Metric",
    "MetricSet",
    "PartialResult",
    "Progress",
    "ShardWorker",
    "StepResult",
    "StepRunner",
    "StepStats",
    "StepVector",
    "StopAtValue",
    "TimeBudget",
    "TrainState",
    "Training",
    "TrainingLoop",
    "apply_update",
]
