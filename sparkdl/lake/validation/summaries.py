"""Summary statistics of each image, list, history or text, which data checks and monitoring treat as columns."""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.images import open_reduced_image
from sparkdl._base.typing import Array
from sparkdl.columns.column_types import kind_from_json
from sparkdl.columns.events.kept import select_events
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.values import IMAGE_SIGNATURE, load_image_value
from sparkdl.read.io.arrow import is_list, is_number, is_text
from sparkdl.read.io.normalize import measure_lists

# The content of an events column is the arguments of its kind.
Content = Literal["image", "list", "strings", "text"] | Mapping[str, Any]

STATISTICS: Mapping[str, tuple[str, ...]] = {
    "image": ("brightness", "contrast", "height", "width"),
    "list": ("length", "mean", "spread"),
    "strings": ("length", "element"),
    "text": ("length",),
}
SIDE = 32  # pixels that suffice to measure an image


def name_summaries(contents: Mapping[str, Content]) -> dict[str, str]:
    """Map the name of each summary, such as "photo (brightness)", to its column."""
    return {f"{name} ({each})": name for name, content in contents.items() for each in _list_statistics(content)}


def name_categorical_summaries(contents: Mapping[str, Content]) -> list[str]:
    """List the summaries that are categories. All others are numbers."""
    return [f"{name} ({each})" for name, content in contents.items() for each in _list_categories(content)]


def _list_statistics(content: Content) -> tuple[str, ...]:
    if isinstance(content, str):
        return STATISTICS[content]
    numbers = (f"latest {key}" for key in content["numbers"])
    return "length", "age of the latest", *numbers, *_list_categories(content)


def _list_categories(content: Content) -> list[str]:
    if isinstance(content, str):
        return ["element"] if content == "strings" else []
    return [f"latest {key}" for key in content["categories"]]


def summarize_column(name: str, content: Content, values: pa.Array) -> dict[str, pa.Array]:
    """Compute a column's summaries, by name. They are NaN for missing and unreadable values.

    The values of an events column are structs of the column and its time column, if it has one.
    """
    if not isinstance(content, str):
        kind = kind_from_json({**content, "kind": "events", "length": 1, "matches": ()})
        columns = _measure_events(kind, name, pa.RecordBatch.from_struct_array(values))
        return dict(zip(name_summaries({name: content}), columns, strict=True))
    if content == "strings":
        samples = [_sample_element(value) for value in values.to_pylist()]
        lengths = pa.array([length for length, _ in samples], pa.float64())
        elements = pa.array([element for _, element in samples], pa.string())
        return dict(zip(name_summaries({name: content}), (lengths, elements), strict=True))
    if content == "text":
        numbers = pc.utf8_length(values.cast(pa.string())).to_numpy(zero_copy_only=False)[:, None]
    elif content == "image":
        numbers = np.array([_measure_image(value.as_py()) for value in values]).reshape(len(values), -1)
    elif is_text(values.type):  # a request log holds JSON
        numbers = np.array([_measure_json(text) for text in values.to_pylist()]).reshape(len(values), -1)
    else:
        numbers = _measure_lists(values)
    columns = [pa.array(column, pa.float64()) for column in numbers.astype(np.float64).T]
    return dict(zip(name_summaries({name: content}), columns, strict=True))


def _measure_events(kind: Any, name: str, rows: pa.RecordBatch) -> list[pa.Array]:
    """Return each history's length, and the age and the fields of its latest event, in which a change shows first."""
    lists = rows.column(name)
    if is_text(lists.type):  # a request log holds JSON
        try:
            lists = pa.array([json.loads(text or "null") for text in lists.to_pylist()])
        except ValueError, TypeError, OverflowError, RecursionError:
            if len(rows) > 1:  # requests may give a field in different types
                halves = (
                    _measure_events(kind, name, half) for half in (rows[: len(rows) // 2], rows[len(rows) // 2 :])
                )
                return list(map(pa.concat_arrays, zip(*halves, strict=True)))
            lists = pa.nulls(1)
    fields, row, ages = select_events(kind, name, rows.set_column(0, name, lists))
    absent = pa.nulls(len(row))
    numbers = [kind.get_field(key).read_numbers(fields.get(key, absent)) for key in kind.numbers]
    latest = [pa.array(x, pa.float64()) for x in (ages, *numbers)]
    latest += [fields.get(key, absent).cast(pa.string()) for key in kind.categories]
    positions = pc.index_in(np.arange(len(rows)), pa.array(row))
    lengths = measure_lists(lists) if is_list(lists.type) else np.zeros(len(rows))
    return [pa.array(lengths, pa.float64()), *(column.take(positions) for column in latest)]


def _sample_element(value: Any) -> tuple[float, str | None]:
    """Return the length of a list or JSON array, and one pseudo-random element. Several would not be independent."""
    with suppress(TypeError, ValueError, RecursionError):
        items = json.loads(value) if isinstance(value, str) else value
        texts = [str(item) for item in items if item is not None]
        return len(items), texts[zlib.crc32("".join(texts).encode()) % len(texts)] if texts else None
    return math.nan, None


def _measure_image(value: Any) -> tuple[float, ...]:
    """Return the mean and the standard deviation of the 8-bit color values, and the size."""
    with suppress(TypeError, ValueError, KeyError):
        content = load_image_value(value)
        if isinstance(content, Mapping):
            pixels = spark_image_to_array(content)
            size: tuple[float, ...] = pixels.shape[:2]
        elif IMAGE_SIGNATURE.match(content):
            image, size = open_reduced_image(
                bytes(content), 3, lambda size: min(SIDE / min(size), 1), ignores_metadata=False
            )
            pixels = np.asarray(image)
        else:  # raw pixels
            pixels = np.frombuffer(content, np.uint8)
            size = math.nan, math.nan
        return pixels.mean(), pixels.std(), *size
    return (math.nan,) * len(STATISTICS["image"])


def _measure_json(text: str | None) -> Array:
    with suppress(TypeError, ValueError, OverflowError, RecursionError):
        return np.asarray(_measure_lists(pa.array([json.loads(text or "")]))[0])
    return np.full(len(STATISTICS["list"]), np.nan)


def _measure_lists(lists: pa.Array) -> Array:
    """Return (N, 3): each list's length, and the mean and the standard deviation of its finite numbers at any depth."""
    count = len(lists)
    results = np.full((count, len(STATISTICS["list"])), np.nan)
    if not is_list(lists.type):
        return results
    results[:, 0] = pc.list_value_length(lists).to_numpy(zero_copy_only=False)
    owners = np.arange(count)
    while is_list(lists.type):
        owners = np.repeat(owners, pc.list_value_length(lists).fill_null(0).to_numpy())
        lists = lists.flatten()
    if not is_number(lists.type):
        return results
    x = lists.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    owners = owners[np.isfinite(x)]
    x = x[np.isfinite(x)]
    with np.errstate(all="ignore"):
        sizes = np.bincount(owners, minlength=count)
        results[:, 1] = np.bincount(owners, x, count) / sizes
        results[:, 2] = np.sqrt(np.bincount(owners, np.square(x - results[owners, 1]), count) / sizes)
    return results
