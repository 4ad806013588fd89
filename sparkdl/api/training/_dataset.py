"""The second step of a fit: deciding the final `DataSpec`, and reading the rows into shards."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import cast

from sparkdl.api.sources import Detect, _open_source, create_backend, expand_vector_features_in_spec
from sparkdl.api.training._column_kinds import allows_ambiguous_columns, allows_column_inference, infer_column_kinds
from sparkdl.api.training._columns import describe_columns
from sparkdl.api.training._histories import make_history_examples
from sparkdl.api.training._request import FitRequest
from sparkdl.api.training._workers import Cluster, describe_cluster
from sparkdl.api.training.defaults._large_batch import choose_defaults_version
from sparkdl.api.training.resume import StartingPoint, find_starting_point, lock_checkpoint_folder
from sparkdl.api.training.settings import FitSettings
from sparkdl.api.training.targets import _make_training_examples, resolve_multilabel_target
from sparkdl.api.training.text import adapt_spec_to_text_columns
from sparkdl.backends import Backend, Shards
from sparkdl.config.settings import Settings, flatten_settings
from sparkdl.data import DataInfo, DataSpec, Placement
from sparkdl.data.io._warnings import warn_once
from sparkdl.data.text.encoders import load_encoders
from sparkdl.fields import OverridableDefaultFloat
from sparkdl.nn import Loss
from sparkdl.storage.lock import Lock
from sparkdl.strategies._traits import get_traits
from sparkdl.tasks._registry import DENOISING_TASKS, choose_loss, find_history_task
from sparkdl.train import FitSpec


@dataclass
class Dataset:
    """The rows of a fit in shards, and what else had to be opened to read them.

    Attributes:
        shards: The rows and their statistics.
        placement: The assignment of the rows to `shards`.
        settings: The hyperparameters of the request, with the loss that the labels imply.
        start: The checkpoint or weights that the fit starts from.
        cluster: The strategy and the worker counts that the backend can run.
        backend: Runs the workers.
        lock: The lock of the checkpoint folder, if there is one.
    """

    shards: Shards
    placement: Placement
    settings: FitSettings
    start: StartingPoint
    cluster: Cluster
    backend: Backend
    lock: Lock | None
    _cleanup: ExitStack

    def count_bytes(self) -> int:
        """Return the size of all shards on disk."""
        return sum(handle.train.bytes + handle.valid.bytes for handle in self.shards.handles)

    def regroup(self, placement: Placement, task: FitSpec) -> FitSpec:
        """Replace the shards with those of `placement` if they differ. Return `task` with the shards' row counts."""
        if placement != self.placement:
            previous = self.shards
            self.shards = self.backend.spread(previous, placement)
            self.placement = placement
            self._cleanup.callback(self.shards.delete)
            previous.delete()
        counts = self.shards.info
        return replace(
            task, info=replace(task.info, train_counts=counts.train_counts, valid_counts=counts.valid_counts)
        )


@contextmanager
def read_data(request: FitRequest, teacher: DataInfo | None = None) -> Iterator[Dataset]:
    """Lock the checkpoint folder and write the rows to shards, for the duration of a `with` block.

    In distillation, `teacher` supplies the classes and the preprocessing, and the request's `DataSpec` is final.
    """
    with warn_once(), ExitStack() as cleanup:
        yield _read(request, teacher, cleanup)


def _adapt_to_columns(request: FitRequest) -> tuple[DataSpec, FitSettings]:
    """Choose the target type and the loss for the label column, and apply the network's preprocessing defaults."""
    settings = request.settings
    if find_history_task(request.spec) is not None:  # the task describes its examples once it has seen the table
        return request.spec, replace(settings, loss=choose_loss(request.spec, cast("Loss | None", settings.loss)))
    spec, loss = resolve_multilabel_target(request.data, request.spec, cast("Loss | None", settings.loss))
    settings = replace(settings, loss=loss)
    if settings.hyperparameter_preset is not None or spec._task_name in DENOISING_TASKS:
        spec = expand_vector_features_in_spec(request.data, spec)
    if spec._task_name in DENOISING_TASKS:
        spec = _split_array_feature(request.data, spec)
    return settings.adapt_data_spec(spec, request.valid is not None), settings


