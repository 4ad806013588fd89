"""Labels that are stored as text but are no class names: numbers, missing-value markers and lists of tags."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import IntEnum
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.columns.conventions.written import QUOTED_LIST, list_quoted
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.io import quantities
from sparkdl.read.io.normalize import normalize_string, null_mask, parse_floats, trim_and_mask_missing
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT, MISSING_MARKERS, normalize_number_or_date_strings

NOT_A_NUMBER = "not a number"
MAX_NAMED = 5  # words that a message names
NUMBERS_PER_WORD = 4  # a column with at least this many distinct numbers for each distinct word is numeric
LETTERED_CODE = r"^\d+(\pL|st|nd|rd|th)?$"  # such as the seat 13A, or 21st
MAX_AMOUNT_CLASSES = 20  # up to this many labels such as "$9.99" or "1.5 L" are classes
SEPARATORS = "|;,"  # of tags, in order of precedence
ZEROS_AND_ONES = {"0", "1", "0.0", "1.0", "False", "True"}
COMBINATIONS_PER_TAG = 2  # which the eight points of the compass, such as "north east", do not exceed
_REGION = re.compile(r"(?i)europe|asia|africa|america")
_ANSWER = re.compile(r"(?i:yes|no|true|false|(fe)?male|good|bad|high|low|pass|fail|spam|ham|[ynmft])")
_CODE = re.compile(rf"(?!{_ANSWER.pattern}$)[A-Z]{{2,5}}")


def find_missing_labels(labels: Collection[str], spec: DataSpec, classes: Collection[object] = ()) -> list[str]:
    """Return the labels that mean a missing value. `classes` are known to be real.

    Unless the user has set `data.missing`, "NA" is a class among abbreviations such as "EU", and "Na" is always one.
    """
    folded = {marker.casefold() for marker in spec.missing}
    markers = {label for label in labels if label.strip().casefold() in folded}
    if spec.missing != DataSpec.missing:
        return sorted(markers.difference(classes))
    markers |= {label for label in labels if label.strip() in MISSING_MARKERS}
    others = {*labels, *map(str, classes)}.difference(markers)
    codes = [*filter(_CODE.fullmatch, others)]
    real = ("Na", "NA") if 2 * len(codes) > len(others) or sum(len(code) == 2 for code in codes) > 1 else ("Na",)
    return sorted(label for label in markers if label.strip() not in real and label not in classes)


def is_na_missing(labels: Collection[str], has_missing_features: bool) -> bool:
    """Return whether the label "NA" is R's missing value, and not an abbreviation such as North America."""
    others = {*labels} - {"NA"}
    if any(_CODE.fullmatch(label) or _REGION.search(label) for label in others):
        return False
    return has_missing_features or all(label == label.lower() or _ANSWER.fullmatch(label) for label in others)


def standardize_numbers(texts: pa.Array) -> pa.Array:
    """Rewrite trimmed strings that are numbers in any format as plain numbers, and the others as null."""
    return pc.coalesce(*(normalize_number_or_date_strings(texts, each) for each in (DECIMAL_POINT, DECIMAL_COMMA)))


def find_label_unit(labels: pa.Array, missing: Iterable[str] = ()) -> str:
    """Return the unit of most labels, such as "$", or "h" for durations and times of day. Without one, return ""."""
    return quantities.find_unit(trim_and_mask_missing(labels, [*MISSING_MARKERS, *missing]).drop_null())


def split_numbers_and_words(labels: Iterable[str]) -> tuple[list[float], list[str]] | None:
    """Return the numbers and the sorted words among distinct labels, or None unless they are mostly numbers."""
    texts = trim_and_mask_missing(pa.array(labels, pa.string()), MISSING_MARKERS).drop_null()
    if pc.match_substring_regex(texts, r"^0\d").true_count:  # leading zeros mark codes
        return None
    if len(texts) > MAX_AMOUNT_CLASSES and pc.match_substring_regex(texts, LETTERED_CODE).false_count:
        # Prices are no classes, even if their units differ, as "$450M" and "$1.2B" do. Reading them reports that.
        texts = quantities.rewrite_as_numbers(texts, find_label_unit(texts))
        texts = pc.replace_substring_regex(texts, r"^\p{Sc}(\d[\d.,]*) ?\pL*$", r"\1")
    numbers = standardize_numbers(texts)
    if len(texts) - numbers.null_count < max(1, NUMBERS_PER_WORD * numbers.null_count):
        return None
    return numbers.drop_null().cast(pa.float64()).to_pylist(), sorted(texts.filter(numbers.is_null()).to_pylist())


def parse_numeric_labels(
    name: str,
    values: pa.Array,
    missing: Iterable[str],
    problems: InvalidRowCollector,
    standardize: Callable[[pa.Array], pa.Array],
    *,
    unit: str = "",
) -> pa.Array:
    """Parse text as float64, with null for missing values and 0 for words, which are recorded as invalid.

    `standardize` rewrites the numbers among trimmed strings as plain numbers. Amounts must have the `unit`, which
    they may omit only if it is a currency.
    """
    texts = trim_and_mask_missing(values, ["", *missing])
    if unit and not quantities.is_currency(unit):
        bare = np.flatnonzero(quantities.find_bare_numbers(texts))
        problems.add(name, f"without the unit {unit!r}", bare, texts.take(bare[:1]).to_pylist())
    numbers = parse_floats(standardize(quantities.remove_unit(texts, unit) if unit else texts))
    numbers = pc.coalesce(numbers, quantities.parse_durations(texts, unit))
    is_word = null_mask(numbers) & ~null_mask(texts)
    words = texts.filter(pa.array(is_word)).unique().to_pylist()
    if len(words) > MAX_NAMED:
        problems.add(name, NOT_A_NUMBER, np.flatnonzero(is_word), ", ".join(words[:MAX_NAMED]))
    else:
        for word in words:
            problems.add(name, f"{word[:40]!r} is {NOT_A_NUMBER}", find_rows_with(texts, [word]), word)
    return pc.if_else(is_word, 0.0, numbers)


