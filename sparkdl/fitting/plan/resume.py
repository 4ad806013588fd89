"""Choosing the starting point of a fit: random initialization, saved weights or a checkpoint."""

from __future__ import annotations

import glob
import json
import logging
import math
import os
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from sparkdl._base.logs import inform, question
from sparkdl._base.omissions import resolve_field
from sparkdl._base.typing import Array
from sparkdl.api.filesystem import resolve_read_path
from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import parse_data_info
from sparkdl.backends import Backend
from sparkdl.columns.encoder import Preparation, TableEncoder
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.text.encoders import restore_encoders
from sparkdl.config.settings import (
    RUN,
    RunOptions,
    Settings,
    describe_hyperparameter_changes,
    flatten_settings,
    get_run_options,
)
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.reading import ReadingOptions
from sparkdl.data.spec import SCALING, DataSpec, inherit_category_options
from sparkdl.errors import ConfigError, reraise_as
from sparkdl.fitting.arguments.presets import SAVED_SIZES
from sparkdl.fitting.defaults.resuming import build_record, find_stored_values
from sparkdl.fitting.plan._frozen_weights import restore_frozen_weights, save_frozen_weights
from sparkdl.fitting.recipes.base import Origin
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.nn import Layer, Layout, OperatorGraph
from sparkdl.nn.bags import BAG_PREFIX, infer_tabular_arguments
from sparkdl.nn.codec import decode_layer, encode
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.losses.standardized import has_affine_output
from sparkdl.nn.transforms.quantize import export_int8_tensors
from sparkdl.nn.transforms.transfer import freeze_pretrained
from sparkdl.storage.location import Location
from sparkdl.storage.lock import Lock
from sparkdl.storage.tensors import compute_checksum, from_safetensors
from sparkdl.storage.upgrade import find_stored_target_scale
from sparkdl.tasks import Task
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec, TimeBudget, TrainState
from sparkdl.train.callbacks.monitor import MonitorMode
from sparkdl.train.checkpoint.model_io import serialize_weights
from sparkdl.train.checkpoint.reader import Checkpoint, read_latest_checkpoint
from sparkdl.train.checkpoint.warm_start import SavedWeights, VocabularyGrowth, read_weights
from sparkdl.train.checkpoint.writer import CheckpointManager
from sparkdl.train.update import learning_rate_at
from sparkdl.train.weight_average import prepare_average, without_average

log = logging.getLogger(__name__)

INIT = 0  # random stream ID for weight initialization
UNSCALED_TARGETS: dict[str, Any] = {"standardize_target": False, "target_mean": None, "target_std": None}


@dataclass(frozen=True)
class CheckpointPlan:
    """Where and how often to write checkpoints, and whether to resume from them.

    Args:
        folder: Path or URL of the checkpoint folder.
        every_steps: Number of updates between checkpoints, or None.
        every_epochs: Number of epochs between checkpoints, or None.
        keep_last: Number of recent checkpoints to keep.
        keep_best: Name of a metric. The checkpoint of its best epoch is kept as well.
        mode: Whether to minimize ("min") or maximize ("max") that metric. "auto" infers it from the name.
        resume: "auto" resumes from the newest checkpoint in `folder`. It allows more epochs and any number of workers,
            but rejects different data or hyperparameters. "never" trains from scratch. The path of a checkpoint folder
            resumes from there despite any differences, and keeps its classes and feature scaling. On other rows or
            with another loss, it forgets the best scores so far.
    """

    folder: str
    every_steps: int | None = None
    every_epochs: int | None = 1
    keep_last: int = 2
    keep_best: str | None = None
    mode: MonitorMode = "auto"
    resume: str = "auto"

    def __post_init__(self) -> None:
        for name in ("folder", "resume"):
            value = getattr(self, name)
            if name == "resume" and isinstance(value, bool):
                value = "auto" if value else "never"
            if not isinstance(value, str | os.PathLike):
                raise ConfigError(f"CheckpointPlan({name}=...) must be a string or a path; got {value!r}.")
            object.__setattr__(self, name, os.fspath(value))

    def create_writer(
        self, backend: Backend, layout: Layout, run_metadata: Mapping[str, Any], lock: Lock | None
    ) -> CheckpointManager:
        """Create the checkpoint writer for this configuration.

        Args:
            backend: Execution backend, which provides the file system of the checkpoint folder.
            layout: Names and shapes of the model's parameters.
            run_metadata: JSON metadata about the run, stored in each checkpoint.
            lock: Lock that keeps other jobs from writing to the folder, or None.

        Returns:
            The object that writes, prunes and restores the checkpoints.
        """
        policy = (self.every_steps, self.every_epochs, self.keep_last, self.keep_best, self.mode)
        return CheckpointManager(backend.files(self.folder), self.folder, layout, *policy, run_metadata, lock)


