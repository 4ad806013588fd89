"""Detection of scaling bottlenecks: the worker counts at which overheads outweigh computation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sparkdl.planner.scaling import ScalingEstimate

SLOWDOWN = 2.0  # an overhead is a bottleneck once it slows a step by this factor
BATCH = "a larger training.batch_size"
EXCHANGES = {  # by strategy: the name of its communication bottleneck, and the remedy
    "allreduce": ("exchange between workers", f"{BATCH}, a compressor, or model_averaging"),
    "tree_aggregate": ("driver, by tree_aggregate", f"{BATCH}, or allreduce"),
}


class Bottleneck(NamedTuple):
    """An overhead that limits the speedup from adding workers.

    Attributes:
        name: The source of the overhead.
        workers: The lowest simulated worker count at which it doubles the step time, or None.
        moved_by: Advice on how to reduce the overhead.
    """

    name: str
    workers: int | None
    moved_by: str


def find_bottlenecks(
    estimates_by_strategy: Mapping[str, Sequence[ScalingEstimate]], fixed_global_batch: bool
) -> list[Bottleneck]:
    """Find the scaling bottlenecks in each strategy's simulation results.

    If the workers split a `fixed_global_batch`, compute also scales sublinearly, because small matrix products are
    less efficient.
    """
    bottlenecks = []
    for strategy, (name, remedy) in EXCHANGES.items():
        if strategy in estimates_by_strategy:
            onset = _find_bottleneck_worker_count(estimates_by_strategy[strategy], _communication_slowdown)
            bottlenecks.append(Bottleneck(name, onset, remedy))
    each = next(iter(estimates_by_strategy.values()))  # compute time is the same for all strategies
    if fixed_global_batch and each[0].workers == 1:
        alone_s = each[0].local_step_s
        onset = _find_bottleneck_worker_count(each, lambda row: row.workers * row.local_step_s / alone_s)
        bottlenecks.append(Bottleneck("small matrix products", onset, BATCH))
    return [*bottlenecks, Bottleneck("reading", None, "none needed: each worker reads from its local disk")]


def _find_bottleneck_worker_count(
    estimates: Sequence[ScalingEstimate], get_slowdown: Callable[[ScalingEstimate], float]
) -> int | None:
    return next((row.workers for row in estimates if row.workers > 1 and get_slowdown(row) >= SLOWDOWN), None)


def _communication_slowdown(estimate: ScalingEstimate) -> float:
    """Return the ratio of the total step time to the compute time."""
    return 1 / (estimate.steps_per_s * estimate.local_step_s)
