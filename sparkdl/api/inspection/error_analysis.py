"""Error analysis for the model report: confusion matrix, confidence calibration and worst predictions."""

from __future__ import annotations

import base64
import math
import struct
import zlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.errors import DataError
from sparkdl.nn.losses.graph import has_choices
from sparkdl.nn.transforms.channel_order import takes_channels_first
from sparkdl.read.source.opening import open_source

# size of the sample, counting network inputs and outputs
MAX_ROWS = 20_000
MAX_BYTES = 128 << 20
# columns and characters per value in the worst predictions
MAX_COLUMNS = 30
MAX_TEXT = 60
THUMBNAIL_PIXELS = 128


def find_key_columns(scorer: Scorer, data: Any, key: str | Sequence[str] | None) -> tuple[str, ...]:
    """Return the columns of `data` that identify a row: `key`, or else the fit's key, or else those named like IDs."""
    spec = scorer.data.evaluation_spec
    names = open_source(scorer.bound_task.make_examples(data, spec)).list_available_columns(spec, scorer.data)
    if key is None:
        guessed = (name for name in names if IDENTIFIER_NAME.search(name) and name not in spec.required_columns)
        return tuple(name for name in scorer.data.spec.key if name in names) or tuple(guessed)
    keys = (key,) if isinstance(key, str) else tuple(key)
    if missing := [name for name in keys if name not in names]:
        raise DataError(f"key must name columns of the data; got {missing[0]!r}. Choose among {', '.join(names[:20])}.")
    return keys


def sample_rows(scorer: Scorer, data: Any, *, most: int = MAX_ROWS, keys: Sequence[str] = ()) -> pa.Table:
    """Collect a uniform random sample of labelled rows, bounded by `most` and MAX_BYTES."""
    spec = scorer.data.evaluation_spec
    data = scorer.bound_task.make_examples(data, spec)
    limit = max(1, min(most, MAX_BYTES // (8 * (math.prod(scorer.data.shape) + math.prod(scorer.model.out_shape)))))
    if (batch_rows := scorer.data.max_batch_rows) is not None:  # the shape does not show the size of texts and images
        limit = min(limit, 2 * batch_rows)
    unused = (name for name in keys if name not in spec.required_columns)
    spec = replace(spec, key=tuple(keys), text=(*spec.text, *unused))  # keeps the zeros of an ID such as 007
    batches = open_source(data).select(spec, scorer.data).sample_uniformly(spec.required_columns, limit)
    if not sum(batch.num_rows for batch in batches):
        raise DataError("The report requires at least one labelled row; the data has no rows.")
    return pa.Table.from_batches(batches)


def analyze_errors(scorer: Scorer, table: pa.Table, keys: Sequence[str] = ()) -> dict[str, Any]:
    """Score labelled rows and return the report's error analysis as a JSON-serializable dict."""
    batch = table.combine_chunks().to_batches()[0]
    rows = scorer.convert_labelled_batch_to_arrays(batch)
    if rows is None:
        raise DataError(
            "The report requires valid rows, but every row has an invalid feature, label or weight. Check that the "
            "columns have the same types and labels as in training."
        )
    x = rows.rows.x
    z = scorer.forward(x)
    predicted = z if has_choices(scorer.model.loss) else scorer.model.loss.to_predictions(z)
    if (analysis := scorer.bound_task.analyze_errors(predicted, rows.rows.y, scorer.data)) is None:
        return {"rows": len(x)}
    worst = analysis.worst
    positions = np.flatnonzero(rows.usable)[worst]
    x = _move_channels_last(scorer, x)
    shown = batch.take(pa.array(positions))
    others = shown.select([name for name in shown.schema.names if name not in keys])
    previews = _encode_thumbnails(x[worst]) if x.ndim == 4 else _format_row_previews(others)
    mistakes = [{**each, **row} for each, row in zip(analysis.mistakes, previews, strict=True)]
    for i, each in enumerate(mistakes):
        if keys:
            each["key"] = [(name, str(shown[name][i].as_py())) for name in keys]
        if "masks" in each:
            each["masks"] = list(map(_encode_data_url, _shrink(each["masks"])))
    return {"rows": len(x), **analysis.summary, "mistakes": mistakes}


def _move_channels_last(scorer: Scorer, x: Array) -> Array:
    is_first = scorer.data.spec.image == "none" and takes_channels_first(scorer.model.net, x.shape[1:])
    return np.moveaxis(x, 1, 3) if is_first else x


def _format_row_previews(rows: pa.RecordBatch) -> list[dict[str, Any]]:
    names = rows.schema.names[:MAX_COLUMNS]
    return [{"row": {name: _format_value(row[name]) for name in names}} for row in rows.to_pylist()]


def _format_value(value: Any) -> str:
    text = f"{value:.6g}" if isinstance(value, float) else str(value)
    return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}…"


def _encode_thumbnails(x: Array) -> list[dict[str, Any]]:
    """Rescale images (N, H, W, C) to 0..255 and encode them as PNG data URLs."""
    if not len(x):
        return []
    x = _shrink(x)[..., : 3 if x.shape[3] >= 3 else 1].astype(np.float64)
    low, high = (0.0, 255.0) if x.max() > 128 and x.min() >= 0 else (float(x.min()), float(x.max()))
    pixels = np.clip((x - low) / ((high - low) or 1.0) * 255, 0, 255).astype(np.uint8)
    return [{"image": _encode_data_url(image)} for image in pixels]


def _shrink(x: Array) -> Array:
    step = max(1, math.ceil(max(x.shape[1:3]) / THUMBNAIL_PIXELS))
    return x[:, ::step, ::step]


def _encode_data_url(image: Array) -> str:
    return f"data:image/png;base64,{base64.b64encode(_encode_png(image)).decode()}"


def _encode_png(image: Array) -> bytes:
    """Encode a uint8 image of shape (H, W, 1) or (H, W, 3) as PNG."""
    height, width, channels = image.shape
    lines = np.concatenate([np.zeros((height, 1), np.uint8), image.reshape(height, -1)], axis=1)  # filter 0: none
    head = struct.pack(">IIBBBBB", width, height, 8, 0 if channels == 1 else 2, 0, 0, 0)
    chunks = ((b"IHDR", head), (b"IDAT", zlib.compress(lines.tobytes(), 9)), (b"IEND", b""))
    bodies = ((data, kind + data) for kind, data in chunks)
    parts = (struct.pack(">I", len(data)) + body + struct.pack(">I", zlib.crc32(body)) for data, body in bodies)
    return b"\x89PNG\r\n\x1a\n" + b"".join(parts)
