"""The choice of the task and the loss from the label column."""

from __future__ import annotations

import inspect
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl.api.specs import expect_image_files
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.text.detection import SAMPLE_ROWS
from sparkdl.columns.vision.values import is_file_struct_type
from sparkdl.config.choices import DEFAULT, names_pretrained_model
from sparkdl.data.spec import SEGMENTATION, TAGGING, DataSpec
from sparkdl.errors import DataError
from sparkdl.fitting.arguments.function_losses import convert_pixel_loss, is_foreign_loss, resolve_position_loss
from sparkdl.fitting.arguments.stored import read_resumed_settings
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.fitting.recipes.selection import name_network
from sparkdl.guesses.label_detection import detect_task, request_tags
from sparkdl.guesses.label_reading import read_labelled_sample
from sparkdl.guesses.labels import collect_distinct
from sparkdl.guesses.selection import Selection
from sparkdl.guesses.targets import MAX_TAG_STRINGS, MAX_TAGS, add_tags, may_hold_tags
from sparkdl.nn import Layer, Loss, PerPixel
from sparkdl.nn.losses.pixels import PerPosition
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module
from sparkdl.nn.zoo.families import PIXEL_NETWORKS, SEQUENCE_NETWORKS
from sparkdl.read.io.arrow import get_logical_type, is_binary_type, is_list, is_number, is_text
from sparkdl.read.io.options import TEXT_FORMATS
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import find_file_format, open_source
from sparkdl.tasks.registry import (
    TASKS,
    check_loss_suits_labels,
    choose_loss,
    choose_task,
    rules_out_classes,
    takes_classes,
)

FIRST_LISTS = 100  # of integers, which show whether they are tags or multi-hot vectors


def add_detected_task(
    source: Source, spec: DataSpec, loss: Any, network: str | None, plan: CheckpointPlan | None
) -> DataSpec:
    """Return `spec` with the task that its labels imply, such as tagging, or unchanged if none is detected.

    This gives an explicit spec with one feature the same task detection as `fit(data, label=...)`.
    """
    given = Selection(spec.features, network=network)
    is_open = spec.task_name is None and not rules_out_classes(spec) and not is_foreign_loss(loss)
    # The outputs of the user's own network decide its task.
    if not (is_open and network and source.data is not None and request_tags(spec, given) and takes_classes(loss)):
        return spec
    if resumed := read_resumed_settings(plan):
        return replace(spec, task=resumed.get("data.task") or spec.task)
    sample = _read_texts_and_labels(source, spec, given)
    if sample is None:
        return spec
    given = given._replace(task=None if loss is None else "classification")
    task = detect_task(sample, spec, spec.features, given, has_images=False).task
    return spec if task == given.task else replace(spec, task=task)


def _read_texts_and_labels(source: Source, spec: DataSpec, given: Selection) -> pa.Table | None:
    """Sample the feature and the label. Return None if their types allow no task that `detect_task` finds."""
    names = [*spec.features, spec.label_name]
    feature, label = (_find_type(source, name) for name in names)
    has_words = pa.types.is_null(feature) or is_text(unnest(feature)[1])
    if spec.image != "none" or not (has_words or (is_list(feature) and is_list(label))):
        return None
    if is_number(label) and given.network == DEFAULT:
        return None
    with suppress(DataError):  # reported when the rows are read
        source = source.open_candidates(spec, spec.features, (), request_tags(spec, given))
        sample = read_labelled_sample(source, spec, spec.features, given)
        return sample if len(sample) and all(sample.column_names.count(name) == 1 for name in names) else None
    return None


class LabelChoice(NamedTuple):
    """The result of `resolve_label`: the spec with its task, the loss, and the task's default network, if any.

    For segmentation and tagging, the loss applies to one pixel or one sequence step.
    """

    spec: DataSpec
    loss: Any
    network: str | None = None


def resolve_label(source: Source, spec: DataSpec, loss: Any, net: Any) -> LabelChoice:
    """Choose segmentation or tagging if the label has a class per position.

    Raises:
        ConfigError: If a PyTorch loss has no built-in equivalent, or the loss does not suit the masks.
    """
    if isinstance(loss, PerPosition):
        task = SEGMENTATION if isinstance(loss, PerPixel) else TAGGING
        return resolve_label(source, replace(spec, task=task), loss.loss, net)
    is_foreign = is_foreign_loss(loss)
    if name_network(net) in PIXEL_NETWORKS and is_torch_module(loss):
        return resolve_label(source, spec, convert_pixel_loss(loss), net)
    is_open = spec.task_name is None and not rules_out_classes(spec)
    if is_open and len(spec.features) == len(spec.label_columns) == 1:
        kind = _find_type(source, spec.label_name)
        has_files = is_binary_type(kind) or is_file_struct_type(kind)
        # A function receives nested lists as they are, and so does a module that computes its own loss.
        takes_lists = is_foreign or not takes_classes(loss) or (loss is None and _may_take_labels(net))
        if is_lightning_module(net) and unnest(kind)[0] > 1:
            takes_lists = takes_lists or (loss is None and not _holds_integer_matrix(source, spec))
        if has_files or (not takes_lists and (unnest(kind)[0] > 1 or name_network(net) in PIXEL_NETWORKS)):
            spec = replace(spec, task=SEGMENTATION)
        elif is_list(kind) and not takes_lists and _expects_steps(source, spec, kind, loss, net):
            spec = replace(spec, task=TAGGING)
    if not spec.label_position or (spec.has_masks and _may_be_module(net)):  # a module's import converts the loss
        return LabelChoice(spec, loss)
    loss = resolve_position_loss(spec, loss)
    reads_words = is_text(unnest(_find_type(source, spec.features[0]))[1])
    network, _ = TASKS[str(spec.task_name)].suggest_network(reads_words) or (None, "")
    return LabelChoice(spec, loss, network)


