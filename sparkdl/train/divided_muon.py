"""The division of Muon's orthogonalization among the ranks of a synchronous fit.

Replicas stay identical in one of two ways. Every rank orthogonalizes all matrices in exact float64 arithmetic, or one
rank orthogonalizes each matrix in float32 and the others receive the result. The second way is faster for one rank,
and for several ranks once the matrices outweigh the latency of another allreduce.
"""

from __future__ import annotations

import math
from dataclasses import replace

from sparkdl.optim.muon import MatrixStack, Muon, Ranks
from sparkdl.train.config import FitSpec

# The cost, in parameters times the shorter side of their matrix, at which dividing saves one round of an allreduce.
COST_PER_ROUND = 1_000_000
# Dividing this many matrices pays at any size, as with LoRA, because each takes dozens of NumPy calls.
MANY_MATRICES = 48


def divide_orthogonalization(fit_spec: FitSpec, ranks: Ranks | None = None) -> FitSpec:
    """Return `fit_spec` with a Muon optimizer that orthogonalizes only the matrices assigned to this rank.

    `ranks` defaults to a single rank. If the fit does not divide that work, `fit_spec` is returned unchanged.
    """
    ranks = ranks or Ranks()
    if not is_orthogonalization_divided(fit_spec, ranks.size):
        return fit_spec
    assert isinstance(fit_spec.optimizer, Muon)
    return replace(fit_spec, optimizer=fit_spec.optimizer.divide_among(ranks))


def is_orthogonalization_divided(fit_spec: FitSpec, size: int) -> bool:
    """Return whether each matrix is orthogonalized by only one of `size` ranks."""
    # Virtual workers promise the same bits for every worker count, which only exact arithmetic gives.
    if type(fit_spec.optimizer) is not Muon or fit_spec.training.virtual_workers is not None:
        return False
    stacks = list_muon_matrices(fit_spec)
    return len(stacks) >= MANY_MATRICES or does_dividing_pay(sum(sum(stack.costs) for stack in stacks), size)


def does_dividing_pay(cost: int, size: int) -> bool:
    """Return whether matrices of this total cost outweigh the latency of an allreduce among `size` ranks."""
    return cost >= COST_PER_ROUND * math.log2(size)


def list_muon_matrices(fit_spec: FitSpec) -> list[MatrixStack]:
    """List the parameters that the fit's optimizer orthogonalizes."""
    if not isinstance(fit_spec.optimizer, Muon):
        return []
    return fit_spec.optimizer.list_matrices(fit_spec.model.layout.trainable_segments)