@dataclass(frozen=True)
class StartingPoint:
    """The checkpoint or saved weights that a fit starts from, if any.

    Attributes:
        settings: Flattened hyperparameters of the new fit.
        plan: Checkpoint configuration.
        weights: Weights to fine-tune.
        checkpoint: Checkpoint to resume. It takes precedence over `weights`.
        same: Whether the checkpoint must have the same hyperparameters and data.
        known: Description of the original training data, whose classes and scaling are kept.
        options: The rules that derive features, examples and losses. A resumed fit or search keeps its earlier ones.
        reading: The reading options of a resumed fit or search.
        given: The user's settings without any default, for the checkpoints.
        inferred: The features, the task and the network that were inferred, for the checkpoints.
        stored_values: The defaults that were resolved for the checkpoint's run, if the user's settings are unchanged.
    """

    settings: Settings
    plan: CheckpointPlan | None = None
    weights: SavedWeights | None = None
    checkpoint: Checkpoint | None = None
    same: bool = True
    known: DataInfo | None = None
    options: RunOptions = field(default=RunOptions(), kw_only=True)
    reading: ReadingOptions | None = field(default=None, kw_only=True)
    given: Mapping[str, Any] | None = field(default=None, kw_only=True)
    inferred: Mapping[str, Any] | None = field(default=None, kw_only=True)
    stored_values: Mapping[str, Any] | None = field(default=None, kw_only=True)

    @property
    def is_from_scratch(self) -> bool:
        """Whether the fit trains a new model, with neither saved weights nor a checkpoint."""
        return self.weights is None and self.checkpoint is None

    @property
    def saved_network_config(self) -> Settings | None:
        """The saved network's configuration as a flat dict, or None if it was not recorded."""
        config = self._flatten_saved_network()
        if self.weights is None or not (sizes := infer_tabular_arguments(self.weights.tensors)):
            return config
        return {**(config or {}), **{f"{SAVED_SIZES}.{name}": value for name, value in sizes.items()}}

    @property
    def origin(self) -> Origin:
        """What a recipe needs to know of the stored model."""
        networks = None if self.checkpoint is None else int(self.checkpoint.get_run_metadata("bags") or 1)
        scaling = Preprocess.from_json(self.weights.scaling) if self.weights and self.weights.scaling else None
        origin = Origin(self.saved_network_config, self.weights is not None, self.known, networks, scaling)
        return origin._replace(scores_positive_class=self.options.scores_positive_class)

    def get_stored_values(self, info: DataInfo) -> Mapping[str, Any] | None:
        """Return the checkpoint's resolved values, unless the settings or the rows have changed."""
        return self.stored_values if self.known is not None and self.known.checksum == info.checksum else None

    def keep_validation_share(self, spec: DataSpec) -> DataSpec:
        """Return the spec with the validation share of the run that the fit continues, if any."""
        if self.stored_values is None or self.known is None or not self.same:
            return spec
        return replace(spec, valid_fraction=self.known.spec.valid_fraction)

    def _flatten_saved_network(self) -> Settings | None:
        if self.checkpoint is not None:
            return self.checkpoint.get_run_metadata("net")  # type: ignore[no-any-return]
        if self.weights is None or self.weights.net is None:
            return None
        try:
            return flatten_settings(model=decode_layer(self.weights.net))
        except ValueError:  # the network has custom layers that are not defined here
            return None

    def read_previous_task(self) -> Task | None:
        """Return the task of the model to fine-tune, with its state, or None if there is no such model."""
        if self.weights is None or not self.weights.data:
            return None
        return get_task(parse_data_info(self.weights.data, self.weights.path)).with_arrays(self.weights.encoders or {})

    def adapt_task(self, task: Task) -> Task:
        """Return `task`, adjusted to convert rows to examples in the same way as the resumed run."""
        return task if self.options.learns_full_state else task.with_basic_state()

    def match_task_state(self, spec: DataSpec) -> DataSpec:
        """Return the spec with the task's state as in the resumed run. Raise ConfigError if the rows differ."""
        if isinstance(spec.task, Task):
            spec = replace(spec, task=self.adapt_task(spec.task))
        saved = None if self.checkpoint is None or self.known is None else self.known.spec.task_state
        if saved is None:
            return spec
        if isinstance(spec.task, Task):
            spec = replace(spec, task=spec.task.limit_state(saved))
        if saved != spec.task_state:
            raise ConfigError(
                "The checkpoint belongs to another run: the data or the description of the table changed. Choose "
                'another checkpoint folder, or set the checkpoint option resume="never" to train from scratch.'
            )
        return spec

    def release_tensors(self) -> None:
        """Drop the stored weights and optimizer state, in place, once they have been copied."""
        for source in (self.weights, self.checkpoint):
            if source is not None:
                source.tensors.clear()

    def apply_saved_scaling(self, spec: DataSpec, given: DataSpec) -> DataSpec:
        """Return the data spec with the saved model's feature and target scaling. Conflicts raise ConfigError.

        The model's options for categories replace the recipe's, but not those in the user's spec `given`.
        """
        if self.checkpoint is not None and self.checkpoint.is_undescribed:  # its network predicts unscaled targets
            return replace(spec, **UNSCALED_TARGETS)
        if self.known is None:
            return spec
        spec = get_label_kind(spec).inherit(spec, self.known.spec)
        if self.checkpoint is not None:  # only fine-tuning may add classes or tags
            spec = replace(spec, label_classes=self.known.spec.label_classes or spec.label_classes)
        if self.checkpoint is not None and spec.tags:
            spec = replace(spec, tags=self.known.spec.tags or spec.tags)
        if isinstance(self.known.preprocess, TableEncoder):  # it standardizes its numeric columns itself
            spec = replace(spec, standardize=None)
        for name in SCALING:
            old, new = resolve_field(self.known.spec, name), resolve_field(spec, name)
            if new not in (old, resolve_field(DataSpec, name)):
                raise ConfigError(
                    f"data.{name} is {new}, but the weights to start from were trained with {old}. "
                    f"Omit data.{name} to keep the model's scaling. To change the scaling, start from the model's "
                    "weights.safetensors file instead of its folder."
                )
        targets = get_target_scaling(self.known, self.saved_network_config or {})
        kept = replace(spec, **{name: getattr(self.known.spec, name) for name in SCALING}, **targets)
        kept = inherit_category_options(kept, self.known.spec, given)
        known = self.known.preprocess
        if not isinstance(known, TableEncoder):
            return kept
        columns = self.known.add_file_formats(known.resolve_fine_tuning_encodings(spec))
        lenient = tuple(dict.fromkeys((*self.known.spec.lenient, *spec.lenient)))
        return replace(kept, columns=columns, numbers=None, ambiguous=self.known.spec.ambiguous, lenient=lenient)

    def merge_class_labels(self, classes: Sequence[Any] | None) -> LabelMap | None:
        """Return the saved model's class labels followed by new ones in `classes`, or None if both are empty."""
        old = () if self.known is None else self.known.classes
        new = [label for label in classes or () if label not in old]
        return LabelMap((*old, *new), grows=classes is None) if old or new else None

    def get_saved_preprocessing(self, dtype: str) -> Preparation | None:
        """Return the saved model's feature scaling and vocabularies, if any. Only fine-tuning may add categories."""
        if self.known is None:
            return None
        known = self.known.preprocess
        if isinstance(known, TableEncoder):
            return replace(known, grows=self.checkpoint is None)
        return replace(known, dtype=dtype)

    def initialize_training_state(
        self,
        fit_spec: FitSpec,
        backend: Backend,
        lock: Lock | None,
        frozen: Sequence[str] = (),
        *,
        networks: int = 1,
        values: Mapping[str, Any] | None = None,
    ) -> tuple[FitSpec, TrainState, CheckpointManager | None]:
        """Initialize or restore the training state, and freeze the parameters that match the patterns `frozen`.

        Checkpoints record `networks`, the number of separately trained networks, and the `values` that the rules have
        chosen, so that a resumed fit keeps both.

        Returns:
            The updated description of the fit, the initial state, and the checkpoint writer, if any.

        Raises:
            ConfigError: If the checkpoint belongs to a different run, or a pattern matches no parameter.
            ModelFormatError: If the stored weights do not fit the network.
        """
        net = flatten_settings(model=fit_spec.model.net)
        info = fit_spec.info
        dtype = np.dtype(fit_spec.training.dtype)
        # A default and an equal explicit value look alike in `settings`, but only the default grows with the data.
        batches = {"training.batch_size": int(fit_spec.training.batch_size)}
        if self.checkpoint is not None:
            net_changes = describe_hyperparameter_changes(self.checkpoint.get_run_metadata("net"), net)
            batch_changes = describe_hyperparameter_changes(self.checkpoint.get_run_metadata("batches"), batches)
            # A run that resumes from its own folder keeps its settings each time that it moves on to other rows.
            is_explicit = self.plan is not None and self.plan.resume == self.plan.folder
            changes = [*net_changes, *batch_changes, *_describe_data_changes(self.known, info)]
            replace(self, same=self.same and not is_explicit).check_checkpoint_compatibility(changes)
        inputs = choose_input_recipe(info)
        frozen = [*inputs.list_frozen_patterns(fit_spec), *frozen]
        fit_spec, pretrained, input_metadata = inputs.initialize(fit_spec, self.weights is not None, self.checkpoint)
        params = fit_spec.model.init(np.random.default_rng((fit_spec.training.seed, INIT)), dtype, skip=pretrained)
        _initialize_output_bias(fit_spec, params)
        if self.weights is not None or not frozen:  # otherwise the frozen model takes them without a copy
            for name, view in fit_spec.model.layout.view_by_name(params).items():
                if name in pretrained:
                    view[...] = pretrained.pop(name)
        if self.weights is not None and (frozen or self.checkpoint is None):  # checkpoints omit frozen parameters
            known = parse_data_info(self.weights.data, self.weights.path) if self.weights.data else None
            weights = self.weights
            if isinstance(graph := fit_spec.model.net, OperatorGraph):
                weights = weights._replace(tensors=graph.adapt_stored_buffers(weights.tensors))
            weights.copy_into_params(fit_spec.model.layout, params, _measure_vocabulary_growth(known, info))
            _reject_other_constants(fit_spec.model.net, self.weights)
        frozen = [*frozen, *map(glob.escape, fit_spec.model.net.list_constant_names())]
        fit_spec = replace(fit_spec, model=fit_spec.model.without_initial_values())  # the workers get `params`
        if frozen:
            with reraise_as(ConfigError, "model.freeze", ValueError):
                model, params = freeze_pretrained(fit_spec.model, params, frozen, pretrained)
            if self.checkpoint is not None:
                model = restore_frozen_weights(model, backend, self.checkpoint)
            fit_spec = replace(fit_spec, model=model)
        layout = fit_spec.model.layout
        schedule_state = fit_spec.schedule.init()
        run = TrainState(params, fit_spec.optimizer.init(params[: layout.num_trainable]), schedule_state=schedule_state)
        if self.plan is None:
            return fit_spec, run, None
        about = {
            "settings": self.settings | {RUN: self.options._asdict()},
            "inferred": self.inferred,
            "net": net,
            "batches": batches,
            "data": info.to_json(),
            "resume": self.plan.resume,
            **({"bags": networks} if networks > 1 else {}),
            **input_metadata,
        }
        if self.checkpoint is not None and self.same and (digested := self.checkpoint.get_run_metadata("bag_settings")):
            about["bag_settings"] = digested
        if self.given is not None and values is not None:
            about["resolved"] = build_record(self.given, values)
        if fit_spec.model.net.is_imported:
            about |= save_frozen_weights(fit_spec.model, backend, self.plan.folder)
        if stale_steps := self._count_stale_steps(info):
            about["stale_steps"] = stale_steps
        writer = self.plan.create_writer(backend, layout, about | {"total_steps": fit_spec.total_steps}, lock)
        if self.checkpoint is not None:
            writer.restore(run, self.checkpoint, self.same)
            if self._has_other_objective(info):
                _forget_objective(self.checkpoint, fit_spec, run)
            # The schedule follows the epochs, which may have had another number of updates.
            position = run.epoch * fit_spec.steps_per_epoch + min(run.step_in_epoch, fit_spec.steps_per_epoch)
            fit_spec = replace(fit_spec, step_offset=run.step - position)
            if not fit_spec.step_offset:
                _warn_of_schedule_change(self.checkpoint, fit_spec, run)
            # Mid-epoch sums are unusable if the metrics have changed, or if the checkpoint did not center R2.
            is_early = self.checkpoint.get_run_metadata("total_steps") is None
            uncentered = is_early and fit_spec.metrics.target_mean_for_r2 is not None
            if uncentered or run.epoch_metrics.shape != fit_spec.metrics.create_accumulator().shape:
                run.epoch_metrics = fit_spec.metrics.create_accumulator()
        # The average of the weights counts toward the disk space that a checkpoint needs.
        prepare_average(
            run.opt_state, params, run.step, fit_spec.training.ema_decay, fit_spec.sparse_embeddings is not None
        )
        writer.prepare_folder(run)
        return fit_spec, run, writer

    def has_other_rows(self, info: DataInfo) -> bool:
        """Return whether the fit resumes a run on rows that differ from those of `info`."""
        return self.checkpoint is not None and bool(_describe_data_changes(self.known, info))

    def _has_other_objective(self, info: DataInfo) -> bool:
        saved = (self.checkpoint and self.checkpoint.get_run_metadata("settings")) or {}
        old, new = ({k: v for k, v in side.items() if k.startswith("loss")} for side in (saved, self.settings))
        return self.has_other_rows(info) or bool(describe_hyperparameter_changes(old, new))

    def _count_stale_steps(self, info: DataInfo) -> int:
        """Count the steps that the run took before it last changed its rows or its loss."""
        if self.checkpoint is None:
            return 0
        if self._has_other_objective(info):
            return int(self.checkpoint.state["run"]["step"])
        return int(self.checkpoint.get_run_metadata("stale_steps") or 0)

    def check_checkpoint_compatibility(self, changes: Sequence[str]) -> None:
        """Raise ConfigError if the checkpoint's data or hyperparameters differ from the current fit's.

        If the user named the checkpoint explicitly, only log a warning.
        """
        if not changes or self.checkpoint is None or self.plan is None:
            return
        if not self.same:
            question(log, "resuming from %s, although %s", self.checkpoint.path, "; ".join(changes))
            return
        raise ConfigError(
            f"{self.checkpoint.path} belongs to another run: {'; '.join(changes)}. Choose another checkpoint folder, "
            f'or set the checkpoint option resume="never" to train from scratch, or resume="{self.plan.folder}" to '
            "resume despite the differences."
        )


