"""Model averaging, or local SGD: each worker trains its own copy of the weights, and the copies are averaged in rounds.

    w_i <- w_i - lr opt( g_i / n_i )            in every step, on worker i alone
    w_i <- sum_j s_j w_j                        after every `period` steps; s_j: worker j's share of the round's rows

The workers communicate `period` times less often than with allreduce, but their copies drift apart in the meantime.
With plain SGD and a period of 1, the result is that of allreduce (Stich 2019, arXiv:1805.09767).
"""

from __future__ import annotations

from collections.abc import Callable

from sparkdl._base.typing import Array
from sparkdl.core.interfaces import AllReduce, ComputeGradient, Exchange, Stats, Update

OuterStep = Callable[[Array, Array], None]
"""Copy the mean (the second argument) into the shared weights, or move them there with momentum as DiLoCo does."""


def step(compute_gradient: ComputeGradient, update: Update[Stats], exchange: Exchange, t: int, period: int) -> Stats:
    """Take one local step. `t` counts the steps since any earlier round began, and `exchange` calls `average`."""
    gradient = compute_gradient()
    stats = update(gradient)
    if (t + 1) % period == 0:
        exchange()
    return stats


def average(params: Array, shared: Array, share: float, allreduce: AllReduce, outer_step: OuterStep) -> None:
    """Replace every worker's weights with their weighted mean, in place. All workers call this function together.

    The workers sum their changes instead of their weights, because a small change loses less when it is quantized.

    Args:
        params: This worker's weights w_i.
        shared: The weights with which all workers started the round.
        share: This worker's s_i. The shares of all workers sum to 1.
        allreduce: The sum, which may be exact or quantized.
        outer_step: Sets the next shared weights from the mean. `np.copyto` gives the formula above.
    """
    change = params - shared
    change *= share
    allreduce(change)
    apply_mean_change(params, shared, change, outer_step)


def apply_mean_change(params: Array, shared: Array, change: Array, outer_step: OuterStep) -> None:
    """Move the shared weights by the workers' mean change, and start the next round from them, in place.

    If the rounds are Spark jobs, the driver gets `change` from a tree sum, and calls only this function.
    """
    mean = shared + change
    outer_step(shared, mean)
    params[...] = shared
