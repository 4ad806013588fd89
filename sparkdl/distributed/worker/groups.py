"""Process groups beside that of all ranks: for servers and queues, and for workers that act as one."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

from sparkdl._typing import Array
from sparkdl.backends.base import Endpoint, GroupId, Member
from sparkdl.comm import AllGather, Metered, Transport, TransportOptions, allgatherv, allreduce, broadcast, reduce
from sparkdl.comm.transport.subgroup import Subgroup

__all__ = ["NewGroup", "WorkerGroup", "group_maker"]

NewGroup = Callable[[str, Sequence[Endpoint]], list[Transport]]
"""Joins the process group of a name with one transport for each endpoint, at least one.

All ranks call it together. The caller closes the transports; `WorkerContext.new_group` does so in the end.
"""


def group_maker(member: Member, launch: GroupId, options: TransportOptions, allgather: AllGather) -> NewGroup:
    """Returns what makes further process groups on this rank. Errors: CommError."""

    def new_group(name: str, endpoints: Sequence[Endpoint]) -> list[Transport]:
        group, joint = launch._replace(job_id=f"{launch.job_id}/{name}"), _ThreadAllgather(allgather, len(endpoints))
        with ThreadPoolExecutor(len(endpoints), thread_name_prefix="sparkdl-connect") as pool:
            found = [pool.submit(member.connect, group, options, joint, endpoint) for endpoint in endpoints]
            wait(found)
        failed = [e for future in found if (e := future.exception()) is not None]
        if failed:
            for future in found:
                if future.exception() is None:
                    future.result().close()
            raise next((e for e in failed if not isinstance(e, threading.BrokenBarrierError)), failed[0])
        return [future.result() for future in found]

    return new_group


class _ThreadAllgather:
    """An allgather for `count` threads of each process, by one allgather of the processes."""

    def __init__(self, allgather: AllGather, count: int) -> None:
        self._allgather = allgather
        self._given: list[str] = []
        self._found: list[str] = []
        self._lock = threading.Lock()
        self._barrier = threading.Barrier(count, action=self._exchange)

    def __call__(self, text: str) -> list[str]:
        with self._lock:
            self._given.append(text)
        self._barrier.wait()
        return self._found  # the next exchange waits for this thread too

    def _exchange(self) -> None:
        given, self._given = self._given, []
        self._found = [text for texts in self._allgather(json.dumps(given)) for text in json.loads(texts)]


class WorkerGroup:
    """Consecutive ranks that act as one worker: they train in step, and only their leader talks to servers and queues.

    A group has `members` ranks; the last one may be smaller. The first `dedicated` ranks only serve and belong to no
    group. All ranks create theirs together.

    trains: whether this rank belongs to a group. leader: the first rank of its group. leads: whether that is this rank.
    leaders: those of all `count` groups. clients: the ranks that talk to servers and queues: the leaders, then the
    dedicated ranks.
    """

    def __init__(self, comm: Transport, new_group: NewGroup, members: int = 1, dedicated: int = 0) -> None:
        rank, size = comm.rank, comm.size
        self.dedicated, self.trains = dedicated, rank >= dedicated
        self.leaders = tuple(range(dedicated, size, members))
        self.count = len(self.leaders)
        self.leader = self.leaders[(rank - dedicated) // members] if self.trains else rank
        self.leads = self.trains and rank == self.leader
        self.clients = (*self.leaders, *range(dedicated))
        self._comm: Metered | None = None
        if members > 1:
            ranks = range(self.leader, min(self.leader + members, size) if self.trains else rank + 1)
            (joined,) = new_group("workers", [Endpoint(rank, size, tuple(r for r in ranks if r != rank))])
            self._comm = Metered(Subgroup(joined, ranks))

    @property
    def is_client(self) -> bool:
        """Whether this rank is one of `clients`."""
        return self.leads or not self.trains

    @property
    def sent_bytes(self) -> int:
        """What this rank has sent within its group."""
        return 0 if self._comm is None else self._comm.sent_bytes

    def add(self, vec: Array, everywhere: bool) -> None:
        """Sum vec (n,) over the group, in place: on all members, or on the leader alone, which uses up the others'."""
        if self._comm is not None and everywhere:
            allreduce(self._comm, vec, algorithm="shared")  # or by messages, where its ranks share no memory
        elif self._comm is not None:
            reduce(self._comm, vec)

    def gather(self, vec: Array) -> list[Array]:
        """Returns the vectors of all members, which may differ in length, on all of them."""
        return [vec] if self._comm is None else allgatherv(self._comm, vec)

    def broadcast(self, *arrays: Array) -> None:
        """Copy the leader's arrays to the whole group, in place."""
        if self._comm is not None:
            for a in arrays:
                broadcast(self._comm, a)

    def close(self, error: BaseException | None = None) -> None:
        """Leave the group; after an error, with a message to the other members."""
        comm, self._comm = self._comm, None
        if comm is not None and error is None:
            comm.close()
        elif comm is not None:
            comm.abort(f"{type(error).__name__}: {error}")