def get_target_scaling(known: DataInfo, network_config: Settings) -> dict[str, Any]:
    """Return the `DataSpec` fields that reproduce a trained model's target scaling."""
    if known.classes:
        return {}
    scale = known.target_scale or find_stored_target_scale(network_config)
    if scale is None:
        return UNSCALED_TARGETS
    transform = {name: getattr(known.spec, name) for name in ("target_center", "target_width")}
    return {"standardize_target": True, "target_mean": scale[0], "target_std": scale[1], **transform}


def find_starting_point(
    plan: CheckpointPlan | None,
    weights: TrainedModel | str | os.PathLike[str] | SavedWeights | None,
    settings: Settings,
    epochs: int | None,
    backend: Backend,
    *,
    given: Mapping[str, Any] | None = None,
) -> StartingPoint:
    """Find and read the checkpoint or saved weights that a fit starts from.

    Args:
        plan: Checkpoint configuration.
        weights: Model, model folder or file of weights to fine-tune, or its contents.
        settings: Flattened hyperparameters, to compare with the checkpoint's.
        epochs: Planned number of epochs, or None if a preset derives it from the data.
        backend: Backend that provides the file systems.
        given: The user's settings without any default. If they are those of the checkpoint, its defaults apply.

    Raises:
        ConfigError: If the checkpoint belongs to a different run.
        ModelFormatError: If the weights cannot be read.
    """
    if isinstance(weights, str | os.PathLike):
        path = resolve_read_path(os.fspath(weights))
        weights = read_weights(backend.files(path), path)
    elif isinstance(weights, TrainedModel):
        weights = _extract_weights(weights)
    if not isinstance(weights, SavedWeights | None):
        raise ConfigError(
            f"weights must be a trained model or its path; got a {type(weights).__name__}. For sample weights, name "
            'their column in spec={"weight": ...}.'
        )
    saved = weights and weights._replace(tensors=dict(weights.tensors))  # `release_tensors` must spare the caller's
    if saved is not None and saved.data is None:
        log.info("%s contains only weights; classes and scaling are taken from the new data", saved.path)
    settings = {**settings, "model.weights": None if saved is None else f"weights {saved.crc32:08x}"}
    checkpoint = None
    same = True
    if plan is not None and plan.resume != "never":
        checkpoint = read_latest_checkpoint(backend.files(plan.folder), plan.folder)
        if plan.resume != "auto":
            same = checkpoint is not None and _is_same_run(checkpoint, plan.resume, settings)
            checkpoint = checkpoint if same else _read_checkpoint_to_resume(plan.resume, epochs, backend)
    source = checkpoint or saved
    data = checkpoint.dataset_metadata if checkpoint else saved.data if saved else None
    known = None if source is None or not data else parse_data_info(data, source.path)
    stored = None if checkpoint is None else checkpoint.get_run_metadata("settings")
    values = None if checkpoint is None else find_stored_values(checkpoint.get_run_metadata("resolved"), given)
    # Today's defaults in `settings` may differ from the checkpoint's.
    if checkpoint and values is not None and stored and checkpoint.get_run_metadata("resolved")["given"]:
        own = {key: value for key, value in settings.items() if key.startswith(("strategy.", "model."))}
        settings = {key: value for key, value in stored.items() if not key.startswith("strategy.")} | own
        epochs = values.get("training.epochs", epochs)
    start = StartingPoint(
        settings,
        plan,
        saved,
        checkpoint,
        same,
        known,
        options=get_run_options(stored),
        reading=known.spec.reading if checkpoint and known else None,
        given=given,
        stored_values=values,
    )
    if checkpoint is not None:
        changes = describe_hyperparameter_changes(stored, settings)
        start.check_checkpoint_compatibility([*changes, *_describe_epoch_count_conflict(checkpoint, epochs)])
        if checkpoint.is_undescribed:
            start = replace(start, reading=ReadingOptions(**checkpoint.get_run_metadata("reading")))
            inform(
                log,
                "%s was written by an early release that recorded neither data nor hyperparameters; assuming that "
                "both are unchanged, and resuming without target standardization",
                checkpoint.path,
            )
    return replace(start, known=known and restore_encoders(known, None if saved is None else saved.encoders))


