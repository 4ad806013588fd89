"""Simulation of synchronous and asynchronous gossip."""

from __future__ import annotations

import heapq
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, POSITIVE
from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.gossip import Ring, Topology
from sparkdl.comm.gossip.pairwise import BipartitePairing
from sparkdl.comm.schedules.tree import tree_broadcast
from sparkdl.simulate.base import RawSimulationResult, SimulatedStrategy, SimulationInputs
from sparkdl.simulate.collective import CollectiveScheduleSimulator
from sparkdl.simulate.delivery import SimulatedMessage, simulate_message_delivery
from sparkdl.simulate.exchange import SCALARS_BYTES, message_bytes
from sparkdl.simulate.lockstep import build_ring_shift_round, compute_finish_times
from sparkdl.simulate.ports import SendReceiveAvailability

MAX_MESSAGES = 200_000  # above this many messages per round, rotational topologies are approximated in lockstep


@dataclass(frozen=True)
class SimulatedGossip(SimulatedStrategy):
    """Simulated synchronous gossip, in which a worker waits only for its neighbors.

    Args:
        topology: The communication graph.
        period: Local steps between exchanges.
        compressor: The compressor for the exchanged vectors.
        listen: Steps between rank 0's broadcasts of the stop flag. 0 disables them.
        vectors: Size of a message in copies of the weights. The optimizer state adds to it, and bfloat16 halves it.
    """

    topology: Topology = field(default_factory=Ring)
    period: int = field(default=1, metadata=COUNT)
    compressor: Compressor = field(default_factory=Uncompressed)
    listen: int = field(default=0, metadata=NATURAL)
    vectors: float = field(default=1, metadata=POSITIVE, kw_only=True)

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        size, decision = setting.cluster.workers, None
        if self.listen and size > 1:
            decision = CollectiveScheduleSimulator(tree_broadcast, setting.cluster, 1, 1, 1)
        clocks, messages, waited = np.zeros(size), 0, 0.0
        nbytes = self.vectors * message_bytes(setting, self.compressor)[0]
        for step, seconds in enumerate(setting.sample_compute_times(setting.steps), 1):
            clocks = starts = clocks + seconds
            if step % self.period == 0:
                clocks, count = self._simulate_round(setting, clocks, step // self.period, nbytes)
                messages += count
            if decision is not None and step % self.listen == 0:
                clocks = decision.simulate_finish_times(clocks)
            exposed = clocks - starts
            waited += float(exposed.mean() - exposed.min())
        sent = messages * nbytes / (size * setting.steps)
        total = size * setting.steps
        return RawSimulationResult(total, float(clocks.max()), sent, np.arange(self.period), waited / setting.steps)

    def _simulate_round(
        self, setting: SimulationInputs, clocks: Array, round_: int, nbytes: float
    ) -> tuple[Array, int]:
        """Simulate one gossip round. Return each rank's finish time and the number of messages."""
        cluster, size = setting.cluster, setting.cluster.workers
        first = self.topology(round_, 0, size).targets
        if self.topology.rotational and size * len(first) > MAX_MESSAGES:
            rows = [build_ring_shift_round(shift, nbytes, cluster) for shift in first]
            return compute_finish_times(rows, clocks), size * len(first)
        lengths = (nbytes,) if isinstance(self.compressor, Uncompressed) else (SCALARS_BYTES / 2, nbytes)
        sends = [
            [SimulatedMessage(rank, peer, n) for peer in self.topology(round_, rank, size).targets for n in lengths]
            for rank in range(size)
        ]
        return np.array(simulate_message_delivery(sends, cluster, clocks)), sum(map(len, sends)) // len(lengths)


@dataclass(frozen=True)
class SimulatedAsyncGossip(SimulatedStrategy):
    """Simulated asynchronous gossip, in which pairs of workers average their models.

    Active workers start the exchanges. Passive workers answer them and keep training meanwhile.

    Active workers that pick the same peer share its bandwidth and its reduction time.

    Args:
        pairs: The rule that decides which workers are active and draws their partners.
        period: Local steps between an active worker's exchanges.
        vectors: Size of a message in copies of the weights. The optimizer state adds to it, and bfloat16 halves it.
    """

    pairs: BipartitePairing = field(default_factory=BipartitePairing)
    period: int = field(default=1, metadata=COUNT)
    vectors: float = field(default=1, metadata=POSITIVE, kw_only=True)

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        size, period, steps = setting.cluster.workers, self.period, -(-setting.steps // self.period)
        seconds = setting.sample_compute_times(steps * period).reshape(steps, period, size).sum(axis=1)
        nbytes = self.vectors * setting.nbytes
        ports = SendReceiveAvailability(setting.cluster, np.zeros(size))
        active = [rank for rank in range(size) if self.pairs.initiates_exchanges(rank) and size > 1]
        ends = seconds.sum(axis=0)  # final for passive and unpaired workers
        # (earliest start, sender, receiver, the active worker's round)
        heap = [(float(seconds[0, a]), a, self._choose_peer(0, a, size), 0) for a in active]
        heapq.heapify(heap)
        while heap:
            when, sender, receiver, step = heapq.heappop(heap)
            if (start := max(when, ports.get_earliest_send_time(sender, receiver))) > when:  # the port has become busy
                heapq.heappush(heap, (start, sender, receiver, step))
                continue
            ports.reserve_for_message(sender, receiver, start, nbytes, reduced=True)
            now = ports.into[receiver]
            if self.pairs.initiates_exchanges(sender):
                heapq.heappush(heap, (now, receiver, sender, step))
            elif step + 1 < steps:
                peer = self._choose_peer(step + 1, receiver, size)
                heapq.heappush(heap, (now + float(seconds[step + 1, receiver]), receiver, peer, step + 1))
            else:
                ends[receiver] = now
        rates = steps * period / ends
        sent = 2 * nbytes / period * float(rates[active].sum() / rates.sum())
        return RawSimulationResult(float(rates.sum()), 1.0, sent, np.zeros(1), 0.0)

    def _choose_peer(self, step: int, rank: int, size: int) -> int:
        peer = self.pairs.draw_partner(step, rank, size)
        assert peer is not None
        return peer
