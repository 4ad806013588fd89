"""Prediction of epoch times for larger batch sizes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from sparkdl.config import Config
from sparkdl.planner.conditions import ClusterProfile
from sparkdl.planner.scaling import ScalingEstimate, simulate_worker_counts
from sparkdl.train import FitSpec

BATCH_MULTIPLES = (1, 2, 4, 8)
SLOWDOWN_TOLERANCE = 1.1  # prefer fewer workers if they are at most this factor slower than the best


class BatchSizeEstimate(NamedTuple):
    """The recommended worker count and the predicted epoch time for one batch size."""

    batch_size: int
    workers: int
    epoch_s: float


def simulate_batch_sizes(
    conditions: ClusterProfile,
    strategy_name: str,
    config: Config,
    fit_spec: FitSpec,
    workers: Sequence[int],
    samples: int,
) -> Iterator[BatchSizeEstimate]:
    """Yield the recommended worker count and predicted epoch time for 1, 2, 4 and 8 times the batch size.

    Multiples that leave fewer than two batches per epoch are skipped.
    """
    base = fit_spec.training.batch_size
    for size in (times * base for times in BATCH_MULTIPLES if times == 1 or 2 * times * base <= samples):
        larger = replace(fit_spec, training=replace(fit_spec.training, batch_size=size, steps_per_epoch=None))
        rows = list(simulate_worker_counts(conditions, strategy_name, config, larger, workers))
        row = pick_fewest_workers_near_best_speed(rows)
        yield BatchSizeEstimate(size, row.workers, samples / row.samples_per_s)


def pick_fewest_workers_near_best_speed(estimates: Sequence[ScalingEstimate]) -> ScalingEstimate:
    """Return the simulation result with the fewest workers whose throughput is within 10% of the best."""
    best = max(row.samples_per_s for row in estimates)
    return next(row for row in estimates if row.samples_per_s * SLOWDOWN_TOLERANCE >= best)
