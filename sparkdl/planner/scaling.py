"""Simulation of a training configuration at several worker counts."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.text import format_table
from sparkdl.config import Config
from sparkdl.config.sections import SimulateConfig
from sparkdl.errors import ConfigError, reraise_as
from sparkdl.planner._sparse_updates import estimate_working_set, resolve_embedding_updates
from sparkdl.planner.conditions import ClusterProfile, build_cluster_profile_from_config
from sparkdl.planner.local_step import StepTime
from sparkdl.planner.task import build_benchmark_fit_spec
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.base import ComputePerUpdate
from sparkdl.simulate.cluster import Cluster
from sparkdl.simulate.run import SimulationReport, simulate
from sparkdl.simulate.server import SimulatedServers
from sparkdl.simulate.synchronous import SimulatedAllReduce, SimulatedDriverAggregation
from sparkdl.strategies import ModelParallel, Strategy
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec

SAMPLED_WORKERS = 256  # smaller clusters run more steps, to draw as many random times as this many workers
log = logging.getLogger(__name__)

BAR_WIDTH = 20  # characters for 100% efficiency


class ScalingEstimate(NamedTuple):
    """The predicted training throughput and overheads for one configuration and worker count.

    Attributes:
        name: The configuration's or strategy's name.
        workers: Number of workers.
        local_step_s: Mean compute time per worker and step.
        steps_per_s: Mean steps per second of one worker.
        samples_per_s: Throughput of all workers.
        efficiency: Throughput relative to linear scaling from one worker. If compute time is measured, the single
            worker is timed on the whole global batch. Otherwise its step time is the same as that of each simulated
            worker.
        sent_mb: Megabytes (10^6 bytes) sent per worker and step.
        staleness_mean: Mean gradient staleness, in updates.
        staleness_max: Maximum gradient staleness.
        waiting: Fraction of the time that a worker waits for others.
    """

    name: str
    workers: int
    local_step_s: float
    steps_per_s: float
    samples_per_s: float
    efficiency: float
    sent_mb: float
    staleness_mean: float
    staleness_max: int
    waiting: float


def simulate_scaling(name: str, config: Config, workers: Sequence[int]) -> Iterable[ScalingEstimate]:
    """Simulate a configuration at each worker count, skipping infeasible counts with a warning.

    Raises:
        ConfigError: If the configuration is invalid or no count is feasible.
        DataError: If the data cannot be read.
    """
    fit_spec = build_benchmark_fit_spec(config)
    conditions = build_cluster_profile_from_config(config, fit_spec)
    rows = list[ScalingEstimate]()
    errors = dict[int, ConfigError]()
    for size in workers:
        try:
            rows += simulate_worker_counts(conditions, name, config, fit_spec, [size])
        except ConfigError as e:
            errors[size] = e
    if errors and not rows:
        raise next(iter(errors.values()))
    for size, error in errors.items():
        inform(log, "Skipping %s workers: %s", f"{size:,}", error)
    return rows


def simulate_worker_counts(
    conditions: ClusterProfile, name: str, config: Config, fit_spec: FitSpec, workers: Sequence[int]
) -> Iterator[ScalingEstimate]:
    """Simulate training with each worker count, and yield the predicted throughput and scaling efficiency.

    If `training.virtual_workers` is set, at most that many workers compute, and the others count as idle.
    """
    for size in workers:
        busy = min(size, fit_spec.training.virtual_workers or size)
        row = _simulate_worker_count(conditions, name, config, fit_spec, busy)
        yield row._replace(workers=size, efficiency=row.efficiency * busy / size)


def format_scaling_table(rows: Sequence[ScalingEstimate]) -> str:
    """Format simulation results as a text table with an efficiency bar."""
    heads = ("", "workers", "steps/s", "samples/s", "MB/step", "staleness", "waiting", "efficiency")
    named = len({row.name for row in rows}) > 1
    lines = [heads] + [
        (
            row.name if named else "",
            f"{row.workers:,}",
            _format_number(row.steps_per_s),
            _format_number(row.samples_per_s),
            _format_number(row.sent_mb),
            f"{row.staleness_mean:.3g} / {row.staleness_max}" if row.staleness_max else "0",
            f"{row.waiting:.0%}",
            f"{row.efficiency:.1%}",
        )
        for row in rows
    ]
    bars = ["", *("#" * round(BAR_WIDTH * min(1.5, row.efficiency)) for row in rows)]
    cells = [(*line[0 if named else 1 :], bar) for line, bar in zip(lines, bars, strict=True)]
    return format_table(cells, align="<" * named + ">" * (len(heads) - 1) + "<")


def _simulate_worker_count(
    conditions: ClusterProfile, label: str, config: Config, fit_spec: FitSpec, workers: int
) -> ScalingEstimate:
    settings = config.simulate
    training = fit_spec.training
    batch = training.batch_size * training.accumulate
    worker_rows = float(settings.rows or batch / workers)
    mode = _build_simulated_strategy(conditions, config.strategy, fit_spec, workers)
    parallel = config.strategy if isinstance(config.strategy, ModelParallel) and workers > 1 else None
    if parallel is not None:
        parallel = parallel.resolve_stage_count(fit_spec, workers)
        parallel.placement(workers)  # raises unless the workers form complete replicas
    if parallel is not None and parallel.num_stages == 1:
        parallel = None
    if parallel is not None:
        mode = parallel.build_simulation(fit_spec, workers, worker_rows, {})
    passes = (
        ComputePerUpdate(worker_rows) if settings.compute_s else mode.describe_compute_per_update(workers, worker_rows)
    )
    waits_for_longest_row = parallel is None and not get_traits(config.strategy).has_local_updates
    if fit_spec.info.lengths is not None and waits_for_longest_row and not settings.compute_s:
        longest_row = fit_spec.info.lengths.estimate_longest_row(round(worker_rows * workers))
        passes = passes._replace(rows=max(passes.rows, longest_row))
    step = conditions.step(_count_rows_per_microbatch(passes.rows, training.accumulate))
    if parallel is not None:
        mode = parallel.build_simulation(fit_spec, workers, worker_rows, step.layers)
    seconds = _estimate_compute_time_per_update(step, passes)
    report = _run_simulation(conditions, config, mode, fit_spec, workers, worker_rows, seconds)
    alone_rows = worker_rows
    alone_s = seconds
    if not settings.compute_s:
        alone_rows = float(settings.rows or batch)
        alone_step = conditions.step(_count_rows_per_microbatch(alone_rows, training.accumulate))
        alone_s = _estimate_compute_time_per_update(alone_step, ComputePerUpdate(alone_rows))
    pauses_s = settings.compute.pause * settings.compute.pause_s
    through = report.throughput
    return ScalingEstimate(
        label,
        workers,
        seconds + pauses_s,
        1 / through.step_s,
        through.samples_per_s,
        through.samples_per_s / workers * (alone_s + pauses_s) / alone_rows,
        through.sent_bytes / 1e6,
        report.staleness.mean,
        report.staleness.most,
        max(0.0, through.waiting),
    )


def _estimate_compute_time_per_update(step_time: StepTime, compute: ComputePerUpdate) -> float:
    return compute.number * step_time.gradient_s + compute.updated * step_time.update_s


def _build_simulated_strategy(
    conditions: ClusterProfile, strategy: Strategy, fit_spec: FitSpec, workers: int
) -> SimulatedStrategy:
    simulate_fit = get_traits(strategy).simulate
    with _explain_simulation_errors(workers):
        mode = strategy.simulated(workers) if simulate_fit is None else simulate_fit(fit_spec, workers)
    if conditions.job_s is not None and isinstance(mode, SimulatedDriverAggregation):
        return replace(mode, stage_s=conditions.job_s)
    return mode


def _explain_simulation_errors(workers: int) -> AbstractContextManager[None]:
    return reraise_as(ConfigError, f"[strategy] cannot be simulated on {workers} workers", ValueError)


def _run_simulation(
    conditions: ClusterProfile,
    config: Config,
    strategy: SimulatedStrategy,
    fit_spec: FitSpec,
    workers: int,
    worker_rows: float,
    compute_s: float,
) -> SimulationReport:
    settings = config.simulate
    samples = _count_samples_per_message(strategy, workers, worker_rows)
    working = estimate_working_set(resolve_embedding_updates(fit_spec, config.strategy), samples)
    layout = fit_spec.model.layout if working is None else working.layout
    if working is not None and isinstance(strategy, SimulatedAllReduce):
        strategy = replace(strategy, bucket_bytes=0.0)  # a sparse step does not overlap the backward pass
    itemsize = np.dtype(fit_spec.training.dtype).itemsize
    links = conditions.links
    within = None if links.within is None else links.within.link_cost_model
    slots = fit_spec.optimizer.init(np.zeros(1, np.float32))
    with _explain_simulation_errors(workers):
        return simulate(
            strategy,
            Cluster(workers, links.between.link_cost_model, conditions.per_host, within),
            replace(settings.compute, seconds=compute_s),
            layout.size * itemsize,
            worker_rows,
            settings.steps * _choose_step_count_multiplier(settings, workers),
            settings.seed,
            itemsize,
            layout.trainable_segments,
            sum(a.dtype.kind == "f" for a in slots.values()),
        )


def _count_samples_per_message(strategy: SimulatedStrategy, workers: int, worker_rows: float) -> float:
    """Count the samples whose embedding rows one exchange carries."""
    if isinstance(strategy, SimulatedServers):
        return worker_rows * strategy.window
    return worker_rows * workers * getattr(strategy, "period", 1)


def _choose_step_count_multiplier(settings: SimulateConfig, workers: int) -> int:
    """Return the factor by which to multiply the number of simulated steps.

    If compute times are random, a small cluster needs more steps to give a stable average.
    """
    random = settings.compute.distribution != "constant" or settings.compute.pause > 0
    return max(1, SAMPLED_WORKERS // workers) if random else 1


def _count_rows_per_microbatch(worker_rows: float, accumulate: int) -> int:
    """Return a worker's samples per gradient accumulation pass."""
    return max(1, round(worker_rows / accumulate))


def _format_number(value: float) -> str:
    """Format a number to three significant digits, or as an integer from 1,000 up."""
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"
