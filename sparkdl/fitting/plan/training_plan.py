"""The third step of a fit: choosing the network, the hyperparameters and the workers."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from sparkdl._base.logs import inform, question
from sparkdl._base.sources import DEFAULT, Decision, SettingSource
from sparkdl.backends.base import Backend, count_hosts
from sparkdl.compiled.precision import Precision
from sparkdl.config.settings import flatten_settings
from sparkdl.data import DataInfo, Placement
from sparkdl.data.info import get_statistics
from sparkdl.defaults.resolved import ResolvedSettings
from sparkdl.fitting.arguments.habits import list_habit_warnings
from sparkdl.fitting.arguments.loss_groups import warn_of_few_negatives
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.lightning import add_step_values
from sparkdl.fitting.arguments.torch.splitting import (
    MAX_DIFFERENCE,
    check_buffer_rules,
    check_division,
    depends_on_workers,
    list_idle_parameters,
    verify_and_adapt,
)
from sparkdl.fitting.defaults.attribution import attribute_settings
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import MANY_ROWS
from sparkdl.fitting.defaults.resuming import RuleValues
from sparkdl.fitting.plan.device import SOURCE as DEVICE
from sparkdl.fitting.plan.device import DevicePlan, adapt_to_device, plan_device
from sparkdl.fitting.plan.hyperparameters import Departure, choose_hyperparameters, find_constraints
from sparkdl.fitting.plan.int8 import check_int8
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.plan.workers import SOURCE as CLUSTER
from sparkdl.fitting.plan.workers import Cluster, choose_workers, protect_batch_norm, warn_of_waste
from sparkdl.fitting.plan.workload import Workload, measure_workload
from sparkdl.fitting.recipes.base import Choice
from sparkdl.fitting.recipes.selection import choose_recipe, describe_network
from sparkdl.fitting.run.finishing import Finisher
from sparkdl.fitting.shards.dataset import Dataset
from sparkdl.fitting.shards.sample import measure_longest_lists, read_first_rows
from sparkdl.guesses.encodings import INFERRED
from sparkdl.nn import OperatorGraph
from sparkdl.nn.layout import FrozenParameters
from sparkdl.strategies import Strategy
from sparkdl.strategies.auto import format_workers
from sparkdl.strategies.replica_batches import grow_batches, stretch_patience
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec, local_steps
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import ResolvedTraining

log = logging.getLogger(__name__)

SCALED_RATE = SettingSource("multiplied by the workers, for training.scale_lr", FitSettings.__module__)
RESIZED = SettingSource("the executors that the fit had at its end", __name__)
IMPORTED = SettingSource("verification of the PyTorch module", verify_and_adapt.__module__)


@dataclass(frozen=True)
class FitPlan:
    """All decisions of a fit before its first step. `str(plan)` is a one-line summary with the reason.

    Attributes:
        fit_spec: The network and the hyperparameters, which depend on the cluster only with local steps.
        callbacks: The user's callbacks and the default ones.
        strategy: How the workers combine gradients.
        placement: The assignment of rows to workers.
        reason: Why the fit uses this many workers.
        workload: The computation and communication from which the worker count follows.
        finisher: Completes the model after the training loop.
        freeze: Patterns of the parameters that are not trained.
        module: The PyTorch module that the network was imported from.
        departures: Messages to log about the defaults that a setting or the strategy rules out.
        decisions: The settings after each resolution step, with the step's source.
        rule_values: The values that the default rules have chosen, which checkpoints store.
        arguments: The recorded arguments of `fit` that reproduce this fit, if any.
        synchronous: The `FitSpec` with the batch size of synchronous training, if local steps have enlarged the
            batches.
        is_assessed: Whether the model needs a calibration and a verdict.
        before_replicas: The `FitSpec` before its batch size was adapted to the replicas of local steps.
        depends_on_workers: Whether the network would train differently on more workers, beyond rounding and noise.
        quantized: The base weights in int8, if planning has computed them.
        device: The GPUs and their workers, or None if the fit trains with NumPy.
        scoring_precision: The precision of the trained model, which a GPU's default does not change.
    """

    fit_spec: FitSpec = field(repr=False)
    callbacks: Sequence[Callback] = field(repr=False)
    strategy: Strategy
    placement: Placement = field(repr=False)
    reason: str
    workload: Workload = field(repr=False)
    finisher: Finisher = field(repr=False)
    freeze: Sequence[str] = ()
    module: Any = field(default=None, repr=False)
    departures: Sequence[Departure] = field(default=(), repr=False, kw_only=True)
    decisions: Sequence[Decision] = field(default=(), repr=False, kw_only=True)
    rule_values: RuleValues | None = field(default=None, repr=False, kw_only=True)
    arguments: Mapping[str, Any] | None = field(default=None, repr=False, kw_only=True)
    synchronous: FitSpec | None = field(default=None, repr=False, kw_only=True)
    is_assessed: bool = field(default=True, repr=False, kw_only=True)
    before_replicas: FitSpec | None = field(default=None, repr=False, kw_only=True)
    depends_on_workers: bool = field(default=False, repr=False, kw_only=True)
    quantized: FrozenParameters | None = field(default=None, repr=False, kw_only=True)
    device: DevicePlan | None = field(default=None, repr=False, kw_only=True)
    scoring_precision: Precision = field(default="float32", repr=False, kw_only=True)

    @property
    def workers(self) -> int:
        """The number of ranks."""
        return len(self.placement.parts)

    def with_workers(self, strategy: Strategy, placement: Placement, source: SettingSource = RESIZED) -> FitPlan:
        """Return a copy of the plan with another strategy and placement, recorded as a decision of `source`."""
        workers = len(placement.parts)
        decisions = [*self.decisions, Decision(source, {"strategy": strategy, "training.workers": workers})]
        arguments = self.arguments
        if arguments and not arguments["values"].get("scale_lr"):  # whose rate follows the planned count
            arguments = {**arguments, "values": arguments["values"] | {"workers": workers}}
        return replace(self, strategy=strategy, placement=placement, decisions=decisions, arguments=arguments)

    def describe_settings(self, replicas: int | None = None) -> ResolvedSettings:
        """List each setting with its source. Options of local steps assume `replicas`, by default one per worker."""
        decisions = list(self.decisions)
        traits = get_traits(self.strategy)
        if traits.derive_options is not None:
            options, optimizer = traits.derive_options(self.fit_spec, replicas or self.workers)
            derived = {f"strategy.{name}": v for name, v in options.items() if v is not getattr(self.strategy, name)}
            decisions.append(Decision(local_steps.SOURCE, derived | {"optimizer": optimizer}))
        settings = attribute_settings(decisions)
        unused = ("optimizer.", "schedule.", "training.batch_size") if traits.is_full_batch else ()
        return ResolvedSettings({key: v for key, v in settings.items() if not key.startswith(unused)}, self.arguments)

    def export_values(self) -> dict[str, Any] | None:
        """Return what the rules have chosen, as JSON data for the checkpoints."""
        if self.rule_values is None:
            return None
        return self.rule_values.export_values() | {"finisher": self.finisher.export_values()}

    def log_departures(self) -> None:
        """Log the defaults that the fit does without."""
        for level, message in self.departures:
            question(log, "%s", message, quiet=level < logging.WARNING)

    def __str__(self) -> str:
        spec = self.fit_spec
        info = spec.info
        batch_size = spec.training.batch_size * spec.training.accumulate
        readers = len(self.placement.rank_by_partition)
        worker_rows = round(min(batch_size, info.train_rows) / readers, 1)
        parts = [
            f"{get_task(info).describe_split(info)} for {format_workers(readers)}",
            f"global batch {batch_size}, about {worker_rows:g} rows per worker",
            f"{spec.steps_per_epoch} updates per epoch, {spec.training.epochs} epochs",
            f"{spec.model.layout.num_trainable:,} parameters",
            f"{type(spec.optimizer).__name__} at rate {spec.optimizer.lr:.3g}",
            *self.finisher.describe(),
            *([f"device: {self.device.gpus}"] if self.device else []),
            f"workers: {self.reason}",
        ]
        return "; ".join(parts)


def plan_training(given: FitRequest, dataset: Dataset) -> FitPlan:
    """Plan a fit on data that has been read.

    Raises:
        ConfigError: If the network, the loss or the strategy does not suit the data, or a PyTorch module differs from
            its import.
    """
    request = dataset.complete_request(given)
    module = request.module
    if module is not None and _has_plain_checkpoint(module, dataset.start):
        inform(log, "the checkpoint is from an earlier release, so the fit averages all buffers and keeps one branch")
        settings = replace(request.settings, net=module.plain_net)
        request = replace(request, settings=settings, recipe=choose_recipe(module.plain_net))
    cluster = dataset.cluster
    if get_traits(cluster.strategy).count_replicas is not None:
        cluster = replace(cluster, hosts=count_hosts(dataset.backend))
    plan = plan_for_data(request, dataset.shards.info, cluster, dataset.count_bytes(), dataset.start, dataset.backend)
    is_open = dataset.start.options.checks_int8 and dataset.start.get_stored_values(dataset.shards.info) is None
    if plan.fit_spec.training.int8 and request.settings.training.int8 is None and is_open:
        plan = _confirm_int8(plan, dataset)
    fit_spec = plan.fit_spec
    if isinstance(fit_spec.model.net, OperatorGraph):
        check_buffer_rules(fit_spec.model.net, plan.strategy, plan.workers)
        plan = replace(plan, freeze=[*plan.freeze, *list_idle_parameters(fit_spec.model.net, fit_spec, plan.workers)])
        is_dependent = depends_on_workers(fit_spec.model.net, fit_spec, plan.strategy, plan.workers)
        plan = replace(plan, depends_on_workers=is_dependent)
    if module is None or not fit_spec.training.verify_import:
        return plan
    module.check_slices(partial(measure_longest_lists, dataset.shards, dataset.backend))
    read_rows = partial(read_first_rows, dataset.shards, dataset.backend)
    verified = verify_and_adapt(module, fit_spec, request.settings.training, plan.workers, read_rows)
    decision = Decision(IMPORTED, {"training": verified.training})
    differs = not verified.is_divisible or (module.differences and module.differences.gradient > MAX_DIFFERENCE)
    if differs and verified.training.virtual_workers is None:
        if plan.workers > 1 and cluster.most > 1 and not cluster.is_explicit:
            alone = plan_training(given, replace(dataset, cluster=replace(cluster, most=1)))
            return replace(alone, reason="the module or its loss needs whole minibatches; see training.virtual_workers")
        plan = replace(plan, depends_on_workers=True)
    check_division(module, verified, plan.workers)
    return replace(plan, fit_spec=verified, decisions=[*plan.decisions, decision])


def _confirm_int8(plan: FitPlan, dataset: Dataset) -> FitPlan:
    """Check the int8 base weights that the plan's recipe proposes, and turn int8 off if they are not safe."""

    def switch_off(fit_spec: FitSpec) -> FitSpec:
        return replace(fit_spec, training=replace(fit_spec.training, int8=False))

    assert plan.before_replicas is not None
    assert plan.rule_values is not None
    objection, quantized = check_int8(plan.before_replicas, dataset)
    if objection is None:
        return replace(plan, quantized=quantized)
    return replace(
        plan,
        fit_spec=switch_off(plan.fit_spec),
        synchronous=plan.synchronous and switch_off(plan.synchronous),
        before_replicas=switch_off(plan.before_replicas),
        rule_values=replace(plan.rule_values, fit_spec=switch_off(plan.rule_values.fit_spec)),
        decisions=[*plan.decisions, Decision(objection, {"training.int8": False})],
    )


