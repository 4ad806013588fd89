"""Recommend a training strategy and a worker count from simulated epoch times."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sparkdl._base.resources import BASE_BYTES, available_cpus
from sparkdl._base.text import format_table
from sparkdl.api.sources import create_backend
from sparkdl.backends.base import TaskSlots, count_hosts
from sparkdl.config import Config, load
from sparkdl.data.spec import DataSpec
from sparkdl.defaults.resolved import ResolvedSettings
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fitting.defaults.constraints import drop_conflicting_defaults
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.plan.workload import estimate_start_s
from sparkdl.planner import batches as batch_planning
from sparkdl.planner.conditions import ClusterProfile, build_cluster_profile_from_config
from sparkdl.planner.limits import Bottleneck, find_bottlenecks
from sparkdl.planner.local_step import estimate_worker_bytes
from sparkdl.planner.plot import plot
from sparkdl.planner.scaling import ScalingEstimate, simulate_worker_counts
from sparkdl.planner.spark import get_session, measure_cluster
from sparkdl.planner.stages import MODE, PipelineSplitEstimate, simulate_pipeline_splits
from sparkdl.planner.task import _ConfiguredFit, _describe_fit
from sparkdl.read.source.base import Source
from sparkdl.read.source.frames import ArrowStream
from sparkdl.read.source.opening import open_source
from sparkdl.strategies import ModelParallel, Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.registry import STRATEGIES
from sparkdl.strategies.replica_batches import grow_batches
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec
from sparkdl.train.config import Training

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from pyspark.sql import DataFrame


EXACT = ("allreduce", "tree_aggregate")  # these match single-worker training, up to rounding
MODES = (*EXACT, "model_averaging", "gossip", "parameter_server")
DEFAULT_MAX_WORKERS = 64  # default upper end of the simulated worker counts
MIN_SPEEDUP = 1.5  # an inexact strategy must be this much faster to be recommended


@dataclass(frozen=True)
class TrainingPlan:
    """Predicted epoch times and a recommended strategy and worker count. Print it for a summary.

    Attributes:
        rows: Simulation results by strategy name, one for each feasible worker count.
        samples: Training samples per epoch.
        conditions: The measured or assumed compute and network speeds.
        limits: The scaling bottlenecks.
        mode: The name of the recommended strategy.
        workers: The recommended number of workers.
        stages: For model parallelism, the best number of pipeline stages by worker count.
        batches: Predictions for the recommended strategy with larger batch sizes.
        fit_summary: The line in which `fit` logs its plan for this configuration and cluster. Empty if the compute time
            is configured, or if the cluster cannot run the configuration.
        candidates: Number of networks that effort = "best" trains side by side after the first, or 0.
        settings: Each setting of that fit with its source. None whenever `fit_summary` is empty.
    """

    rows: Mapping[str, Sequence[ScalingEstimate]]
    samples: int
    conditions: ClusterProfile
    limits: Sequence[Bottleneck]
    mode: str
    workers: int
    stages: Mapping[int, int] = field(default_factory=dict)
    batches: Sequence[batch_planning.BatchSizeEstimate] = ()
    fit_summary: str = field(default="", kw_only=True)
    candidates: int = field(default=0, kw_only=True)
    settings: ResolvedSettings | None = field(default=None, kw_only=True, repr=False)

    def epoch_s(self, mode: str, workers: int) -> float:
        """Look up a predicted epoch time.

        Args:
            mode: A strategy name in `rows`.
            workers: A simulated worker count.

        Returns:
            Seconds per epoch.

        Raises:
            ValueError: If this worker count was not simulated.
        """
        rows = {row.workers: row for row in self.rows[mode]}
        if (row := rows.get(workers)) is None:
            raise InvalidValueError(f"workers must be one of the simulated counts {list(rows)}; got {workers}.")
        return max(self.samples / row.samples_per_s, 1 / row.steps_per_s)

    def core_hours(self, mode: str, workers: int) -> float:
        """Compute the predicted CPU cost of an epoch.

        Args:
            mode: A strategy name in `rows`.
            workers: A simulated worker count.

        Returns:
            Core hours per epoch, summed over all workers.
        """
        return self.epoch_s(mode, workers) * workers * self.conditions.cpus / 3600

    @property
    def recommended_config_toml(self) -> str:
        """The recommended strategy and worker count as a TOML configuration snippet."""
        stages = f"\npipeline = {self.stages[self.workers]}" if self.mode == MODE else ""
        workers = f"0  # automatic, for {self.candidates} networks side by side" if self.candidates else self.workers
        return f'[strategy]\nname = "{self.mode}"{stages}\n\n[training]\nworkers = {workers}'

    @property
    def recommendation_reason(self) -> str:
        """A short explanation of why this worker count is recommended, with its predicted epoch time."""
        recommended_s = self.epoch_s(self.mode, self.workers)
        min_workers = self.rows[self.mode][0].workers
        first = f"An epoch takes {_format_duration(recommended_s)} on {self.workers} worker{'s' * (self.workers > 1)}"
        if min_workers > 1:
            first += ", each of which holds a part of the model"
        elif self.workers > 1:
            first += f", {self.epoch_s(self.mode, 1) / recommended_s:.1f} times as fast as on one"
        more = [row.workers for row in self.rows[self.mode] if row.workers > self.workers]
        best = min(more, key=lambda n: self.epoch_s(self.mode, n), default=None)
        if best is None:
            return f"{first}. More workers were not simulated."
        if self.epoch_s(self.mode, best) * batch_planning.SLOWDOWN_TOLERANCE >= recommended_s:
            return f"{first}. More workers would not be much faster."
        why = "More workers would not shorten the whole fit much"
        if self.conditions.slots is not None and self.workers >= self.conditions.slots:
            why = "The cluster has no more task slots"
        return f"{first}. {why}; with {best} it would take {_format_duration(self.epoch_s(self.mode, best))}."

    def plot(self, path: str | None = None, *, overwrite: bool = False) -> Figure:
        """Plot each strategy's throughput and scaling efficiency against the worker count.

        Args:
            path: A .png, .svg or .pdf file to save the figure to.
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            SparkdlError: If matplotlib is missing or the file cannot be written.
        """
        return plot([row for rows in self.rows.values() for row in rows], path, overwrite=overwrite)

    def to_json(self) -> dict[str, Any]:
        """Return the plan as a JSON-serializable dict."""
        return {
            "samples": self.samples,
            "conditions": self.conditions.source,
            "epochs": [
                {
                    "mode": mode,
                    "workers": row.workers,
                    "epoch_s": self.epoch_s(mode, row.workers),
                    "core_hours": self.core_hours(mode, row.workers),
                }
                | ({"stages": self.stages[row.workers]} if mode == MODE else {})
                for mode, rows in self.rows.items()
                for row in rows
            ],
            "limits": [limit._asdict() for limit in self.limits],
            "batches": [row._asdict() for row in self.batches],
            "fit": self.fit_summary,
            "settings": {key: setting._asdict() for key, setting in (self.settings or {}).items()},
            "recommendation": {"mode": self.mode, "workers": self.workers, "reason": self.recommendation_reason},
        }

    def __str__(self) -> str:
        sizes = sorted({row.workers for rows in self.rows.values() for row in rows})
        body = ([str(n), *(self._format_epoch_time_and_cost(mode, n) for mode in self.rows)] for n in sizes)
        lines = [["workers", *self.rows], *body]
        bottlenecks = [["bottleneck", "from", "remedy"]]
        bottlenecks += [[x.name, f"{x.workers} workers" if x.workers else "-", x.moved_by] for x in self.limits]
        head = f"Time and core hours per epoch of {self.samples:,} samples ({self.conditions.source})"
        parts = [f"{head}\n{format_table(lines, align='>')}", format_table(bottlenecks, align="<")]
        if len(self.batches) > 1:
            body = ([f"{row.batch_size:,}", str(row.workers), _format_duration(row.epoch_s)] for row in self.batches)
            parts.append(format_table([["training.batch_size", "workers", "epoch time"], *body], align=">"))
        if self.settings:
            parts.append(str(self.settings))
        if self.fit_summary:
            parts.append(f"As configured, training uses {self.fit_summary}")
        return "\n\n".join([*parts, self.recommended_config_toml, self.recommendation_reason])

    def _format_epoch_time_and_cost(self, strategy: str, workers: int) -> str:
        """Format the epoch time and core hours of one strategy and worker count."""
        if all(row.workers != workers for row in self.rows[strategy]):
            return "-"
        stages = f"  {self.stages[workers]} stages" if strategy == MODE else ""
        duration = _format_duration(self.epoch_s(strategy, workers))
        return f"{duration} {self.core_hours(strategy, workers):8.2g} h{stages}"


def plan(
    config: Config | str | Path,
    data: DataFrame | ArrowStream | str | Path | None = None,
    *,
    workers: Sequence[int] = (),
    valid: DataFrame | ArrowStream | str | Path | None = None,
) -> TrainingPlan:
    """Predict the epoch time of each feasible strategy by worker count, and recommend one.

    The recommendation is what `fit` chooses, unless the measurements predict that another choice is 1.5 times as fast.

    Args:
        config: A configuration or the path of its file.
        data: The training data. Defaults to `data.train`. With a Spark DataFrame, its cluster is benchmarked for up to
            a minute. Otherwise compute speed is measured locally and network speeds come from the [simulate] section.
        workers: The worker counts to simulate. Defaults to powers of two and the number of tasks that the cluster can
            run concurrently.
        valid: The separate validation data, of the same type as `data`. Without Spark, it defaults to `data.valid`.

    Returns:
        The predictions and the recommendation.

    Raises:
        ConfigError: If the configuration is invalid or the model does not fit the workers' memory.
        DataError: If the data cannot be read.
        TrainingError: If the cluster cannot be benchmarked.

    Example:
        >>> _ = Path("plan.toml").write_text('''
        ... data = {synthetic = 640, features = ["x"], label = "y"}
        ... model.name = "mlp"
        ... simulate.compute_s = 0.1
        ... ''')
        >>> plan("plan.toml", workers=[2, 4]).mode
        'allreduce'
    """
    config = config if isinstance(config, Config) else load(config)
    source = open_source(config.data.train if data is None else data, config.data.spec)
    spark = get_session(source)
    if spark is not None:  # measurements replace the assumed values
        config = replace(config, simulate=replace(config.simulate, compute_s=0.0, rows=0))
    fit = _describe_fit(config, source, valid)
    if not fit.shard_bytes and config.data.synthetic is None and not config.training.settings.steps_per_epoch:
        fit = fit._replace(info=replace(fit.info, train_counts=(_count_training_rows(config.data.spec, source),)))
    fit_spec = fit.build_task()
    conditions = (
        build_cluster_profile_from_config(config, fit_spec)
        if spark is None
        else measure_cluster(spark, config, fit_spec)
    )
    sizes = _choose_worker_counts(fit_spec, workers, conditions.slots or 1)
    planned = None if config.simulate.compute_s else _plan_as_fit(fit, config, source, max(sizes))
    if planned is not None and not workers:
        sizes = sorted({*sizes, planned.workers})
    memory_bytes = _get_worker_memory_limit(conditions, config.strategy)
    rows = dict[str, list[ScalingEstimate]]()
    strategies = _supported_strategies(config.strategy, fit_spec, config.training.settings)
    if estimate_worker_bytes(fit_spec, fit_spec.model.layout.size) <= memory_bytes:
        for name, mode in strategies.items():
            rows[name] = list(simulate_worker_counts(conditions, name, replace(config, strategy=mode), fit_spec, sizes))
    parts = list[PipelineSplitEstimate]()
    if not rows or isinstance(config.strategy, ModelParallel):
        parts = list(simulate_pipeline_splits(conditions, config, fit_spec, sizes))
    if parts:
        rows[MODE] = [part.row for part in parts]
    if all(row.workers > (conditions.slots or row.workers) for each in rows.values() for row in each):
        raise ConfigError(_explain_memory_shortage(fit_spec, memory_bytes, conditions.slots, parts))
    bottlenecks = find_bottlenecks(rows, fixed_global_batch=not config.simulate.compute_s)
    stages = {part.row.workers: part.stages for part in parts}
    progress = {
        name: [_discount_epochs(row, strategies.get(name), fit_spec, conditions.per_host) for row in each]
        for name, each in rows.items()
    }
    chosen, best = _recommend_strategy_and_workers(progress, conditions.slots)
    samples = _count_samples(config, fit_spec)
    if planned is not None:
        chosen, best = _prefer_plan_of_fit(planned, progress, (chosen, best), samples * fit_spec.training.epochs)
    batches = list[batch_planning.BatchSizeEstimate]()
    if chosen != MODE and not config.simulate.compute_s:  # a fixed compute time cannot be scaled to larger batches
        recommended = replace(config, strategy=strategies[chosen])
        usable = [size for size in sizes if size <= (conditions.slots or size)]
        batches = list(batch_planning.simulate_batch_sizes(conditions, chosen, recommended, fit_spec, usable, samples))
    summary = "" if planned is None else str(planned)
    candidates = planned.finisher.jobs if planned is not None and planned.finisher.selects else 0
    return TrainingPlan(
        rows,
        samples,
        conditions,
        bottlenecks,
        chosen,
        best,
        stages,
        batches,
        fit_summary=summary,
        candidates=candidates,
        settings=None if planned is None else planned.describe_settings(),
    )


def _discount_epochs(
    row: ScalingEstimate, strategy: Strategy | None, fit_spec: FitSpec, per_host: int
) -> ScalingEstimate:
    """Divide the throughput by the factor on the epochs that local steps take by default."""
    count_replicas = get_traits(strategy).count_replicas
    if count_replicas is None:
        return row
    grown = grow_batches(fit_spec, count_replicas(fit_spec, row.workers, math.ceil(row.workers / per_host)))
    return row._replace(samples_per_s=row.samples_per_s / grown.local_steps.epoch_factor)


def _plan_as_fit(fit: _ConfiguredFit, config: Config, data: Source, hypothetical_slots: int) -> FitPlan | None:
    """Return the plan of `fit` on the DataFrame's cluster, on a local backend or on a hypothetical cluster."""
    if data.spark is not None or config.training.backend:
        backend = create_backend(data, 0, "processes" if config.training.backend == "processes" else "threads")
        slots = backend.slots()
        hosts = count_hosts(backend)
    else:
        slots = TaskSlots(hypothetical_slots)
        hosts = math.ceil(hypothetical_slots / config.simulate.per_host)
    try:
        return fit.plan(slots, slots.default or slots.tasks or available_cpus(), hosts)
    except ConfigError:
        return None


