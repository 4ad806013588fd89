"""Choice of the number of pipeline stages for models that do not fit one worker."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.resources import BASE_BYTES
from sparkdl.config import Config
from sparkdl.errors import ConfigError
from sparkdl.planner.conditions import ClusterProfile
from sparkdl.planner.scaling import ScalingEstimate, simulate_worker_counts
from sparkdl.strategies import ModelParallel
from sparkdl.train import FitSpec

MODE = "model_parallel"


class PipelineSplitEstimate(NamedTuple):
    """The simulation result for one worker count, with its best number of pipeline stages."""

    row: ScalingEstimate
    stages: int


def simulate_pipeline_splits(
    conditions: ClusterProfile, config: Config, fit_spec: FitSpec, workers: Sequence[int]
) -> Iterator[PipelineSplitEstimate]:
    """For each worker count, yield the fastest number of pipeline stages and its simulation result.

    Worker counts with no feasible division of the model into stages are skipped.
    """
    base = config.strategy if isinstance(config.strategy, ModelParallel) else ModelParallel()
    free = conditions.memory_bytes
    if free is not None and not base.memory_gb:
        base = replace(base, memory_gb=max(free - BASE_BYTES, 1) / 1e9)
    fixed = isinstance(config.strategy, ModelParallel) and base.pipeline != "auto"
    counts = [base.num_stages] if fixed else [2, 4, 8, 16]
    for size in workers:
        candidates = []
        for stages in counts:
            strategy = replace(base, pipeline=stages)
            try:
                if size % (stages * base.tensor) == 0 and size > 1:
                    strategy.check(fit_spec, size)
                    (row,) = simulate_worker_counts(
                        conditions, MODE, replace(config, strategy=strategy), fit_spec, [size]
                    )
                    candidates.append(PipelineSplitEstimate(row, stages))
            except ConfigError:
                continue  # too few layers, or too little memory
        if candidates:
            yield max(candidates, key=lambda each: each.row.samples_per_s)
