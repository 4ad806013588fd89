"""The second step of a fit: deciding the final `DataSpec`, and reading the rows into shards.

The default table model counts the rows first, because the statistics that are collected while the shards are written
depend on the validation share.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from sparkdl._base import sources
from sparkdl._base.counting import show_count
from sparkdl._base.device_jobs import ScoringOptions
from sparkdl._base.devices import ASSIGN, Device, uses_torch
from sparkdl._base.logs import inform
from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import CHECKPOINT, STORED_MODEL, Decision
from sparkdl.api.inference.placement import place_job
from sparkdl.api.inference.row_cost import estimate_row_cost
from sparkdl.api.registries import IMAGE_RULES
from sparkdl.api.sources import broadcast, create_backend, select_splits
from sparkdl.api.specs import expect_image_files
from sparkdl.backends import Backend, Shards
from sparkdl.backends.base import choose_wait_s, wait_for_slots
from sparkdl.backends.gpus import find_gpus
from sparkdl.columns.decided import Columns
from sparkdl.columns.kinds.pretrained import select_pretrained
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.text.encoders import (
    add_pixel_ranges,
    load_encoders,
    set_column_precision,
    set_encoder_device,
    set_encoder_precision,
    set_frozen_column_device,
)
from sparkdl.comm import TransportOptions
from sparkdl.config.settings import Settings, flatten_settings
from sparkdl.data import Placement
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.time_split import (
    SAMPLED_TIMES,
    check_time_type,
    choose_cutoff,
    count_times,
    list_counted_columns,
)
from sparkdl.fitting.arguments.labels import resolve_multilabel_target
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.defaults import holdout, networks
from sparkdl.fitting.defaults.constraints import name_length_setting
from sparkdl.fitting.defaults.resuming import describe_given
from sparkdl.fitting.plan.resume import StartingPoint, find_starting_point, lock_checkpoint_folder
from sparkdl.fitting.plan.workers import Cluster, describe_cluster
from sparkdl.fitting.recipes.inputs import choose_input_recipe
from sparkdl.fitting.recipes.selection import flatten_network
from sparkdl.fitting.shards.later_rows import mark_later_rows
from sparkdl.fitting.shards.target_statistics import add_target_statistics
from sparkdl.guesses.encodings import INFERRED
from sparkdl.guesses.events import infer_event_zones
from sparkdl.guesses.reading import infer_columns, infer_label_unit
from sparkdl.nn import Loss
from sparkdl.read.io.arrow import get_logical_type
from sparkdl.read.io.warnings import warn_once
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import reopen
from sparkdl.storage.lock import Lock
from sparkdl.strategies.traits import get_traits
from sparkdl.tasks.registry import choose_task

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Dataset:
    """The sharded rows of a fit, with its backend and its initial weights.

    Attributes:
        shards: The rows and their statistics.
        placement: The assignment of the rows to `shards`.
        loss: The user's loss, or else the one that the labels imply. None leaves the choice to the recipe.
        start: The checkpoint or weights that the fit starts from.
        cluster: The strategy and the worker counts that the backend can run.
        backend: Runs the workers.
        lock: The lock of the checkpoint folder, if there is one.
        decisions: The steps from the user's `DataSpec` to the final one.
    """

    shards: Shards
    placement: Placement
    loss: Loss | None
    start: StartingPoint
    cluster: Cluster
    backend: Backend
    lock: Lock | None = None
    decisions: Sequence[Decision] = ()

    def complete_request(self, request: FitRequest) -> FitRequest:
        """Return the request with the loss and the decisions that reading the rows has added."""
        kept = dict((self.start.stored_values or {}).get("training", {}))  # which a checkpoint's tensors depend on
        training = replace(request.settings.training, recipe=kept.pop("recipe", request.settings.training.recipe))
        settings = replace(request.settings, loss=self.loss, training=apply_defaults(training, **kept))
        return replace(request, settings=settings, decisions=[*request.decisions, *self.decisions])

    def count_bytes(self) -> int:
        """Return the size of all shards on disk."""
        return sum(handle.train.bytes + handle.valid.bytes for handle in self.shards.handles)


@contextmanager
def read_data(request: FitRequest) -> Iterator[Dataset]:
    """Lock the checkpoint folder and write the rows to shards, for the duration of a `with` block."""
    with warn_once(), ExitStack() as stack:
        request = adapt_to_columns(request)
        prepared = prepare_spec(request)
        backend = create_backend(request.data, request.workers, request.backend)
        slots = wait_for_slots(backend, request.workers, _choose_wait_s(request))
        strategy, workers = request.strategy.plan(request.workers, slots)
        get_traits(strategy).check_backend(backend)
        if uses_torch(device := request.settings.training.device):
            find_gpus(backend, device)  # to fail before the rows are read
        with lock_checkpoint_folder(request.checkpoints, backend) as lock:
            epochs = _find_known_epochs(request, prepared)
            hyperparameters = _flatten_request(request, prepared)
            given = _describe_given(request)
            weights = request.weights
            start = find_starting_point(request.checkpoints, weights, hyperparameters, epochs, backend, given=given)
            start = replace(start, inferred=request.inferred.to_json() if request.inferred else None)
            decisions = explain_preparation(request, prepared)
            prepared = inherit_reading(prepared, request, start)
            source, spec, _ = open_examples(request, prepared, start, stack, decisions)
            if _may_hold_out(request, spec, start):
                spec = networks.fill_validation(spec, source.count_rows)
                decisions.append(Decision(networks.SOURCE, {"data": spec}))
            most = workers or slots.default or slots.tasks or source.count_slots()
            cluster = describe_cluster(request, strategy, most, slots)
            count = cluster.most
            if not cluster.is_fixed:
                count = cluster.round_count(source.guess_shard_count(spec, cluster.most))
            placement = cluster.place(count)
            with ExitStack() as written:
                with _count_embedded_rows(source, spec):
                    shards = written.enter_context(source.write_shards(spec, placement, broadcast))
                add_statistics(request, shards, backend, start)
                loss = cast("Loss | None", request.settings.loss)
                yield Dataset(shards, placement, loss, start, cluster, backend, lock, decisions)


def add_statistics(request: FitRequest, shards: Shards, backend: Backend, start: StartingPoint) -> None:
    """Add to `shards.info` the statistics that are computed from the written shards, in place."""
    if start.known is not None:
        shards.info = shards.info.inherit_decisions(start.known)  # type: ignore[misc]
    add_target_statistics(shards, backend, start, "statistics" in request.guesses, request.statistics)
    mark_later_rows(shards, backend, start, "statistics" in request.guesses)
    # A sample has already shown how to scale a flat array. Images are also measured for their augmentations.
    is_scaled = request.inferred and "mean" in request.inferred.options and not request.spec.shape
    if request.encoding is None and not is_scaled:
        request.recipe.profile_inputs(shards, backend)


def _count_embedded_rows(source: Source, spec: DataSpec) -> AbstractContextManager[None]:
    """Return a context manager that reports the progress of the frozen encoders, if the spec has any."""
    columns = sum(kind.is_frozen for kind in select_pretrained(spec.columns).values())
    return show_count(source.create_counter("embedding", spec, columns)) if columns else nullcontext()


def _choose_wait_s(request: FitRequest) -> float:
    """Return how long the fit waits for the next requested executor."""
    strategy = request.strategy
    can_grow = get_traits(strategy).is_resizable and not request.workers and not request.settings.scale_lr
    has_fallback = getattr(strategy, "on_insufficient_slots", "run") != "error"
    can_do_without = (can_grow or has_fallback) and getattr(strategy, "min_workers", 0) <= 1
    return choose_wait_s(getattr(strategy, "network", TransportOptions()), can_do_without)


def _find_known_epochs(request: FitRequest, prepared: DataSpec) -> int | None:
    """Return the number of epochs, or None if the recipe derives that number from the size of the data."""
    settings = request.settings
    takes_rules = settings._takes_network_rules(request.recipe, prepared, request.weights is not None)
    is_open = (
        takes_rules and request.suits_large_batches and name_length_setting(settings.training) != "training.epochs"
    )
    return None if is_open or request.recipe.chooses_epochs else settings.training.resolved_epochs


def _may_hold_out(request: FitRequest, spec: DataSpec, start: StartingPoint) -> bool:
    """Return whether the recipe of deep networks chooses the validation rows."""
    if spec.valid_time or not request.suits_large_batches:
        return False
    if request.valid is not None or request.encoding is not None or (start.stored_values is not None and start.same):
        return False
    return request.settings._takes_network_rules(request.recipe, spec, start.weights is not None)


def adapt_to_columns(request: FitRequest) -> FitRequest:
    """Choose the target type and the loss for the label column, and split vector columns into features."""
    if request.encoding is not None:
        return request
    spec, loss = resolve_multilabel_target(request.data, request.spec, cast("Loss | None", request.settings.loss))
    expanded = request.recipe.expand_features(request.data, spec)
    return replace(request, spec=expanded, settings=replace(request.settings, loss=loss))


def prepare_spec(request: FitRequest) -> DataSpec:
    """Return the request's spec with the settings of the task and the recipe."""
    if request.encoding is not None:
        return request.spec.with_augmentations(request.settings.training.resolved_augment)
    spec = holdout.fill_validation(request.spec, request.valid is not None) if request.spec.valid_time else request.spec
    return request.recipe.prepare_spec(spec, request.settings.resolved_components, request.valid is not None)


