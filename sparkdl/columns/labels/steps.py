"""Labels with one class per word or time step. Shards store each row's list as JSON text."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.conventions.tag_names import read_tag_names
from sparkdl.columns.conventions.tagged_words import are_entity_tags, read_tagged_words, read_tags
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.columns.labels.base import LabelBatch, LabelProfile
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.labels.positions import Positions
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data.spec import TAGGING, DataSpec
from sparkdl.data.stats.invalid_rows import NOT_TAGS
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import get_logical_type, is_list, is_number, is_text
from sparkdl.read.io.normalize import measure_lists, null_mask
from sparkdl.read.io.sentences import TagRequest

log = logging.getLogger(__name__)

CONVERSION = "Split or cast the column. A pretrained model also reads lists as text, and entities as offsets."


class Steps(Positions):
    """Tagging labels: a list with one class per word or time step of the feature, or the entity spans of a text."""

    task = TAGGING
    unit = "step"

    def matches(self, profile: LabelProfile) -> bool:
        return profile.tagged is not None

    def request_sentences(self, spec: DataSpec) -> TagRequest | None:
        return TagRequest(spec.features[0], spec.label_name or None, is_tagger=True)

    def add_names(self, spec: DataSpec, known: LabelMap | None, read_schema: Callable[[str], pa.Schema]) -> DataSpec:
        """Return `spec` with `tag_names` from the label column's Hugging Face metadata, if those names are usable.

        A new model accepts only entity tags, such as B-PER. A model that was trained on tag IDs ignores the names. If
        the file has the spec's names in another order, the file's order is used.
        """
        if known is not None and known.type is not str:
            return spec
        names = read_tag_names(read_schema(spec.label_name), spec.label_name)
        is_usable = {*names} == {*spec.tag_names} or (not spec.tag_names and (known or are_entity_tags(names)))
        return replace(spec, tag_names=names) if is_usable else spec

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        names = spec.label_columns
        kind = get_logical_type(schema.field(names[0]).type)
        element = get_logical_type(kind.value_type) if is_list(kind) else pa.binary()
        may_convert = _reads_texts(spec) and (is_text(kind) or pa.types.is_nested(kind))
        if not (may_convert or is_text(element) or is_number(element) or pa.types.is_null(element)):
            raise build_type_error(names[0], schema, "tagging needs a list of classes", CONVERSION)
        return StorageField(names, "steps", "str", (spec.label_length or 1,))

    def read(self, batch: LabelBatch) -> pa.Array:
        """Serialize each row's tags as a JSON list, with null at ignored steps, and record the invalid rows."""
        spec = batch.spec
        name = spec.label_name
        labels = get_decoded_column(batch.rows, name)
        # Annotation tools omit the list of a text without entities.
        if not (_reads_texts(spec) and is_list(labels.type) and pa.types.is_struct(labels.type.value_type)):
            batch.problems.add(name, "null", np.flatnonzero(null_mask(labels)), "null")
        tags, steps = _read_lists(batch, labels)
        for row, count in enumerate(steps):
            if len(tags[row]) != count and not batch.problems.bad[row]:
                example = f"{len(tags[row])} labels for {count} steps"
                batch.problems.add(name, f"another length than {spec.features[0]!r}", np.array([row]), example)
        names = dict(enumerate(spec.tag_names)) | dict.fromkeys((LABEL_PADDING, spec.unlabelled))
        for row in range(len(tags)) if spec.tag_names else ():
            if unnamed := [tag for tag in tags[row] if not isinstance(tag, str | None) and tag not in names]:
                batch.problems.add(name, "a number beyond data.tag_names", np.array([row]), unnamed[0])
        return pa.array((json.dumps([names.get(tag, tag) for tag in row]) for row in tags), pa.string())

    def fit_classes(self, spec: DataSpec, counts: Mapping[Any, int], known: LabelMap | None) -> LabelMap:
        """Build the label map of the tags. A new map follows the order of `spec.tag_names` if they cover all tags."""
        classes = super().fit_classes(spec, counts, known)
        if known is None and classes.type is int and _reads_texts(spec):
            inform(log, 'the tags are numbers. To find entities, list their names in data.tag_names, as "O", "B-PER"')
        if known is not None or not counts.keys() <= set(spec.tag_names):
            return classes
        return LabelMap(tuple(name for name in spec.tag_names if name in counts))

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        return replace(super().inherit(spec, trained), tag_names=spec.tag_names or trained.tag_names)

    def list_classes(self, spec: DataSpec, stored: pa.Array) -> tuple[pa.Array, Array | None]:
        labels, rows, _, _ = _flatten(stored.to_pylist())
        return pa.array(labels), rows

    def encode(self, spec: DataSpec, stored: Array, classes: LabelMap, shape: Shape) -> Array:
        """Convert stored tag lists to class indices (N, T), with -1 at ignored steps and K for unknown tags.

        K is the number of classes. With `spec.pad`, the labels are padded at the start, like the features.
        """
        width = shape[0]
        labels, rows, steps, lengths = _flatten(stored)
        if spec.pad:
            steps = steps + width - lengths[rows]
        y = np.full((len(stored), steps.max(initial=width - 1) + 1), -1)
        if labels:
            index = classes.encode(np.array(labels), unknown=len(classes.classes))
            y[rows[steps >= 0], steps[steps >= 0]] = index[steps >= 0]
        return y


def _reads_texts(spec: DataSpec) -> bool:
    return isinstance(spec.columns.get(spec.features[0]), TaggedText)


def _read_lists(batch: LabelBatch, labels: pa.Array) -> tuple[list[list[Any]], Sequence[int]]:
    """Return the tag list of each row, and the feature's length in each row, or () if the feature has no lists."""
    feature = batch.spec.features[0]
    has_feature = feature in batch.rows.schema.names
    values = get_decoded_column(batch.rows, feature) if has_feature else pa.nulls(len(labels))
    if not (_reads_texts(batch.spec) and has_feature):
        if is_text(values.type):  # the network would split the words differently from their tags
            raise DataError(
                f"Tags need a list of words with one word for each tag, but column {feature!r} holds strings. Split "
                "the strings as they were tagged, for example with str.split, or use a pretrained model."
            )
        tags = [list(read_tags(row) or ()) for row in labels.to_pylist()]
        return tags, measure_lists(values).tolist() if is_list(values.type) else ()
    examples: list[tuple[list[Any], list[Any]]] = [([], [])] * len(labels)
    for row, (value, label) in enumerate(zip(values.to_pylist(), labels.to_pylist(), strict=True)):
        try:
            examples[row] = read_tagged_words(value, [] if label is None else label)
        except DataError as error:
            batch.problems.add(batch.spec.label_name, NOT_TAGS, np.array([row]), str(error))
    return [tags for _, tags in examples], [len(words) for words, _ in examples]


def _flatten(stored: Iterable[str]) -> tuple[list[Any], Array, Array, Array]:
    """Return the M labels that are not ignored, their rows (M,) and steps (M,), and the length (N,) of each row."""
    lists: Sequence[list[Any]] = json.loads(f"[{','.join(stored)}]")
    lengths = np.array(list(map(len, lists)), np.intp)
    is_labeled = np.array([each is not None for row in lists for each in row], bool)
    rows, steps = np.nonzero(np.arange(lengths.max(initial=0)) < lengths[:, None])
    return [each for row in lists for each in row if each is not None], rows[is_labeled], steps[is_labeled], lengths
