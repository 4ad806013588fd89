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


def divide_orthogonalization(task: FitSpec, ranks: Ranks | None = None) -> FitSpec:
    """Return `task` with a Muon optimizer that orthogonalizes only this rank's matrices. The default is one rank."""
    ranks = ranks or Ranks()
    if not is_orthogonalization_divided(task, ranks.size):
        return task
    assert isinstance(task.optimizer, Muon)
    return replace(task, optimizer=task.optimizer.divide_among(ranks))


def is_orthogonalization_divided(task: FitSpec, size: int) -> bool:
    """Return whether each matrix is orthogonalized by only one of `size` ranks."""
    # Virtual workers promise the same bits for every worker count, which only exact arithmetic gives.
    if type(task.optimizer) is not Muon or task.training.virtual_workers is not None:
        return False
    stacks = list_muon_matrices(task)
    return len(stacks) >= MANY_MATRICES or does_dividing_pay(sum(sum(stack.costs) for stack in stacks), size)


def does_dividing_pay(cost: int, size: int) -> bool:
    """Return whether matrices of this total cost outweigh the latency of an allreduce among `size` ranks."""
    return cost >= COST_PER_ROUND * math.log2(size)


def list_muon_matrices(task: FitSpec) -> list[MatrixStack]:
    """List the parameters that the fit's optimizer orthogonalizes."""
    if not isinstance(task.optimizer, Muon):
        return []
    return task.optimizer.list_matrices(task.model.layout.trainable_segments)
