"""The strategies by their names in a configuration. Most are imported only when a fit uses them."""

from sparkdl._base.lazy import LazyRegistry
from sparkdl.strategies.allreduce.strategy import AllReduce
from sparkdl.strategies.averaging.strategy import ModelAveraging
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.tree_aggregate import TreeAggregate

# Valid values of `strategy.name` in a configuration.
STRATEGIES: LazyRegistry[type[Strategy]] = LazyRegistry(
    {
        "auto": "sparkdl.strategies.auto:Auto",
        "tree_aggregate": TreeAggregate,
        "allreduce": AllReduce,
        "model_averaging": ModelAveraging,
        "gossip": "sparkdl.strategies.gossip.strategy:Gossip",
        "hogwild": "sparkdl.strategies.research.hogwild:Hogwild",
        "parameter_server": "sparkdl.strategies.research.parameter_server.strategy:ParameterServer",
        "model_parallel": "sparkdl.strategies.research.model_parallel.strategy:ModelParallel",
        "distbelief": "sparkdl.strategies.research.distbelief:DistBelief",
        "multi_site": "sparkdl.strategies.research.multi_site.strategy:MultiSite",
        "lbfgs": "sparkdl.strategies.research.lbfgs.strategy:LBFGS",
    }
)
# Further values, each with the options that it fixes.
SHORT_NAMES: dict[str, tuple[type[Strategy], dict[str, str]]] = {
    "tree": (TreeAggregate, {}),
    "ring": (AllReduce, {"algorithm": "ring"}),
    "averaging": (ModelAveraging, {}),
}