def _prefer_plan_of_fit(
    planned: FitPlan, rows: Mapping[str, Sequence[ScalingEstimate]], simulated_best: tuple[str, int], samples: int
) -> tuple[str, int]:
    """Return the strategy name and worker count of `fit`, unless the simulated best shortens the whole fit enough."""
    measured = [(mode, row.workers, samples / row.samples_per_s) for mode, each in rows.items() for row in each]
    seconds = {(mode, count): estimate_start_s(count, "network") + steps_s for mode, count, steps_s in measured}
    names = [name for name, cls in STRATEGIES.items() if cls is type(planned.strategy)]
    choice = (names[0] if names else "", planned.workers)
    is_close = choice in seconds and seconds[choice] < MIN_SPEEDUP * seconds[simulated_best]
    return choice if is_close else simulated_best


def _get_worker_memory_limit(conditions: ClusterProfile, strategy: Strategy) -> float:
    """Return the bytes that a worker process may use: the lower of its measured memory and `strategy.memory_gb`."""
    limit = math.inf if conditions.memory_bytes is None else conditions.memory_bytes
    if isinstance(strategy, ModelParallel) and strategy.memory_gb:  # which excludes the process's own overhead
        return min(limit, BASE_BYTES + strategy.memory_gb * 1e9)
    return limit