def _has_plain_checkpoint(module: Any, start: StartingPoint) -> bool:
    """Return whether the checkpoint holds the module's `plain_net`: its graph without branches and buffer updates."""
    if start.checkpoint is None or replace(module.graph, branches=()) == module.plain_net:
        return False
    saved = start.saved_network_config
    return flatten_settings(model=module.plain_net) == saved != flatten_settings(model=module.graph)


def plan_for_data(
    request: FitRequest,
    info: DataInfo,
    cluster: Cluster,
    shard_bytes: int = 0,
    start: StartingPoint | None = None,
    backend: Backend | None = None,
) -> FitPlan:
    """Choose the hyperparameters for the data that `info` describes, the backend's device and the worker count."""
    start = start or StartingPoint({})
    settings = request.settings
    constraints = find_constraints(request, start, cluster.strategy)
    choice, rule_values, departures = choose_hyperparameters(request, info, cluster.strategy, start, constraints)
    choice = choice._replace(fit_spec=add_step_values(request.module, choice.fit_spec))
    workload = measure_workload(choice.fit_spec, request.freeze, shard_bytes, strategy=cluster.strategy)
    scoring_precision = choice.fit_spec.training.precision
    if device := plan_device(request, choice.fit_spec, cluster, workload, backend):
        cluster = device.cluster
        workload = device.workload
        choice = choice._replace(fit_spec=adapt_to_device(choice.fit_spec, settings.training, device))
        # On a CPU, a checkpoint resumes with the rules' microbatches, but not with int8 that was never checked.
        stored = replace(rule_values.fit_spec.training, int8=choice.fit_spec.training.int8)
        rule_values = replace(rule_values, fit_spec=replace(rule_values.fit_spec, training=stored))
    if settings.training.device != "cpu":
        # A `FitSpec` reads "auto" as "cpu", for which no earlier rule is to be credited.
        asked = Decision(DEVICE, {"training.device": settings.training.device})
        chosen = Decision(DEVICE, {"training": choice.fit_spec.training})
        choice = choice._replace(decisions=[*choice.decisions, asked, chosen])
    wanted = device.workers if device else choose_workers(cluster, choice.fit_spec, workload)
    synchronous = choice.fit_spec
    actual = workload
    count_replicas = get_traits(cluster.strategy).count_replicas
    # A resumed fit keeps its batches, also if only one of its runs falls back to tree aggregation.
    if count_replicas is not None or synchronous.local_steps.batch_factor > 1:
        replicas = count_replicas(synchronous, wanted.workers, cluster.hosts) if count_replicas else 1
        choice = _adapt_to_replicas(choice, replicas, constraints)
        if choice.fit_spec.training != synchronous.training:
            choice = choice._replace(fit_spec=add_step_values(request.module, choice.fit_spec))
        actual = measure_workload(choice.fit_spec, request.freeze, shard_bytes)
    policy = choice.fit_spec.local_steps
    decided = policy._replace(batch_factor=policy.batch_factor or 1)
    rule_values = replace(rule_values, fit_spec=replace(rule_values.fit_spec, _local_steps=decided))
    fit_spec = choice.fit_spec
    strategy, workers, reason = protect_batch_norm(wanted, cluster, fit_spec, actual)
    placement = cluster.place(workers)
    fixed_by = constraints.batch_setting if info.train_rows > MANY_ROWS else None
    if device is None:
        warn_of_waste(cluster, fit_spec, actual, workers, fixed_by)
    _warn_of_empty_virtual_workers(fit_spec.training)
    warn_of_few_negatives(fit_spec, strategy, len(placement.rank_by_partition))
    departures = [*departures, *_object_to_augmentation(fit_spec, info), *_explain_batches(synchronous, fit_spec)]
    scaled = settings._scale_learning_rate(fit_spec, len(placement.rank_by_partition))
    adapted = get_traits(strategy).adapt_task(scaled)
    has_statistics = get_statistics(info) is not None
    departures += [Departure(logging.WARNING, warning) for warning in list_habit_warnings(request, adapted)]
    decisions = [
        Decision(DEFAULT, _list_default_arguments(request)),
        *request.decisions,
        Decision(INFERRED, {"data": fit_spec.info.spec, "data.target_statistics": has_statistics or None}),
        *choice.decisions,
        Decision(CLUSTER, {"strategy": strategy, "training.workers": workers}),
        Decision(SCALED_RATE, {"optimizer": scaled.optimizer}),
        Decision(SettingSource("required by the strategy", type(strategy).__module__), {"training": adapted.training}),
    ]
    return FitPlan(
        adapted,
        choice.callbacks,
        strategy,
        placement,
        reason,
        workload,
        choice.finisher,
        freeze=request.freeze,
        module=request.module and request.module.copy,
        departures=departures,
        decisions=decisions,
        rule_values=rule_values,
        synchronous=synchronous if fit_spec.local_steps.batch_factor > 1 else None,
        before_replicas=synchronous,
        device=device,
        scoring_precision=scoring_precision,
    )


