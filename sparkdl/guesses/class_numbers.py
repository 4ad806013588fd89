"""Deciding whether a label with many integer values holds class indices or regression targets."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import filterfalse
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.data.stats.label_checks import MAX_IRREGULAR_CLASSES, are_class_numbers
from sparkdl.errors import DataError
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.read.io.arrow import is_number

CLASS_WORDS = re.compile(r"\b(class(es)?|category|intent|topic|species|breed|genre|id|idx|code)$")
LABEL_WORDS = re.compile(r"\b(labels?|targets?|y)\b")
AMOUNT_WORDS = re.compile(
    r"\b(n|num|number of|per|total|"
    r"(age|amount|angle|count|day|like|month|point|price|rating|ring|score|vote|week|year)s?)\b"
)
MAX_OWN_DISTANCE = 0.75  # between rows of one class, relative to that between any rows
MAX_VALUES = 1024  # of an array feature that are compared, and buckets of hashed words
MIN_TREND = 0.9  # a feature that only splits the classes into two halves has the correlation 0.87
MIN_REPEATS = 3  # rows per label, below which the means of a feature are too noisy to show a trend
MIN_RANK_CORRELATION = 0.5
MIN_STANDARD_ERRORS = 4


def holds_classes(
    name: str, sample: pa.Table, columns: Sequence[ColumnProfile], modality: str, read_labels: Callable[[], set[Any]]
) -> bool:
    """Return whether the integers in the column `name` are classes, judging by its name, its values and the features.

    Raises:
        DataError: If texts or images are labeled with consecutive integers, and the column's name suggests neither
            classes nor regression targets.
    """
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|[\W_]+", " ", name).lower().strip()
    if AMOUNT_WORDS.search(words):
        return False
    has_content = any(
        each.kind == "text" or each.holds in ("images", "image paths", "image ids", "tokens") or len(each.shape) == 3
        for each in columns
    )
    has_numbers = any(each.kind == "number" and not each.counts_rows for each in columns)
    reads_content = bool(modality) or (has_content and not has_numbers)
    is_named = CLASS_WORDS.search(words) is not None
    rows = sample.filter(sample[name].is_valid())
    _, y, counts = np.unique(rows[name].to_pylist(), return_inverse=True, return_counts=True)
    numbers = _read_numbers(rows, columns) if len(counts) > MAX_IRREGULAR_CLASSES else []
    is_unordered = not reads_content and _lack_order(numbers, y, counts)
    if not (reads_content or is_named or is_unordered):
        return False
    if len(counts) > MAX_IRREGULAR_CLASSES and not IDENTIFIER_NAME.search(name):
        texts = [_count_words(rows[each.name].to_pylist()) for each in columns if each.kind == "text"]
        if any(_has_trend(x, y, counts) for x in (*numbers, *texts)):
            return False
        if len(y) < MIN_REPEATS * len(counts) and any(_correlates_by_rank(x, y) for x in numbers):
            is_named = False  # such as counts of "species"
    labels = read_labels()
    if any(label % 1 for label in labels) or not (is_named or are_class_numbers(labels)):
        return False
    if is_named or is_unordered or LABEL_WORDS.search(words):
        return True
    raise DataError(
        f"column {name!r} may number classes or hold amounts, so it needs a task; got none for its {len(labels):,} "
        'integers. Set task="classification" or task="regression".'
    )


def _read_numbers(rows: pa.Table, columns: Sequence[ColumnProfile]) -> list[Array]:
    """Return the values (N, width) of each numeric feature other than identifiers."""
    names = [each.name for each in columns if is_number(unnest(each.type)[1]) and not each.counts_rows]
    parts = []
    for each in filterfalse(IDENTIFIER_NAME.search, names):
        with suppress(ValueError):  # the lists differ in length
            parts.append(np.array(rows[each].to_pylist(), float).reshape(len(rows), -1)[:, :MAX_VALUES])
    return [np.nan_to_num(x, posinf=0, neginf=0) for x in parts]


def _count_words(texts: Sequence[str | None]) -> Array:
    buckets = ([zlib.crc32(word.encode()) % MAX_VALUES for word in str(text).lower().split()] for text in texts)
    return np.array([np.bincount(each, minlength=MAX_VALUES) for each in buckets])


def _average_by_label(x: Array, y: Array, counts: Array) -> Array:
    sums = np.zeros((len(counts), x.shape[1]))
    np.add.at(sums, y, x)
    return np.asarray(sums / counts[:, None])


def _has_trend(x: Array, y: Array, counts: Array) -> bool:
    """Return whether the mean of a column of `x` rises or falls steadily from label to label."""
    means = _average_by_label(x - x[0], y, counts)  # a constant becomes exactly 0
    ranks = np.linspace(-1, 1, len(counts))
    return bool((abs(ranks @ means) / len(counts) > MIN_TREND * ranks.std() * means.std(axis=0)).any())


def _correlates_by_rank(x: Array, y: Array) -> bool:
    """Return whether a column of `x` clearly rises or falls with the labels `y`, in Spearman's sense."""
    least = max(MIN_RANK_CORRELATION, MIN_STANDARD_ERRORS / len(y) ** 0.5)
    ranks = (np.searchsorted(np.sort(each), each) for each in x.T)
    return any(each.any() and abs(np.corrcoef(each, y)[0, 1]) > least for each in ranks)


def _lack_order(numbers: Sequence[Array], y: Array, counts: Array) -> bool:
    """Return whether rows with the same label have similar numbers, while rows with successive labels do not."""
    if not numbers or len(y) < 4 * len(counts):
        return False
    x = np.hstack(numbers)
    x = (x - x.mean(axis=0)) / np.where(x.std(axis=0) > 0, x.std(axis=0), 1)
    means = _average_by_label(x, y, counts)
    own = ((x - means[y]) ** 2).sum() / (len(y) - len(counts))
    total = (x**2).sum() / len(y)
    # The expected squared difference of two means is `own / weight`, plus twice the variance between unordered classes.
    weights = 1 / (1 / counts[1:] + 1 / counts[:-1])
    steps = (np.diff(means, axis=0) ** 2).sum(axis=1) - own / weights
    return bool(own < MAX_OWN_DISTANCE * total and np.average(steps, weights=weights) > total - own)
