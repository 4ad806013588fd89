"""The choice of a feature column's kind from its profile."""

from __future__ import annotations

import math
import re
from typing import Any

import pyarrow as pa

from sparkdl.columns.kinds.audio import DEFAULT_AUDIO_ENCODER
from sparkdl.data.stats.input_profile import is_image_shape
from sparkdl.guesses.lists import TOKEN_NAME, ListProfile
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.selection import Selection
from sparkdl.read.io.arrow import is_list, is_text
from sparkdl.tasks import Task

DEFAULT_ENCODER = "facebook/dinov2-small"
SHORT_LIST = 200  # items that a table reads of any list
MAX_TABLE_LIST = 5000
LONG_ROW_RATIO = 10  # to the usual length, beyond which a list must not set the cost of all rows
MIN_IMAGE_SIDE = 8
WORDS_NAME = re.compile(r"(?i)(.*[_ .])?(words|text|sentence)")


def choose_kind(column: ColumnProfile, given: Selection, is_alone: bool) -> dict[str, Any] | None:
    """Return a feature's kind, as in [data.columns], or None if the column cannot be a feature."""
    if column.holds == "images" and column.is_audio:
        return {"kind": "audio", "encoder": DEFAULT_AUDIO_ENCODER}
    if column.holds == "images":
        return {"kind": "image", "encoder": DEFAULT_ENCODER}
    if column.holds == "vector" and is_alone and (column.kind is None or given.declares_array):
        return {"kind": "array", "shape": column.shape}
    if column.lists is None:
        return None if column.kind is None else {"kind": column.kind}
    if column.lists.depth == 1:
        return _choose_list_kind(column, column.lists, given, is_alone)
    if is_alone:
        return {"kind": _name_nested_kind(column, given), "shape": column.shape}
    size = math.prod(column.shape)
    is_flattened = given.reads_table and not column.lists.varies
    return {"kind": "sequence", "length": size} if is_flattened and column.shape and size <= MAX_TABLE_LIST else None


def holds_history(name: str, lists: ListProfile, is_tagged: bool) -> bool:
    """Return whether lists of categories are histories, whose latest items matter most, and not the tokens of texts."""
    return lists.padding is None and not (is_tagged or TOKEN_NAME.fullmatch(name) or WORDS_NAME.fullmatch(name))


def _name_nested_kind(column: ColumnProfile, given: Selection) -> str:
    if column.holds == "recording" and not given.shape:
        return "recording"
    shape = column.shape
    is_square = len(shape) == 2 and shape[0] == shape[1]  # other matrices are more often sequences
    is_image = (is_square or is_image_shape(shape)) and min(shape[:2]) >= MIN_IMAGE_SIDE
    return "pixels" if is_image else "array"


def _choose_list_kind(column: ColumnProfile, lists: ListProfile, given: Selection, is_alone: bool) -> dict[str, Any]:
    is_open = not given.declares_array and given.unlabeled_task is None
    has_one_size = not lists.varies and not is_text(column.type.value_type)
    is_array = has_one_size and (column.holds == "array" or not is_open)
    if is_alone and (is_array or given.shape):
        return {"kind": "array", "shape": (lists.longest,)}
    length = min(lists.longest or 1, MAX_TABLE_LIST if is_open else SHORT_LIST)
    if length > LONG_ROW_RATIO * lists.usual:
        length = min(length, max(lists.usual, SHORT_LIST))
    are_measured = column.holds == "recording" or (column.holds == "array" and length > SHORT_LIST)
    if not lists.is_discrete or (is_open and are_measured):
        return {"kind": "sequence", "length": length}
    if is_open and is_alone and lists.padding is not None:
        return {"kind": "categories", "length": length, "padding": lists.padding}
    options = {"keeps_last": True} if holds_history(column.name, lists, bool(given.tagged)) else {}
    return {"kind": "categories", "length": length, **options}


def explain_unusable(column: ColumnProfile, kind: dict[str, Any] | None, task: Task | None) -> str | None:
    """Return why a column cannot be a feature, or None if it can.

    `task` is the unsupervised task that the user has requested, if any.
    """
    if kind is not None and task is not None and kind["kind"] not in (*task.feature_kinds, "other"):
        return f"the task {task.name} takes only the kinds {', '.join(task.feature_kinds)}"
    if kind is not None:
        return None
    if column.type == pa.null():
        return "all its values are missing"
    if column.shape:
        return "such an array must be the only feature"
    if pa.types.is_struct(column.type):
        return "its type is not supported, but its fields can be listed as features, as in column.field"
    if is_list(column.type) and pa.types.is_struct(column.type.value_type):
        return "its steps are structs. Convert each to a list of numbers"
    return "its type is not supported"
