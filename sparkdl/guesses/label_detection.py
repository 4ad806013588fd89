"""Detection of the tasks that follow from the form of the label: generation, segmentation and tagging.

All entry points of `fit` call `detect_task`. Any other task follows from the loss or from the label's values.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from sparkdl.columns.labels.base import LabelProfile
from sparkdl.columns.labels.selection import match_task
from sparkdl.columns.labels.strings import measure_multi_hot, repeat_items
from sparkdl.config.choices import DEFAULT, names_pretrained_model
from sparkdl.data.spec import GENERATION, SEGMENTATION, TAGGING, DataSpec
from sparkdl.errors import ConfigError
from sparkdl.guesses.files import find_file_content
from sparkdl.guesses.lists import profile_lists
from sparkdl.guesses.look_alikes import are_attributes, are_numbered_tags
from sparkdl.guesses.selection import OWN_NETWORK, Selection
from sparkdl.guesses.tag_forms import decode_lists, find_annotated_text, find_word_column
from sparkdl.guesses.targets import refuse_entity_tags
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS
from sparkdl.read.io.arrow import fits_int64, is_list, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, measure_lists
from sparkdl.read.io.sentences import TagRequest
from sparkdl.tasks.registry import MULTILABEL

TRANSCRIPT_NAME = re.compile(r"(?i)(.*_)?transcript(ion)?|sentence|text")  # "label_text" holds class names
MIN_TRANSCRIPTS = 20  # fewer single words may be classes that happen not to repeat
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
    if given.modality == "audio":
        is_spoken = not given.task and len(spec.label_columns) == 1 and _holds_transcripts(spec.label_name, sample)
        if is_spoken or given.task == GENERATION:
            return given._replace(task=GENERATION)
    has_masks = has_images and (given.task == SEGMENTATION or (not given.task and _holds_masks(sample, spec, path)))
    tagged = _find_tagged_column(sample, spec.label_name, names, given) if may_tag(spec, given) else None
    task = match_task(LabelProfile(given.modality, has_masks, tagged)) or given.task
    if task is None and not given.reads_label_lists and len(spec.label_columns) == 1:
        task = _detect_tag_sets(sample[spec.label_name], spec)
    if has_masks:  # of the listed columns, only the images are read
        return given._replace(task=task, features=())
    return given._replace(task=task, tagged=tagged if task == TAGGING else None)


def _holds_transcripts(name: str, sample: pa.Table) -> bool:
    """Return whether a label column holds transcripts, judging by its name or by strings that rarely repeat."""
    if name not in sample.column_names or not is_text(sample[name].type):
        return False
    texts = sample[name].drop_null().to_pylist()
    is_telling = len(texts) >= MIN_TRANSCRIPTS or 2 * sum(len(text.split()) > 2 for text in texts) > len(texts)
    return bool(TRANSCRIPT_NAME.fullmatch(name)) or (is_telling and len(set(texts)) > MOST_ROWS * len(texts))


def request_tags(spec: DataSpec, given: Selection) -> TagRequest | None:
    """Return a `TagRequest`, which lets the reader group a file with one word per line into sentences.

    Return None if the user's settings rule out tagging, so that the file is read as an ordinary table.
    """
    if len(given.features) > 1 or given.has_row_labels or not may_tag(spec, given):
        return None
    return TagRequest(next(iter(given.features), None), spec.label_name, given.task == TAGGING)


def _detect_tag_sets(labels: pa.ChunkedArray, spec: DataSpec) -> str | None:
    """Return the multi-label task for lists of 0 and 1, or else None. Raise DataError for entity tags without words."""
    rows = labels.drop_null().to_pylist()
    refuse_entity_tags(spec.label_name, rows)
    is_multi_hot = measure_multi_hot(rows) > (2 if is_text(labels.type) else 1)  # "[0, 1]" may list two tags
    return MULTILABEL.name if is_multi_hot else None


def may_tag(spec: DataSpec, given: Selection) -> bool:
    """Return whether the user's settings allow the label to hold a class per word or step."""
    can_tag = given.network in (None, DEFAULT, OWN_NETWORK, *SEQUENCE_NETWORKS)
    can_tag |= names_pretrained_model(given.network)
    is_open = given.task in (None, "classification") and not given.reads_label_lists
    return (given.task == TAGGING or (is_open and can_tag)) and len(spec.label_columns) == 1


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
        found = _find_tagged_lists(lists, label, names, given._replace(network=None), is_told)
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
    if (varies and not are_names) or given.network in SEQUENCE_NETWORKS:
        return tagged
    items = [[row or () for row in lists[name].to_pylist()] for name in aligned if _holds_items(name, lists[name])]
    if are_names:
        return None if any(are_attributes(each, tags) for each in items) else tagged
    return tagged if any(are_numbered_tags(each, tags) for each in items) else None


def _holds_items(name: str, lists: pa.Array) -> bool:
    """Return whether the lists hold strings or integer ids, as opposed to numeric measurements."""
    element = lists.type.value_type
    return is_text(element) or (fits_int64(element) and not profile_lists(name, lists)[1].is_signal)
