"""Deciding whether a label with many integer values numbers classes or holds amounts."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl.data.io.arrow import is_number
from sparkdl.data.stats._label_checks import MAX_IRREGULAR_CLASSES, are_class_numbers
from sparkdl.data.tabular.kinds.tensors import unnest
from sparkdl.errors import DataError
from sparkdl.fitting.guesses.profile import ColumnProfile

CLASS_WORDS = re.compile(r"\b(class(es)?|category|intent|topic|species|breed|genre|id|idx|code)$")
LABEL_WORDS = re.compile(r"\b(labels?|targets?|y)\b")
AMOUNT_WORDS = re.compile(
    r"\b(n|num|(age|amount|angle|count|day|like|month|point|price|rating|ring|score|vote|week|year)s?)\b"
)
MAX_OWN_DISTANCE = 0.75  # between rows of one class, relative to that between any rows
MAX_VALUES = 1024  # of an array feature that are compared


def holds_classes(
    name: str, sample: pa.Table, columns: Sequence[ColumnProfile], modality: str, read_labels: Callable[[], set[Any]]
) -> bool:
    """Return whether the integers in the column `name` are classes, judging by its name, its values and the features.

    Raises:
        DataError: If texts or images have consecutive numbers as labels, and their name does not tell.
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
    is_unordered = not reads_content and _lack_order(sample, name, columns)
    if not (reads_content or is_named or is_unordered):
        return False
    labels = read_labels()
    if any(label % 1 for label in labels) or not (is_named or are_class_numbers(labels)):
        return False
    if is_named or is_unordered or LABEL_WORDS.search(words):
        return True
    raise DataError(
        f"column {name!r} may number classes or hold amounts, so it needs a task; got none for its {len(labels):,} "
        'integers. Set task="classification" or task="regression".'
    )


def _lack_order(sample: pa.Table, name: str, columns: Sequence[ColumnProfile]) -> bool:
    """Return whether rows with the same label have similar numbers, while rows with successive labels do not."""
    names = [each.name for each in columns if is_number(unnest(each.type)[1]) and not each.counts_rows]
    rows = sample.filter(sample[name].is_valid()).select([name, *names])
    parts = []
    for each in names:
        try:
            parts.append(np.array(rows[each].to_pylist(), float).reshape(len(rows), -1)[:, :MAX_VALUES])
        except ValueError:  # the lists differ in length
            continue
    _, y, counts = np.unique(rows[name].to_pylist(), return_inverse=True, return_counts=True)
    if not parts or len(counts) <= MAX_IRREGULAR_CLASSES or len(y) < 4 * len(counts):
        return False
    x = np.nan_to_num(np.hstack(parts), posinf=0, neginf=0)
    x = (x - x.mean(axis=0)) / np.where(x.std(axis=0) > 0, x.std(axis=0), 1)
    means = np.zeros((len(counts), x.shape[1]))
    np.add.at(means, y, x / counts[y, None])
    own = ((x - means[y]) ** 2).sum() / (len(y) - len(counts))
    total = (x**2).sum() / len(y)
    # The expected squared difference of two means is `own / weight`, plus twice the variance between unordered classes.
    weights = 1 / (1 / counts[1:] + 1 / counts[:-1])
    steps = (np.diff(means, axis=0) ** 2).sum(axis=1) - own / weights
    return bool(own < MAX_OWN_DISTANCE * total and np.average(steps, weights=weights) > total - own)