def _extract_weights(model: TrainedModel) -> SavedWeights:
    """Return a copy of the weights and their description, as if they were read from the model's folder."""
    if export_int8_tensors(model.model):
        raise ConfigError("weights must be floats; got a quantized model. Start from the unquantized model.")
    state = model.saved_state
    raw = serialize_weights(state)
    try:
        net = encode(state.model.net)
    except ValueError:  # a custom layer that cannot be saved
        net = None
    checksum = compute_checksum(raw)["crc32"]
    data = json.loads(json.dumps(state.data))
    weights = SavedWeights("the model in weights", from_safetensors(raw), checksum, data, net, dict(state.encoders))
    return weights._replace(verdict=state.verdict)


def _forget_objective(checkpoint: Checkpoint, fit_spec: FitSpec, run: TrainState) -> None:
    """Reset what describes the rows or the loss of a resumed run, in place. The weights and the optimizer continue."""
    _require_epochs_left(checkpoint, fit_spec.training.epochs)
    run.step_in_epoch = 0
    run.stale_epochs = len(run.history)
    run.opt_state = without_average(run.opt_state)
    run.strategy_state = {}
    run.schedule_state = fit_spec.schedule.init()
    run.callback_state = {name: state for name, state in run.callback_state.items() if name == TimeBudget.__name__}