def _adapt_to_replicas(choice: Choice, replicas: int, constraints: Constraints) -> Choice:
    """Give each replica a useful batch. A resumed fit keeps its larger batch, also if the user now sets the epochs."""
    fit_spec = choice.fit_spec
    grown = grow_batches(fit_spec, replicas, adds_epochs=not constraints.fixes_length)
    stretch = grown.training.epochs / fit_spec.training.epochs
    callbacks = stretch_patience(choice.callbacks, constraints.given.callbacks, stretch)
    changed = {name: getattr(grown, name) for name in ("optimizer", "schedule", "training")} | {"callbacks": callbacks}
    decisions = [*choice.decisions, Decision(local_steps.BATCH_SOURCE, changed)]
    return choice._replace(fit_spec=grown, callbacks=callbacks, decisions=decisions)


def _explain_batches(synchronous: FitSpec, fit_spec: FitSpec) -> list[Departure]:
    """Say how much computation local steps add."""
    if fit_spec.training.epochs == synchronous.training.epochs:
        return []
    message = (
        f"to give each replica a useful batch, the fit takes {fit_spec.training.epochs} epochs instead of "
        f"{synchronous.training.epochs}, with {fit_spec.local_steps.batch_factor} times the batch size. "
        "training.epochs limits the computation, at some cost in accuracy"
    )
    return [Departure(logging.INFO, message)]


def _list_default_arguments(request: FitRequest) -> dict[str, Any]:
    """Return the arguments of a named network, unless a preset chooses them."""
    config = describe_network(request.settings.net)
    if config is None or config.name is None or request.settings.hyperparameter_preset is not None:
        return {}
    return {f"model.{name}": value for name, value in config.builder_arguments.items()}


def _object_to_augmentation(fit_spec: FitSpec, info: DataInfo) -> list[Departure]:
    """Return warnings of the augmentations that may invalidate the label. `info` has the profile of the inputs."""
    if not fit_spec.training.augment:
        return []
    task = get_task(info, fit_spec.model.loss)
    has_real_targets = task.needs_label and not task.is_classification
    safe = info.profile.augmentations if info.profile else ()
    return [Departure(logging.WARNING, text) for text in fit_spec.augmenter.list_objections(has_real_targets, safe)]


def _warn_of_empty_virtual_workers(training: ResolvedTraining) -> None:
    if training.virtual_workers is not None and training.virtual_workers > training.batch_size:
        question(
            log,
            "training.virtual_workers = %d exceeds the batch size of %d, so some get no rows. Use at least 32 rows "
            "per virtual worker for speed",
            training.virtual_workers,
            training.batch_size,
        )
