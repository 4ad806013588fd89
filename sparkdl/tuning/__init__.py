"""Hyperparameter search, ensembles and knowledge distillation."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily
from sparkdl.tuning.search import search

if TYPE_CHECKING:
    from sparkdl.samplers.evolution import Evolution
    from sparkdl.samplers.halving import SuccessiveHalving
    from sparkdl.samplers.independent import GridSearch, RandomSearch
    from sparkdl.samplers.optuna_search import OptunaSearch
    from sparkdl.samplers.population import PopulationBased
    from sparkdl.samplers.space import Integers, LogIntegers, LogUniform, OneOf, Uniform
    from sparkdl.tuning.distillation import DistillationResult, distill
    from sparkdl.tuning.ensembles import ensemble
    from sparkdl.tuning.results import SearchResult
    from sparkdl.tuning.search import fit_ensemble

export_lazily(__name__)

__all__ = [
    "DistillationResult",
    "Evolution",
    "GridSearch",
    "Integers",
    "LogIntegers",
    "LogUniform",
    "OneOf",
    "OptunaSearch",
    "PopulationBased",
    "RandomSearch",
    "SearchResult",
    "SuccessiveHalving",
    "Uniform",
    "distill",
    "ensemble",
    "fit_ensemble",
    "search",
]
