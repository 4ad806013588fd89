"""Execution backends: threads, processes and Spark. Import `backends.spark` explicitly, since it loads PySpark."""

from sparkdl.backends.base import (
    Backend,
    BroadcastRef,
    GroupMembership,
    LaunchedRank,
    LaunchHandle,
    ProcessGroupCredentials,
    Shards,
    TaskSlots,
)
from sparkdl.backends.processes import ProcessBackend
from sparkdl.backends.threads import LocalBackend

__all__ = [
    "Backend",
    "BroadcastRef",
    "GroupMembership",
    "LaunchHandle",
    "LaunchedRank",
    "LocalBackend",
    "ProcessBackend",
    "ProcessGroupCredentials",
    "Shards",
    "TaskSlots",
]
