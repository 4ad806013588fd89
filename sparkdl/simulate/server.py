"""Simulation of parameter servers with synchronous, stale-synchronous or asynchronous updates."""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field
from math import inf
from typing import Literal

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.errors import InvalidValueError
from sparkdl.simulate.base import RawSimulationResult, SimulatedStrategy, SimulationInputs
from sparkdl.simulate.exchange import message_bytes

WARM_UP_FRACTION = 0.2  # fraction of the pushes excluded from the measurement
BACKGROUND = -1
COMPUTED, PUSHED, REQUESTED, PULLED = range(4)  # event types


@dataclass(frozen=True)
class SimulatedServers(SimulatedStrategy):
    """Simulated sharded parameter servers, whose bandwidth is shared equally among concurrent messages.

    A push sends a gradient to the servers, and a pull fetches the parameters. Let alpha be the latency, beta the
    transfer time per byte and gamma the reduction time per byte. With m servers, a push of n bytes occupies the servers
    for alpha + n (beta + gamma) / m and the worker for m alpha + n beta. A pull costs the same without gamma, plus
    alpha for the request.

    Args:
        consistency: "bsp" (synchronous), "ssp" (bounded staleness) or "async".
        staleness: With "ssp", the number of pushes by which a worker may lead the slowest one.
        servers: Number of servers.
        window: Local steps between pushes.
        backup: With "bsp", the number of slowest pushes dropped in each update. Dropped steps do not count.
        compressor: The compressor for pushes.
        colocated: Run the servers on the first workers, sharing their network links.

    Raises:
        ValueError: If `backup` is set without "bsp".
    """

    consistency: Literal["bsp", "ssp", "async"] = "async"
    staleness: int = field(default=0, metadata=NATURAL)
    servers: int = field(default=1, metadata=COUNT)
    window: int = field(default=1, metadata=COUNT)
    backup: int = field(default=0, metadata=NATURAL)
    compressor: Compressor = field(default_factory=Uncompressed)
    colocated: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.backup and self.consistency != "bsp":
            raise InvalidValueError(
                f'SimulatedServers(backup={self.backup}): backup workers require consistency="bsp"; '
                f"got {self.consistency!r}."
            )

    @property
    def staleness_bound(self) -> float:
        """The number of pushes by which a worker may be ahead of the slowest worker."""
        return {"bsp": 0.0, "ssp": float(self.staleness), "async": inf}[self.consistency]

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        needed = max(1, setting.cluster.workers - self.backup)
        if self.consistency == "bsp":
            return _ParameterServerSimulator(self, setting, _SynchronousUpdateBarrier(needed), needed).run()
        gate = _BoundedStalenessBarrier(setting.cluster.workers, self.staleness_bound)
        return _ParameterServerSimulator(self, setting, gate, needed).run()


class _SharedServerBandwidth:
    """The simulated incoming or outgoing bandwidth of the parameter servers, shared equally by all transfers.

    A message alone takes `busy_s` seconds. While k messages are in flight, each advances k times more slowly. A message
    never takes less than `least_s` seconds, the limit set by its worker's own link.
    """

    def __init__(self, busy_s: float, least_s: float, servers: int) -> None:
        self.busy_s, self.least_s, self.servers = busy_s, least_s, servers
        self.now = self.virtual = 0.0
        self.in_flight: list[tuple[float, int, float]] = []  # virtual end, worker (or BACKGROUND), end at its own port

    def start_transfer(self, now: float, rank: int, share: float = 1.0) -> None:
        """Start a simulated transfer for a worker. `share` is the fraction of a full message to transfer."""
        self._advance_virtual_time(now)
        heapq.heappush(self.in_flight, (self.virtual + share * self.busy_s, rank, now + share * self.least_s))

    def add_background_traffic(self, now: float, seconds: float) -> None:
        """Add `seconds` of background traffic that no worker waits for."""
        self._advance_virtual_time(now)
        heapq.heappush(self.in_flight, (self.virtual + seconds, BACKGROUND, now))

    @property
    def next_completion_time(self) -> float:
        """The time at which the next transfer completes, unless another one starts."""
        if not self.in_flight:
            return inf
        return self.now + max(0.0, self.in_flight[0][0] - self.virtual) * len(self.in_flight)

    def complete_next_transfer(self) -> tuple[float, int]:
        """Complete the next transfer, and return its end time and its worker's rank."""
        end = self.next_completion_time
        self._advance_virtual_time(end)
        virtual, rank, least = heapq.heappop(self.in_flight)
        self.virtual = max(self.virtual, virtual)
        return max(end, least), rank

    def _advance_virtual_time(self, now: float) -> None:
        if self.in_flight:
            self.virtual += (now - self.now) / len(self.in_flight)
        self.now = now


