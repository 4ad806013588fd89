"""Search spaces and hyperparameter search algorithms."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.samplers.base import FinishedTrial, NextTrial, Sampler, SearchProblem, Trial, Values
    from sparkdl.samplers.evolution import LAYERS_KEY, Evolution
    from sparkdl.samplers.halving import SuccessiveHalving
    from sparkdl.samplers.independent import GridSearch, RandomSearch
    from sparkdl.samplers.optuna_search import OptunaSearch
    from sparkdl.samplers.population import PopulationBased
    from sparkdl.samplers.registry import SAMPLERS
    from sparkdl.samplers.space import (
        DISTRIBUTIONS,
        Distribution,
        Integers,
        LogIntegers,
        LogUniform,
        OneOf,
        Space,
        Uniform,
    )

export_lazily(__name__)

__all__ = [
    "DISTRIBUTIONS",
    "LAYERS_KEY",
    "SAMPLERS",
    "Distribution",
    "Evolution",
    "FinishedTrial",
    "GridSearch",
    "Integers",
    "LogIntegers",
    "LogUniform",
    "NextTrial",
    "OneOf",
    "OptunaSearch",
    "PopulationBased",
    "RandomSearch",
    "Sampler",
    "SearchProblem",
    "Space",
    "SuccessiveHalving",
    "Trial",
    "Uniform",
    "Values",
]
