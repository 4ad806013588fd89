"""Simulation of messages that are all ready at once and can be received in any order."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import NamedTuple

from sparkdl._base.typing import Array
from sparkdl.simulate.cluster import Cluster


class SimulatedMessage(NamedTuple):
    """A simulated message of `nbytes` from one rank to another."""

    sender: int
    receiver: int
    nbytes: float


def simulate_message_delivery(
    messages: Sequence[Sequence[SimulatedMessage]], cluster: Cluster, starts: Array
) -> list[float]:
    """Simulate point-to-point messages between ranks, and return the time at which each rank finishes.

    Each rank and host can send one message and receive one message at a time. A blocked message does not delay its
    sender's other messages. When messages compete, the one that is earlier in its sender's list goes first. Receivers
    reduce messages in order of arrival.
    """
    return _NetworkMessageSimulator(messages, cluster, starts).run()


class _NetworkMessageSimulator:
    """A discrete-event simulation of network messages that may be delivered in any order.

    Each rank and host has a send port and a receive port, and a port carries one message at a time. Ports are numbered
    in the order rank send, rank receive, host send, host receive. Messages queue at a busy port. Only the first message
    of each queue is in the event heap, so long queues stay cheap.
    """

    def __init__(self, messages: Sequence[Sequence[SimulatedMessage]], cluster: Cluster, starts: Array) -> None:
        self.cluster, self.hosts = cluster, cluster.host_index_by_rank
        self.size, count = cluster.workers, self.hosts[-1] + 1
        self.free: list[float] = [*starts.tolist(), *starts.tolist(), *[0.0] * (2 * count)]
        self.host_out, self.host_in = 2 * self.size, 2 * self.size + count
        self.messages = [(position, message) for row in messages for position, message in enumerate(row)]
        self.queues: dict[int, list[tuple[int, int]]] = {}
        # (earliest start, position in the sender's list, message index, port whose queue it heads or -1)
        self.events: list[tuple[float, int, int, int]] = []

    def run(self) -> list[float]:
        for message_index, (send_position, message) in enumerate(self.messages):
            ready = max(self.free[port] for port in self._list_message_ports(message))
            self.events.append((ready, send_position, message_index, -1))
        heapq.heapify(self.events)
        while self.events:
            when, send_position, message_index, port = heapq.heappop(self.events)
            message = self.messages[message_index][1]
            ports = self._list_message_ports(message)
            busy = max(ports, key=self.free.__getitem__)
            if self.free[busy] <= when:
                self._transmit_message(message, ports, when)
            elif busy == port:
                heapq.heappush(self.events, (self.free[port], send_position, message_index, port))
                continue
            else:
                self._enqueue_message(busy, send_position, message_index)
            if port >= 0:
                self._schedule_next_queued_message(port, when)
        return [max(out, into) for out, into in zip(self.free[: self.size], self.free[self.size :], strict=False)]

    def _list_message_ports(self, message: SimulatedMessage) -> tuple[int, ...]:
        a, b, _ = message
        here, there = self.hosts[a], self.hosts[b]
        if here == there or self.cluster.per_host == 1:
            return a, self.size + b
        return a, self.size + b, self.host_out + here, self.host_in + there

    def _transmit_message(self, message: SimulatedMessage, ports: tuple[int, ...], start: float) -> None:
        a, b, nbytes = message
        alpha, beta, gamma = self.cluster.get_link_cost(a, b)
        end = start + alpha + nbytes * beta
        for port in ports:
            self.free[port] = end
        self.free[self.size + b] = end + nbytes * gamma

    def _enqueue_message(self, port: int, send_position: int, message_index: int) -> None:
        queue = self.queues.get(port)
        if queue is None:
            self.queues[port] = []
            heapq.heappush(self.events, (self.free[port], send_position, message_index, port))
        else:
            heapq.heappush(queue, (send_position, message_index))

    def _schedule_next_queued_message(self, port: int, now: float) -> None:
        """Schedule a simulation event for the next message that waits at a network port."""
        if queue := self.queues[port]:
            send_position, message_index = heapq.heappop(queue)
            heapq.heappush(self.events, (max(now, self.free[port]), send_position, message_index, port))
        else:
            del self.queues[port]
