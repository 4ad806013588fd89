"""The second step of a fit: deciding the final `DataSpec`, and reading the rows into shards."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

from sparkdl._typing import Label
from sparkdl.api.sources import Source, _open_source, create_backend
from sparkdl.api.training.column_kinds import adapt_spec_to_text_columns, infer_column_kinds
from sparkdl.api.training.defaults.holdout import can_cap_validation, cap_validation
from sparkdl.api.training.hints import NO_HINTS, ColumnHints
from sparkdl.api.training.request import FitRequest
from sparkdl.api.training.resume import StartingPoint, find_starting_point, lock_checkpoint_folder
from sparkdl.api.training.target_statistics import add_target_statistics
from sparkdl.api.training.targets import resolve_multilabel_target
from sparkdl.api.training.workers import Cluster, describe_cluster
from sparkdl.backends import Backend, Shards
from sparkdl.compiled.precision import Precision
from sparkdl.config.settings import Settings, flatten_settings
from sparkdl.data import DataInfo, DataSpec, Placement
from sparkdl.data.io.warnings import warn_once
from sparkdl.data.rules import NEWEST_VERSION, SMALL_BATCH_VERSION, Rules
from sparkdl.data.text.encoders import load_encoders, set_column_precision, set_encoder_precision
from sparkdl.fields import is_omitted
from sparkdl.nn import Loss
from sparkdl.storage.lock import Lock
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.tasks.registry import choose_task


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
    """

    shards: Shards
    placement: Placement
    loss: Loss | None
    start: StartingPoint
    cluster: Cluster
    backend: Backend
    lock: Lock | None = None

    def count_bytes(self) -> int:
        """Return the size of all shards on disk."""
        return sum(handle.train.bytes + handle.valid.bytes for handle in self.shards.handles)


class Inference(NamedTuple):
    """Which column kinds and splits a fit may infer from the data.

    Attributes:
        detects_text: Whether a new model finds text and sparse vectors.
        infers_kinds: Whether a new model finds identifiers, and numbers and times that are written as strings.
        marks_ambiguous: Whether such a guess keeps both readings of the column.
        chooses_holdout: Whether the columns and the number of rows may change the size of the validation split.
        has_monitored_metric: Whether anything needs validation rows.
        adds_statistics: Whether a new model gets target statistics where they help.
        reads_units: Whether a new model also finds amounts, durations, times of day and periods.
    """

    detects_text: bool = False
    infers_kinds: bool = False
    marks_ambiguous: bool = False
    chooses_holdout: bool = False
    has_monitored_metric: bool = True
    adds_statistics: bool = False
    reads_units: bool = False


@contextmanager
def read_data(request: FitRequest) -> Iterator[Dataset]:
    """Lock the checkpoint folder and write the rows to shards, for the duration of a `with` block."""
    with warn_once(), ExitStack() as stack:
        request = adapt_to_columns(request)
        prepared = prepare_spec(request)
        backend = create_backend(request.data, request.workers, request.backend)
        slots = backend.slots()
        strategy, workers = request.strategy.plan(request.workers, slots)
        get_traits(strategy).check_backend(backend)
        with lock_checkpoint_folder(request.checkpoints, backend) as lock:
            epochs = None if request.recipe.chooses_epochs else request.settings.training.epochs
            hyperparameters = _flatten_request(request, prepared)
            start = find_starting_point(request.checkpoints, request.weights, hyperparameters, epochs, backend)
            versioned = replace(prepared, defaults_version=choose_defaults_version(request, start))
            inference = choose_inference(request)
            source, spec = open_examples(
                request.data,
                request.valid,
                versioned,
                start,
                request.classes,
                inference,
                stack,
                request.encoding,
                precision=request.settings.training.precision,
                hints=request.hints,
            )
            cluster = describe_cluster(request, strategy, workers or source.count_slots(), slots)
            count = cluster.most
            if not cluster.is_fixed:
                count = cluster.round_count(source.guess_shard_count(spec, cluster.most))
            placement = cluster.place(count)
            with source.write_shards(spec, placement) as shards:
                add_target_statistics(shards, backend, start, inference.adds_statistics)
                loss = cast("Loss | None", request.settings.loss)
                yield Dataset(shards, placement, loss, start, cluster, backend, lock)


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
        return request.spec
    return request.recipe.prepare_spec(request.spec, request.settings.resolved_components, request.valid is not None)


def choose_defaults_version(request: FitRequest, start: StartingPoint) -> int:
    """Return the version of the defaults: the user's for a new model, and otherwise the stored one.

    A strategy that the version's large batches and bagging were not made for gets the last version without them, unless
    the user asks for a later one.
    """
    stored = start.known or request.encoding
    version = request.spec.defaults_version if stored is None else stored.spec.defaults_version
    if start.checkpoint is not None:
        return version
    if stored is None and not is_omitted(request.spec.defaults_version):
        return version
    return limit_defaults_version(NEWEST_VERSION if stored is None else version, request.strategy)


