"""Choice of the worker count, and protection of batch normalization from workers with few rows."""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from sparkdl._base.logs import inform, question
from sparkdl._base.sources import SettingSource
from sparkdl.backends.base import TaskSlots
from sparkdl.data import Placement
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.plan.workload import Exchange, Workload, estimate_start_s
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.strategies import AllReduce, Strategy
from sparkdl.strategies.allreduce.strategy import MIN_BATCH_NORM_ROWS
from sparkdl.strategies.auto import format_workers
from sparkdl.strategies.compatibility import build_shard_placement_function
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

TOLERANCE = 1.1  # prefer fewer workers if they are at most this factor slower than the best count
SOURCE = SettingSource("the task slots and the work per step", __name__)
SMALL_CLUSTER = 4  # a strategy that the user names gets this many workers whether or not they pay
UNUSABLE_ROWS = 3  # statistics of this many rows or fewer ruin a model
AMPLE_ROWS = 16  # per worker, if the planner chooses the count and the rows of a worker interact
MAX_SHARD_BYTES = 8 << 30  # the planner adds workers before it fills the disk of one executor
LONG_FIT_S = 60.0  # idle slots are not worth a warning in shorter fits


@dataclass(frozen=True)
class Cluster:
    """The strategy of a fit and the worker counts that it may use.

    Attributes:
        strategy: The requested strategy, or the one that `Auto` or a fallback selected for the backend.
        is_automatic: Whether the user left the strategy to `Auto`.
        training: The user's training options.
        slots: The backend's task slots.
        most: The requested worker count, or else the number of usable slots.
        is_explicit: Whether the user set the worker count.
        scales_lr: Whether the learning rate is multiplied by the worker count, which the planner must then not choose.
        hosts: The number of hosts that have task slots, or 0 if that is unknown.
    """

    strategy: Strategy
    is_automatic: bool
    training: Training
    slots: TaskSlots
    most: int
    is_explicit: bool
    scales_lr: bool = False
    hosts: int = 0

    @property
    def is_fixed(self) -> bool:
        """Whether the fit uses `most` workers, as requested or because the workers partition the model."""
        return self.is_explicit or self.scales_lr or not get_traits(self.strategy).is_resizable

    @property
    def exchange(self) -> Exchange:
        """How the workers combine their gradients."""
        if self.slots.within == "process":
            return "threads"
        exchange = get_traits(self.strategy).exchange
        if exchange == "driver":
            return "host" if self.slots.tasks is None else "driver"  # local processes need no Spark job
        if exchange == "rare":
            return "rare"
        return "host" if self.slots.within == "host" else "network"

    def place(self, workers: int) -> Placement:
        """Assign the rows to `workers` ranks. Raise ConfigError if the strategy cannot use that many."""
        return build_shard_placement_function(self.strategy, self.training)(workers)

    def count_readers(self, workers: int) -> int:
        """Return among how many ranks a minibatch is divided, or 0 if the strategy cannot use `workers` ranks."""
        try:
            return len(self.place(workers).rank_by_partition)
        except ConfigError, ValueError:
            return 0

    def round_count(self, workers: int) -> int:
        """Return the smallest count from `workers` to `most` that the strategy may use."""
        fewest = workers if self.is_automatic else max(workers, SMALL_CLUSTER)
        return next((count for count in range(fewest, self.most) if self.count_readers(count)), self.most)


class WorkerChoice(NamedTuple):
    """The strategy and the worker count of a fit, with the reason for the count."""

    strategy: Strategy
    workers: int
    reason: str


def describe_cluster(request: FitRequest, strategy: Strategy, workers: int, slots: TaskSlots) -> Cluster:
    """Describe the choices that remain after `Strategy.plan` has returned `strategy` and at most `workers`."""
    training = request.settings.training
    is_automatic = get_traits(request.strategy).is_automatic
    most = min(workers, training.virtual_workers or workers)
    if request.workers and most < workers:
        question(log, "only %d of %d workers train, since training.virtual_workers = %d", most, workers, most)
    make_elastic = get_traits(strategy).make_elastic
    has_no_policy = getattr(strategy, "on_insufficient_slots", "") == "error"
    may_shrink = is_automatic or (has_no_policy and slots.tasks is not None and slots.within != "process")
    if may_shrink and not request.workers and not request.settings.scale_lr and make_elastic:
        with suppress(ConfigError):  # a variant that has no fixed group of workers refuses `min_workers`
            strategy = make_elastic()  # the user asked for no count, so losing executors ends no fit
    scales_lr = request.settings.scale_lr and training.virtual_workers is None
    return Cluster(strategy, is_automatic, training, slots, most, bool(request.workers), scales_lr)