def find_rows_with(texts: pa.Array, values: Collection[str]) -> np.ndarray:
    """Return the indices of the strings that are among `values`."""
    return np.flatnonzero(pc.is_in(texts, pa.array(values, texts.type)).to_numpy(zero_copy_only=False))


def split_tags(text: str, separators: str = SEPARATORS) -> list[str] | None:
    """Split a list in brackets, or else text at the first of `separators` that it has. None if it is malformed."""
    text = text.strip()
    if QUOTED_LIST.fullmatch(text):
        parts = list_quoted(text)
    elif re.match(r"""[\[({]\s*['"]""", text):
        return None
    elif re.fullmatch(r"\[[^\[\]]*\]|\{[^{}]*\}", text):
        separator = " " if " " in separators and "," not in text else ","
        parts = [part.strip(' "') for part in text[1:-1].split(separator)]
    else:
        parts = next((text.split(each) for each in separators if each in text), [text])
    return [tag for tag in map(normalize_string, parts) if tag]


def choose_separator(labels: Collection[str]) -> str:
    """Return the tag separator of a column with these distinct labels, or "" if it has none."""
    return next((each for each in SEPARATORS if any(each in label for label in labels)), "")


def is_missing_tag_list(label: str, missing: Collection[str]) -> bool:
    """Return whether a label marks a missing value. The default markers include those of common writers."""
    return label.strip() in missing or (missing == DataSpec.missing and label.strip() in MISSING_MARKERS)


def collect_tags(labels: Collection[str], missing: Collection[str], *, spaced: bool = False) -> set[str]:
    """Return all tags in the distinct string `labels`. With `spaced`, a space is the fallback separator."""
    separator = choose_separator(labels) or (" " if spaced else "")
    return {
        tag for label in labels if not is_missing_tag_list(label, missing) for tag in split_tags(label, separator) or ()
    }


def look_like_tag_lists(labels: Collection[str]) -> bool:
    """Return whether distinct labels are lists of tags, and not names such as "Austin, TX" or "[0, 10]".

    Without quotes, the lists must be combinations of fewer tags, some of which occur both first and later.
    """
    if 2 * sum(bool(QUOTED_LIST.fullmatch(label.strip())) for label in labels) > len(labels):
        return True
    separator = choose_separator(labels)
    lists = {tuple(tags) for label in labels if (tags := split_tags(label, separator))}
    first = {tags[0] for tags in lists}
    later = {tag for tags in lists for tag in tags[1:]}
    if separator == "," and split_numbers_and_words(first | later):  # decimal commas or vectors
        return False
    return not repeat_items(lists) and len(first | later) < len(lists) and not first.isdisjoint(later)


def measure_multi_hot(labels: Iterable[Any]) -> int:
    """Return the common length of the labels if all are 0/1 lists or literals of such lists, and otherwise 0."""
    lists: list[Any] = [split_tags(x, ", ") if isinstance(x, str) and x.startswith("[") else x for x in labels]
    if not all(isinstance(items, list) and {*map(str, items)} <= ZEROS_AND_ONES for items in lists):
        return 0
    lengths = set(map(len, lists))
    return lengths.pop() if len(lengths) == 1 else 0


def repeat_items(lists: Collection[Sequence[object]]) -> bool:
    """Return whether at least a quarter of the lists repeat an item. Multi-hot vectors do so, but tag sets do not."""
    return 4 * sum(len(set(items)) < len(items) for items in lists) >= len(lists)


class Evidence(IntEnum):
    """How strongly labels suggest that spaces separate tags."""

    NONE = 0
    WEAK = 1  # enough if the task is multi-label
    LIKELY = 2  # enough for a warning
    CLEAR = 3  # enough to choose the task


def weigh_spaces(labels: Collection[str]) -> Evidence:
    """Rate the evidence that distinct labels are space-separated tags ("clear road"), not names ("golden retriever").

    Tags are few words in many combinations, and dropping a label's first or last tag often gives another label. Names
    do not shorten at both ends: with "very good", the label "good" may occur, but "very" does not.
    """
    lists = {tuple(words) for label in labels if (words := split_tags(label, " "))}
    longer = [words for words in lists if len(words) > 1]
    if choose_separator(labels) or not longer or repeat_items(lists):
        return Evidence.NONE
    counts = Counter(word for words in lists for word in words)
    are_integers = all(map(str.isdecimal, counts))
    shorten = any(words[1:] in lists for words in longer) and any(words[:-1] in lists for words in longer)
    combine = shorten or (are_integers and len(set(map(len, lists))) > 2)
    if combine and len(lists) > len(counts):
        return Evidence.CLEAR if len(lists) > COMBINATIONS_PER_TAG * len(counts) else Evidence.LIKELY
    recur = 2 * sum(count > 1 for count in counts.values()) > len(counts)
    return Evidence.WEAK if shorten or are_integers or recur else Evidence.NONE