def resolve_mask_loss(spec: DataSpec, loss: Any) -> Any:
    """Return a per-pixel version of `loss` if the labels are segmentation masks, or else `loss` unchanged.

    This is used for networks that are not PyTorch modules.
    """
    return resolve_position_loss(spec, loss) if spec.has_masks else loss


def _expects_steps(source: Source, spec: DataSpec, label: pa.DataType, loss: Loss | None, net: Any) -> bool:
    """Return whether label lists must hold one class per step of the feature, instead of a multi-label set."""
    name = name_network(net)
    could_be_tags = loss is None and is_text(label.value_type) and not names_pretrained_model(name)
    if could_be_tags or is_torch_module(net) or pa.types.is_floating(label.value_type):
        return False
    depth, element = unnest(_find_type(source, spec.features[0]))
    if name in SEQUENCE_NETWORKS or names_pretrained_model(name):
        return depth > 0
    is_vector = depth == 1 and pa.types.is_floating(element)
    return name is None and depth > 0 and not is_vector


def _may_take_labels(net: Any) -> bool:
    """Return whether the network is or may build a PyTorch module whose `forward` has several arguments."""
    if is_torch_module(net):
        return len(inspect.signature(net.forward).parameters) > 1
    return net is None or _may_be_module(net)


def _may_be_module(net: Any) -> bool:
    """Return whether the network is or may build a PyTorch module."""
    return net is not None and not isinstance(net, Layer) and name_network(net) is None


def _holds_integer_matrix(source: Source, spec: DataSpec) -> bool:
    """Return whether the first label can be a mask (H, W), which may be stored as floats or with a channel axis."""
    (first,) = next(iter(source.select(spec).sample_rows([spec.label_name], 1)), [None])
    try:
        label = np.array(first, float)
    except ValueError:  # the lists differ in length, or hold text
        return False
    return (label.ndim == 2 or label.squeeze().ndim == 2) and not (label % 1 > 0).any()


def _find_type(source: Source, name: str) -> pa.DataType:
    """Return a column's type, or the null type if the column is missing or finding it would parse text files."""
    with suppress(DataError):  # reported when the rows are read
        if source.data is not None and find_file_format(source) not in TEXT_FORMATS:
            for field in source.select(DataSpec((name,))).get_fields([name]):
                return get_logical_type(field.type)
    return pa.null()


def resolve_multilabel_target(data: Any, spec: DataSpec, loss: Loss | None) -> tuple[DataSpec, Loss | None]:
    """Detect a multi-label target, collect its class names ("tags"), and choose the task's default loss.

    Raises:
        ConfigError: If the loss does not support several labels per row.
        DataError: If a tag column has no tags or too many.
    """
    loss = choose_loss(spec, loss)
    # The user's tags leave open how strings separate them.
    is_open = not spec.tags or (spec.spaced_tags is None and not any(" " in str(tag) for tag in spec.tags))
    if choose_task(spec, loss).collects_tags(loss) and isinstance(spec.label, str) and is_open:
        spec = _collect_tags(open_source(data), spec, loss)
    loss = choose_loss(spec, loss)
    check_loss_suits_labels(spec, loss)
    return spec, loss


def _collect_tags(source: Source, spec: DataSpec, loss: Loss | None) -> DataSpec:
    """Return the spec with the tags in the label column, or unchanged if the labels cannot be tags."""
    names = spec.label_columns
    file_format = find_file_format(source)
    if file_format is None or (file_format in TEXT_FORMATS and loss is None):  # text files are slow to parse
        return spec
    # The labels of a folder of images can be read before the encoding of its images is known.
    source = source.select(expect_image_files(spec), names=names)
    dtype = next((get_logical_type(field.type) for field in source.get_fields(names)), pa.null())

    def read_first() -> list[list[Any]]:
        return [row[0] for row in source.sample_rows(names, SAMPLE_ROWS)[:FIRST_LISTS]]

    if not may_hold_tags(dtype, spec, loss, read_first):
        return spec
    is_written = is_text(dtype)
    most = MAX_TAG_STRINGS if is_written else MAX_TAGS
    values = collect_distinct(source.iterate_distinct(names, most + 1, flattens=not is_written), most + 1)
    return add_tags(spec, values, is_written)