def limit_defaults_version(version: int, strategy: Strategy) -> int:
    """Return `version`, or an earlier one if its recipe does not suit the strategy."""
    traits = get_traits(strategy)
    is_adapted = Rules.for_version(version).keeps_recipe and is_built_in(strategy) and not traits.is_full_batch
    return version if traits.suits_large_batches or is_adapted else min(version, SMALL_BATCH_VERSION)


def choose_inference(request: FitRequest) -> Inference:
    """Choose what a fit infers from the data. The user's defaults version decides, whatever the strategy."""
    if request.encoding is not None:
        return Inference()
    recipe = request.recipe
    settings = request.settings
    is_current = is_omitted(request.spec.defaults_version)
    rules = Rules.for_version(NEWEST_VERSION if is_current else request.spec.defaults_version)
    monitors = [getattr(callback, "monitor", None) for callback in settings.callbacks]
    monitors.append(request.checkpoints and request.checkpoints.keep_best)
    monitors.append(getattr(settings.schedule, "monitored_metric", None))
    allows_dropout = not get_traits(request.strategy).is_full_batch  # hashed n-grams and statistics need dropout
    return Inference(
        detects_text=recipe.detects_text and allows_dropout,
        infers_kinds=recipe.infers_kinds and rules.infers_column_kinds,
        marks_ambiguous=recipe.allows_ambiguous_columns and rules.marks_ambiguous_columns,
        chooses_holdout=is_omitted(request.spec.valid_fraction),
        has_monitored_metric=any(monitors),
        adds_statistics=recipe.reads_target_statistics and rules.adds_target_statistics and allows_dropout,
        reads_units=rules.reads_units,
    )


def open_examples(
    data: Any,
    valid: Any,
    prepared: DataSpec,
    start: StartingPoint,
    classes: Sequence[Label] | None,
    inference: Inference,
    stack: ExitStack,
    encoding: DataInfo | None = None,
    *,
    precision: Precision = "float32",
    hints: ColumnHints = NO_HINTS,
) -> tuple[Source, DataSpec]:
    """Let the task turn the rows into examples. Return them, not yet read, with their final spec.

    They are valid until `stack` is closed. Frozen encoders compute in `precision`.
    """
    if start.known is not None:
        start = replace(start, known=set_encoder_precision(start.known, precision))
    if encoding is not None:
        encoding = set_encoder_precision(encoding, precision)
    task = choose_task(prepared, None).with_revision(start.revision)
    rows = stack.enter_context(task.hold_rows(task.open_frame(data)))
    described = task.describe_training_examples(rows, prepared, start.read_previous_task())
    described = start.match_task_state(described)
    loaded = set_column_precision(load_encoders(start.apply_saved_scaling(described)), precision)
    spec = replace(loaded, defaults_version=prepared.defaults_version)
    fitted = choose_task(spec, None)
    source = _open_source(
        fitted.make_fit_examples(rows, spec),
        None if valid is None else fitted.make_examples(valid, spec),
        spec,
        info=encoding or start.known,
        labels=encoding.labels if encoding else start.merge_class_labels(classes),
        preprocess=encoding.preprocess if encoding else start.get_saved_preprocessing(spec.dtype),
        value_counts=hints.value_counts,
    )
    spec = _infer_columns(spec, source, inference, start.is_from_scratch, hints)
    if inference.chooses_holdout and can_cap_validation(spec):
        spec = cap_validation(spec, source.count_rows())
    return source, spec


def _infer_columns(spec: DataSpec, source: Source, inference: Inference, is_new: bool, hints: ColumnHints) -> DataSpec:
    if is_new and inference.infers_kinds:
        spec = infer_column_kinds(
            spec,
            source,
            marks_ambiguous=inference.marks_ambiguous,
            possible_codes=hints.possible_codes,
            reads_units=inference.reads_units,
        )
    return adapt_spec_to_text_columns(
        spec,
        source.detect_column_kinds,
        should_detect=is_new and inference.detects_text,
        choose_holdout=inference.chooses_holdout,
        has_monitored_metric=inference.has_monitored_metric,
    )


def _flatten_request(request: FitRequest, spec: DataSpec) -> Settings:
    """Collect the settings that a resumed fit must share with its checkpoint."""
    return {
        **flatten_settings(data=spec, strategy=request.strategy, **request.settings.components_by_config_section),
        "data.classes": request.classes,
        **({"data.task": spec.task_name} if spec.task_name else {}),
        "model.freeze": request.freeze or None,
        "training.scale_lr": request.settings.scale_lr,
    }
