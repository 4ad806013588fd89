"""The training loop, callbacks, metrics and checkpoints. This package does not depend on Spark."""

from sparkdl.storage.files import Files, LocalFiles
from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping, HistoryFile, StopAtValue, TimeBudget
from sparkdl.train.callbacks.progress import Progress
from sparkdl.train.checkpoint.warm_start import load_weights
from sparkdl.train.checkpoint.writer import Checkpoints
from sparkdl.train.config import FitSpec, Training
from sparkdl.train.history import History
from sparkdl.train.interrupt import INTERRUPTED, OnInterrupt, propagate_signal
from sparkdl.train.loop import Loop
from sparkdl.train.metrics import METRICS, Metric, MetricSet, default_metrics
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.sparse.working_set import WorkingSet
from sparkdl.train.state import TrainState
from sparkdl.train.step.gradient import ShardWorker, get_cached_shard_worker
from sparkdl.train.step.partial_result import PartialResult
from sparkdl.train.step.vector import StepVector
from sparkdl.train.steps import Step, Steps
from sparkdl.train.update import StepSums, apply_update

__all__ = [
    "INTERRUPTED",
    "METRICS",
    "BestModel",
    "Callback",
    "Checkpoints",
    "EarlyStopping",
    "Files",
    "FitSpec",
    "History",
    "HistoryFile",
    "LocalFiles",
    "Loop",
    "Metric",
    "MetricSet",
    "OnInterrupt",
    "PartialResult",
    "Profile",
    "Progress",
    "ShardWorker",
    "Step",
    "StepSums",
    "StepVector",
    "Steps",
    "StopAtValue",
    "TimeBudget",
    "TrainState",
    "Training",
    "WorkingSet",
    "apply_update",
    "default_metrics",
    "get_cached_shard_worker",
    "load_weights",
    "propagate_signal",
]
