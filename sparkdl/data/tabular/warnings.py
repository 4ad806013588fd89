"""Warnings about feature columns that probably have the wrong type or carry no information."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.data.io.normalize import NUMBER, WITH_COMMA
from sparkdl.data.io.values import MONTHS
from sparkdl.data.tabular.columns import build_record_dtype
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.tabular.kinds.base import TableColumn
from sparkdl.data.tabular.kinds.categories import Category
from sparkdl.data.tabular.stats import TableStats
from sparkdl.data.tabular.string_columns import CODE, MAX_CODES
from sparkdl.data.tabular.vocabulary import ValueCounts

log = logging.getLogger(__name__)

MONTH = rf"(?i:{'|'.join(MONTHS)})[a-z]*"
DATES = (
    r"\d{4}[-/.]\d\d?[-/.]\d\d?",
    r"\d\d?[-/.]\d\d?[-/.]\d{4}",
    r"\d\d?[-/]\d\d?[-/]\d\d",
    r"[0-3]\d\.[01]\d\.\d\d",
    rf"(\d\d?[-/ ]{MONTH}|{MONTH}[-/ ]\d\d?,?)[-/ ]\d\d(\d\d)?",
)
DATE = rf"^({'|'.join(DATES)})([T ]|$)"
DATE_NAME = re.compile(r"(?i)(?<!up)(?<!candi)(?<!vali)(?<!man)date")
DOTTED_CODE = r"^\d+(\.\d+){2,}$"  # versions and IP addresses
FORMATTED_NUMBER = r"^[-+(]?\p{Sc}? ?-?\d[\d., ]*(\p{Sc}|%| \pL{1,3})?\)?$"
SERIAL_DATES = (25_569, 60_000)  # 1970 to 2064, as spreadsheets count days
MIN_SHARE = 0.9  # of the rows that must match for a warning
MAX_MARKERS = 3  # with more distinct non-numbers, a column probably holds codes
MIN_ID_ROWS = 100  # in fewer rows, all values may differ by chance
MIN_EMPTY_ROWS = 20  # in fewer rows, a feature may be missing by chance


def find_suspicious_columns(
    columns: Sequence[TableColumn], stats: TableStats, declared: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each feature column that seems to have the wrong type or no information.

    Columns whose type the user set explicitly (`declared`) get no warning about their type.
    """
    numeric = (column.name for column in columns if column.kind.statistic == "joint")
    samples = dict(zip(numeric, stats.sample.feature_matrix.T, strict=True))
    ambiguous = {column.origin for column in columns}
    for column in columns:
        if column.origin:
            continue
        name, present = column.name, stats.rows - stats.missing.get(column.name, 0)
        counts = stats.get_value_counts(name) if name in stats.counts else None
        if counts is not None and (warning := _build_pruning_warning(column, stats.counts[name], counts)):
            yield warning
        if not present:
            yield f"column {name!r} has no value in any training row. Remove it from data.features."
        elif name in declared:
            continue
        elif counts is not None:
            is_plain_text = column.source == "text" and name not in ambiguous
            warning = _build_string_type_warning(name, counts) if is_plain_text else None
            if warning := warning or _build_identifier_warning(column, counts, present):
                yield warning
        elif name in samples and DATE_NAME.search(name) and not _is_outside_range(samples[name], *SERIAL_DATES):
            yield f"column {name!r} is treated as a number, but looks like spreadsheet dates. Export it as dates."


def count_missing_values(columns: Sequence[TableColumn], records: Array) -> dict[str, int]:
    """Count the stored rows (N,) in which each column has no value."""
    if records.dtype.names == ("record", "payload"):  # with texts or images
        records = np.ascontiguousarray(records["record"]).view(build_record_dtype(columns))
    masks = {column.name: column.kind.find_missing(records[f"f{i}"]) for i, column in enumerate(columns)}
    return {name: int(mask.all(axis=tuple(range(1, mask.ndim))).sum()) for name, mask in masks.items()}


def warn_of_empty_features(columns: Sequence[TableColumn], missing: Mapping[str, int], rows: int) -> None:
    """Warn of the columns that have no value in any scored row, given the number of missing values in each."""
    empty = [column.name for column in columns if not column.origin and missing.get(column.name) == rows]
    if empty and rows >= MIN_EMPTY_ROWS:
        log.warning(
            "The feature(s) %s have no value in any of %s scored rows. Check the source of these columns.",
            ", ".join(map(repr, empty)),
            f"{rows:,}",
        )


