"""A discrete-event simulator of training strategies on clusters of any size, using the real collective schedules."""

from __future__ import annotations

from sparkdl.simulate.base import ComputePerUpdate, SimulatedMode
from sparkdl.simulate.cluster import ETHERNET, Cluster, Compute
from sparkdl.simulate.collective import Collective
from sparkdl.simulate.gossip import SimulatedAsyncGossip, SimulatedGossip
from sparkdl.simulate.hogwild import SimulatedSharedMemory
from sparkdl.simulate.pipeline import SimulatedPipeline
from sparkdl.simulate.run import SimulationReport, Staleness, Throughput, simulate
from sparkdl.simulate.server import SimulatedServers
from sparkdl.simulate.synchronous import SimulatedAllReduce, SimulatedAveraging, SimulatedThroughDriver

__all__ = [
    "ETHERNET",
    "Cluster",
    "Collective",
    "Compute",
    "ComputePerUpdate",
    "SimulatedAllReduce",
    "SimulatedAsyncGossip",
    "SimulatedAveraging",
    "SimulatedGossip",
    "SimulatedMode",
    "SimulatedPipeline",
    "SimulatedServers",
    "SimulatedSharedMemory",
    "SimulatedThroughDriver",
    "SimulationReport",
    "Staleness",
    "Throughput",
    "simulate",
]
