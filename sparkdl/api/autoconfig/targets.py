"""Reading the label column ahead of a fit, to collect its tags and choose the loss."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pyarrow as pa

from sparkdl.api.autoconfig.arrays import expect_image_files
from sparkdl.api.autoconfig.labels import collect_distinct
from sparkdl.data.io.arrow import get_logical_type, is_list, is_text
from sparkdl.data.io.normalize import normalize_string
from sparkdl.data.io.options import TEXT_FORMATS
from sparkdl.data.source.base import Source
from sparkdl.data.source.opening import find_file_format, open_source
from sparkdl.data.spec import DataSpec
from sparkdl.data.text.detection import SAMPLE_ROWS
from sparkdl.data.text_labels import (
    choose_separator,
    collect_tags,
    measure_multi_hot,
    repeat_items,
    split_tags,
    weigh_spaces,
)
from sparkdl.errors import DataError
from sparkdl.nn import Loss
from sparkdl.tasks.registry import (
    applies_activation,
    check_loss_suits_labels,
    choose_loss,
    choose_task,
)

log = logging.getLogger(__name__)

MAX_TAGS = 2000  # that are collected automatically; each takes one byte per row in the shards
MAX_TAG_STRINGS = 1_000_000  # distinct lists written as strings, which the driver splits
FIRST_LISTS = 100  # of integers, which show whether they are tags or multi-hot vectors
BINARY_LABELS = {"0", "1", "0.0", "1.0", "true", "false"}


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


def _may_hold_tags(
    dtype: pa.DataType, spec: DataSpec, loss: Loss | None, read_first: Callable[[], list[list[Any]]]
) -> bool:
    """Return whether a label column must be scanned for tags. `read_first` returns the first label lists."""
    if is_text(dtype):
        return loss is not None  # otherwise strings are classes
    if spec.tags or not is_list(dtype):
        return False
    has_lists = spec.task_name is None and any(kind.list_length for kind in spec.columns.values())
    if has_lists and is_text(dtype.value_type) and repeat_items([items for items in read_first() if items]):
        log.warning(
            "column %r repeats tags within a row, but is read as a set of tags. For one tag per token or step, set the "
            'task "tagging"',
            spec.label,
        )
    is_expected = loss is not None and (applies_activation(loss) or spec.task_name is not None)
    if not (is_expected and pa.types.is_integer(dtype.value_type)):
        return is_text(dtype.value_type)
    lists = [items for items in read_first() if items]
    values = {value for items in lists for value in items} - {None}
    is_multi_hot = values <= {0, 1} and len(set(map(len, lists))) == 1
    return not (values and (is_multi_hot or repeat_items(lists) or min(values) < 0))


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

    if not _may_hold_tags(dtype, spec, loss, read_first):
        return spec
    is_written = is_text(dtype)
    most = MAX_TAG_STRINGS if is_written else MAX_TAGS
    values = collect_distinct(source.iterate_distinct(names, most + 1, flattens=not is_written), most + 1)
    return _add_tags(spec, values, is_written)


def _add_tags(spec: DataSpec, values: set[Any], is_written: bool) -> DataSpec:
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
    """Return the spec with `spaced_tags` set if the labels look like space-separated tags. Warn if that is unclear."""
    if spec.spaced_tags is not None or choose_separator(labels):
        return spec
    if weigh_spaces(labels):
        return replace(spec, spaced_tags=True)
    if phrases := [label for label in labels if len(split_tags(label, " ") or ()) > 1]:
        log.warning(
            "column %r: a label such as %r is read as one tag. If spaces separate tags, set data.spaced_tags = true",
            spec.label,
            min(phrases)[:80],
        )
    return spec
