"""The third step of a fit: choosing the network, the hyperparameters and the workers."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Integral
from typing import Any

from sparkdl.api.training._sample import read_first_rows
from sparkdl.api.training._workers import Cluster, choose_task_count, choose_workers, format_workers, warn_of_waste
from sparkdl.api.training._workload import measure_workload
from sparkdl.api.training.dataset import Dataset
from sparkdl.api.training.defaults import _bagging
from sparkdl.api.training.defaults._large_batch import MANY_ROWS
from sparkdl.api.training.presets import SAVED_BAGS, TabularModelPreset
from sparkdl.api.training.recipes.base import Origin, Recipe
from sparkdl.api.training.recipes.selection import choose_recipe
from sparkdl.api.training.request import FitRequest
from sparkdl.api.training.resume import StartingPoint
from sparkdl.data import DataInfo, Placement
from sparkdl.data.rules import get_rules
from sparkdl.limits import MAX_BAGS
from sparkdl.strategies import Strategy
from sparkdl.strategies._traits import get_traits
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.tasks.registry import get_task
from sparkdl.train import Callback, FitSpec, StopAtValue, TimeBudget, Training

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class FitPlan:
    """Everything that a fit has decided before its first step. Its string form is one line with the reason.

    Attributes:
        fit_spec: The network and the hyperparameters, which follow from the data and the model alone.
        callbacks: The user's callbacks and the default ones.
        strategy: How the workers combine gradients.
        placement: The assignment of rows to workers.
        reason: Why the fit uses this many workers.
        bags: Number of separately trained networks in the model. `fit_spec` describes the first one.
        bag_tasks: Number of concurrent tasks that train the other networks.
        rotates_folds: Whether the other networks may train on the validation rows.
        bagged_ancestor: The training data of a bagged model that this one derives from, and that saw such rows.
        freeze: Patterns of the parameters that are not trained.
        module: The PyTorch module that the network was imported from.
    """

    fit_spec: FitSpec = field(repr=False)
    callbacks: Sequence[Callback] = field(repr=False)
    strategy: Strategy
    placement: Placement = field(repr=False)
    reason: str
    bags: int = 1
    bag_tasks: int = 1
    rotates_folds: bool = False
    bagged_ancestor: DataInfo | None = field(default=None, repr=False)
    freeze: Sequence[str] = ()
    module: Any = field(default=None, repr=False)

    @property
    def workers(self) -> int:
        """The number of ranks."""
        return len(self.placement.parts)

    def __str__(self) -> str:
        spec = self.fit_spec
        info = spec.info
        batch_size = spec.training.batch_size * spec.training.accumulate
        readers = len(self.placement.rank_by_partition)
        worker_rows = round(min(batch_size, info.train_rows) / readers, 1)
        bags = f"the first of {self.bags} bagged networks; " if self.bags > 1 else ""
        return (
            f"{get_task(info).describe_split(info)} for {format_workers(readers)}; "
            f"global batch {batch_size}, about {worker_rows:g} rows per worker; {spec.steps_per_epoch} "
            f"updates per epoch, {spec.training.epochs} epochs; {spec.model.layout.num_trainable:,} parameters; "
            f"{type(spec.optimizer).__name__} at rate {spec.optimizer.lr:.3g}; {bags}workers: {self.reason}"
        )


def plan_training(request: FitRequest, dataset: Dataset) -> FitPlan:
    """Plan a fit on data that has been read.

    Raises:
        ConfigError: If the network, the loss or the strategy does not suit the data, or a PyTorch module differs from
            its import.
    """
    request = replace(request, settings=replace(request.settings, loss=dataset.loss))
    plan = plan_for_data(request, dataset.shards.info, dataset.cluster, dataset.count_bytes(), dataset.start)
    training = plan.fit_spec.training
    if request.module is not None and training.verify_import:
        splits = plan.workers > 1 or training.microbatch_size is not None or (training.virtual_workers or 1) > 1
        read_rows = partial(read_first_rows, dataset.shards, dataset.backend)
        request.module.verify(plan.fit_spec.model.loss, read_rows, splits)
    return plan


def plan_for_data(
    request: FitRequest, info: DataInfo, cluster: Cluster, shard_bytes: int = 0, start: StartingPoint | None = None
) -> FitPlan:
    """Choose the hyperparameters for the data that `info` describes, and then the worker count."""
    start = start or StartingPoint({})
    settings = request.settings
    fit_spec, callbacks, bags = _choose_hyperparameters(request, info, cluster.strategy, start)
    workload = measure_workload(fit_spec, request.freeze, shard_bytes)
    strategy, workers, reason = choose_workers(cluster, fit_spec, workload)
    placement = cluster.place(workers)
    warn_of_waste(cluster, fit_spec, workload, workers, _name_batch_size_constraint(request, info))
    _warn_of_empty_virtual_workers(fit_spec.training)
    scaled = settings._scale_learning_rate(fit_spec, len(placement.rank_by_partition))
    rotates_folds = _can_rotate_folds(request, fit_spec)
    derives_from_bags = rotates_folds and SAVED_BAGS in (start.saved_network_config or {})
    return FitPlan(
        get_traits(strategy).adapt_task(scaled),
        callbacks,
        strategy,
        placement,
        reason,
        bags,
        bag_tasks=choose_task_count(cluster, workload, workers, bags - 1),
        rotates_folds=rotates_folds,
        bagged_ancestor=start.known if derives_from_bags else None,
        freeze=request.freeze,
        module=request.module and request.module.copy,
    )


def _choose_hyperparameters(
    request: FitRequest, info: DataInfo, strategy: Strategy, start: StartingPoint
) -> tuple[FitSpec, Sequence[Callback], int]:
    """Build the network once. Also return the callbacks, and the number of such networks that train separately."""
    settings = request.settings
    recipe = request.recipe.specialize(info, settings.resolved_components.loss)
    bags = _count_separate_bags(request, recipe, info, start)
    if bags > 1:
        assert settings.hyperparameter_preset is not None
        recipe = choose_recipe(TabularModelPreset({**settings.hyperparameter_preset.args, "bags": 1}))
    origin = Origin(start.saved_network_config, start.weights is not None)
    fit_spec, callbacks = settings._follow_recipe(recipe, info, origin)
    if not bags:
        bags = _bagging.count_default_bags(fit_spec)
    if bags > 1:
        fit_spec = _bagging.adapt_to_bagging(fit_spec, keeps_optimizer=settings.optimizer is not None)
    training = _drop_conflicting_defaults(fit_spec.training, settings.training, strategy)
    if bags > 1:
        callbacks = _bagging.shorten_patience(callbacks, settings.callbacks, training)
    return replace(fit_spec, training=training, teacher=request.teacher), callbacks, bags


def _count_separate_bags(request: FitRequest, recipe: Recipe, info: DataInfo, start: StartingPoint) -> int:
    """Return the number of networks to train separately, or 0 if that depends on the network's size.

    With 1, any bags train together as one network.
    """
    preset = request.settings.hyperparameter_preset
    if preset is None or not (recipe.supports("bagging") and request.separates_bags) or start.weights is not None:
        return 1
    stored = None if start.checkpoint is None else int(start.checkpoint.get_run_metadata("bags") or 1)
    if "bags" in preset.args:
        bags = preset.args["bags"]
        is_count = isinstance(bags, Integral) and 1 < int(bags) <= MAX_BAGS  # the network rejects other values
        is_separate = is_count and _bagging.fits_in_one_task(info) and get_rules(info.spec).bags_small_tables
        return int(bags) if is_separate and stored != 1 else 1
    if stored is not None:
        return stored
    is_sized = not request.omitted >= {"training.epochs", "training.batch_size"}
    may_stop = any(isinstance(callback, TimeBudget | StopAtValue) for callback in request.settings.callbacks)
    is_hand_tuned = preset.args or is_sized or may_stop or request.settings._setting_against_large_batches
    return 1 if is_hand_tuned else 0


def _can_rotate_folds(request: FitRequest, fit_spec: FitSpec) -> bool:
    """Return whether other networks may train on the validation rows: only if nothing else relies on those rows."""
    info = fit_spec.info
    is_default = request.valid is None and "data.valid_fraction" in request.omitted
    is_random = info.spec.valid_column is None and not info.spec.key
    return is_default and is_random and not get_task(info, fit_spec.model.loss).calibrates and info.valid_rows > 0


def _drop_conflicting_defaults(planned: Training, given: Training, strategy: Strategy) -> Training:
    """Unset the training options that the user did not give and that the strategy rejects."""
    for name in ("microbatch_size", "ema_decay"):
        alone = TrainingSetup(strategy, Training(**{name: getattr(planned, name)}))
        if getattr(given, name) is None and any(option.label == name for _, option in find_conflicts(alone) if option):
            planned = replace(planned, **{name: None})  # type: ignore[arg-type]
    return planned


def _name_batch_size_constraint(request: FitRequest, info: DataInfo) -> str | None:
    """Name the user's setting that keeps large data from getting the large default batch, if any."""
    if info.train_rows <= MANY_ROWS:
        return None
    if "training.batch_size" not in request.omitted:
        return "training.batch_size"
    return request.settings._setting_against_large_batches


def _warn_of_empty_virtual_workers(training: Training) -> None:
    if training.virtual_workers is not None and training.virtual_workers > training.batch_size:
        log.warning(
            "training.virtual_workers = %d exceeds the batch size of %d, so some get no rows. Use at least 32 rows "
            "per virtual worker for speed",
            training.virtual_workers,
            training.batch_size,
        )
