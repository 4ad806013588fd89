"""Search algorithms by their configuration names."""

from __future__ import annotations

from sparkdl._base.lazy import LazyRegistry
from sparkdl.samplers.base import Sampler

SAMPLERS = LazyRegistry[type[Sampler]](
    {
        "random": "sparkdl.samplers.independent:RandomSearch",
        "grid": "sparkdl.samplers.independent:GridSearch",
        "asha": "sparkdl.samplers.halving:SuccessiveHalving",
        "population": "sparkdl.samplers.population:PopulationBased",
        "evolution": "sparkdl.samplers.evolution:Evolution",
        "optuna": "sparkdl.samplers.optuna_search:OptunaSearch",
    }
)
