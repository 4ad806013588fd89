"""Reading the label column ahead of a fit, to collect its tags and choose the loss."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa

from sparkdl.api.autoconfig.arrays import expect_image_files
from sparkdl.api.sources import is_spark_frame
from sparkdl.data import DataSpec
from sparkdl.data.io.arrow import is_list, is_text
from sparkdl.data.io.files import find_format, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.io.normalize import decode_arrow_encodings, normalize_string
from sparkdl.data.io.options import TEXT_FORMATS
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

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

log = logging.getLogger(__name__)

MAX_TAGS = 2000  # that are collected automatically; each takes one byte per row in the shards
MAX_TAG_STRINGS = 1_000_000  # distinct lists written as strings, which the driver splits
FIRST_LISTS = 100  # of integers, which show whether they are tags or multi-hot vectors
SPARK_TAG_TYPES = {"string": pa.string(), "array<string>": pa.list_(pa.string())} | {
    f"array<{size}int>": pa.list_(pa.int64()) for size in ("tiny", "small", "", "big")
}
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
        if is_spark_frame(data):
            found = _collect_labels_on_spark(data, spec, loss)
        else:
            found = _collect_labels_locally(_read_label_column(data, spec, parse_text=loss is not None), spec, loss)
        if found is not None:
            spec = _add_tags(spec, found)
    loss = choose_loss(spec, loss)
    check_loss_suits_labels(spec, loss)
    return spec, loss


class _Labels(NamedTuple):
    """The distinct strings of a label column if `is_written` is true, or else the distinct items of its lists."""

    values: set[Any]
    is_written: bool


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


def _collect_labels_on_spark(df: DataFrame, spec: DataSpec, loss: Loss | None) -> _Labels | None:
    """Collect a Spark DataFrame's distinct labels, stopping beyond the limit. Return None if they cannot be tags."""
    from pyspark.sql import functions as F

    from sparkdl.data.spark.columns import quote_column
    from sparkdl.spark.waits import watch_jobs

    types = [SPARK_TAG_TYPES.get(dtype, pa.null()) for column, dtype in df.dtypes if column == spec.label]
    if len(types) != 1:
        return None
    label = quote_column(spec.label_name)
    is_written = is_text(types[0])

    def collect(column: Any, most: int, is_distinct: bool = False) -> list[Any]:
        rows = df.select(column).dropna()
        with watch_jobs(df.sparkSession, "list the labels"):
            return [row[0] for row in (rows.distinct() if is_distinct else rows).limit(most).collect()]

    if not _may_hold_tags(types[0], spec, loss, partial(collect, label, FIRST_LISTS)):
        return None
    column, most = (label, MAX_TAG_STRINGS) if is_written else (F.explode(label), MAX_TAGS)
    return _Labels(set(collect(column, most + 1, is_distinct=True)), is_written)


def _collect_labels_locally(batches: Iterable[pa.RecordBatch], spec: DataSpec, loss: Loss | None) -> _Labels | None:
    """Collect the distinct labels of Arrow batches, stopping beyond the limit. Return None if they cannot be tags."""
    name = spec.label_name
    found = None
    for batch in batches:
        if batch.schema.names.count(name) != 1:
            break
        column = decode_arrow_encodings(batch[name]).drop_null()
        if not len(column):
            continue
        if found is None and not _may_hold_tags(column.type, spec, loss, column[:FIRST_LISTS].to_pylist):
            break
        found = found or _Labels(set(), is_text(column.type))
        found.values.update((column if found.is_written else column.flatten()).unique().drop_null().to_pylist())
        if len(found.values) > (MAX_TAG_STRINGS if found.is_written else MAX_TAGS):
            break
    return found


def _add_tags(spec: DataSpec, labels: _Labels) -> DataSpec:
    """Return the spec with the tags that occur in `labels`. Binary labels such as "0" and "1" leave it unchanged."""
    values = labels.values
    if labels.is_written:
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


def _read_label_column(data: Any, spec: DataSpec, *, parse_text: bool) -> Iterable[pa.RecordBatch]:
    """Read the label column of local data as Arrow batches, to find the classes of a multi-label target.

    Text files are slow to parse, so they are read only if `parse_text` is set.
    """
    if not isinstance(data, str | os.PathLike):
        batches: list[pa.RecordBatch] = to_arrow_table(data, spec.label_columns).to_batches()
        return batches
    try:
        file_format = find_format(data)
    except DataError:  # a missing path is reported when the rows are read, after the other arguments are validated
        return ()
    if file_format in TEXT_FORMATS and not parse_text:
        return ()
    # The labels of a folder of images can be read before the encoding of its images is known.
    files = open_file_dataset(data, spec=expect_image_files(spec), columns=spec.label_columns)
    return files.batches() if spec.label in files.schema.names else ()
