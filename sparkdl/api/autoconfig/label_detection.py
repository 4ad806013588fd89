"""Detection of the tasks that follow from the form of the label: generation, segmentation and tagging.

All entry points of `fit` call `detect_task`. Any other task follows from the loss or from the label's values.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl.api.autoconfig.files import find_file_content
from sparkdl.api.autoconfig.lists import profile_lists
from sparkdl.api.autoconfig.look_alikes import are_attributes, are_numbered_tags
from sparkdl.api.autoconfig.selection import OWN_NETWORK, Selection
from sparkdl.api.autoconfig.stored import read_resumed_settings
from sparkdl.api.autoconfig.tag_forms import decode_lists, find_annotated_text, find_word_column
from sparkdl.api.training.function_losses import convert_pixel_loss, is_foreign_loss, resolve_position_loss
from sparkdl.api.training.recipes.selection import name_network
from sparkdl.api.training.resume import CheckpointPlan
from sparkdl.config.choices import DEFAULT, names_pretrained_model
from sparkdl.data.conventions.word_rows import are_words, list_sentence_names
from sparkdl.data.io.arrow import fits_int64, get_logical_type, is_binary_type, is_list, is_number, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings, measure_lists
from sparkdl.data.io.options import TEXT_FORMATS
from sparkdl.data.io.sentences import TagRequest
from sparkdl.data.label_kinds.base import LabelProfile
from sparkdl.data.label_kinds.selection import match_task
from sparkdl.data.source.base import Source
from sparkdl.data.source.opening import find_file_format
from sparkdl.data.spec import GENERATION, SEGMENTATION, TAGGING, DataSpec
from sparkdl.data.tabular.kinds.tensors import unnest
from sparkdl.data.text_labels import measure_multi_hot, repeat_items
from sparkdl.data.vision.values import is_file_struct_type
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn import Layer, Loss, PerPixel
from sparkdl.nn.losses.pixels import PerPosition
from sparkdl.nn.torch_types import is_lightning_module, is_torch_module
from sparkdl.nn.zoo.families import PIXEL_NETWORKS, SEQUENCE_NETWORKS
from sparkdl.tasks.registry import MULTILABEL, TASKS, rules_out_classes, takes_classes

log = logging.getLogger(__name__)

MOST_ROWS = 0.9  # share of the rows whose tags must be as many as their words; the others are reported as invalid


def detect_task(
    sample: pa.Table, spec: DataSpec, names: Sequence[str], given: Selection, *, has_images: bool, path: str = ""
) -> Selection:
    """Return `given` with the task that the sampled labels imply. `names` are the candidate features.

    Raises:
        ConfigError: If the user has named another task than the network has.
        DataError: If the labels have a form that no task takes.
    """
    if names_pretrained_model(given.network):
        from sparkdl.pretrained.loading import read_architecture

        given = given._replace(modality=read_architecture(given.network or "").modality)
    if given.modality == "chat" and given.task not in (None, GENERATION):
        raise ConfigError(f"A language model has the task {GENERATION!r}; got {given.task!r}. Omit the task.")
    has_masks = has_images and (given.task == SEGMENTATION or (not given.task and _holds_masks(sample, spec, path)))
    tagged = _find_tagged_column(sample, spec.label_name, names, given) if _may_tag(spec, given) else None
    task = match_task(LabelProfile(given.modality, has_masks, tagged)) or given.task
    if task is None and _may_tag(spec, given) and _holds_multi_hot(sample[spec.label_name], spec.label_name, given):
        task = MULTILABEL.name
    if has_masks:  # of the listed columns, only the images are read
        return given._replace(task=task, features=())
    return given._replace(task=task, tagged=tagged if task == TAGGING else None)


def read_labelled_sample(source: Source, spec: DataSpec, features: Sequence[str], given: Selection) -> pa.Table:
    """Return a sample of the features and labels, including sentence id columns if the rows may be tagged words."""
    names = [*features, *spec.label_columns]
    sample = source.read_sample(names)
    sentences = [name for name in list_sentence_names(source.column_names) if name not in names]
    texts = (sample[n] for n in features if n in sample.column_names and is_text(get_logical_type(sample[n].type)))
    if sentences and _may_tag(spec, given) and any(are_words(each.drop_null().to_pylist()) for each in texts):
        return source.read_sample([*names, *sentences])
    return sample


def request_tags(spec: DataSpec, given: Selection) -> TagRequest | None:
    """Return a `TagRequest`, which lets the reader group a file with one word per line into sentences.

    Return None if the user's settings rule out tagging, so that the file is read as an ordinary table.
    """
    if len(given.features) > 1 or given.has_row_labels or not _may_tag(spec, given):
        return None
    return TagRequest(next(iter(given.features), None), spec.label_name, TAGGING in (given.task, given.resumed_task))


def add_detected_task(
    source: Source, spec: DataSpec, loss: Any, network: str | None, plan: CheckpointPlan | None
) -> DataSpec:
    """Return `spec` with the task that its labels imply, such as tagging, or unchanged if none is detected.

    This gives an explicit spec with one feature the same task detection as `fit(data, label=...)`.
    """
    given = Selection(spec.features, network=network).keep_to_version(spec)
    is_open = spec.task_name is None and not rules_out_classes(spec) and not is_foreign_loss(loss)
    # The outputs of the user's own network decide its task.
    if not (is_open and network and source.data is not None and request_tags(spec, given) and takes_classes(loss)):
        return spec
    resumed = given.keep_to(read_resumed_settings(plan))
    sample = None if resumed.reads_label_lists else _read_texts_and_labels(source, spec, resumed)
    if sample is None:
        return spec
    given = given._replace(task=None if loss is None else "classification")
    task = detect_task(sample, spec, spec.features, given, has_images=False).task
    return spec if task == given.task else replace(spec, task=task)


def _read_texts_and_labels(source: Source, spec: DataSpec, given: Selection) -> pa.Table | None:
    """Sample the feature and the label, or return None if the column types rule out a detected task."""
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


def _holds_multi_hot(labels: pa.ChunkedArray, name: str, given: Selection) -> bool:
    """Return whether the labels are multi-hot lists and the network is pretrained.

    For multi-hot labels with any other network, log a warning and return False.
    """
    width = measure_multi_hot(labels.drop_null().to_pylist())
    is_multi_hot = width > (2 if is_text(labels.type) else 1)  # "[0, 1]" may list two tags
    if is_multi_hot and not given.modality:
        log.warning('column %r holds lists of 0 and 1. For a probability per position, set the task "multilabel"', name)
    return is_multi_hot and bool(given.modality)


def _may_tag(spec: DataSpec, given: Selection) -> bool:
    """Return whether the user's settings allow the label to hold a class per word or step."""
    can_tag = given.network in (None, DEFAULT, OWN_NETWORK, *SEQUENCE_NETWORKS)
    can_tag |= names_pretrained_model(given.network)
    is_open = given.task in (None, "classification") and not given.reads_label_lists
    return (given.task == TAGGING or (is_open and can_tag)) and given.reads_contents and len(spec.label_columns) == 1