def _initialize_output_bias(fit_spec: FitSpec, params: Array) -> None:
    """Set the bias of the output layer, in place, if the task has an initial value for it."""
    model = fit_spec.model
    own = get_task(fit_spec.info, model.loss)
    bias = own.compute_initial_bias(fit_spec.info)
    if bias is None and choose_input_recipe(fit_spec.info).starts_from_prior(fit_spec):
        bias = own.compute_prior_outputs(model.loss, model.out_shape, fit_spec.info)
    if bias is not None and has_affine_output(model.net) and get_import_record(model.net) is None:
        views = model.layout.view_by_name(params)
        last = BAG_PREFIX.sub("", [*views][-1])
        for name, view in views.items():
            if BAG_PREFIX.sub("", name) == last and name.endswith("/b") and view.shape[-1:] == bias.shape:
                view[...] = bias


def _reject_other_constants(net: Layer, weights: SavedWeights) -> None:
    """Raise ConfigError if `weights` has other values for a constant of the graph `net`, such as an integer buffer."""
    variables = net.variables if isinstance(net, OperatorGraph) else ()
    stored = [v for v in variables if v.data and v.name in weights.tensors]
    if names := [v.name for v in stored if not np.array_equal(v.decode(), weights.tensors[v.name], equal_nan=True)]:
        raise ConfigError(
            f"weights cannot replace the constants of a module, but {weights.path} has other values for "
            f"{', '.join(names)}. Call load_state_dict before the fit, and omit weights."
        )