def _explain_memory_shortage(
    fit_spec: FitSpec, memory_bytes: float, slots: int | None, splits: Sequence[PipelineSplitEstimate]
) -> str:
    """Build the error message for a model that no strategy can fit into the workers' memory."""
    needed = estimate_worker_bytes(fit_spec, fit_spec.model.layout.size) - BASE_BYTES
    available = max(0, memory_bytes - BASE_BYTES)
    fix = "No pipeline split fits either. Give each task more memory, or raise strategy.memory_gb if it is set."
    if splits:
        fix = f'Use strategy.name = "model_parallel" on {splits[0].row.workers} workers; the cluster has {slots} slots.'
    return (
        f"The weights, gradients and optimizer state need {needed / 1e9:.3g} GB, but a worker has only "
        f"{available / 1e9:.3g} GB for them. {fix}"
    )


def _supported_strategies(configured: Strategy, fit_spec: FitSpec, given: Training) -> dict[str, Strategy]:
    """Return the data-parallel strategies that are compatible with the training options, by name.

    The strategy that the user configured keeps its settings. The others use their defaults.
    """
    strategies = {}
    for name in MODES:
        strategy = configured if type(configured) is STRATEGIES[name] else STRATEGIES[name]()
        with suppress(ConfigError):
            training = drop_conflicting_defaults(fit_spec.training, given, strategy)
            check_compatibility(strategy, training, optimizer=fit_spec.optimizer, net=fit_spec.model.net)
            strategies[name] = strategy
    return strategies


