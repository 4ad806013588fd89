"""Inference of the tags of a multi-label target, from a sample of its lists and from its distinct labels."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl.columns.conventions.tagged_words import are_entity_tags
from sparkdl.columns.labels.strings import choose_separator, collect_tags, measure_multi_hot, repeat_items, weigh_spaces
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.nn import Loss
from sparkdl.read.io.arrow import is_list, is_text
from sparkdl.read.io.normalize import normalize_string
from sparkdl.tasks.registry import (
    applies_activation,
)

MAX_TAGS = 2000  # that are collected automatically; each takes one byte per row in the shards
MAX_TAG_STRINGS = 1_000_000  # distinct lists written as strings, which the driver splits
BINARY_LABELS = {"0", "1", "0.0", "1.0", "true", "false"}


def refuse_entity_tags(name: str, labels: list[Any]) -> None:
    """Raise DataError if label lists that would be read as sets are sequences of entity tags, such as B-PER and O."""
    lists = [row for row in labels if row and isinstance(row, list)]
    if are_entity_tags([tag for row in lists for tag in row]) and repeat_items(lists):
        raise DataError(
            f'column {name!r} holds entity tags, which would be read as a set. Set task="tagging", with one tag per '
            'word and a network for sequences. For sets of tags, set task="multilabel".'
        )


def may_hold_tags(
    dtype: pa.DataType, spec: DataSpec, loss: Loss | None, read_first: Callable[[], list[list[Any]]]
) -> bool:
    """Return whether a label column must be scanned for tags. `read_first` returns the first label lists."""
    if is_text(dtype):
        return loss is not None  # otherwise strings are classes
    if spec.tags or not is_list(dtype):
        return False
    if loss is None and is_text(dtype.value_type):
        refuse_entity_tags(spec.label_name, read_first())
    is_expected = loss is not None and (applies_activation(loss) or spec.task_name is not None)
    if not (is_expected and pa.types.is_integer(dtype.value_type)):
        return is_text(dtype.value_type)
    lists = [items for items in read_first() if items]
    values = {value for items in lists for value in items} - {None}
    is_multi_hot = values <= {0, 1} and len(set(map(len, lists))) == 1
    return not (values and (is_multi_hot or repeat_items(lists) or min(values) < 0))


def add_tags(spec: DataSpec, values: set[Any], is_written: bool) -> DataSpec:
    """Return `spec` with `tags` set to the classes of a multi-label target, collected from `values`.

    If `is_written` is true, `values` are distinct label strings that each list several tags. Otherwise they are the
    tags themselves. Binary labels such as "0" and "1" leave the spec unchanged.
    """
    if is_written:
        if BINARY_LABELS.issuperset(label.strip().lower() for label in values.difference(spec.missing)):
            return spec
        if not spec.tags and (width := measure_multi_hot(values)) > 2:  # shorter lists may be the tags 0 and 1
            return replace(spec, tags=tuple(range(width)))
        spec = _detect_spaced_tags(spec, values)
        if spec.tags:
            return spec
        if len(values) > MAX_TAG_STRINGS:
            raise DataError(
                f"column {spec.label!r} has more than {MAX_TAG_STRINGS:,} distinct lists of tags. List the tags to "
                "predict in data.tags, or convert the strings to lists."
            )
        values = collect_tags(values, spec.missing, spaced=bool(spec.spaced_tags))
    if len(values) > MAX_TAGS:
        raise DataError(
            f"column {spec.label!r} has more than {MAX_TAGS:,} distinct tags. List those to predict in data.tags."
        )
    if not (tags := {normalize_string(tag) if isinstance(tag, str) else tag for tag in values} - {""}):
        raise DataError(f"column {spec.label!r} must contain at least one tag, but all its lists are empty.")
    return replace(spec, tags=tuple(sorted(tags)))


def _detect_spaced_tags(spec: DataSpec, labels: set[str]) -> DataSpec:
    """Return the spec with `spaced_tags` set if the labels look like space-separated tags."""
    if spec.spaced_tags is not None or choose_separator(labels):
        return spec
    has_known_words = any(" " in label.strip() and labels.issuperset(label.split()) for label in labels)
    return replace(spec, spaced_tags=True) if has_known_words or weigh_spaces(labels) else spec
