"""Simulate pipeline schedules with balanced stages, and compare stage boundaries with exhaustive search."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from sparkdl.strategies.research.model_parallel.cuts import find_balanced_stage_boundaries
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid
from sparkdl.strategies.research.model_parallel.schedule import (
    PIPELINE_SCHEDULES,
    PipelinePass,
    bubble_fraction,
    count_peak_in_flight,
)
from tests.support.case_groups import within

SIZES = [(stages, microbatches) for stages in (1, 2, 3, 4, 8) for microbatches in (1, 2, 3, 8, 13, 24)]


def played(name: str, stages: int, microbatches: int, chunks: int, message: float = 0.0) -> float:
    """Simulate a schedule and return its total time, failing on deadlock. `message` is the inter-stage latency."""
    orders = [PIPELINE_SCHEDULES[name](s, stages, microbatches, chunks) for s in range(stages)]
    ends: dict[tuple[str, int, int], float] = {}
    clocks = [0.0] * stages
    while any(orders):
        moved = False
        for s, order in enumerate(orders):
            if not order:
                continue
            kind, i, chunk = order[0]
            place = chunk * stages + s
            if kind == "forward":
                needed, travels = ends.get(("forward", i, place - 1)) if place else 0.0, place > 0
            else:
                travels = place + 1 < stages * chunks
                needed = ends.get(("backward", i, place + 1) if travels else ("forward", i, place))
            if needed is not None:
                del order[0]
                clocks[s] = max(clocks[s], needed + message * travels) + (1.0 if kind == "forward" else 2.0) / chunks
                ends[kind, i, place] = clocks[s]
                moved = True
        assert moved, "the stages wait for each other"
    return max(clocks)


@within("name", PIPELINE_SCHEDULES)
@within("chunks", [1, 2, 3])
@pytest.mark.parametrize(("stages", "microbatches"), SIZES)
def test_idle_share_matches_the_formula(name: str, stages: int, microbatches: int, chunks: int) -> None:
    seconds = played(name, stages, microbatches, chunks)
    if chunks == 1 or microbatches % stages == 0:
        assert seconds == pytest.approx(3.0 * (microbatches + (stages - 1) / chunks))
        assert bubble_fraction(stages, microbatches, chunks) == pytest.approx(1 - 3.0 * microbatches / seconds)


@pytest.mark.parametrize("name", PIPELINE_SCHEDULES)
@pytest.mark.parametrize("stages", [2, 3, 4])
def test_communication_overlaps_computation(name: str, stages: int) -> None:
    """Messages add time only while the pipeline fills and drains."""
    assert played(name, stages, 16, 1, message=0.5) == pytest.approx(3.0 * 16 + (stages - 1) * (3.0 + 2 * 0.5))


@within("name", PIPELINE_SCHEDULES)
@within("chunks", [1, 2])
@pytest.mark.parametrize(("stages", "microbatches"), SIZES)
def test_every_pass_runs_once_in_order(name: str, stages: int, microbatches: int, chunks: int) -> None:
    """All stages have one order, so messages arrive as they are expected."""
    orders = [PIPELINE_SCHEDULES[name](stage, stages, microbatches, chunks) for stage in range(stages)]
    for stage, order in enumerate(orders):
        for kind in ("forward", "backward"):
            passes = [work[1:] for work in order if work.kind == kind]
            assert sorted(passes) == list(itertools.product(range(microbatches), range(chunks)))
            assert passes == [work[1:] for work in orders[0] if work.kind == kind]
        for i, chunk in itertools.product(range(microbatches), range(chunks)):
            assert order.index(PipelinePass("forward", i, chunk)) < order.index(PipelinePass("backward", i, chunk))
        if chunks == 1:
            assert count_peak_in_flight(order) == min(
                microbatches, microbatches if name == "gpipe" else 2 * (stages - stage) - 1
            )


@pytest.mark.parametrize("seed", range(20))
def test_balanced_cuts_are_optimal(seed: int) -> None:
    rng = np.random.default_rng(seed)
    n, stages = int(rng.integers(1, 8)), int(rng.integers(1, 5))
    loads, sent = rng.integers(1, 9, n).astype(float).tolist(), rng.integers(0, 4, n + 1).astype(float).tolist()
    allowed = rng.random((stages, n + 1, n + 1)) < 0.8

    def fits(stage: int, start: int, stop: int) -> bool:
        return bool(allowed[stage, start, stop])

    def slowest(bounds: tuple[int, ...]) -> float:
        return max(
            sum(loads[a:b]) + (sent[a] if a else 0) + (sent[b] if b < n else 0) for a, b in itertools.pairwise(bounds)
        )

    every = [(0, *inner, n) for inner in itertools.combinations(range(1, n), stages - 1)]
    possible = [b for b in every if all(fits(s, *pair) for s, pair in enumerate(itertools.pairwise(b)))]
    chosen_cuts = find_balanced_stage_boundaries(loads, sent, stages, fits)
    if not possible:
        assert chosen_cuts is None
    else:
        assert chosen_cuts in possible
        assert slowest(chosen_cuts) == min(map(slowest, possible))


@pytest.mark.parametrize("sizes", [(1, 1, 1), (3, 2, 1), (2, 3, 4)])
def test_grid_coordinates_round_trip(sizes: tuple[int, int, int]) -> None:
    grid = ProcessGrid(*sizes)
    places = [grid.get_coordinates(rank) for rank in range(grid.size)]
    assert [tuple(place) for place in places] == list(
        itertools.product(*map(range, sizes))
    )  # the tensor index varies fastest
    assert [grid.rank(*place) for place in places] == list(range(grid.size))
    assert grid.assign_data_shards().rank_by_partition.tolist() == [
        rank for rank, place in enumerate(places) if place.stage == 0
    ]
    for rank, (d, s, t) in enumerate(places):
        assert grid.get_data_parallel_ranks(rank) == tuple(r for r, place in enumerate(places) if place[1:] == (s, t))
        assert grid.get_tensor_parallel_ranks(rank) == tuple(r for r, place in enumerate(places) if place[:2] == (d, s))