class _SynchronousUpdateBarrier:
    """Decides when the workers of a synchronous parameter server may continue.

    Each update uses the first `needed` gradients that arrive. Later ones are dropped.
    """

    def __init__(self, needed: int) -> None:
        self.needed, self.round, self.waiting = needed, 0, list[int]()
        self.at: dict[int, int] = {}  # the round whose weights a worker has

    def record_gradient_push(self, rank: int) -> tuple[bool, list[int]]:
        """Record a worker's gradient. Return whether it is used, and the ranks that may now fetch parameters."""
        if self.at.get(rank, 0) < self.round:
            self.at[rank] = self.round
            return False, [rank]
        self.waiting.append(rank)
        if len(self.waiting) < self.needed:
            return True, []
        ready, self.waiting = self.waiting, []
        self.round += 1
        self.at |= dict.fromkeys(ready, self.round)
        return True, ready


class _BoundedStalenessBarrier:
    """Decides when the workers of a stale-synchronous (SSP) parameter server may continue.

    A worker may send up to `lead` more gradients than the slowest worker.
    """

    def __init__(self, size: int, lead: float) -> None:
        self.lead, self.slowest = lead, 0
        self.clocks = [0] * size
        self.at_clock = [size, 0]  # worker count per clock
        self.waiting: dict[float, list[int]] = {}  # keyed by the clock that the slowest worker must reach

    def record_gradient_push(self, rank: int) -> tuple[bool, list[int]]:
        """Record a worker's gradient. Return True (it is always used) and the ranks that may now fetch parameters."""
        clock = self.clocks[rank] + 1
        self.clocks[rank] = clock
        if clock == len(self.at_clock):
            self.at_clock.append(0)
        self.at_clock[clock - 1] -= 1
        self.at_clock[clock] += 1
        ready = []
        if not self.at_clock[self.slowest]:
            self.slowest += 1
            ready = self.waiting.pop(self.slowest, [])
        if clock - self.lead > self.slowest:
            self.waiting.setdefault(clock - self.lead, []).append(rank)
        else:
            ready.append(rank)
        return True, ready