def _is_outside_range(x: Array, low: float, high: float) -> bool:
    return bool(((x < low) | (x > high)).any())


def _build_pruning_warning(column: TableColumn, counter: ValueCounts, kept: pa.Table) -> str | None:
    """Describe a vocabulary that lost values, unless the column's `size` would have dropped them anyway."""
    if not counter.forgotten or 0 < cast(Category, column.kind).size <= len(kept):
        return None
    share = counter.forgotten / (counter.forgotten + (pc.sum(kept["count"]).as_py() or 0))
    unit = "list elements" if column.kind.list_length else "training rows"
    return (
        f"column {column.name!r} has too many different values to count, so its vocabulary was pruned to the "
        f"{len(kept):,} most frequent. Up to {100 * share:.3g}% of the {unit} with a value are treated as unseen. "
        "To keep all values, set hash to a number of buckets in data.columns, as in hash=1000000. To keep only "
        "frequent values, set size."
    )


def _holds_codes(name: str, counts: pa.Table) -> bool:
    """Return whether strings that look like numbers are identifiers, postal codes or a few levels."""
    if IDENTIFIER_NAME.search(name) or _compute_regex_match_fraction(counts, CODE):
        return True
    return len(counts) <= MAX_CODES and not _compute_regex_match_fraction(counts, r"\d[^\w]|[^\w-]\d")


def _build_string_type_warning(name: str, counts: pa.Table) -> str | None:
    """Describe a string column that is treated as a category although it holds numbers or dates."""
    values = counts["value"]
    start = f"column {name!r} is text and is treated as a category, but"
    # Compiling the Unicode classes of FORMATTED_NUMBER takes milliseconds, so rule out most columns first.
    if _compute_regex_match_fraction(counts, r"\d") < MIN_SHARE:
        return None
    if _compute_regex_match_fraction(counts, DATE) >= MIN_SHARE:
        return (
            f"{start} holds dates, such as {values[0].as_py()!r}. If their format is ambiguous, mixed or unknown, "
            'set its kind to "time" in data.columns, with a format such as "dd/MM/yyyy" or "MM-dd-yy".'
        )
    if _holds_codes(name, counts):
        return None
    if (share := _compute_regex_match_fraction(counts, NUMBER)) >= MIN_SHARE:
        words = values.filter(pc.invert(pc.match_substring_regex(values, NUMBER))).to_pylist()
        examples = ", ".join(repr(word[:40]) for word in words[:MAX_MARKERS])
        fix = f", and correct {examples} or add it to data.missing" if words else ""
        if len(words) > MAX_MARKERS and not _compute_regex_match_fraction(counts, r"^-?\d+\.\d+$"):
            return None
        percent = min(round(100 * share), 99 if words else 100)
        return f'{start} {percent}% of its values are numbers. Set its kind to "number" in data.columns{fix}.'
    if _compute_regex_match_fraction(counts, WITH_COMMA) >= MIN_SHARE:
        return (
            f"{start} holds numbers with a decimal comma or thousands separators. In data.columns, set its kind to "
            '"number", and decimal to "," as in 1.234,5 or format to "decimal-point" as in 1,234.5.'
        )
    is_dotted = _compute_regex_match_fraction(counts, DOTTED_CODE) >= MIN_SHARE
    if not is_dotted and _compute_regex_match_fraction(counts, FORMATTED_NUMBER) >= MIN_SHARE:
        return f"{start} holds numbers with units or separators, such as {values[0].as_py()!r}. Remove those."
    return None


def _build_identifier_warning(column: TableColumn, counts: pa.Table, non_null_rows: int) -> str | None:
    name = column.name
    values = counts["value"]
    if not column.kind.list_length and len(values) >= MIN_SHARE * non_null_rows >= MIN_SHARE * MIN_ID_ROWS:
        return (
            f"column {name!r} has {len(values):,} different values in {non_null_rows:,} rows. If it is an identifier, "
            "exclude it or remove it from data.features: a model cannot learn from values that occur once. If it is "
            'free text, set its kind to "text" in data.columns.'
        )
    return None


def _compute_regex_match_fraction(counts: pa.Table, pattern: str) -> float:
    """Return the fraction of rows whose value matches a regular expression."""
    matched = counts.filter(pc.match_substring_regex(counts["value"], pattern))
    return (pc.sum(matched["count"]).as_py() or 0) / max(pc.sum(counts["count"]).as_py() or 0, 1)
