"""Scheduled retraining on a data lake: change detection, data checks, a model registry and batch scoring."""

from typing import TYPE_CHECKING

from sparkdl.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from sparkdl.lake.api import retrain, retrain_range
    from sparkdl.lake.erasure.api import erase
    from sparkdl.lake.erasure.plan import Erasure
    from sparkdl.lake.monitoring.api import monitor
    from sparkdl.lake.monitoring.result import Alert, MonitorResult, Observation
    from sparkdl.lake.registry.status import LogEntry, QuarantineEntry, RegistryStatus
    from sparkdl.lake.registry.store import Promotion, Registry, Version
    from sparkdl.lake.replays.api import replay
    from sparkdl.lake.replays.result import ReplayResult, ReplayStep
    from sparkdl.lake.run.runner import RetrainResult
    from sparkdl.lake.serving import ServedModel, score_partition

__all__ = [
    "Alert",
    "Erasure",
    "LogEntry",
    "MonitorResult",
    "Observation",
    "Promotion",
    "QuarantineEntry",
    "Registry",
    "RegistryStatus",
    "ReplayResult",
    "ReplayStep",
    "RetrainResult",
    "ServedModel",
    "Version",
    "erase",
    "monitor",
    "replay",
    "retrain",
    "retrain_range",
    "score_partition",
]

# Imports are lazy because executors need only the readers and data checks.
__getattr__ = make_lazy_getattr(
    __name__,
    {
        "RetrainResult": "sparkdl.lake.run.runner",
        "Promotion": "sparkdl.lake.registry.store",
        "Registry": "sparkdl.lake.registry.store",
        "LogEntry": "sparkdl.lake.registry.status",
        "QuarantineEntry": "sparkdl.lake.registry.status",
        "RegistryStatus": "sparkdl.lake.registry.status",
        "Erasure": "sparkdl.lake.erasure.plan",
        "erase": "sparkdl.lake.erasure.api",
        "ServedModel": "sparkdl.lake.serving",
        "Version": "sparkdl.lake.registry.store",
        "ReplayResult": "sparkdl.lake.replays.result",
        "ReplayStep": "sparkdl.lake.replays.result",
        "Alert": "sparkdl.lake.monitoring.result",
        "MonitorResult": "sparkdl.lake.monitoring.result",
        "Observation": "sparkdl.lake.monitoring.result",
        "monitor": "sparkdl.lake.monitoring.api",
        "replay": "sparkdl.lake.replays.api",
        "retrain": "sparkdl.lake.api",
        "retrain_range": "sparkdl.lake.api",
        "score_partition": "sparkdl.lake.serving",
    },
)
