"""Pipeline schedules: the order of forward and backward passes on each stage."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

__all__ = ["PIPELINE_SCHEDULES", "PipelinePass", "bubble_fraction", "count_peak_in_flight", "gpipe", "one_f_one_b"]


class PipelinePass(NamedTuple):
    """The forward or the backward pass of one microbatch through one of a worker's chunks of layers."""

    kind: Literal["forward", "backward"]
    microbatch: int
    chunk: int = 0


def gpipe(stage: int, stages: int, microbatches: int, chunks: int = 1) -> list[PipelinePass]:
    """Schedule all forward passes, then all backward passes (Huang et al. 2019, arXiv:1811.06965)."""
    return _list_passes_in_direction("forward", stages, microbatches, chunks) + _list_passes_in_direction(
        "backward", stages, microbatches, chunks
    )


def one_f_one_b(stage: int, stages: int, microbatches: int, chunks: int = 1) -> list[PipelinePass]:
    """Alternate forward and backward passes after a warm-up (Narayanan et al. 2021, arXiv:2104.04473).

    Stage s warms up with 2 (S - 1 - s) forward passes, plus (v - 1) S with v chunks, and holds at most one more
    microbatch than that. Half the warm-up would fill the pipeline, but would not hide communication (Zhuang et al.
    2022, arXiv:2211.05322). Interleaving needs a multiple of S microbatches and otherwise falls back to `gpipe`.
    """
    if chunks > 1 and microbatches % stages:
        return gpipe(stage, stages, microbatches, chunks)
    forward = _list_passes_in_direction("forward", stages, microbatches, chunks)
    backward = _list_passes_in_direction("backward", stages, microbatches, chunks)
    first = 2 * (stages - 1 - stage) + (chunks - 1) * stages
    order = forward[:first]
    for pair in zip(forward[first:], backward, strict=False):
        order += pair
    return order + backward[max(0, len(forward) - first) :]


PIPELINE_SCHEDULES: Mapping[str, Callable[[int, int, int, int], list[PipelinePass]]] = {
    "1f1b": one_f_one_b,
    "gpipe": gpipe,
}
"""By name: (stage, stages, microbatches, chunks) -> the worker's passes in order."""


def count_peak_in_flight(order: list[PipelinePass]) -> int:
    """Return the peak number of forward passes that await their backward pass."""
    held = most = 0
    for work in order:
        held += 1 if work.kind == "forward" else -1
        most = max(most, held)
    return most


def bubble_fraction(stages: int, microbatches: int, chunks: int = 1) -> float:
    """Return the pipeline bubble fraction for balanced stages: (S - 1) / (v M + S - 1)."""
    return (stages - 1) / (chunks * microbatches + stages - 1)


def _list_passes_in_direction(
    kind: Literal["forward", "backward"], stages: int, microbatches: int, chunks: int
) -> list[PipelinePass]:
    """List the passes in one direction, taking groups of S microbatches through each chunk in turn.

    All stages use this order, so messages arrive in the order of the posted receives.
    """
    turns = range(chunks) if kind == "forward" else range(chunks - 1, -1, -1)
    return [
        PipelinePass(kind, i, chunk)
        for group in range(0, microbatches, stages)
        for chunk in turns
        for i in range(group, min(group + stages, microbatches))
    ]