def _warn_of_schedule_change(checkpoint: Checkpoint, fit_spec: FitSpec, run: TrainState) -> None:
    """Warn if resuming with a different number of epochs changes the current learning rate, as with cosine decay."""
    if (old_total := checkpoint.get_run_metadata("total_steps")) is not None:
        step = run.step
        factor = fit_spec.schedule.compute_lr_factor(step, fit_spec.steps_per_epoch, old_total, run.schedule_state)
        old_rate = fit_spec.optimizer.lr * factor
    elif len(run.history) and fit_spec.schedule.monitored_metric is None:  # only the history has the rate
        record = run.history[-1]
        step = record["step"] - (0 if checkpoint.is_undescribed else 1)
        old_rate = record["lr"]
    else:
        return
    new_rate = learning_rate_at(fit_spec, step, run.schedule_state)
    if not math.isclose(old_rate, new_rate):
        question(
            log,
            "resuming with epochs=%d changes the learning rate schedule: the rate at step %d is now %.3g instead of "
            "%.3g, so the result will differ from an uninterrupted run of that length",
            fit_spec.training.epochs,
            step,
            new_rate,
            old_rate,
        )


@contextmanager
def lock_checkpoint_folder(plan: CheckpointPlan | None, backend: Backend) -> Iterator[Lock | None]:
    """Lock the checkpoint folder for a `with` block. Raise ConfigError if another job holds the lock."""
    if plan is None:
        yield None
        return
    path = posixpath.join(plan.folder, ".lock")
    files = backend.files(plan.folder)
    Location(files, plan.folder).require_outside_tables("checkpoint.folder")
    with Lock(files, path, f"checkpoint.folder {plan.folder}") as lock:
        yield lock


