"""Checks for ambiguous columns, such as zero-padded numeric values that resemble token ids.

If the evidence fits both interpretations, the simpler one is chosen: numeric values, classes or a set of tags. A
warning then names the setting that selects the other interpretation.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from itertools import chain, pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.columns.conventions.tagged_words import ENTITY_TAG, NOUN_TAGS
from sparkdl.columns.labels.strings import find_label_unit, split_tags
from sparkdl.errors import DataError
from sparkdl.guesses.kinds import SHORT_LIST
from sparkdl.guesses.lists import MAX_SPREAD, TOKEN_NAME
from sparkdl.guesses.probes import probe_readings
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.read.io.arrow import is_text

Rows = Sequence[Sequence[Hashable]]

MAX_PROBED_VALUES = 256  # of each list, half from each end
MIN_GAIN = 1.5  # explained share of the label's variance that is no noise, times the square root of the rows
DIRECTION_RATIO = 2  # of the recurring neighbors in the same order to those in the opposite order
MIN_RECURRENCES = 20
SORTED_ROWS = 20  # that are checked together, so that a few unsorted rows spoil only a few groups
MIN_AGREEMENT = 0.9  # beyond chance, with which a recurring item has the same tag again in a lookup table
MIN_CLASS_ROWS = 5  # per label, on average, from which a classifier can be learned
MAX_ORDERED_CLASSES = 64  # all arrangements of four words
MOST_ROWS = 0.9  # share of the rows from which a tag is a field of every row
NO_TAG = re.compile("(?i)[o0_-]|other|none|outside")
MAX_NUMBERED_TAGS = 20
MAX_CODES = 200  # of different lengths
MAX_PRICE_LIKE_CODES = 50
MAX_CODE_DIGITS = 4  # of a round number that is a code
# These letters are always a currency, and those of the next list are more often a word or an abbreviation.
MAJOR_CURRENCIES = re.compile("USD|EUR|GBP|JPY|CHF|CAD|AUD|CNY|INR")
ABBREVIATIONS = re.compile("ALL|AMD|BSD|CHE|CHW|COU|CUP|CVE|MOP|SCR|SDG|SOS|SSP|STN|SVC|TOP|USN")
MONEY = re.compile(r"\d[.,'\s]\d\d")  # cents or thousands
ROUND_PRICE = re.compile(r"[059]$")


def review_integer_lists(
    column: ColumnProfile, read_rows: Callable[[], Sequence[pa.ChunkedArray]], is_alone: bool, may_refuse: bool = False
) -> ColumnProfile:
    """Decide whether ambiguous integer lists are token ids or numeric values, and return the updated column profile.

    `read_rows` returns a sample of the list column, followed by the label columns. `is_alone` is true if the column is
    the only candidate feature. With `may_refuse`, DataError is raised if there is no evidence for either
    interpretation.
    """
    lists = column.lists
    if lists is None or lists.depth > 1 or not lists.is_discrete or is_text(column.type.value_type):
        return column
    may_be_amounts = column.holds == "tokens" and is_alone and not lists.varies
    is_long_array = column.holds == "array" and not is_alone and lists.longest > SHORT_LIST
    if not (may_be_amounts or is_long_array or column.holds == "recording"):
        return column
    values, *labels = read_rows()
    if may_be_amounts and (values.null_count or pc.list_flatten(values).null_count):  # which no array may have
        return column
    rows = [_take_ends(row.values.drop_null(), lists.padding) if row.is_valid else [] for row in values]
    as_ids, as_amounts, count = probe_readings(rows, labels)
    noise = MIN_GAIN / math.sqrt(count)
    if as_ids > as_amounts + noise:
        return replace(column, holds="tokens")
    if not may_be_amounts:
        return column
    if as_amounts > as_ids + noise:
        return replace(column, holds="array")
    x = np.fromiter(chain(*rows), float)
    # Ids fill their range, while amounts gather around a usual size.
    is_spread = len(x) > 0 and x.std() > MAX_SPREAD * np.ptp(x)
    if TOKEN_NAME.fullmatch(column.name) or have_word_order(rows) or (is_spread and as_amounts <= noise):
        return column
    if as_amounts <= noise and may_refuse:
        kind = {"kind": "categories", "length": lists.longest, "padding": lists.padding}
        raise DataError(
            f"Column {column.name!r} may hold amounts or token ids. For amounts, set data.shape to [{lists.longest}]. "
            f"For ids, set data.columns to {json.dumps({column.name: kind})}."
        )
    return replace(column, holds="array")


def _take_ends(integers: pa.Array, padding: int | None) -> list[int]:
    """Strip a list's padding, and keep at most MAX_PROBED_VALUES values from its two ends."""
    values = integers.to_numpy(zero_copy_only=False)
    values = values[values != padding]
    half = MAX_PROBED_VALUES // 2
    return [*values[:half].tolist(), *values[half:][-half:].tolist()]


def are_class_names(labels: Collection[str], count_rows: Callable[[], int]) -> bool:
    """Return whether labels that resemble prices or space-separated tags are also plausible as class names."""
    return (_look_like_codes(labels) or _differ_by_order(labels)) and count_rows() >= MIN_CLASS_ROWS * len(labels)


