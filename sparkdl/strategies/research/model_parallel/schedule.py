"""Pipeline schedules: the order of forward and backward passes on each stage."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Literal, NamedTuple


class PipelinePass(NamedTuple):
    """The forward or the backward pass of one microbatch through one of a worker's chunks of layers."""

    kind: Literal["forward", "backward"]
    microbatch: int
    chunk: int = 0


def gpipe(stage: int, stages: int, microbatches: int, chunks: int = 1) -> list[PipelinePass]:
    """Schedule all forward passes, then all backward passes (Huang et al. 2019, arXiv:1811.06965)."""
    forward = _list_passes_in_direction("forward", stages, microbatches, chunks)
    return forward + _list_passes_in_direction("backward", stages, microbatches, chunks)


def one_f_one_b(stage: int, stages: int, microbatches: int, chunks: int = 1) -> list[PipelinePass]:
    """List a pipeline stage's passes in the 1F1B schedule: after a warm-up, forward and backward alternate.

    The warm-up has 2 * (stages - 1 - stage) + (chunks - 1) * stages forward passes, and at most one more microbatch
    than that is in flight (Narayanan et al. 2021, arXiv:2104.04473). Half the warm-up would fill the pipeline, but
    would not hide communication (Zhuang et al. 2022, arXiv:2211.05322). With several layer ranges per stage (`chunks`),
    the GPipe schedule is used unless `microbatches` is a multiple of `stages`.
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
    changes = (1 if work.kind == "forward" else -1 for work in order)
    return max(accumulate(changes, initial=0))


def bubble_fraction(stages: int, microbatches: int, chunks: int = 1) -> float:
    """Return the fraction of time that equally loaded pipeline stages are idle (the pipeline bubble).

    With `chunks` interleaved layer ranges per stage, this is (stages - 1) / (chunks * microbatches + stages - 1).
    """
    return (stages - 1) / (chunks * microbatches + stages - 1)


def _list_passes_in_direction(
    direction: Literal["forward", "backward"], stages: int, microbatches: int, chunks: int
) -> list[PipelinePass]:
    """List all forward passes, or all backward passes, of one pipeline stage in execution order.

    Groups of `stages` microbatches go through each of the stage's `chunks` layer ranges in turn. All stages use this
    order, so messages arrive in the order of the posted receives.
    """
    turns = range(chunks) if direction == "forward" else range(chunks - 1, -1, -1)
    groups = [range(start, min(start + stages, microbatches)) for start in range(0, microbatches, stages)]
    return [PipelinePass(direction, i, chunk) for group in groups for chunk in turns for i in group]
