"""Execution backends: threads, processes and Spark. Import `backends.spark` explicitly, since it loads PySpark."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.backends.base import Backend, BroadcastRef, LaunchedRank, LaunchHandle, Shards, TaskSlots
    from sparkdl.backends.processes import ProcessBackend
    from sparkdl.backends.threads import LocalBackend

export_lazily(__name__)

__all__ = [
    "Backend",
    "BroadcastRef",
    "LaunchHandle",
    "LaunchedRank",
    "LocalBackend",
    "ProcessBackend",
    "Shards",
    "TaskSlots",
]