def _read_checkpoint_to_resume(folder: str, epochs: int | None, backend: Backend) -> Checkpoint:
    """Read the newest checkpoint of an explicit resume folder, and check that it has epochs left to train."""
    checkpoint = read_latest_checkpoint(backend.files(folder), folder)
    if checkpoint is None:
        raise ConfigError(
            f'checkpoint.resume: there is no checkpoint in {folder}. Use a checkpoint folder, "auto" or "never".'
        )
    _require_epochs_left(checkpoint, epochs)
    return checkpoint


def _require_epochs_left(checkpoint: Checkpoint, epochs: int | None) -> None:
    if epochs is not None and checkpoint.state["run"]["epoch"] >= epochs:
        raise ConfigError(
            f"Cannot resume from {checkpoint.path}: it has completed {checkpoint.state['run']['epoch']} epochs, and "
            f"training.epochs is {epochs}. Increase epochs, which includes the completed ones."
        )


def _is_same_run(checkpoint: Checkpoint, resume_folder: str, settings: Settings) -> bool:
    """Return whether the checkpoint's run had the same resume folder and hyperparameters as this fit."""
    return checkpoint.get_run_metadata("resume") == resume_folder and not describe_hyperparameter_changes(
        checkpoint.get_run_metadata("settings"), settings
    )


