"""The third step of a fit: choosing the network, the hyperparameters and the workers."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from sparkdl.api.training._dataset import Dataset
from sparkdl.api.training._request import FitRequest
from sparkdl.api.training._workers import Cluster, choose_workers, format_workers, warn_of_waste
from sparkdl.api.training._workload import measure_workload
from sparkdl.api.training.defaults._large_batch import MANY_ROWS
from sparkdl.api.training.resume import StartingPoint
from sparkdl.api.training.settings import FitSettings
from sparkdl.data import DataInfo, Placement
from sparkdl.fields import OverridableDefaultInt
from sparkdl.strategies import Strategy
from sparkdl.strategies._traits import get_traits
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.train import Callback, FitSpec, Training
from sparkdl.train.step.distillation import Teacher

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class FitPlan:
    """Everything that a fit has decided before its first step. Its string form is one line with the reason.

    Attributes:
        task: The network and the hyperparameters, which follow from the data and the model alone.
        callbacks: The user's callbacks and the default ones.
        strategy: How the workers combine gradients.
        placement: The assignment of rows to workers.
        reason: Why the fit uses this many workers.
    """

    task: FitSpec = field(repr=False)
    callbacks: Sequence[Callback] = field(repr=False)
    strategy: Strategy
    placement: Placement = field(repr=False)
    reason: str

    @property
    def workers(self) -> int:
        """The number of ranks."""
        return len(self.placement.parts)

    def __str__(self) -> str:
        task = self.task
        batch_size = task.training.batch_size * task.training.accumulate
        readers = len(self.placement.rank_by_partition)
        worker_rows = round(min(batch_size, task.info.train_rows) / readers, 1)
        return (
            f"{task.info.train_rows:,} training and {task.info.valid_rows:,} validation rows "
            f"for {format_workers(readers)}; "
            f"global batch {batch_size}, about {worker_rows:g} rows per worker; {task.steps_per_epoch} "
            f"updates per epoch, {task.training.epochs} epochs; {task.model.layout.num_trainable:,} parameters; "
            f"{type(task.optimizer).__name__} at rate {task.optimizer.lr:.3g}; workers: {self.reason}"
        )


def plan_training(request: FitRequest, dataset: Dataset, teacher: Teacher | None = None) -> FitPlan:
    """Plan a fit on data that has been read.

    Raises:
        ConfigError: If the network, the loss or the strategy does not suit the data.
    """
    info = dataset.shards.info
    return plan_for_data(
        dataset.settings, info, dataset.cluster, request.freeze, dataset.count_bytes(), dataset.start, teacher
    )


def plan_for_data(
    settings: FitSettings,
    info: DataInfo,
    cluster: Cluster,
    freeze: Sequence[str] = (),
    shard_bytes: int = 0,
    start: StartingPoint | None = None,
    teacher: Teacher | None = None,
) -> FitPlan:
    """Choose the hyperparameters for the data that `info` describes, and then the workers that pay."""
    start = start or StartingPoint({})
    build = partial(
        settings.build_fit_spec,
        info,
        saved_network_config=start.saved_network_config,
        is_warm_start=start.weights is not None,
    )
    task, callbacks = build(1)
    task = replace(task, training=_drop_conflicting_defaults(task.training, settings.training, cluster.strategy))
    workload = measure_workload(replace(task, teacher=teacher), freeze, shard_bytes)
    strategy, workers, reason = choose_workers(cluster, task, workload)
    placement = cluster.place(workers)
    if settings.scale_lr:
        task, callbacks = build(len(placement.rank_by_partition))
    warn_of_waste(cluster, task, workload, workers, _name_batch_size_constraint(settings, info))
    _warn_of_empty_virtual_workers(task.training)
    task = get_traits(strategy).adapt_task(task)
    return FitPlan(replace(task, teacher=teacher), callbacks, strategy, placement, reason)


def _drop_conflicting_defaults(planned: Training, given: Training, strategy: Strategy) -> Training:
    """Unset the training options that the user did not give and that the strategy rejects."""
    for name in ("microbatch_size", "ema_decay"):
        alone = TrainingSetup(strategy, Training(**{name: getattr(planned, name)}))
        if getattr(given, name) is None and any(option.label == name for _, option in find_conflicts(alone) if option):
            planned = replace(planned, **{name: None})  # type: ignore[arg-type]
    return planned


def _name_batch_size_constraint(settings: FitSettings, info: DataInfo) -> str | None:
    """Name the user's setting that keeps large data from getting the large default batch, if any."""
    if info.train_rows <= MANY_ROWS:
        return None
    if not isinstance(settings.training.batch_size, OverridableDefaultInt):
        return "training.batch_size"
    return settings._setting_against_large_batches


def _warn_of_empty_virtual_workers(training: Training) -> None:
    if training.virtual_workers is not None and training.virtual_workers > training.batch_size:
        log.warning(
            "training.virtual_workers = %d exceeds the batch size of %d, so some get no rows. Use at least 32 rows "
            "per virtual worker for speed",
            training.virtual_workers,
            training.batch_size,
        )