def choose_workers(cluster: Cluster, fit_spec: FitSpec, workload: Workload) -> WorkerChoice:
    """Choose the worker count, regardless of batch normalization."""
    if cluster.is_explicit:
        workers = cluster.most
        reason = "as training.workers says"
    elif cluster.is_fixed:
        cause = "training.scale_lr" if cluster.scales_lr else type(cluster.strategy).__name__
        workers = cluster.most
        reason = f"{cause} uses every task slot that it can"
    else:
        workers, reason = _choose_paying_count(cluster, fit_spec, workload)
    if workers > 1 and cluster.is_automatic and cluster.exchange == "threads" and shares_negatives(fit_spec.model.loss):
        return WorkerChoice(AllReduce(), workers, reason)  # tree aggregation would repeat the forward pass
    return WorkerChoice(cluster.strategy, workers, reason)


def choose_more_workers(
    cluster: Cluster, fit_spec: FitSpec, workload: Workload, workers: int, slots: int, hand_over_s: float
) -> int:
    """Return the best worker count up to `slots` for the rest of a fit, or `workers` if resizing saves no time."""
    most = min(slots, fit_spec.training.virtual_workers or slots)
    seconds = _estimate_by_count(replace(cluster, most=most), fit_spec, workload)
    best = _find_fewest_near_best(seconds)
    current_s = _estimate_fit_s(cluster, fit_spec, workload, workers) - estimate_start_s(workers, cluster.exchange)
    grown_s = hand_over_s + seconds[best] - estimate_start_s(best, cluster.exchange)
    return best if best > workers and TOLERANCE * grown_s < current_s else workers


def choose_task_count(cluster: Cluster, workload: Workload, workers: int, fits: int) -> int:
    """Choose among how many tasks to divide independent single-worker fits, when `workers` are already running."""

    def estimate_s(tasks: int) -> float:
        start_s = estimate_start_s(tasks, cluster.exchange) if tasks > workers else 0.0
        return start_s + math.ceil(fits / tasks) * workload.estimate_fit_s(1, "host")

    return min(range(1, max(1, min(cluster.most, fits)) + 1), key=estimate_s)


def warn_of_waste(cluster: Cluster, fit_spec: FitSpec, workload: Workload, workers: int, fixed_by: str | None) -> None:
    """Warn if a setting wastes task slots. `fixed_by` names the setting that rules out large batches, if any."""
    slots = max(cluster.most, cluster.slots.capacity or 0) if cluster.is_explicit else cluster.most
    free = replace(cluster, most=min(slots, fit_spec.training.virtual_workers or slots), is_explicit=False)
    if free.is_fixed:
        return
    best = _choose_paying_count(free, fit_spec, workload)[0]
    fit_s = _estimate_fit_s(cluster, fit_spec, workload, workers)
    best_s = _estimate_fit_s(free, fit_spec, workload, best)
    fix = f"Leave it unset to train on {format_workers(best)}"
    if cluster.is_explicit and workers > max(SMALL_CLUSTER, 2 * best) and fit_s * TOLERANCE >= best_s:
        rows = workload.batch_size / workers
        question(
            log,
            "training.workers = %d wastes task slots: each worker gets %.3g rows per step. %s at least as fast, or "
            "raise training.batch_size.",
            cluster.most,
            rows,
            fix,
        )
    elif cluster.is_explicit and workers < best and fit_s > max(LONG_FIT_S, 2 * best_s):
        question(
            log,
            "training.workers = %d leaves task slots idle. %s, about %.0f times as fast.",
            workers,
            fix,
            fit_s / best_s,
        )
    elif not cluster.is_explicit and 4 * workers <= free.most and fit_s > LONG_FIT_S and fixed_by is not None:
        question(
            log,
            "Only %d of %d task slots can help with batches of %d rows. Leave %s unset to get large batches, "
            "or raise training.batch_size together with the learning rate.",
            workers,
            free.most,
            workload.batch_size,
            fixed_by,
        )


