"""Message-by-message simulation of collectives. Each rank and host has one send port and one receive port.

A message occupies the sender's and the receiver's port for the latency plus its transfer time. The receiver stays busy
while it reduces the data. The ranks of a host share its ports to other hosts. A port goes to the message that can start
first, and a message never holds one port while waiting for another.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from sparkdl._base.typing import Array
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.simulate.cluster import Cluster


class SendReceiveAvailability:
    """Tracks when each simulated rank and host is next free to send and to receive a message."""

    def __init__(self, cluster: Cluster, starts: Array) -> None:
        self.cluster, self.hosts = cluster, cluster.host_index_by_rank
        self.out: list[float] = starts.tolist()
        self.into: list[float] = starts.tolist()
        self.host_out, self.host_in = [0.0] * (self.hosts[-1] + 1), [0.0] * (self.hosts[-1] + 1)
        self.shared = cluster.per_host > 1

    def get_earliest_send_time(self, a: int, b: int) -> float:
        """Return the earliest time at which a message from rank a to rank b can start."""
        start = max(self.out[a], self.into[b])
        if self.shared and self.hosts[a] != self.hosts[b]:
            start = max(start, self.host_out[self.hosts[a]], self.host_in[self.hosts[b]])
        return start

    def reserve_for_message(self, a: int, b: int, start: float, nbytes: float, reduced: bool) -> None:
        """Mark the sender `a` and the receiver `b` as busy for the duration of a message that begins at `start`.

        If `reduced` is true, the receiver stays busy while it adds the message to its own values.
        """
        alpha, beta, gamma = self.cluster.get_link_cost(a, b)
        end = start + alpha + nbytes * beta
        self.out[a] = end
        self.into[b] = end + nbytes * gamma if reduced else end
        if self.shared and self.hosts[a] != self.hosts[b]:
            self.host_out[self.hosts[a]] = self.host_in[self.hosts[b]] = end


def simulate_collective_finish_times(
    plans: Sequence[tuple[ScheduleStep, ...]], itemsize: float, cluster: Cluster, starts: Array
) -> list[float]:
    """Simulate each rank's sends and receives in a collective, and return the time at which each rank finishes.

    `plans` holds each rank's steps, and `starts` the time at which each rank begins.
    """
    return _CollectiveTimingSimulator(plans, itemsize, cluster, starts).run()


class _CollectiveTimingSimulator:
    """A discrete-event simulation of one collective, which always sends the message that can start earliest."""

    def __init__(
        self, plans: Sequence[tuple[ScheduleStep, ...]], itemsize: float, cluster: Cluster, starts: Array
    ) -> None:
        self.plans, self.itemsize = plans, itemsize
        self.ports = SendReceiveAvailability(cluster, starts)
        size = len(plans)
        self.at, self.sent, self.received = [0] * size, [0] * size, [0] * size
        self.offered = [False] * size  # whether the next message that a rank is to send is in the heap
        self.heap: list[tuple[float, int]] = []

    def run(self) -> list[float]:
        for rank in range(len(self.plans)):
            self._enqueue_send_if_ready(rank)
        while self.heap:
            when, sender = heapq.heappop(self.heap)
            send = self._next_send(sender)
            assert send is not None
            if (start := self.ports.get_earliest_send_time(sender, send.peer)) > when:
                heapq.heappush(self.heap, (start, sender))
                continue
            recv = self._next_recv(send.peer)
            assert recv is not None
            nbytes = (send.stop - send.start) * self.itemsize
            self.ports.reserve_for_message(sender, send.peer, start, nbytes, recv.how != "copy")
            self.offered[sender] = False
            self.sent[sender] += 1
            self.received[send.peer] += 1
            for rank in (sender, send.peer):
                self._advance_rank(rank)
            for rank in (sender, send.peer):
                self._enqueue_send_if_ready(rank)
                if (expected := self._next_recv(rank)) is not None:
                    self._enqueue_send_if_ready(expected.peer)
        assert all(at == len(plan) for at, plan in zip(self.at, self.plans, strict=True)), "the schedule blocks"
        return [max(out, into) for out, into in zip(self.ports.out, self.ports.into, strict=True)]

    def _next_send(self, rank: int) -> Send | None:
        if self.at[rank] == len(self.plans[rank]):
            return None
        sends = self.plans[rank][self.at[rank]].sends
        return sends[self.sent[rank]] if self.sent[rank] < len(sends) else None

    def _next_recv(self, rank: int) -> Recv | None:
        if self.at[rank] == len(self.plans[rank]):
            return None
        recvs = self.plans[rank][self.at[rank]].recvs
        return recvs[self.received[rank]] if self.received[rank] < len(recvs) else None

    def _enqueue_send_if_ready(self, sender: int) -> None:
        """Schedule the sender's next simulated message if the receiver is waiting for that message."""
        if self.offered[sender] or (send := self._next_send(sender)) is None:
            return
        recv = self._next_recv(send.peer)
        if recv is not None and recv.peer == sender:
            self.offered[sender] = True
            heapq.heappush(self.heap, (self.ports.get_earliest_send_time(sender, send.peer), sender))

    def _advance_rank(self, rank: int) -> None:
        """Move a simulated rank to the collective's next round once its current sends and receives are done."""
        step = self.plans[rank][self.at[rank]]
        if self.sent[rank] == len(step.sends) and self.received[rank] == len(step.recvs):
            self.at[rank] += 1
            self.sent[rank] = self.received[rank] = 0
            self.ports.out[rank] = self.ports.into[rank] = max(self.ports.out[rank], self.ports.into[rank])
