"""The training loop, callbacks, metrics and checkpoints. This package does not depend on Spark."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.storage.files import Files, LocalFiles
    from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping, HistoryFile, StopAtValue, TimeBudget
    from sparkdl.train.callbacks.progress import Progress
    from sparkdl.train.checkpoint.warm_start import load_weights
    from sparkdl.train.checkpoint.writer import CheckpointManager
    from sparkdl.train.config import FitSpec, Training
    from sparkdl.train.history import History
    from sparkdl.train.interrupt import INTERRUPTED, OnInterrupt, propagate_signal
    from sparkdl.train.loop import TrainingLoop
    from sparkdl.train.metrics import Metric
    from sparkdl.train.metrics.metric_set import METRICS, MetricSet, default_metrics
    from sparkdl.train.profiling.profile import Profile
    from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
    from sparkdl.train.state import TrainState
    from sparkdl.train.step.gradient import ShardWorker, get_cached_shard_worker
    from sparkdl.train.step.partial_result import PartialResult
    from sparkdl.train.step.vector import StepVector
    from sparkdl.train.steps import StepResult, StepRunner
    from sparkdl.train.update import StepStats, apply_update

export_lazily(__name__)

__all__ = [
    "INTERRUPTED",
    "METRICS",
    "BestModel",
    "Callback",
    "CheckpointManager",
    "EarlyStopping",
    "EmbeddingWorkingSet",
    "Files",
    "FitSpec",
    "History",
    "HistoryFile",
    "LocalFiles",
    "Metric",
    "MetricSet",
    "OnInterrupt",
    "PartialResult",
    "Profile",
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
    "default_metrics",
    "get_cached_shard_worker",
    "load_weights",
    "propagate_signal",
]
