"""How a model does on a sample of labelled rows: what it confuses, how sure it is, and where it is most wrong."""

from __future__ import annotations

import base64
import math
import struct
import zlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl._typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.sources import arrow_rows
from sparkdl.data import read_path, resolve
from sparkdl.data.shards.pack import labelled_rows
from sparkdl.data.spark.columns import bundled, restored
from sparkdl.errors import DataError

__all__ = ["judged", "sampled"]

MOST_ROWS, MOST_BYTES = 20_000, 128 << 20  # of a sample, as a network takes it
MOST_CLASSES = 40  # of a matrix that can be read
LEVELS = 10  # of confidence
MISTAKES, MOST_COLUMNS, MOST_TEXT = 24, 30, 60  # rows that are shown, their columns, characters of a value
POINTS = 400  # of predictions against values
SIDE = 96  # pixels of an image that is shown


def sampled(scorer: Scorer, data: Any) -> pa.Table:
    """A random sample of labelled rows, small enough for this process; all of them where they are few.

    data: a DataFrame, a pyarrow Table, a pandas DataFrame or a path. Errors: DataError.
    """
    spec = scorer.data.evaluation_spec
    most = max(1, min(MOST_ROWS, MOST_BYTES // (8 * math.prod(scorer.data.shape))))
    if isinstance(data, DataFrame):
        columns, groups = bundled(data, spec.read_columns)
        count = columns.count()
        found = columns.sample(fraction=most / count, seed=0) if count > most else columns
        table = found.toArrow()
        batches = [restored(batch, spec.read_columns, groups) for batch in table.combine_chunks().to_batches()]
    elif isinstance(data, str):
        batches = list(_drawn(read_path(data, spec.read_columns, spec.text), most))
    else:
        batches = list(_drawn(iter(arrow_rows(data).to_batches()), most))
    if not sum(batch.num_rows for batch in batches):
        raise DataError("there are no rows to judge the model by.")
    return pa.Table.from_batches(batches)


def _drawn(batches: Iterator[pa.RecordBatch], most: int) -> Iterator[pa.RecordBatch]:
    """At most so many of the rows, each as likely as any other, in memory for twice as many."""
    rng, kept, keys = np.random.default_rng(0), list[pa.RecordBatch](), np.empty(0)
    for batch in batches:
        kept, keys = [*kept, batch], np.append(keys, rng.random(batch.num_rows))
        if len(keys) > 2 * most:
            kept, keys = _smallest(kept, keys, most)
    yield from _smallest(kept, keys, most)[0] if len(keys) > most else kept


def _smallest(batches: list[pa.RecordBatch], keys: Array, most: int) -> tuple[list[pa.RecordBatch], Array]:
    """The rows with the smallest keys, in their order."""
    places = np.sort(np.argpartition(keys, most)[:most])
    return pa.Table.from_batches(batches).take(pa.array(places)).combine_chunks().to_batches(), keys[places]


def judged(scorer: Scorer, table: pa.Table) -> dict[str, Any]:
    """Plain values about the predictions for a table of labelled rows. Errors: DataError."""
    batch = table.combine_chunks().to_batches()[0]
    info = scorer.data
    rows = labelled_rows(batch, info.checked(resolve(info.evaluation_spec, batch.schema)))
    if rows is None:
        raise DataError("none of the rows can be used.")
    x, y = rows.rows.x, rows.rows.y
    step = max(1, scorer.model.rows_at_once(scorer.params.dtype))
    parts = (info.preprocess(x[at : at + step]) for at in range(0, len(x), step))
    outputs = np.concatenate([scorer.model.outputs(scorer.params, part) for part in parts])
    predicted = scorer.model.loss.link(outputs)
    found: dict[str, Any] = {"rows": len(x)}
    if info.labels is None:
        values = y.astype(np.float64).reshape(len(y), -1)
        if values.shape[1] != 1 or math.prod(predicted.shape[1:]) != 1:
            return found
        guess, actual = predicted.reshape(-1).astype(np.float64), values[:, 0]
        found |= _values(guess, actual)
        wrong = np.argsort(-np.abs(guess - actual))[:MISTAKES]
        told: list[dict[str, Any]] = [{"actual": float(actual[i]), "predicted": float(guess[i])} for i in wrong]
    else:
        classes, index = info.labels.classes, info.labels.encode(y, unknown=-1)
        p = predicted if predicted.shape[1] > 1 else np.concatenate([1 - predicted, predicted], axis=1)
        there = index >= 0
        found |= _classes(p[there], index[there], [str(name)[:MOST_TEXT] for name in classes])
        sure = np.where(there & (p.argmax(axis=1) != index), p.max(axis=1), -1.0)
        wrong = np.argsort(-sure, kind="stable")[: min(MISTAKES, int((sure >= 0).sum()))]
        told = [
            {"actual": str(classes[index[i]]), "predicted": str(classes[p[i].argmax()]), "sure": float(sure[i])}
            for i in wrong
        ]
    places = np.flatnonzero(rows.usable)[wrong]
    shown = _pictures(x[wrong]) if x.ndim == 4 else _texts(batch.take(pa.array(places)))
    return found | {"mistakes": [{**each, **row} for each, row in zip(told, shown, strict=True)]}


def _classes(p: Array, index: Array, names: list[str]) -> dict[str, Any]:
    """The confusion matrix (rows: actual), and for levels of confidence how often it is justified."""
    guess, sure = p.argmax(axis=1), p.max(axis=1)
    found: dict[str, Any] = {"accuracy": float((guess == index).mean()) if len(p) else 0.0}
    if len(names) <= MOST_CLASSES:
        counts = np.bincount(index * len(names) + guess, minlength=len(names) ** 2)
        found |= {"classes": names, "confusion": counts.reshape(len(names), -1).tolist()}
    level = np.clip((sure * LEVELS).astype(np.int64), 0, LEVELS - 1)
    rows, right, total = (np.bincount(level, w, LEVELS) for w in (None, guess == index, sure))
    levels = [(total[i] / rows[i], right[i] / rows[i], int(rows[i])) for i in np.flatnonzero(rows)]
    return found | {"calibration": [(round(float(a), 4), round(float(b), 4), n) for a, b, n in levels]}


def _values(predicted: Array, actual: Array) -> dict[str, Any]:
    """Some predictions with their values, and how far all are off."""
    off = np.abs(predicted - actual)
    step = max(1, len(actual) // POINTS)
    points = np.stack([actual[::step], predicted[::step]], axis=1)[:POINTS]
    quantiles = np.quantile(off, (0.5, 0.9, 0.99))
    return {"points": np.round(points, 5).tolist(), "off": [float(f"{value:.4g}") for value in quantiles]}


def _texts(rows: pa.RecordBatch) -> list[dict[str, Any]]:
    names = rows.schema.names[:MOST_COLUMNS]
    return [{"row": {name: _short(row[name]) for name in names}} for row in rows.to_pylist()]


def _short(value: Any) -> str:
    text = f"{value:.6g}" if isinstance(value, float) else str(value)
    return text if len(text) <= MOST_TEXT else f"{text[:MOST_TEXT]}…"


def _pictures(x: Array) -> list[dict[str, Any]]:
    """Images (N, H, W, C) of any range of values as PNG files in text."""
    if not len(x):
        return []
    step = max(1, math.ceil(max(x.shape[1:3]) / SIDE))
    x = x[:, ::step, ::step, : 3 if x.shape[3] >= 3 else 1].astype(np.float64)
    low, high = (0.0, 255.0) if x.max() > 128 and x.min() >= 0 else (float(x.min()), float(x.max()))
    pixels = np.clip((x - low) / ((high - low) or 1.0) * 255, 0, 255).astype(np.uint8)
    return [{"image": f"data:image/png;base64,{base64.b64encode(_png(image)).decode()}"} for image in pixels]


def _png(image: Array) -> bytes:
    """An image (H, W, 1 or 3) of bytes as a PNG file (W3C Portable Network Graphics, third edition)."""
    height, width, channels = image.shape
    lines = np.concatenate([np.zeros((height, 1), np.uint8), image.reshape(height, -1)], axis=1)  # filter 0: none
    head = struct.pack(">IIBBBBB", width, height, 8, 0 if channels == 1 else 2, 0, 0, 0)
    chunks = ((b"IHDR", head), (b"IDAT", zlib.compress(lines.tobytes(), 9)), (b"IEND", b""))
    sealed = ((data, kind + data) for kind, data in chunks)
    parts = (struct.pack(">I", len(data)) + body + struct.pack(">I", zlib.crc32(body)) for data, body in sealed)
    return b"\x89PNG\r\n\x1a\n" + b"".join(parts)
