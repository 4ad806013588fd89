"""Training strategies, which decide how the workers' gradients become the next parameters."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.strategies.allreduce.strategy import AllReduce
    from sparkdl.strategies.auto import Auto
    from sparkdl.strategies.averaging.strategy import ModelAveraging
    from sparkdl.strategies.base import Strategy
    from sparkdl.strategies.gossip.strategy import Gossip
    from sparkdl.strategies.peer import PeerStrategy
    from sparkdl.strategies.research.distbelief import DistBelief
    from sparkdl.strategies.research.hogwild import Hogwild
    from sparkdl.strategies.research.lbfgs.strategy import LBFGS
    from sparkdl.strategies.research.model_parallel.strategy import ModelParallel
    from sparkdl.strategies.research.multi_site.strategy import MultiSite
    from sparkdl.strategies.research.parameter_server.strategy import ParameterServer
    from sparkdl.strategies.tree_aggregate import TreeAggregate

export_lazily(__name__)

__all__ = [
    "LBFGS",
    "AllReduce",
    "Auto",
    "DistBelief",
    "Gossip",
    "Hogwild",
    "ModelAveraging",
    "ModelParallel",
    "MultiSite",
    "ParameterServer",
    "PeerStrategy",
    "Strategy",
    "TreeAggregate",
]
