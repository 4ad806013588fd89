"""Scheduled retraining on a data lake: change detection, data checks, a model registry and batch scoring."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.lake.addition import add_version
    from sparkdl.lake.api import retrain, retrain_range
    from sparkdl.lake.erasure.api import erase
    from sparkdl.lake.erasure.plan import Erasure
    from sparkdl.lake.monitoring.api import monitor
    from sparkdl.lake.monitoring.result import Alert, MonitorResult, Observation
    from sparkdl.lake.registry.status import LogEntry, Promotion, QuarantineEntry, RegistryStatus
    from sparkdl.lake.registry.store import Registry
    from sparkdl.lake.registry.version import Version
    from sparkdl.lake.replays.api import replay
    from sparkdl.lake.replays.result import ReplayResult, ReplayStep
    from sparkdl.lake.run.runner import RetrainResult
    from sparkdl.lake.serving import ServedModel, score_partition

export_lazily(__name__)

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
    "add_version",
    "erase",
    "monitor",
    "replay",
    "retrain",
    "retrain_range",
    "score_partition",
]
