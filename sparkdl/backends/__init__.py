"""Where code runs. `backends.spark` is imported by name, so that threads need no JVM."""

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
