"""The interface through which every strategy exchanges sparse embedding updates.

A step is `ShardWorker.compute_step_gradient`, which calls `pull_rows`, then `reduce_gradient`, then `apply`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from sparkdl._base.typing import Array
from sparkdl.optim.blocks import norm
from sparkdl.train.config import FitSpec
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.state import TrainState
from sparkdl.train.step.vector import StepVector
from sparkdl.train.update import StepStats, apply_update


class StepGradient(NamedTuple):
    """The gradient sums of the rows in `working`, whose `params` may be at hand, or else of the whole model."""

    sums: StepVector
    working: EmbeddingWorkingSet | None = None
    params: Array | None = None
    global_norm: Callable[[Array], float] = norm

    def apply(self, fit_spec: FitSpec, run: TrainState) -> StepStats:
        """Run the optimizer on the parameters that the gradient covers, in place."""
        if self.working is None:
            return apply_update(fit_spec, run, self.sums)
        return self.working.apply_optimizer_step(fit_spec, run, self.sums, self.params, self.global_norm)


class EmbeddingExchange:
    """How embedding rows reach a worker, and their gradients the rank that updates them. By default, both are local."""

    def pull_rows(self, needed: EmbeddingWorkingSet) -> tuple[EmbeddingWorkingSet, Array | None]:
        """Return the rows that the gradient will cover, and their parameters unless this rank's own are current."""
        return needed, None

    def reduce_gradient(self, own: StepGradient) -> StepGradient:
        """Combine this rank's gradient with those of the other ranks, and return the one that this rank applies."""
        return own
