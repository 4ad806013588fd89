"""Search spaces and hyperparameter search algorithms."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.samplers.base import FinishedTrial, Sampler, SearchProblem, Trial

export_lazily(__name__)

__all__ = ["FinishedTrial", "Sampler", "SearchProblem", "Trial"]
