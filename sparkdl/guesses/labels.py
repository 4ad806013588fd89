"""Inference of the task from the label column."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pyarrow as pa

from sparkdl.columns.labels.strings import (
    COMBINATIONS_PER_TAG,
    Evidence,
    look_like_tag_lists,
    split_numbers_and_words,
    weigh_spaces,
)
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.guesses.look_alikes import are_class_names, check_merged_labels
from sparkdl.read.io.arrow import is_list, is_ml_vector_type, is_number, is_text
from sparkdl.tasks.base import Task
from sparkdl.tasks.registry import CLASSIFICATION, MULTILABEL, REGRESSION

MAX_INTEGER_CLASSES = 20  # an integer label with more distinct values may be a regression target
MAX_CODES = 100  # more labels such as "MOP 3037" may well be amounts
MAX_TEXT_LABELS = 10_000  # distinct strings that are inspected for numbers and lists of tags


def infer_task(
    spec: DataSpec,
    dtype: pa.DataType,
    batches: Iterable[Sequence[Any]],
    family: str | None,
    *,
    count_rows: Callable[[], int] | None = None,
    are_classes: Callable[[Callable[[], set[Any]]], bool] | None = None,
) -> Task:
    """Infer the task from the type of the first label column and from batches of distinct labels.

    `family` is the task that the user has requested, if any. `count_rows` returns the number of rows. If it is given,
    string labels that resemble prices or tag lists are still read as classes when there are enough rows per class.
    `are_classes` decides whether a label with many distinct integers holds classes, given a function that reads all
    labels. Without `are_classes`, such a label is a regression target.
    """
    if family == MULTILABEL.name:
        return MULTILABEL
    has_several_columns = len(spec.label_columns) > 1
    has_tags = is_list(dtype) and is_text(dtype.value_type)
    if is_list(dtype) and pa.types.is_integer(dtype.value_type) and family is None:
        has_tags = _are_integer_tags(next(iter(batches), ()))
    if is_text(dtype) and not has_several_columns and family is None and spec.label not in spec.text:
        labels = collect_distinct(batches, MAX_TEXT_LABELS)
        are_spaced_tags = weigh_spaces(labels) == Evidence.CLEAR
        parts = split_numbers_and_words(labels)
        if count_rows and (are_spaced_tags or parts) and are_class_names(labels, count_rows):
            if parts and len(labels) > MAX_CODES:
                raise DataError(
                    f"column {spec.label!r} may hold amounts or codes, such as {min(labels)!r}, so it needs a task. "
                    'Set task="regression" or task="classification".'
                )
            return CLASSIFICATION
        if are_spaced_tags:
            if count_rows:
                check_merged_labels(spec.label_name, labels)
            return MULTILABEL
        if parts:
            numbers, words = parts
            # A few labels such as 401.9 and V58.61 are codes.
            are_codes = len(labels) <= MAX_INTEGER_CLASSES and any(map(str.isdigit, "".join(words)))
            is_regression = not are_codes and _is_regression(
                pa.float64(), [numbers], are_classes if all(map(str.isdecimal, labels)) else None
            )
        else:
            is_regression = False
            has_tags = look_like_tag_lists(labels)
    elif family or has_tags:
        is_regression = family == "regression"
    elif has_several_columns:
        is_regression = any(value not in (0, 1, None) for batch in batches for value in batch)
    else:
        is_regression = _is_regression(dtype, batches, are_classes)
    if is_regression:
        return REGRESSION
    return MULTILABEL if has_tags or has_several_columns else CLASSIFICATION


def _are_integer_tags(labels: Iterable[Sequence[Any] | None]) -> bool:
    """Return whether integer lists look like tags: varying lengths, no repeat within a list, and a small vocabulary."""
    lists = {tuple(label) for label in labels if label}
    values = [value for items in lists for value in items]
    are_sets = all(len(set(items)) == len(items) for items in lists)
    is_varying = len(set(map(len, lists))) > 1
    return are_sets and is_varying and len(values) >= COMBINATIONS_PER_TAG * len(set(values))


def collect_distinct(batches: Iterable[Sequence[Any]], enough: int) -> set[Any]:
    """Return the distinct labels in `batches`, without reading further once there are `enough`."""
    labels: set[Any] = set()
    for batch in batches:
        labels.update(batch)
        if len(labels) >= enough:
            break
    return labels


def _is_regression(
    dtype: pa.DataType, batches: Iterable[Sequence[Any]], are_classes: Callable[[Callable[[], set[Any]]], bool] | None
) -> bool:
    """Return whether a label is an array, has fractional values, or has many integer values that are not classes."""
    if not is_number(dtype):
        return is_list(dtype) or is_ml_vector_type(dtype)
    finite = ([value for value in batch if value is not None and math.isfinite(value)] for batch in batches)
    distinct: set[Any] = set()
    for batch in finite:
        distinct.update(batch)
        if any(value != int(value) for value in distinct):
            return True
        if len(distinct) > MAX_INTEGER_CLASSES:
            return not (are_classes and are_classes(lambda: distinct | collect_distinct(finite, MAX_TEXT_LABELS)))
    return False
