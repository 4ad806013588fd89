"""The third step of a fit: choosing the network, the hyperparameters and the workers."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from sparkdl.api.training._dataset import Dataset
from sparkdl.api.training._request import FitRequest
from sparkdl.api.training._workers import Cluster, choose_task_count, choose_workers, format_workers, warn_of_waste
from sparkdl.api.training._workload import measure_workload
from sparkdl.api.training.defaults import _bagging
from sparkdl.api.training.defaults._large_batch import MANY_ROWS, VERSION
from sparkdl.api.training.presets import TabularModelPreset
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
        bags: Number of separately trained networks in the model. `task` describes the first one.
        bag_tasks: Number of concurrent tasks that train the other networks.
    """

    task: FitSpec = field(repr=False)
    callbacks: Sequence[Callback] = field(repr=False)
    strategy: Strategy
    placement: Placement = field(repr=False)
    reason: str
    bags: int = 1
    bag_tasks: int = 1

    @property
    def workers(self) -> int:
        """The number of ranks."""
        return len(self.placement.parts)

    def __str__(self) -> str:
        task = self.task
        batch_size = task.training.batch_size * task.training.accumulate
        readers = len(self.placement.rank_by_partition)
        worker_rows = round(min(batch_size, task.info.train_rows) / readers, 1)
        bags = f"the first of {self.bags} bagged networks; " if self.bags > 1 else ""
        return (
            f"{task.info.train_rows:,} training and {task.info.valid_rows:,} validation rows "
            f"for {format_workers(readers)}; "
            f"global batch {batch_size}, about {worker_rows:g} rows per worker; {task.steps_per_epoch} "
            f"updates per epoch, {task.training.epochs} epochs; {task.model.layout.num_trainable:,} parameters; "
            f"{type(task.optimizer).__name__} at rate {task.optimizer.lr:.3g}; {bags}workers: {self.reason}"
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

    def build(settings: FitSettings, workers: int, bags: int = 1) -> tuple[FitSpec, Sequence[Callback]]:
        is_warm_start = start.weights is not None
        task, callbacks = settings.build_fit_spec(
            info, workers, start.saved_network_config, is_warm_start=is_warm_start
        )
        if bags > 1:
            task = _bagging.adapt_to_bagging(task, keeps_optimizer=settings.optimizer is not None)
        training = _drop_conflicting_defaults(task.training, settings.training, cluster.strategy)
        if bags > 1:
            callbacks = _bagging.shorten_patience(callbacks, settings.callbacks, training)
        return replace(task, training=training), callbacks

    task, callbacks = build(settings, 1)
    bags = 1 if teacher is not None else _choose_bags(settings, task, start)
    if bags > 1:
        assert settings.hyperparameter_preset is not None
        settings = replace(settings, net=TabularModelPreset({**settings.hyperparameter_preset.args, "bags": 1}))
        task, callbacks = build(settings, 1, bags)
    workload = measure_workload(replace(task, teacher=teacher), freeze, shard_bytes)
    strategy, workers, reason = choose_workers(cluster, task, workload)
    placement = cluster.place(workers)
    if settings.scale_lr:
        task, callbacks = build(settings, len(placement.rank_by_partition), bags)
    warn_of_waste(cluster, task, workload, workers, _name_batch_size_constraint(settings, info))
    _warn_of_empty_virtual_workers(task.training)
    task = get_traits(strategy).adapt_task(task)
    bag_tasks = choose_task_count(cluster, workload, workers, bags - 1)
    return FitPlan(replace(task, teacher=teacher), callbacks, strategy, placement, reason, bags, bag_tasks)


def _choose_bags(settings: FitSettings, task: FitSpec, start: StartingPoint) -> int:
    """Return the number of networks to train separately. With 1, any bags of `task` train together as one network."""
    preset = settings.hyperparameter_preset
    if preset is None or start.weights is not None:
        return 1
    stored = None if start.checkpoint is None else int(start.checkpoint.get_run_metadata("bags") or 1)
    if "bags" in preset.args:
        is_separate = _bagging.fits_in_one_task(task) and task.info.spec.defaults_version >= VERSION and stored != 1
        return int(preset.args["bags"]) if is_separate else 1
    if stored is not None:
        return stored
    is_hand_tuned = preset.args or settings._limits_training
    return _bagging.DEFAULT_BAGS if not is_hand_tuned and _bagging.is_bagged_by_default(task) else 1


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