def inherit_reading(spec: DataSpec, request: FitRequest, start: StartingPoint) -> DataSpec:
    """Return `spec` with the reading options of a resumed run, or with the encodings of a parent."""
    if start.reading is not None:
        return spec.with_reading(start.reading)
    if request.encoding is not None:  # a student is compared with its teacher on the rows that the teacher held out
        return spec.with_reading(request.encoding.spec.reading)
    return spec.with_reading(start.known.spec.reading.keep_encodings() if start.known else request.spec.reading)


def explain_preparation(request: FitRequest, prepared: DataSpec) -> list[Decision]:
    """Return the decisions on the `DataSpec` that precede reading the rows."""
    task_source = sources.SettingSource("the task", type(choose_task(prepared, None)).__module__)
    return [
        Decision(INFERRED, {"data": request.spec}),
        Decision(task_source, {"loss": request.settings.loss}),
        Decision(request.recipe.name_rule(prepared), {"data": prepared}),
    ]


def _place_frozen_encoders(request: FitRequest, spec: DataSpec) -> tuple[Device, ScoringOptions] | None:
    """Return the device that embeds the frozen columns while the shards are written, or None for CPUs."""
    training = request.settings.training
    frozen = {name: kind.get_encoder() for name, kind in select_pretrained(spec.columns).items() if kind.is_frozen}
    if training.device == "cpu" or not frozen:
        return None
    allows_float16 = training.precision in (None, "auto")
    options = ScoringOptions(allows_float16, is_required=False)  # the driver embeds samples, and may have no GPU
    device, options = place_job(training.device, options, estimate_row_cost(spec, frozen, 0), request.data)
    if device == "cpu" and training.device == "cuda":
        inform(log, "frozen encoders run on CPUs, because the tasks that read the data get no GPU. %s", ASSIGN)
    return None if device == "cpu" else (device, options)