class _ParameterServerSimulator:
    """The event loop of a parameter server simulation."""

    def __init__(
        self,
        mode: SimulatedServers,
        setting: SimulationInputs,
        gate: _SynchronousUpdateBarrier | _BoundedStalenessBarrier,
        needed: int,
    ) -> None:
        self.setting, self.size, self.gate, self.window = setting, setting.cluster.workers, gate, mode.window
        self.pushes = -(-setting.steps // mode.window)  # mean pushes per worker
        self.needed, self.synchronous = needed, mode.staleness_bound == 0
        self.hosting = min(mode.servers, self.size) if mode.colocated else 0  # number of workers that also run a server
        self.pushed_bytes = sum(message_bytes(setting, mode.compressor))
        self.pushing = self._build_server_bandwidth_model(mode, self.pushed_bytes, setting.cluster.link.gamma)
        self.pulling = self._build_server_bandwidth_model(mode, setting.nbytes, 0.0)
        self.push_count, self.versions = [0] * self.size, [0] * self.size  # push count and weight version per worker
        self.arrived = [0.0] * self.size
        self.events: list[tuple[float, int, int]] = []  # (time, rank, event type)
        self.seconds: list[Array] = []
        self.waited, self.sent = 0.0, 0

    def _build_server_bandwidth_model(
        self, strategy: SimulatedServers, nbytes: float, reduce_s_per_byte: float
    ) -> _SharedServerBandwidth:
        alpha, beta, _ = self.setting.cluster.link
        servers = min(strategy.servers, self.size) if strategy.colocated else strategy.servers
        busy_s, least_s = alpha + nbytes * (beta + reduce_s_per_byte) / servers, servers * alpha + nbytes * beta
        return _SharedServerBandwidth(busy_s, least_s, servers)

    def run(self) -> RawSimulationResult:
        total, first = self.needed * self.pushes, self.needed * int(WARM_UP_FRACTION * self.pushes)
        ends, staleness = [0.0], list[int]()
        for rank in range(self.size):
            self._schedule_worker_compute(0.0, rank)
        while len(staleness) < total:
            now, rank, done = self._next_event()
            if done == COMPUTED:
                self._start_push_or_pull(now, rank, self.pushing, self.pulling)
            elif done == REQUESTED:
                self._start_push_or_pull(now, rank, self.pulling, self.pushing)
            elif done == PULLED:
                self._schedule_worker_compute(now, rank)
            else:
                counts, ready = self.gate.record_gradient_push(rank)
                self.arrived[rank], self.sent = now, self.sent + 1
                if counts:
                    # Synchronous workers all use the same weights, so their gradients are not stale.
                    staleness.append(0 if self.synchronous else len(staleness) - self.versions[rank])
                    ends.append(now)
                self._release_waiting_workers(now, ready, len(staleness))
        steps = (total - first) * self.window
        remote = 1 - 1 / self.size if self.hosting else 1.0  # share of the weights that other workers hold, on average
        sent = (self.pushed_bytes + self.setting.nbytes) * remote * self.sent / (total * self.window)
        waiting_s = self.waited / (self.sent * self.window)
        return RawSimulationResult(steps, ends[-1] - ends[first], sent, np.array(staleness[first:]), waiting_s)

    def _next_event(self) -> tuple[float, int, int]:
        """Return the next event as (time, rank, type), after completing any transfers that end earlier."""
        while True:
            when = self.events[0][0] if self.events else inf
            end, pipe, done = min(
                (self.pushing.next_completion_time, 0, PUSHED), (self.pulling.next_completion_time, 1, PULLED)
            )
            if when <= end:
                return heapq.heappop(self.events)
            through, rank = (self.pushing, self.pulling)[pipe].complete_next_transfer()
            if rank != BACKGROUND:
                heapq.heappush(self.events, (through, rank, done))

    def _start_push_or_pull(
        self, now: float, rank: int, bandwidth: _SharedServerBandwidth, reverse_bandwidth: _SharedServerBandwidth
    ) -> None:
        """Start a simulated gradient push or weight pull.

        A worker that also hosts a server sends nothing for its own shard, but its traffic competes with that server's
        traffic in the opposite direction.
        """
        if rank >= self.hosting:
            bandwidth.start_transfer(now, rank)
            return
        remote = 1 - 1 / bandwidth.servers
        bandwidth.start_transfer(now, rank, remote)
        reverse_bandwidth.add_background_traffic(now, remote * bandwidth.least_s / bandwidth.servers)

    def _release_waiting_workers(self, now: float, ready_ranks: list[int], params_version: int) -> None:
        for rank in ready_ranks:
            self.waited += now - self.arrived[rank]
            self.versions[rank] = params_version
            heapq.heappush(self.events, (now + self.setting.cluster.link.alpha, rank, REQUESTED))

    def _schedule_worker_compute(self, now: float, rank: int) -> None:
        push_count, self.push_count[rank] = self.push_count[rank], self.push_count[rank] + 1
        if push_count == len(self.seconds):
            drawn = self.setting.sample_compute_times(self.pushes * self.window)
            self.seconds.extend(drawn.reshape(self.pushes, self.window, self.size).sum(axis=1))
        heapq.heappush(self.events, (now + float(self.seconds[push_count][rank]), rank, COMPUTED))