def _choose_worker_counts(fit_spec: FitSpec, requested: Sequence[int], slots: int) -> list[int]:
    """Choose the worker counts to simulate, always including 1.

    Unless counts are requested, use the powers of two and the number of task slots.

    Counts above the batch size or `training.virtual_workers` are dropped.
    """
    largest = max(DEFAULT_MAX_WORKERS, slots)
    useful = min(fit_spec.training.batch_size, fit_spec.training.virtual_workers or math.inf)
    sizes = {1, *(requested or [slots, *(1 << k for k in range(largest.bit_length()))])}
    return sorted(size for size in sizes if size <= useful)


def _recommend_strategy_and_workers(
    estimates_by_strategy: Mapping[str, Sequence[ScalingEstimate]], slots: int | None
) -> tuple[str, int]:
    """Return the name of the fastest strategy, and the fewest workers that come close to its best time.

    `slots`, the number of Spark tasks that can run concurrently, limits the worker count.

    Model parallelism is recommended only if the model does not fit one worker.
    """
    usable = {}
    for mode, estimates in estimates_by_strategy.items():
        feasible = [row for row in estimates if slots is None or row.workers <= slots]
        if feasible and (mode != MODE or len(estimates_by_strategy) == 1):
            usable[mode] = feasible
    fastest = {mode: max(row.samples_per_s for row in each) for mode, each in usable.items()}
    mode = max(fastest, key=lambda m: fastest[m] * (MIN_SPEEDUP if m in EXACT else 1.0))
    return mode, batch_planning.pick_fewest_workers_near_best_speed(usable[mode]).workers


def _count_samples(config: Config, fit_spec: FitSpec) -> int:
    """Count the training samples per epoch."""
    training = fit_spec.training
    if training.steps_per_epoch:
        return training.steps_per_epoch * training.accumulate * training.batch_size
    return config.data.synthetic or fit_spec.info.train_rows


def _count_training_rows(spec: DataSpec, source: Source) -> int:
    """Estimate the training rows of data whose features are not read."""
    counted = DataSpec(spec.label_columns or spec.features[:1])
    return round(source.select(counted).count_rows() * (1 - spec.resolved_valid_fraction))


def _format_duration(value: float) -> str:
    """Format a duration to three significant digits, in seconds, minutes or hours."""
    unit, size = next(((u, s) for u, s in (("h", 3600.0), ("min", 60.0)) if value >= s), ("s", 1.0))
    return f"{value / size:.3g} {unit}"
