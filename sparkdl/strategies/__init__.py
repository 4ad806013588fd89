"""Training strategies, which decide how the workers' gradients become the next parameters."""

from sparkdl.strategies.allreduce.strategy import AllReduce
from sparkdl.strategies.auto import Auto
from sparkdl.strategies.averaging import ModelAveraging
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import build_shard_placement_function, check_compatibility, check_virtual_workers
from sparkdl.strategies.distbelief import DistBelief
from sparkdl.strategies.gossip import Gossip
from sparkdl.strategies.hogwild import Hogwild
from sparkdl.strategies.lbfgs.strategy import LBFGS
from sparkdl.strategies.model_parallel import ModelParallel
from sparkdl.strategies.multi_site.strategy import MultiSite
from sparkdl.strategies.parameter_server import ParameterServer
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.tree_aggregate import TreeAggregate

__all__ = [
    "LBFGS",
    "STRATEGIES",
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
    "build_shard_placement_function",
    "check_compatibility",
    "check_virtual_workers",
]

# Valid values of `strategy.name` in a configuration.
STRATEGIES: dict[str, type[Strategy]] = {
    "auto": Auto,
    "tree_aggregate": TreeAggregate,
    "allreduce": AllReduce,
    "model_averaging": ModelAveraging,
    "gossip": Gossip,
    "hogwild": Hogwild,
    "parameter_server": ParameterServer,
    "model_parallel": ModelParallel,
    "distbelief": DistBelief,
    "multi_site": MultiSite,
    "lbfgs": LBFGS,
}
# Further values, each with the options that it fixes.
SHORT_NAMES: dict[str, tuple[type[Strategy], dict[str, str]]] = {
    "tree": (TreeAggregate, {}),
    "ring": (AllReduce, {"algorithm": "ring"}),
    "averaging": (ModelAveraging, {}),
}
