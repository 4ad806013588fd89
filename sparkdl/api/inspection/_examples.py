"""A few decoded inputs with their labels, for the report."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.error_analysis import (
    _encode_data_url,
    _encode_thumbnails,
    _format_value,
    _move_channels_last,
    _shrink,
)
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.values import load_image_value
from sparkdl.data import DataInfo, Image
from sparkdl.read.io.arrow import is_list, is_text
from sparkdl.tasks.lifecycle import Network
from sparkdl.tasks.registry import get_task

if TYPE_CHECKING:
    from sparkdl.pretrained.images import ImageProcessor

MAX_EXAMPLES = 8
CANDIDATES = 64  # rows among which different labels are chosen
MAX_TEXT_CHARS = 240
MAX_POINTS = 200
MAX_CHANNELS = 3


def find_shown_column(info: DataInfo) -> str | None:
    """Return the feature that a report shows examples of: the only feature, or else the first image column."""
    if len(info.spec.features) == 1:
        return info.spec.features[0]
    return next((name for name, kind in info.scoring_spec.columns.items() if isinstance(kind, Image)), None)


def describe_examples(scorer: Scorer, table: pa.Table, name: str) -> list[dict[str, Any]]:
    """Return report entries for a few valid rows with different labels, showing the feature `name` before scaling."""
    info = scorer.data
    batch = table[:: math.ceil(len(table) / CANDIDATES)].combine_chunks().to_batches()[0]
    if (rows := scorer.convert_labelled_batch_to_arrays(batch)) is None:
        return []
    batch = batch.filter(pa.array(rows.usable))
    labels = [_describe_label(info, batch.slice(i, 1), y) for i, y in enumerate(rows.rows.y)]
    # The first row of each label comes first, then the second of each.
    shown = sorted(range(len(labels)), key=lambda i: labels[:i].count(labels[i]))[:MAX_EXAMPLES]
    inputs = _describe_inputs(scorer, name, rows.rows.x[shown], get_decoded_column(batch, name).take(shown))
    examples = [{**each, "label": labels[i]} for each, i in zip(inputs, shown, strict=False)]
    pictures = get_task(info).draw_labels(rows.rows.y[shown], info)
    for example, picture in zip(examples, pictures, strict=False):
        example["mask"] = _encode_data_url(_shrink(picture[None])[0])
    return examples


def describe_answers(scorer: Scorer, table: pa.Table) -> list[dict[str, str]]:
    """Return report entries with a language model's answers to a few valid rows."""
    batch = table.combine_chunks().to_batches()[0]
    if (rows := scorer.convert_labelled_batch_to_arrays(batch)) is None:
        return []
    x = scorer.data.preprocess(rows.rows.x)
    net = Network(scorer.model, scorer.params)
    return get_task(scorer.data).compare_answers(net, scorer.data, batch.filter(pa.array(rows.usable)), x)


def _describe_label(info: DataInfo, row: pa.RecordBatch, y: Array) -> str:
    columns = {name: get_decoded_column(row, name)[0].as_py() for name in info.spec.label_columns}
    values = get_label_kind(info.spec).format_label(info.spec, columns, y)
    return ", ".join(map(_format_value, values))[:MAX_TEXT_CHARS]


def _describe_inputs(scorer: Scorer, name: str, x: Array, values: pa.Array) -> list[dict[str, Any]]:
    """Return a thumbnail, text or line plot of each row's feature for a report, or [] for scalars and vectors."""
    info = scorer.data
    if isinstance(info.scoring_spec.columns.get(name), Image):  # x may hold only embeddings
        sources = map(load_image_value, values.to_pylist())
        images = [spark_image_to_array(each) if isinstance(each, dict) else each for each in sources]
        return _encode_thumbnails(cast("ImageProcessor", info.encoders[name].processor)(images))
    if x.ndim == 4:
        return _encode_thumbnails(_move_channels_last(scorer, x))
    if is_text(values.type):
        return [{"text": (text or "")[:MAX_TEXT_CHARS]} for text in values.to_pylist()]
    if not is_list(values.type):
        return []
    lists = values.to_pylist() if isinstance(info.preprocess, TableEncoder) else x.tolist()
    return [_describe_list(items or []) for items in lists]


def _describe_list(items: list[Any]) -> dict[str, Any]:
    """Show a list as text if it holds words or integers, and as line plots of its first channels if it is numeric."""
    tokens = [str(item) for item in items[:MAX_TEXT_CHARS] if isinstance(item, int | str)]
    example: dict[str, Any] = {"text": " ".join(tokens)[:MAX_TEXT_CHARS]}
    with suppress(TypeError, ValueError):  # words, or no steps
        steps = np.array(items, np.float32).reshape(len(items), -1)
        lines = np.nan_to_num(steps[:: math.ceil(len(steps) / MAX_POINTS), :MAX_CHANNELS].T)
        example["lines"] = [[float(f"{value:.4g}") for value in line] for line in lines]
    return example