def _split_array_feature(data: object, spec: DataSpec) -> DataSpec:
    """Make each element a feature if the only feature is a column of numeric arrays."""
    name = spec.features[0]
    if len(spec.features) > 1 or spec.columns or spec.entries:
        return spec
    (column,) = describe_columns(data, spec, [name], {})
    if len(column.shape) != 1:
        return spec
    entries = tuple(f"{name}[{i}]" for i in range(column.shape[0]))
    return replace(spec, features=entries, entries={name: entries})


def _read(request: FitRequest, teacher: DataInfo | None, cleanup: ExitStack) -> Dataset:
    spec, settings = _adapt_to_columns(request) if teacher is None else (request.spec, request.settings)
    backend = create_backend(request.data, request.workers, request.backend)
    slots = backend.slots()
    strategy, workers = request.strategy.plan(request.workers, slots)
    get_traits(strategy).check_backend(backend)
    lock = cleanup.enter_context(lock_checkpoint_folder(request.checkpoints, backend))
    task = find_history_task(spec)
    has_own_defaults = settings.hyperparameter_preset or task or spec._task_name in DENOISING_TASKS
    epochs = None if has_own_defaults else settings.training.epochs
    hyperparameters = _flatten_request(request, spec, settings)
    start = find_starting_point(request.checkpoints, request.weights, hyperparameters, epochs, backend)
    data = request.data
    valid = None
    if task is not None:
        resumed = start.known.spec if start.checkpoint and start.known else None
        data, spec = make_history_examples(task, data, settings.training.dtype, start.weights, resumed)
    spec = load_encoders(start.apply_saved_scaling(spec))
    if start.checkpoint is None:
        is_new = start.known is None and teacher is None
        spec = replace(spec, defaults_version=choose_defaults_version(spec.defaults_version, request.strategy, is_new))
    if task is None:
        data, valid = _make_training_examples(data, request.valid, spec)
    source = _open_source(
        data,
        valid,
        spec,
        info=teacher or start.known,
        labels=teacher.labels if teacher else start.merge_class_labels(request.classes),
        preprocess=teacher.preprocess if teacher else start.get_saved_preprocessing(spec.dtype),
    )
    cluster = describe_cluster(request, strategy, workers or source.count_slots(), slots)
    if teacher is None and task is None:
        if start.is_from_scratch and settings._is_network_for_tables and allows_column_inference(request.spec):
            spec = infer_column_kinds(spec, source, marks_ambiguous=allows_ambiguous_columns(request.spec))
        spec = _adapt_to_text(request, spec, settings, start, source.detect_column_kinds)
    count = cluster.most if cluster.is_fixed else cluster.round_count(source.guess_shard_count(spec, cluster.most))
    placement = cluster.place(count)
    shards = cleanup.enter_context(source.write_shards(spec, placement))
    return Dataset(shards, placement, settings, start, cluster, backend, lock, cleanup)


def _flatten_request(request: FitRequest, spec: DataSpec, settings: FitSettings) -> Settings:
    """Collect the settings that a resumed fit must share with its checkpoint."""
    return {
        **flatten_settings(data=spec, strategy=request.strategy, **settings.components_by_config_section),
        "data.classes": request.classes,
        **({"data.task": spec._task_name} if spec._task_name else {}),
        "model.freeze": request.freeze or None,
        "training.scale_lr": settings.scale_lr,
    }


def _adapt_to_text(
    request: FitRequest, spec: DataSpec, settings: FitSettings, start: StartingPoint, detect: Detect
) -> DataSpec:
    """Mark the text columns of a new model, and choose the validation split that text models use."""
    monitors = [getattr(callback, "monitor", None) for callback in settings.callbacks]
    monitors.append(request.checkpoints and request.checkpoints.keep_best)
    monitors.append(getattr(settings.schedule, "monitored_metric", None))
    allows_dropout = not get_traits(request.strategy).is_full_batch  # hashed n-grams need dropout
    return adapt_spec_to_text_columns(
        spec,
        detect,
        should_detect=start.is_from_scratch and settings.should_detect_text_columns and allows_dropout,
        choose_holdout=isinstance(request.spec.valid_fraction, OverridableDefaultFloat),
        has_monitored_metric=any(monitors),
    )