def _count_started_epochs(checkpoint: Checkpoint) -> int:
    run = checkpoint.state["run"]
    return int(run["epoch"] + (run["step_in_epoch"] > 0))


def _describe_epoch_count_conflict(checkpoint: Checkpoint, epochs: int | None) -> list[str]:
    started = _count_started_epochs(checkpoint)
    if epochs is None or started <= epochs:
        return []
    return [
        f"the checkpoint is in epoch {started}, but training.epochs is {epochs}. Increase epochs, which includes the "
        "completed ones"
    ]


def _describe_data_changes(old: DataInfo | None, new: DataInfo) -> list[str]:
    """Describe how the data differs from the checkpoint's data. Return an empty list if it is unchanged."""
    if old is None or old.checksum in ("", new.checksum):
        return []
    rows = [f"{info.train_rows:,} training and {info.valid_rows:,} validation rows" for info in (old, new)]
    return [f"the data changed from {rows[0]} to {rows[1] if rows[0] != rows[1] else 'as many different rows'}"]


def _measure_vocabulary_growth(old: DataInfo | None, new: DataInfo) -> VocabularyGrowth:
    """Find the class and vocabulary sizes that have increased since the weights were trained."""
    if old is None:
        return VocabularyGrowth()
    growth = VocabularyGrowth.measure(old, new)
    return growth._replace(values=frozenset(get_task(new).list_grown_tables(get_task(old), columns=growth.values)))
