"""Ranks on Spark: the tasks of one barrier stage, which all run at the same time."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property

from pyspark import BarrierTaskContext

from sparkdl.backends.base import Endpoint, GroupId, Member
from sparkdl.backends.rendezvous import connect_member
from sparkdl.backends.spark.errors import own_error
from sparkdl.comm import AllGather, Transport, TransportOptions
from sparkdl.data import Handle

__all__ = ["PeerJob", "run_member"]


class PeerJob(ABC):
    """A barrier job in a thread of its own, so that the driver's main thread stays free; one of `Peers`.

    The tasks run over the persisted handles, whose blocks place each task where its shard is. If a block is lost, its
    lineage rewrites the shard within the stage; after a failure `Backend.heal` has done that before.
    """

    def __init__(self, thread: type[threading.Thread] = threading.Thread) -> None:
        self._error: Exception | None = None
        self._thread = thread(target=self._run, name="sparkdl-peers")
        self._thread.daemon = True

    @abstractmethod
    def run_job(self) -> None:
        """Runs the job to its end."""

    @abstractmethod
    def cancel(self) -> None:
        """As `Peers.cancel`."""

    def start(self) -> None:
        """Starts the job, and returns at once."""
        self._thread.start()

    def running(self) -> bool:
        return False

    def done(self) -> bool:
        """As `Peers.done`."""
        return not self._thread.is_alive()

    def wait(self) -> None:
        """As `Peers.wait`."""
        self._thread.join()
        if self._error is not None:
            raise own_error(self._error) from self._error

    def _run(self) -> None:
        try:
            self.run_job()
        except Exception as e:
            self._error = e


def run_member(fn: Callable[[Member], None], driver_host: str, handles: Iterable[Handle]) -> None:
    """Runs fn as the rank of this task, whose shard is that of the only handle."""
    context = BarrierTaskContext.get()
    assert isinstance(context, BarrierTaskContext)
    fn(_SparkMember(context, handles, driver_host))


@dataclass(frozen=True)
class _SparkMember:
    context: BarrierTaskContext
    handles: Iterable[Handle]
    driver_host: str

    @property
    def rank(self) -> int:
        return self.context.partitionId()

    @property
    def size(self) -> int:
        return len(self.context.getTaskInfos())

    @cached_property
    def handle(self) -> Handle:
        (handle,) = self.handles  # read to its end: a task that leaves input unread costs its worker
        assert handle.part == self.rank, (handle.part, self.rank)
        return handle

    def connect(
        self, group: GroupId, options: TransportOptions, allgather: AllGather, endpoint: Endpoint | None = None
    ) -> Transport:
        """Spark's own allGather would do as well, but takes a second each time."""
        return connect_member(self, group, options, allgather, endpoint, self.driver_host)
