"""Checks that the distinct values of a label column are really classes."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.columns.labels.strings import (
    MAX_NAMED,
    Evidence,
    look_like_tag_lists,
    split_numbers_and_words,
    weigh_spaces,
)
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError

log = logging.getLogger(__name__)

MAX_IRREGULAR_CLASSES = 20  # more numbers than this may be amounts, and more one-row classes may be identifiers
MIN_DENSITY = 0.8  # share of the class numbers that occur
MAX_FIRST_NUMBER = 3  # the first classes may be absent too


def check_class_labels(spec: DataSpec, rows_per_label: Mapping[Any, int]) -> None:
    """Raise DataError if the labels cannot be classes, or may be regression targets or tags and no task is declared."""
    if spec.label in spec.text:
        return
    if not spec.reading.doubts_classes:
        return
    labels = sorted(rows_per_label)
    start = f"column {spec.label!r} has {len(labels):,} different values"
    is_many = len(labels) > MAX_IRREGULAR_CLASSES
    if is_many and any(isinstance(label, float) and not label.is_integer() for label in labels):
        raise DataError(
            f'{start}, with fractions, and each would be a class. For regression, use a loss such as "mse". For '
            "classification, convert the labels to strings."
        )
    if not spec.declares_classification and (other := suggest_other_task(labels)):
        raise DataError(f'{start}, and each would be a class. {other}. For classes, set data.task = "classification".')
    single = [label for label in labels if rows_per_label[label] == 1]
    if isinstance(labels[0], str) and len(single) > MAX_IRREGULAR_CLASSES:
        message = (
            f"{start} ({len(single):,} with one row). One row, as for {single[0][:80]!r}, is too few to learn a class: "
            "check data.label, or merge rare classes. If they are class names, list the column in data.text."
        )
        if 2 * len(single) > sum(rows_per_label.values()):
            raise DataError(message)
        inform(log, "%s", message)


def are_class_numbers(labels: Collection[float]) -> bool:
    """Return whether distinct integers count from 0 or 1, with at most a few gaps."""
    return min(labels) >= 0 and len(labels) >= MIN_DENSITY * max(labels) and min(labels) <= MAX_FIRST_NUMBER


def suggest_other_task(labels: Collection[Any]) -> str:
    """Return advice if distinct labels look like amounts or lists of tags, or else ""."""
    is_many = len(labels) > MAX_IRREGULAR_CLASSES
    regression = 'For regression, set data.task = "regression"'
    if not all(isinstance(label, str) for label in labels):
        has_fractions = len(labels) > 2 and any(isinstance(label, float) and label % 1 for label in labels)
        return regression if has_fractions or (is_many and not are_class_numbers(labels)) else ""
    if is_many and (parts := split_numbers_and_words(labels)):
        if words := ", ".join(map(repr, parts[1][:MAX_NAMED])):
            return f'{regression}, and correct {words} or drop such rows with data.handle_invalid = "skip"'
        return "" if all(map(str.isdecimal, labels)) and are_class_numbers(parts[0]) else regression
    if look_like_tag_lists(labels) or weigh_spaces(labels) == Evidence.CLEAR:
        return f'To predict each tag of a list such as {max(labels, key=len)[:80]!r}, set data.task = "multilabel"'
    return ""
