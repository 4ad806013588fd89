"""Execution backends: threads, processes and Spark. Import `backends.spark` explicitly, since it loads PySpark."""

from sparkdl.backends.base import Backend, BroadcastRef, Endpoint, GroupId, LaunchedRank, LaunchHandle, Shards, Slots
from sparkdl.backends.processes import ProcessBackend
from sparkdl.backends.threads import LocalBackend

__all__ = [
    "Backend",
    "BroadcastRef",
    "Endpoint",
    "GroupId",
    "LaunchHandle",
    "LaunchedRank",
    "LocalBackend",
    "ProcessBackend",
    "Shards",
    "Slots",
]