def _holds_masks(sample: pa.Table, spec: DataSpec, path: str) -> bool:
    """Return whether the labels are image files or their paths. Paths that mostly repeat count as class names."""
    values = decode_arrow_encodings(sample[spec.label_columns[0]].combine_chunks())
    content = find_file_content(spec.label_columns[0], values, "" if is_number(values.type) else path)
    return content == "images" or (content in ("image paths", "image ids") and 2 * len(values.unique()) > len(values))


def _find_tagged_column(sample: pa.Table, label: str, names: Sequence[str], given: Selection) -> str | None:
    """Return the column whose words or steps the label tags, in any supported format, or None if there is none."""
    sample = sample.filter(sample[label].is_valid())
    is_told = given.task == TAGGING
    if found := _find_tagged_lists(sample, label, names, given, is_told or given.modality == "text"):
        return found
    if given.has_row_labels or given.modality not in ("", "text") or not len(sample):
        return None
    found = find_annotated_text(sample, label, names)
    if not found and (lists := decode_lists(sample, label, names, is_told)) is not None:
        found = _find_tagged_lists(lists, label, names, given._replace(trusts_guesses=False, network=None), is_told)
    return found or find_word_column(sample, label, names, given, is_told)


def _find_tagged_lists(
    sample: pa.Table, label: str, names: Sequence[str], given: Selection, is_expected: bool
) -> str | None:
    """Return the name of the list column that has one label per list item, or None. A column of words is preferred.

    `is_expected` is true if the task is known to be tagging. Otherwise None is also returned for numeric label lists of
    equal length that look like regression targets, and for labels that look like multi-label targets: lists without
    repeated values, or fixed attributes of the items.
    """
    labels = decode_arrow_encodings(sample[label].combine_chunks())
    if not (len(labels) and is_list(labels.type)):
        return None
    are_names = is_text(labels.type.value_type)
    if not (are_names or fits_int64(labels.type.value_type)):
        return None
    lengths = measure_lists(labels)
    lists = {name: decode_arrow_encodings(sample[name].combine_chunks()) for name in names}
    aligned = [n for n in names if is_list(lists[n].type) and np.mean(measure_lists(lists[n]) == lengths) > MOST_ROWS]
    words = [name for name in aligned if is_text(lists[name].type.value_type)]
    if not aligned:
        return None
    tagged = max(words, key=lambda name: len(lists[name].flatten().unique()), default=aligned[0])
    if is_expected:
        return tagged
    tags = [row or () for row in labels.to_pylist()]
    varies = len(set(lengths)) > 1
    if not (words or are_names or varies) or not repeat_items([row for row in tags if row]):
        return None
    # No other task takes integer lists that vary in length and repeat an item.
    if given.trusts_guesses or (varies and not are_names) or given.network in SEQUENCE_NETWORKS:
        return tagged
    items = [[row or () for row in lists[name].to_pylist()] for name in aligned if _holds_items(name, lists[name])]
    if are_names:
        return None if any(are_attributes(each, tags) for each in items) else tagged
    return tagged if any(are_numbered_tags(each, tags) for each in items) else None


def _holds_items(name: str, lists: pa.Array) -> bool:
    """Return whether the lists hold strings or integer ids, as opposed to numeric measurements."""
    element = lists.type.value_type
    return is_text(element) or (fits_int64(element) and not profile_lists(name, lists)[1].is_signal)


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
    if not spec.label_position:
        return LabelChoice(spec, loss)
    if spec.has_masks and _may_be_module(net):  # whose import converts the loss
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