def open_examples(
    request: FitRequest,
    spec: DataSpec,
    start: StartingPoint,
    stack: ExitStack,
    decisions: list[Decision],
    columns: Columns | None = None,
) -> tuple[Source, DataSpec, Columns | None]:
    """Open the task's training examples, and decide their columns and their validation split.

    Return a lazy `Source` that is valid until `stack` is closed, the final spec, and what was decided about the columns
    of a new model. Given `columns` replace those guesses. The changes to the spec are appended to `decisions`.
    """
    source, spec = _open_task_examples(request, spec, start, stack, decisions)
    if request.encoding is None:
        spec = request.recipe.describe_arrays(spec, source, start.known)
        if spec.image != "none" or spec.crop_fraction is not None:
            spec = IMAGE_RULES["cropping"](spec, start.known)
    spec = get_label_kind(spec).add_names(spec, source.fitted["labels"], source.read_schema)
    spec = infer_label_unit(spec, source)
    if start.is_from_scratch:
        columns = columns or infer_columns(spec, source, request.guesses, request.possible_codes)
        spec = columns.complete(spec)
    elif start.checkpoint is None:
        spec = infer_event_zones(spec, source)
    decisions.append(Decision(INFERRED, {"data": spec}))
    return source, _choose_split(request, spec, source, start, decisions), columns


