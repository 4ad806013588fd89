"""Simulates messages that are all ready at once and may be received in any order."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import NamedTuple

from sparkdl._typing import Array
from sparkdl.simulate.cluster import Cluster

__all__ = ["SimulatedMessage", "deliver"]


class SimulatedMessage(NamedTuple):
    """`nbytes` from one rank to another."""

    sender: int
    receiver: int
    nbytes: float


def deliver(messages: Sequence[Sequence[SimulatedMessage]], cluster: Cluster, starts: Array) -> list[float]:
    """Returns when each rank has sent and received everything, if they begin at `starts` (P,); row r is sent by rank r.

    The rules are those of `ports`. A message that waits for its receiver does not delay others. Of those that wait for
    the same port, the first of the ranks' rows are sent first. Receivers reduce messages in the order of arrival.
    """
    return _Delivery(messages, cluster, starts).run()


class _Delivery:
    """Ports by number: those of ranks to send and to receive, then those of hosts.

    A message whose port is busy joins that port's queue. Only one message of each queue is among the events, at the
    time when the port is free: so a port with thousands of messages in its queue wakes one of them at a time.
    """

    def __init__(self, messages: Sequence[Sequence[SimulatedMessage]], cluster: Cluster, starts: Array) -> None:
        self.cluster, self.hosts = cluster, cluster.hosts
        self.size, count = cluster.workers, self.hosts[-1] + 1
        self.free: list[float] = [*starts.tolist(), *starts.tolist(), *[0.0] * (2 * count)]
        self.host_out, self.host_in = 2 * self.size, 2 * self.size + count
        self.messages = [(position, message) for row in messages for position, message in enumerate(row)]
        self.queues: dict[int, list[tuple[int, int]]] = {}
        # When it can begin, its position in its row, its number, and the port whose queue it represents, or -1.
        self.events: list[tuple[float, int, int, int]] = []

    def run(self) -> list[float]:
        for number, (position, message) in enumerate(self.messages):
            ready = max(self.free[port] for port in self._ports(message))
            self.events.append((ready, position, number, -1))
        heapq.heapify(self.events)
        while self.events:
            when, position, number, port = heapq.heappop(self.events)
            message = self.messages[number][1]
            ports = self._ports(message)
            busy = max(ports, key=self.free.__getitem__)
            if self.free[busy] <= when:
                self._carry(message, ports, when)
            elif busy == port:
                heapq.heappush(self.events, (self.free[port], position, number, port))
                continue
            else:
                self._wait(busy, position, number)
            if port >= 0:
                self._next(port, when)
        return [max(out, into) for out, into in zip(self.free[: self.size], self.free[self.size :], strict=False)]

    def _ports(self, message: SimulatedMessage) -> tuple[int, ...]:
        a, b, _ = message
        here, there = self.hosts[a], self.hosts[b]
        if here == there or self.cluster.per_host == 1:
            return a, self.size + b
        return a, self.size + b, self.host_out + here, self.host_in + there

    def _carry(self, message: SimulatedMessage, ports: tuple[int, ...], start: float) -> None:
        a, b, nbytes = message
        alpha, beta, gamma = self.cluster.between(a, b)
        end = start + alpha + nbytes * beta
        for port in ports:
            self.free[port] = end
        self.free[self.size + b] = end + nbytes * gamma

    def _wait(self, port: int, position: int, number: int) -> None:
        queue = self.queues.get(port)
        if queue is None:
            self.queues[port] = []
            heapq.heappush(self.events, (self.free[port], position, number, port))
        else:
            heapq.heappush(queue, (position, number))

    def _next(self, port: int, now: float) -> None:
        """Put the next message of the port's queue among the events."""
        if queue := self.queues[port]:
            position, number = heapq.heappop(queue)
            heapq.heappush(self.events, (max(now, self.free[port]), position, number, port))
        else:
            del self.queues[port]
