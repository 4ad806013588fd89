"""Checks that the distinct values of a label column are really classes."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

from sparkdl.data.spec import DataSpec
from sparkdl.data.text_labels import MAX_NAMED, Evidence, look_like_tag_lists, split_numbers_and_words, weigh_spaces
from sparkdl.errors import DataError

log = logging.getLogger(__name__)

MAX_NUMERIC_CLASSES = 100  # more numeric labels than this suggest a regression target
MAX_IRREGULAR_CLASSES = 20  # the same for numbers among text labels, and for one-row classes
KEEP_CLASSES = "If they are class names, list the column in data.text."


def check_class_labels(spec: DataSpec, rows_per_label: Mapping[Any, int]) -> None:
    """Warn if the labels look like numbers, tag lists or identifiers. Raise DataError if the model would be useless."""
    labels = list(rows_per_label)
    if not isinstance(labels[0], str):
        _check_numeric_labels(spec, labels)
    elif spec.label not in spec.text:
        _check_text_labels(spec, rows_per_label)


def _check_numeric_labels(spec: DataSpec, labels: Collection[Any]) -> None:
    is_counted = any(set(labels) == set(range(start, start + len(labels))) for start in (0, 1))
    if len(labels) <= (MAX_NUMERIC_CLASSES if is_counted else spec.reading.max_irregular_classes):
        return
    remedy = 'For regression, use a loss such as "mse".'
    if any(isinstance(label, float) and not label.is_integer() for label in labels):
        raise DataError(
            f"column {spec.label!r} has {len(labels):,} different values, with fractions, and each would be a class. "
            f"{remedy} For classification, convert the labels to strings."
        )
    log.warning(
        "column %r has %s different numbers, each treated as a class. %s", spec.label, f"{len(labels):,}", remedy
    )


def _check_text_labels(spec: DataSpec, rows_per_label: Mapping[str, int]) -> None:
    labels = sorted(rows_per_label)
    single = [label for label in labels if rows_per_label[label] == 1]
    tags = 'set data.task = "multilabel"'
    if len(labels) > MAX_IRREGULAR_CLASSES and (parts := split_numbers_and_words(labels)):
        cause = 'They are numbers stored as text: for regression, set data.task = "regression"'
        if words := ", ".join(map(repr, parts[1][:MAX_NAMED])):
            cause += f', and correct {words} or drop such rows with data.handle_invalid = "skip"'
    elif look_like_tag_lists(labels) or weigh_spaces(labels) >= Evidence.LIKELY:
        cause = f"They look like lists of tags, such as {max(labels, key=len)[:80]!r}: to predict each tag, {tags}"
    elif len(single) > MAX_IRREGULAR_CLASSES:
        cause = (
            f"One row, as for {single[0][:80]!r}, is too few to learn a class: check data.label, merge rare classes, "
            f"remove units from numbers, or for lists of tags {tags}"
        )
    else:
        return
    message = (
        f"column {spec.label!r} has {len(labels):,} different labels ({len(single):,} with one row), each treated as a "
        f"class. {cause}. {KEEP_CLASSES}"
    )
    is_hopeless = len(single) > max(MAX_IRREGULAR_CLASSES, sum(rows_per_label.values()) / 2)
    if is_hopeless and spec.reading.checks_labels:
        raise DataError(message)
    log.warning("%s", message)
