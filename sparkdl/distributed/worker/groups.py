"""Additional process groups for servers, work queues and groups of ranks that act as one worker."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership, LaunchedRank, ProcessGroupCredentials
from sparkdl.comm import MeteredTransport, Transport, TransportOptions, allreduce, broadcast
from sparkdl.comm.collectives import allgatherv, reduce
from sparkdl.comm.descriptors import find_descriptor_error
from sparkdl.comm.rendezvous import AllGather
from sparkdl.comm.transport.subgroup import Subgroup

NewGroup = Callable[[str, Sequence[GroupMembership]], list[Transport]]
"""Join a named process group and return one transport per endpoint. All ranks call this together.

The caller must close the transports, except those from `WorkerContext.new_group`.
"""


def create_group_factory(
    member: LaunchedRank, launch: ProcessGroupCredentials, options: TransportOptions, allgather: AllGather
) -> NewGroup:
    """Return the function with which this rank joins additional process groups."""

    def new_group(name: str, endpoints: Sequence[GroupMembership]) -> list[Transport]:
        group, joint = launch._replace(job_id=f"{launch.job_id}/{name}"), _ThreadAllgather(allgather, len(endpoints))
        with ThreadPoolExecutor(len(endpoints), thread_name_prefix="sparkdl-connect") as pool:
            futures = [pool.submit(member.connect, group, options, joint, endpoint) for endpoint in endpoints]
            wait(futures)
        failed = [e for future in futures if (e := future.exception()) is not None]
        if failed:
            for future in futures:
                if future.exception() is None:
                    future.result().close()
            raise min(failed, key=lambda e: (not find_descriptor_error(e), isinstance(e, threading.BrokenBarrierError)))
        return [future.result() for future in futures]

    return new_group


class _ThreadAllgather:
    """An allgather among `count` threads per process, built on one allgather among the processes."""

    def __init__(self, allgather: AllGather, count: int) -> None:
        self._allgather = allgather
        self._contributions: list[str] = []
        self._result: list[str] = []
        self._lock = threading.Lock()
        self._barrier = threading.Barrier(count, action=self._allgather_contributions)

    def __call__(self, text: str) -> list[str]:
        with self._lock:
            self._contributions.append(text)
        self._barrier.wait()
        return self._result  # the next exchange waits for this thread too

    def _allgather_contributions(self) -> None:
        contributions, self._contributions = self._contributions, []
        self._result = [text for texts in self._allgather(json.dumps(contributions)) for text in json.loads(texts)]


class WorkerGroup:
    """Consecutive ranks that sum their gradients and act as one worker.

    Only the first rank (the leader) talks to parameter servers and to the minibatch work queue.

    Groups have `members` ranks, except that the last may be smaller. The first `dedicated` ranks are servers and belong
    to no group. All ranks construct this object together.

    Attributes:
        trains: Whether this rank belongs to a group.
        leader: First rank of this rank's group.
        leads: Whether this rank is a leader.
        leaders: Leaders of all groups.
        count: Number of groups.
        clients: Ranks that talk to servers and queues: the leaders, followed by the dedicated ranks.
    """

    def __init__(self, comm: Transport, new_group: NewGroup, members: int = 1, dedicated: int = 0) -> None:
        rank, size = comm.rank, comm.size
        self.dedicated, self.trains = dedicated, rank >= dedicated
        self.leaders = tuple(range(dedicated, size, members))
        self.count = len(self.leaders)
        self.leader = self.leaders[(rank - dedicated) // members] if self.trains else rank
        self.leads = self.trains and rank == self.leader
        self.clients = (*self.leaders, *range(dedicated))
        self._comm: MeteredTransport | None = None
        if members > 1:
            ranks = range(self.leader, min(self.leader + members, size) if self.trains else rank + 1)
            (joined,) = new_group("workers", [GroupMembership(rank, size, tuple(r for r in ranks if r != rank))])
            self._comm = MeteredTransport(Subgroup(joined, ranks))

    @property
    def is_parameter_server_client(self) -> bool:
        """Whether this rank connects to parameter servers and the work queue, as leaders and server-only ranks do."""
        return self.leads or not self.trains

    @property
    def sent_bytes(self) -> int:
        """The number of bytes that this rank has sent within its group."""
        return 0 if self._comm is None else self._comm.sent_bytes

    def sum_over_members(self, vec: Array, everywhere: bool) -> None:
        """Sum vec (n,) over the group in place: allreduce if `everywhere`, otherwise reduce to the leader.

        After a reduce, the other members' vectors are undefined.
        """
        if self._comm is not None and everywhere:
            allreduce(self._comm, vec, algorithm="shared")  # or by messages, where its ranks share no memory
        elif self._comm is not None:
            reduce(self._comm, vec)

    def allgather_vectors(self, vec: Array) -> list[Array]:
        """Allgather the members' vectors, which may differ in length."""
        return [vec] if self._comm is None else allgatherv(self._comm, vec)

    def broadcast(self, *arrays: Array) -> None:
        """Copy the leader's arrays to the whole group, in place."""
        if self._comm is not None:
            for a in arrays:
                broadcast(self._comm, a)

    def close(self, error: BaseException | None = None) -> None:
        """Leave the group, notifying the other members if `error` is given."""
        comm, self._comm = self._comm, None
        if comm is not None and error is None:
            comm.close()
        elif comm is not None:
            comm.abort(f"{type(error).__name__}: {error}")