def _open_task_examples(
    request: FitRequest, spec: DataSpec, start: StartingPoint, stack: ExitStack, decisions: list[Decision]
) -> tuple[Source, DataSpec]:
    """Convert the input rows to the task's examples. Return them with their spec, whose encoders are loaded."""
    precision = request.settings.training.resolved_precision
    if start.known is not None:
        start = replace(start, known=set_encoder_precision(start.known, precision))
    encoding = request.encoding and set_encoder_precision(request.encoding, precision)
    task = start.adapt_task(choose_task(spec, None))
    rows = stack.enter_context(task.hold_rows(task.open_frame(request.data.data)))
    spec = task.describe_training_examples(rows, spec, start.read_previous_task()).with_reading(spec.reading)
    spec = start.match_task_state(spec)
    decisions.append(Decision(INFERRED, {"data": spec}))
    spec = set_column_precision(load_encoders(start.apply_saved_scaling(spec, request.spec)), precision)
    if placed := _place_frozen_encoders(request, spec):
        spec = set_frozen_column_device(spec, *placed)
        start = replace(start, known=start.known and set_encoder_device(start.known, *placed, only_frozen=True))
        encoding = encoding and set_encoder_device(encoding, *placed, only_frozen=True)
    task = choose_task(spec, None)
    source = select_splits(
        reopen(request.data, task.divide_fit_examples(task.make_fit_examples(rows, spec), spec)),
        request.valid and task.divide_fit_examples(task.make_examples(request.valid.data, spec), spec),
        expect_image_files(spec) if request.recipe.takes_images(spec) else spec,
        encoding or start.known,
        labels=encoding.labels if encoding else start.merge_class_labels(request.classes),
        preprocess=encoding.preprocess if encoding else start.get_saved_preprocessing(spec.dtype),
        value_counts=request.value_counts,
    )
    if encoding is None and start.known is None:
        spec = add_pixel_ranges(spec, lambda name: IMAGE_RULES["range"](source, name))
    decisions.append(Decision(INFERRED if start.known is None else STORED_MODEL, {"data": spec}))
    return source, spec


def _choose_split(
    request: FitRequest, spec: DataSpec, source: Source, start: StartingPoint, decisions: list[Decision]
) -> DataSpec:
    """Return the spec with its final validation share, or with the time after which rows validate."""
    recipe = choose_input_recipe(spec)
    if "holdout" in request.guesses and spec.valid_fraction:
        spec = replace(spec, valid_fraction=recipe.choose_valid_fraction(spec, request.monitors_metric))
        decisions.append(Decision(recipe.name_rule(spec), {"data": spec}))
        spec = holdout.cap_validation(spec, source.count_rows)
        decisions.append(Decision(holdout.SOURCE, {"data": spec}))
    spec = start.keep_validation_share(spec)
    decisions.append(Decision(CHECKPOINT, {"data": spec}))
    return _split_by_time(spec, source) if spec.valid_time and spec.valid_fraction else spec


def _split_by_time(spec: DataSpec, source: Source) -> DataSpec:
    """Return the spec with the time after which rows validate."""
    name = spec.valid_time or ""
    require_columns_exactly_once([name], source.column_names)
    kind = get_logical_type(source.get_fields([name])[0].type)
    check_time_type(name, kind)
    count, schema = partial(count_times, spec), "hash long, time double, rows long"
    times = source.tally(list_counted_columns(spec), count, schema, "find the latest rows", SAMPLED_TIMES)
    return spec.with_valid_cutoff(choose_cutoff(spec, [(time, rows) for _, time, rows in times], kind))


def _flatten_request(request: FitRequest, spec: DataSpec) -> Settings:
    """Collect the settings that a resumed fit must share with its checkpoint."""
    # A checkpoint keeps its own classes, which may be sorted instead of following the module's names.
    is_implied = request.module is not None and request.classes is request.module.label_names
    return {
        **flatten_settings(data=spec, strategy=request.strategy, **request.settings.components_by_config_section),
        "data.classes": None if is_implied else request.classes,
        **({"data.task": spec.task_name} if spec.task_name else {}),
        "model.freeze": request.freeze or None,
        "training.scale_lr": request.settings.scale_lr,
    }


def _describe_given(request: FitRequest) -> dict[str, Any]:
    """Collect the same settings as the user gave them, without any default."""
    settings = request.settings
    components = {name: getattr(settings, name) for name in ("loss", "optimizer", "schedule")}
    flattened = _flatten_request(request, request.spec).items()
    others = {key: value for key, value in flattened if key.partition(".")[0] not in components}
    # As one value, so that an added argument counts as a change.
    network = flatten_settings(**flatten_network(settings.net))
    others |= flatten_settings(**components) | {"model": network, "valid": request.valid is not None}
    return describe_given(request.spec, settings._user_specified_components, others)
