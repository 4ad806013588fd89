"""Reading the label column ahead of a fit, to find tags or masks and choose the loss."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from sparkdl.api.autoconfig.arrays import expect_image_files
from sparkdl.api.sources import _open_source, is_spark_frame
from sparkdl.api.training.function_losses import convert_pixel_loss, is_foreign_loss
from sparkdl.api.training.recipes.selection import name_network
from sparkdl.data import DataSpec
from sparkdl.data.io.arrow import get_logical_type, is_binary_type, is_list, is_text
from sparkdl.data.io.files import find_format, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.io.normalize import decode_arrow_encodings, normalize_string
from sparkdl.data.io.options import TEXT_FORMATS
from sparkdl.data.spec import SEGMENTATION
from sparkdl.data.tabular.kinds.tensors import unnest
from sparkdl.data.text_labels import collect_tags
from sparkdl.data.vision.values import is_file_struct_type
from sparkdl.errors import ConfigError, DataError
from sparkdl.inputs import LABEL_PADDING
from sparkdl.nn import Layer, Loss, PerPixel, SoftmaxCrossEntropy
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.nn.zoo.families import PIXEL_NETWORKS
from sparkdl.tasks.registry import check_loss_suits_labels, choose_loss, choose_task, rules_out_classes, takes_classes

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


MAX_TAGS = 2000  # that are collected automatically; each takes one byte per row in the shards
MAX_TAG_STRINGS = 1_000_000  # distinct lists written as strings, which the driver splits
BINARY_LABELS = {"0", "1", "0.0", "1.0", "true", "false"}


def resolve_mask_target(data: Any, spec: DataSpec, loss: Any, net: Any) -> tuple[DataSpec, Any]:
    """Choose segmentation if the label column holds masks. Return the spec, and the loss of one pixel.

    Raises:
        ConfigError: If a PyTorch loss has no built-in equivalent, or the loss does not suit the masks.
    """
    if isinstance(loss, PerPixel):
        return resolve_mask_target(data, replace(spec, task=SEGMENTATION), loss.loss, net)
    is_foreign = is_foreign_loss(loss)
    if name_network(net) in PIXEL_NETWORKS and is_torch_module(loss):
        return resolve_mask_target(data, spec, convert_pixel_loss(loss), net)
    is_open = spec.task_name is None and not rules_out_classes(spec)
    if is_open and len(spec.features) == len(spec.label_columns) == 1:
        kind = _find_label_type(data, spec)
        has_files = is_binary_type(kind) or is_file_struct_type(kind)
        # A function receives nested lists as they are, and so does a module that computes its own loss.
        takes_lists = is_foreign or not takes_classes(loss) or (loss is None and _may_take_labels(net))
        if has_files or (not takes_lists and (unnest(kind)[0] > 1 or name_network(net) in PIXEL_NETWORKS)):
            spec = replace(spec, task=SEGMENTATION)
    if not spec.has_masks:
        return spec, loss
    if is_foreign:
        loss = convert_pixel_loss(loss)
    loss = loss or SoftmaxCrossEntropy()
    if loss.target != "classes":
        raise ConfigError(
            f"Masks hold classes, which {type(loss).__name__} does not take. Use cross-entropy with one output per "
            "class, also for two classes. Or pass the masks as nested lists, without data.task."
        )
    if spec.unlabelled is not None and (ignored := getattr(loss, "ignore_index", spec.unlabelled)) != spec.unlabelled:
        if ignored not in (None, LABEL_PADDING):
            raise ConfigError(
                f"Masks have one ignored value; got ignore_index={ignored} and data.unlabelled = {spec.unlabelled}. "
                "Remove one of them."
            )
        loss = replace(loss, ignore_index=spec.unlabelled)
    return spec, loss


def _may_take_labels(net: Any) -> bool:
    """Return whether the network is or may build a PyTorch module whose `forward` has several arguments."""
    if is_torch_module(net):
        return len(inspect.signature(net.forward).parameters) > 1
    return not isinstance(net, Layer) and name_network(net) is None


def _find_label_type(data: Any, spec: DataSpec) -> pa.DataType:
    """Return the type of the label column, or the null type if it is missing or text files would have to be parsed."""
    with suppress(DataError):  # reported when the rows are read
        if data is not None and not (isinstance(data, str | os.PathLike) and find_format(data) in TEXT_FORMATS):
            source = _open_source(data, None, DataSpec(spec.label_columns), info=None, labels=None, preprocess=None)
            for field in source.get_fields(spec.label_columns):
                return get_logical_type(field.type)
    return pa.null()


def resolve_multilabel_target(data: Any, spec: DataSpec, loss: Loss | None) -> tuple[DataSpec, Loss | None]:
    """Detect a multi-label target, collect its class names ("tags"), and choose the task's default loss.

    Raises:
        ConfigError: If the loss does not support several labels per row.
        DataError: If a tag column has no tags or too many.
    """
    loss = choose_loss(spec, loss)
    if choose_task(spec, loss).collects_tags(loss) and isinstance(spec.label, str) and not spec.tags:
        expects_tags = loss is not None  # otherwise strings are classes
        if is_spark_frame(data):
            values = _collect_tags_on_spark(data, spec, expects_tags)
        else:
            values = _collect_tags_locally(_read_label_column(data, spec, parse_text=expects_tags), spec, expects_tags)
        if values is not None:
            spec = replace(spec, tags=_build_multilabel_vocabulary(spec.label, values))
    loss = choose_loss(spec, loss)
    check_loss_suits_labels(spec, loss)
    return spec, loss


def _build_multilabel_vocabulary(name: str, values: set[str]) -> tuple[str, ...]:
    if len(values) > MAX_TAGS:
        raise DataError(
            f"column {name!r} has more than {MAX_TAGS:,} distinct tags. List those to predict in data.tags."
        )
    if not (tags := set(map(normalize_string, values)) - {""}):
        raise DataError(f"column {name!r} must contain at least one tag, but all its lists are empty.")
    return tuple(sorted(tags))


def _collect_tags_on_spark(df: DataFrame, spec: DataSpec, splits_text: bool) -> set[str] | None:
    """Collect the tags of a Spark DataFrame, up to more than MAX_TAGS. Return None if its label holds no tags."""
    from pyspark.sql import functions as F

    from sparkdl.data.spark.columns import quote_column
    from sparkdl.spark.waits import watch_jobs

    types = [dtype for column, dtype in df.dtypes if column == spec.label]
    is_written = splits_text and types == ["string"]
    if not is_written and types != ["array<string>"]:
        return None
    label = quote_column(spec.label_name)
    distinct = df.select(label if is_written else F.explode(label)).dropna().distinct()
    with watch_jobs(df.sparkSession, "list the labels"):
        values = {row[0] for row in distinct.limit((MAX_TAG_STRINGS if is_written else MAX_TAGS) + 1).collect()}
    return _split_tag_strings(values, spec) if is_written else values


def _collect_tags_locally(batches: Iterable[pa.RecordBatch], spec: DataSpec, splits_text: bool) -> set[str] | None:
    """Collect the tags of Arrow batches, up to more than MAX_TAGS. Return None if their label holds no tags."""
    name = spec.label_name
    values: set[str] | None = None
    is_written = False
    for batch in batches:
        dtype = get_logical_type(batch[name].type) if batch.schema.names.count(name) == 1 else pa.null()
        is_written = splits_text and is_text(dtype)
        if not (is_written or (is_list(dtype) and is_text(dtype.value_type))):
            break
        column = decode_arrow_encodings(batch[name])
        values = values or set()
        values.update((column if is_written else column.flatten()).unique().drop_null().to_pylist())
        if len(values) > (MAX_TAG_STRINGS if is_written else MAX_TAGS):
            break
    return _split_tag_strings(values or set(), spec) if is_written else values


def _split_tag_strings(labels: set[str], spec: DataSpec) -> set[str] | None:
    """Return the tags in distinct strings, or None if the strings are the 0 and 1 of a single output."""
    if BINARY_LABELS.issuperset(label.strip().lower() for label in labels.difference(spec.missing)):
        return None
    if len(labels) > MAX_TAG_STRINGS:
        raise DataError(
            f"column {spec.label!r} has more than {MAX_TAG_STRINGS:,} distinct lists of tags. List the tags to predict "
            "in data.tags, or convert the strings to lists."
        )
    return collect_tags(labels, spec.missing)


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
