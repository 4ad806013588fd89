"""Execution backends: threads, processes and Spark. Import `backends.spark` explicitly, since it loads PySpark."""

from sparkdl.backends.base import Backend, Endpoint, GroupId, Member, Peers, Remote, Shards, Slots
from sparkdl.backends.processes import ProcessBackend
from sparkdl.backends.threads import LocalBackend

__all__ = [
    "Backend",
    "Endpoint",
    "GroupId",
    "LocalBackend",
    "Member",
    "Peers",
    "ProcessBackend",
    "Remote",
    "Shards",
    "Slots",
]