def _look_like_codes(labels: Collection[str]) -> bool:
    """Return whether labels such as "SVC 101" are codes whose prefix only resembles a currency."""
    unit = find_label_unit(pa.array(labels, pa.string()))
    numbers = [label.strip().removeprefix(unit).strip() for label in labels if label.strip().startswith(unit)]
    if not re.fullmatch("[A-Z]{3}", unit) or MAJOR_CURRENCIES.fullmatch(unit) or 2 * len(numbers) <= len(labels):
        return False
    if 2 * sum(bool(MONEY.search(number)) for number in numbers) > len(numbers):
        return False
    are_round = 2 * sum(bool(ROUND_PRICE.search(number)) for number in numbers) > len(numbers)
    is_abbreviation = ABBREVIATIONS.fullmatch(unit) is not None
    if len(numbers) <= MAX_PRICE_LIKE_CODES:
        return not are_round or (is_abbreviation and max(map(len, numbers)) <= MAX_CODE_DIGITS)
    return is_abbreviation and not are_round and (len(numbers) <= MAX_CODES or len(set(map(len, numbers))) == 1)


def _differ_by_order(labels: Collection[str]) -> bool:
    """Return whether labels such as "blue green" and "green blue" would become equal as sets of words."""
    lists = _split_words(labels)
    # Tags in arbitrary order give far more arrangements than anyone would use as classes.
    are_few = len(lists) <= MAX_ORDERED_CLASSES or max(map(len, lists)) <= 2
    return are_few and len(set(map(frozenset, lists))) < len(lists)


def check_merged_labels(name: str, labels: Collection[str]) -> None:
    """Raise DataError if labels differ only in word order, so that reading them as tag sets might merge classes."""
    if _differ_by_order(labels):
        raise DataError(
            f"column {name!r} has labels that differ only in word order, so it needs a task; got none. For sets of "
            'tags, set task="multilabel". Otherwise set task="classification".'
        )


def _split_words(labels: Collection[str]) -> set[tuple[str, ...]]:
    return {tuple(words) for label in labels if (words := split_tags(label, " "))}


def are_attributes(items: Rows, tags: Sequence[Sequence[str | None]]) -> bool:
    """Return whether each tag is a fixed attribute of its item, such as the department of a product in a basket.

    Word tags are not attributes: they follow a known tagging scheme, depend on the context, or label sentences. Tags
    that name the fields of a record, such as the street of an address, are not attributes either. They are recognized
    by their fixed order, and by a tag that occurs in nearly every row, or in most rows and never twice in a row's list.
    """
    rows = dict.fromkeys((tuple(row), tuple(map(str, names))) for row, names in zip(items, tags, strict=True))
    counts = Counter(tag for _, names in rows for tag in names)
    in_scheme = sum(count for tag, count in counts.items() if ENTITY_TAG.fullmatch(tag))
    if 2 * in_scheme > counts.total() or not NOUN_TAGS.isdisjoint(map(str.lower, counts)):
        return False
    rows_by_tag = Counter(tag for _, names in rows for tag in set(names))
    fields = [tag for tag, count in rows_by_tag.items() if count > MOST_ROWS * len(rows)]
    repeated = {tag for _, names in rows for tag, count in Counter(names).items() if count > 1}
    has_fields = fields or any(2 * count > len(rows) and tag not in repeated for tag, count in rows_by_tag.items())
    if any(map(NO_TAG.fullmatch, fields)) or (has_fields if _are_sorted(tags) else have_word_order(items)):
        return False
    # Tags that were sorted on their own no longer stand beside their items.
    return _is_lookup(rows) or (len(counts) > 2 and all(sorted(names) == list(names) for _, names in rows))


def are_numbered_tags(items: Rows, numbers: Rows) -> bool:
    """Return whether the equal-length integer lists `numbers` are class ids of `items`, and not values like ratings."""
    rows = dict.fromkeys(zip(map(tuple, items), map(tuple, numbers), strict=True))
    are_few = len({*chain(*numbers)}) <= MAX_NUMBERED_TAGS
    return have_word_order(items) or (are_few and _is_lookup(rows, MIN_RECURRENCES))


def _is_lookup(rows: Collection[tuple[Sequence[Hashable], Sequence[Hashable]]], min_recurrences: int = 0) -> bool:
    """Return whether an item that recurs in distinct rows of (items, tags) nearly always has the same tag."""
    seen = defaultdict(list)
    for items, tags in rows:
        for item, tag in zip(items, tags, strict=False):
            seen[item].append(tag)
    changes = [a != b for each in seen.values() for a, b in pairwise(each)]
    counts = Counter(tag for _, tags in rows for tag in tags)
    chance = 1 - sum(count**2 for count in counts.values()) / counts.total() ** 2
    return len(changes) >= min_recurrences and sum(changes) <= (1 - MIN_AGREEMENT) * chance * len(changes)


def have_word_order(rows: Rows) -> bool:
    """Return whether adjacent items tend to recur in the same order, as words do, although the rows are not sorted."""
    neighbors = _count_neighbors(rows)
    same = sum(count * (count - 1) for count in neighbors.values())
    opposite = sum(count * neighbors[b, a] for (a, b), count in neighbors.items())
    return same > DIRECTION_RATIO * opposite + MIN_RECURRENCES and not _are_sorted(rows)


def _are_sorted(rows: Rows) -> bool:
    """Return whether, in most groups of rows, all rows are consistent with one ordering of the items."""
    groups = [_follow_one_order(rows[start : start + SORTED_ROWS]) for start in range(0, len(rows), SORTED_ROWS)]
    return 2 * sum(groups) > len(groups)


def _follow_one_order(rows: Rows) -> bool:
    order = TopologicalSorter[Any]()
    for a, b in _count_neighbors(rows):
        order.add(b, a)
    try:
        order.prepare()
    except CycleError:
        return False
    return True


def _count_neighbors(rows: Iterable[Sequence[Hashable]]) -> Counter[tuple[Hashable, Hashable]]:
    """Count the pairs of different adjacent items in the distinct rows."""
    return Counter((a, b) for row in set(map(tuple, rows)) for a, b in pairwise(row) if a != b)