def _estimate_by_count(cluster: Cluster, fit_spec: FitSpec, workload: Workload) -> dict[int, float]:
    """Estimate the fit's seconds for ascending candidate worker counts that leave each worker enough rows."""
    rows_interact = fit_spec.training.mixup or (workload.batch_norms and not _can_synchronize(cluster, fit_spec))
    limit = workload.batch_size // (AMPLE_ROWS if rows_interact and not fit_spec.training.virtual_workers else 1)
    most = max(1, min(cluster.most, limit))
    triples = (3 << k for k in range((most // 3).bit_length()))
    counts = sorted({most, *(1 << k for k in range(most.bit_length())), *triples})
    return {count: _estimate_fit_s(cluster, fit_spec, workload, count) for count in counts}


def _find_fewest_near_best(seconds: dict[int, float]) -> int:
    return next(count for count in seconds if seconds[count] <= TOLERANCE * min(seconds.values()))


def _choose_paying_count(cluster: Cluster, fit_spec: FitSpec, workload: Workload) -> tuple[int, str]:
    """Return the fewest workers that come close to the best estimated time, and the reason."""
    seconds = _estimate_by_count(cluster, fit_spec, workload)
    paying = _find_fewest_near_best(seconds)
    for_disk = min(cluster.most, math.ceil(workload.shard_bytes / MAX_SHARD_BYTES))
    workers = cluster.round_count(max(paying, for_disk))
    if workers == cluster.most:
        return workers, "no more task slots are available"
    if workers > paying:
        return workers, "fewer would hold too much data each" if workers == for_disk else "the strategy is distributed"
    if workers == max(seconds):
        return workers, "more would get too few rows each"
    return workers, f"more of the {cluster.most} task slots would cost more to start and synchronize than they save"


def _estimate_fit_s(cluster: Cluster, fit_spec: FitSpec, workload: Workload, workers: int) -> float:
    return workload.estimate_fit_s(workers, cluster.exchange, _can_synchronize(cluster, fit_spec))


def _can_synchronize(cluster: Cluster, fit_spec: FitSpec) -> bool:
    """Return whether the workers can share batch normalization statistics."""
    on_threads = cluster.is_automatic and cluster.slots.within == "process"  # `Auto` may switch to allreduce
    in_fixed_groups = fit_spec.training.virtual_workers or fit_spec.training.microbatch_size
    return bool(on_threads or get_traits(cluster.strategy).synchronize_batch_norm) and not in_fixed_groups


def protect_batch_norm(choice: WorkerChoice, cluster: Cluster, fit_spec: FitSpec, workload: Workload) -> WorkerChoice:
    """Synchronize batch normalization, or lower the worker count, where its statistics need more rows.

    Raises:
        ConfigError: If no worker count of the strategy gives batch normalization enough rows.
    """
    if not workload.batch_norms:
        return choice
    strategy = choice.strategy
    readers = cluster.count_readers(choice.workers)
    most_readers = max(1, workload.batch_size // MIN_BATCH_NORM_ROWS)
    _warn_of_small_groups(strategy, fit_spec, workload.batch_size, min(readers, most_readers))
    if readers <= 1 or fit_spec.training.virtual_workers or getattr(strategy, "sync_batch_norm", False):
        return choice
    rows = workload.batch_size / readers
    if cluster.is_fixed and not cluster.is_automatic and UNUSABLE_ROWS < rows < MIN_BATCH_NORM_ROWS:
        _warn_of_few_rows("training.workers", rows)  # explicit settings win while the statistics are merely noisy
        return choice
    if _can_synchronize(cluster, fit_spec) and (cluster.is_automatic or readers > most_readers):
        synchronize = get_traits(strategy).synchronize_batch_norm
        reason = f"{choice.reason}; batch normalization is synchronized"
        return WorkerChoice(synchronize() if synchronize else AllReduce(sync_batch_norm=True), choice.workers, reason)
    if readers <= most_readers:
        return choice
    problem = (
        f"Batch normalization needs at least {MIN_BATCH_NORM_ROWS} rows per worker unless it is synchronized, but "
        f"{choice.workers} workers would get {rows:.3g} each"
    )
    fix = 'Raise training.batch_size, or use the "allreduce" strategy with sync_batch_norm and no microbatch_size.'
    counts = (n for n in range(choice.workers, 0, -1) if 0 < cluster.count_readers(n) <= most_readers)
    fewer = next((n for n in counts if accepts_workers(strategy, fit_spec, n)), None)
    if fewer is None:
        raise ConfigError(f"{problem}. {fix}")
    inform(log, "%s, so the fit uses %s. %s", problem, format_workers(fewer), fix)
    return WorkerChoice(strategy, fewer, "more would leave batch normalization too few rows")


def _warn_of_small_groups(strategy: Strategy, fit_spec: FitSpec, batch_size: int, readers: int) -> None:
    """Warn if a setting other than the worker count leaves batch normalization few rows."""
    training = fit_spec.training
    microbatches = get_traits(strategy).microbatches
    rows_by_key = {
        "training.batch_size": batch_size,
        "training.virtual_workers": batch_size / (training.virtual_workers or 1),
        "training.microbatch_size": training.microbatch_size or batch_size,
        "strategy.microbatches": batch_size / readers / microbatches if microbatches else batch_size,
    }
    for key, rows in rows_by_key.items():
        if rows < MIN_BATCH_NORM_ROWS:
            _warn_of_few_rows(key, rows)
            return


def _warn_of_few_rows(key: str, rows: float) -> None:
    question(
        log,
        "Batch normalization needs at least %d rows for reliable statistics, but %s leaves it %.3g. Change that "
        "setting, or use LayerNorm or GroupNorm.",
        MIN_BATCH_NORM_ROWS,
        key,
        rows,
    )


def accepts_workers(strategy: Strategy, fit_spec: FitSpec, workers: int) -> bool:
    """Return whether a strategy's options are compatible with the worker count `workers`."""
    try:
        get_traits(strategy).check(fit_spec, workers)
    except ConfigError:
        return False
    return True
