"""Tests for the automatic choice of a pipeline's microbatch count."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from sparkdl.config import from_dict
from sparkdl.planner.task import build_benchmark_fit_spec
from sparkdl.simulate.pipeline import SimulatedPipeline
from sparkdl.strategies import ModelParallel

ROWS = 256


def count(layers: list[Any], strategy: ModelParallel, **training: Any) -> int:
    """Return the number of microbatches per minibatch on one replica."""
    data = {"features": ["x"], "label": "y", "shape": [512], "synthetic": ROWS, "classes": [0, 1]}
    config = from_dict(
        {"data": data, "model": {"layers": layers}, "training": {"batch_size": ROWS, "epochs": 1, **training}}
    )
    mode = strategy.build_simulation(build_benchmark_fit_spec(config), strategy.pipeline, ROWS / strategy.pipeline, {})
    assert isinstance(mode, SimulatedPipeline)
    return mode.microbatches


def dense(*units: int) -> list[Any]:
    return [{"kind": "dense", "units": n} for n in units]


def test_light_stages_use_few_microbatches() -> None:
    """Per-microbatch overhead outweighs the small pipeline bubble."""
    assert count(dense(8, 8, 8, 2), ModelParallel(2)) == 1
    assert count(dense(8, 8, 8, 2), ModelParallel(2, microbatches=5)) == 5


def test_heavy_stages_use_more_microbatches() -> None:
    """512 positions share each layer's weights, so rereading the weights is cheap."""
    shared = [{"kind": "reshape", "shape": [512, 1]}, *dense(256, 256, 256, 256), "flatten", *dense(2)]
    assert count(shared, ModelParallel(2)) == 8
    assert count(shared, ModelParallel(4)) == 16


def test_one_large_layer_leaves_little_to_overlap() -> None:
    """The other stages wait for the large layer at any microbatch count."""
    begin, end = {"kind": "reshape", "shape": [512, 1]}, ["flatten", *dense(2)]
    assert count([begin, *dense(256, 256, 1), *end], ModelParallel(2)) == 2
    assert count([begin, *dense(256, 256, 256, 1), *end], ModelParallel(2)) == 8


def test_memory_limit_shrinks_microbatches() -> None:
    """Activations of a whole minibatch, 256 x 2048 numbers, do not fit; those of 8 rows do."""
    strategy = ModelParallel(2)
    layers = dense(1, 2048, 1, 2)
    assert count(layers, strategy) == 1
    assert count(layers, replace(strategy, memory_gb=0.0015)) == 8


def test_accumulated_minibatches_are_cut_one_by_one() -> None:
    assert count(dense(8, 8, 2), ModelParallel(2, microbatches=3), accumulate=2) == 6


@pytest.mark.parametrize("stages", [2, 3])
def test_asynchronous_pipeline_uses_one_microbatch_per_stage(stages: int) -> None:
    """This limits every stage's staleness to one update."""
    assert count(dense(8, 8, 8, 2), ModelParallel(stages, asynchronous=True)) == stages
