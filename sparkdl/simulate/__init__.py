"""A discrete-event simulator of training strategies on clusters of any size, using the real collective schedules."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.simulate.base import ComputePerUpdate, SimulatedStrategy
    from sparkdl.simulate.cluster import ETHERNET, Cluster, ComputeTimeModel
    from sparkdl.simulate.collective import AllreduceSimulator
    from sparkdl.simulate.gossip import SimulatedAsyncGossip, SimulatedGossip
    from sparkdl.simulate.hogwild import SimulatedHogwild
    from sparkdl.simulate.pipeline import SimulatedPipeline
    from sparkdl.simulate.run import SimulationReport, Staleness, Throughput, simulate
    from sparkdl.simulate.server import SimulatedServers
    from sparkdl.simulate.synchronous import SimulatedAllReduce, SimulatedAveraging, SimulatedDriverAggregation

export_lazily(__name__)

__all__ = [
    "ETHERNET",
    "AllreduceSimulator",
    "Cluster",
    "ComputePerUpdate",
    "ComputeTimeModel",
    "SimulatedAllReduce",
    "SimulatedAsyncGossip",
    "SimulatedAveraging",
    "SimulatedDriverAggregation",
    "SimulatedGossip",
    "SimulatedHogwild",
    "SimulatedPipeline",
    "SimulatedServers",
    "SimulatedStrategy",
    "SimulationReport",
    "Staleness",
    "Throughput",
    "simulate",
]
