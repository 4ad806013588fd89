"""The kinds of feature columns whose type is misleading: identifiers as numbers, and numbers or times as strings."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform, question
from sparkdl._base.sources import SettingSource
from sparkdl.data import Category, Number, SparseVector, Text, Time
from sparkdl.data.io.arrow import get_logical_type, is_number, is_text
from sparkdl.data.io.periods import find_period_starts, get_period
from sparkdl.data.io.values import SERIAL, TIME_FORMATS
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME, holds_integer_categories
from sparkdl.data.tabular.kinds.base import MAX_EXACT_INTEGER, Kind
from sparkdl.data.tabular.kinds.numeric import ANY_WORD
from sparkdl.data.tabular.kinds.times import DEFAULT_PARTS
from sparkdl.data.tabular.string_columns import (
    Findings,
    apply_unit,
    check_clocks,
    choose_amounts,
    choose_kind,
    has_ambiguous_commas,
    holds_numeric_codes,
    holds_padded_integers,
    list_number_warnings,
)
from sparkdl.data.tabular.warnings import DATE_NAME
from sparkdl.data.text.detection import are_titles, detect_text_or_sparse_vector
from sparkdl.data.text.vector_numbers import find_numbers
from sparkdl.fitting.guesses.allowed import Guesses
from sparkdl.fitting.guesses.columns import Columns
from sparkdl.fitting.guesses.misread import are_wordy_dates, look_like_dates, reread_strings
from sparkdl.fitting.guesses.profile import DENSITY_ROWS, ColumnProfile, measure_word_vectors

log = logging.getLogger(__name__)

SCALING_UNIT = re.compile("[%‰]|^\\W?[kKMB]$")  # without which a number has another size
SERIAL_DATES = (25_569, 60_000)  # 1970 to 2064, as spreadsheets count days
INFERRED = SettingSource("inferred from the rows", __name__)


class _Guess(NamedTuple):
    """A column's kind, or None for that of its type, and whether it belongs in `ambiguous` and in `lenient`."""

    kind: Kind | None = None
    is_ambiguous: bool = False
    is_lenient: bool = False


def declares_array(spec: DataSpec) -> bool:
    """Return whether the spec treats the features as one array, by setting `shape`, `mean`, `scale` or `image`."""
    return bool(spec.shape or spec.mean or spec.scale != 1.0 or spec.image != "none")


def takes_guesses(spec: DataSpec, fields: Sequence[pa.Field]) -> bool:
    """Return whether the kinds of the features may be guessed, or whether the features must stay one array."""
    return not declares_array(spec) and (not spec.standardize or _are_all_numbers(spec, fields))


def _are_all_numbers(spec: DataSpec, fields: Sequence[pa.Field]) -> bool:
    is_plain = len(fields) == len(spec.features) and not spec.columns and {*spec.text}.isdisjoint(spec.features)
    return is_plain and all(is_number(get_logical_type(field.type)) for field in fields)


def holds_plain_strings(field: pa.Field, spec: DataSpec) -> bool:
    """Return whether a column holds strings that neither its type nor `data.text` marks as categories."""
    is_marked = pa.types.is_dictionary(field.type) or field.name in spec.text
    return is_text(get_logical_type(field.type)) and not is_marked


def may_hold_float_ids(field: pa.Field) -> bool:
    """Return whether a column of floats is named like ids."""
    return bool(pa.types.is_floating(field.type) and IDENTIFIER_NAME.search(field.name))


def may_hold_serial_dates(field: pa.Field) -> bool:
    """Return whether a numeric column is named like dates, unlike the amount "sales_to_date"."""
    is_named = DATE_NAME.search(field.name) and not re.search(r"(?i).to[ _-]?date", field.name)
    return bool(is_number(field.type) and is_named)


def decide(spec: DataSpec, columns: Sequence[ColumnProfile], allowed: Guesses) -> Columns:
    """Decide the kinds of a new model's features where a column's type alone would mislead. No rows are read.

    For example, a float column of ids becomes categorical, and strings of amounts become numbers. `columns` is the
    result of `describe`.

    Raises:
        DataError: If a column has two plausible readings, or one that the network needs declared.
    """
    fields: list[pa.Field] = [column.field for column in columns]
    is_open = takes_guesses(spec, fields)
    guesses: dict[str, _Guess] = {}
    for column in columns:
        guess = _Guess()
        if is_open and "kinds" in allowed and column.name not in (*spec.columns, *spec.text):
            guess = _guess_from_format(column, spec, allowed)
        if column.attributes is not None:
            guess = _Guess(_guess_vectors(column, spec, is_open, allowed))
        elif guess.kind is None and column.values is not None and is_text(column.type):
            guess = _guess_other_strings(column, spec, allowed, guess)
        guesses[column.name] = guess
    is_numeric = is_open and "kinds" in allowed and spec.numbers is None and _are_all_numbers(spec, fields)
    is_numeric = is_numeric and not any(getattr(guess.kind, "period", "") for guess in guesses.values())
    categories = [field.name for field in fields if is_numeric and holds_integer_categories(field)]
    is_table = is_numeric and bool(categories or any(each.kind or each.is_ambiguous for each in guesses.values()))
    ambiguous = [name for name, guess in guesses.items() if guess.is_ambiguous or name in categories]
    return Columns(
        {name: guess.kind for name, guess in guesses.items() if guess.kind is not None},
        tuple(ambiguous) if "ambiguous" in allowed else (),
        tuple(name for name, guess in guesses.items() if guess.is_lenient),
        is_table,
    )


def _guess_from_format(column: ColumnProfile, spec: DataSpec, allowed: Guesses) -> _Guess:
    """Recognize periods, ids and dates as numbers, codes, and strings whose format all rows agree on."""
    field: pa.Field = column.field
    if "units" in allowed and not spec.standardize and (period := get_period(field)):
        return _Guess(_describe_periods(period))
    kind: Kind | None = None
    are_codes = column.may_hold_codes or ("integer codes" in allowed and pa.types.is_integer(field.type))
    if holds_plain_strings(field, spec):
        kind, has_codes = _guess_string_kind(column, spec, allowed)
        are_codes = are_codes or has_codes or holds_padded_integers(column.name, column.values, spec.missing)
    elif may_hold_serial_dates(field) and spec.reading.cleans_tables:
        kind = _guess_serial_dates(column.values)
    if kind is None and may_hold_float_ids(field) and _holds_whole_numbers(column.values):
        kind = Category()
    # The reader of a text file has already guessed which of its strings are times.
    is_lenient = kind is not None or column.file_format in TIME_FORMATS
    return _Guess(kind, "ambiguous" in allowed and bool(kind or are_codes), is_lenient)


def _guess_serial_dates(values: pa.Array) -> Time | None:
    days = values.cast(pa.float64()).to_numpy(zero_copy_only=False)
    days = days[~np.isnan(days)]
    if not (len(days) and np.array_equal(days, days.clip(*SERIAL_DATES))):
        return None
    return Time(DEFAULT_PARTS[0 if (days % 1).any() else 1], format=SERIAL)


def _guess_string_kind(column: ColumnProfile, spec: DataSpec, allowed: Guesses) -> tuple[Kind | None, bool]:
    """Return the kind of strings that hold numbers or times, if any, and whether they are numeric codes."""
    name, unit = column.name, column.unit
    findings = column.findings or Counter()
    numbers = spec.numbers
    if "units" in allowed and column.has_decimal_commas and not (numbers and numbers.format):
        numbers = replace(numbers or Number(), format="decimal-comma")
    kind = choose_kind(name, findings, numbers)
    is_lenient = unit or (kind is None and "units" in allowed and has_ambiguous_commas(name, findings))
    if kind is None and is_lenient and has_ambiguous_commas(name, findings):
        kind = choose_kind(name, findings, replace(numbers or Number(), format="decimal-point"))
    if unit:
        kind = apply_unit(kind, unit, findings)
    are_codes = "ambiguous" in allowed and unit == "" and holds_numeric_codes(name, findings, kind)
    if kind is None or are_codes:
        reads_amounts = {"units", "ambiguous", "amounts"} <= allowed
        return _guess_amounts(spec, name, column.values, findings, numbers) if reads_amounts else None, are_codes
    if isinstance(kind, Number):
        # The model must not spell out a rare word. As a category, a lenient column would accept any later value.
        given = numbers.markers if numbers else ()
        kept = [word for word in kind.markers if word in given or findings["word", word] >= spec.min_stored_rows]
        if is_lenient or len(kept) < len(kind.markers):
            kind = replace(kind, markers=(*kept, ANY_WORD), needs_unit=bool(SCALING_UNIT.search(kind.unit)))
        check_clocks(name, findings)
        for warning in list_number_warnings(name, findings, numbers, "ambiguous" in allowed):
            inform(log, "%s", warning)
    return kind, False


def _guess_amounts(
    spec: DataSpec, name: str, sample: pa.Array, findings: Findings, numbers: Number | None
) -> Category | None:
    """Return a `Category` kind that also encodes the number in strings like "12 kg", or None if unsuitable."""
    preferred = (numbers.format if numbers else "") or "decimal-point"
    number_format: Any = choose_amounts(name, sample, spec.missing, findings, preferred)
    if not number_format or detect_text_or_sparse_vector(pa.chunked_array([sample]), spec.missing):
        return None
    return None if look_like_dates(sample) else Category(amounts=number_format)


def _guess_other_strings(column: ColumnProfile, spec: DataSpec, allowed: Guesses, so_far: _Guess) -> _Guess:
    """Recognize free text, dates or amounts in mixed formats, and titles, in this order. Otherwise return `so_far`."""
    values = column.values
    detects = "text" in allowed
    rereads = {"units", "amounts"} <= allowed
    text = detect_text_or_sparse_vector(pa.chunked_array([values]), spec.missing) if detects else None
    if text and not (rereads and are_wordy_dates(values)):
        return so_far._replace(kind=text)
    if so_far.is_ambiguous or column.name in spec.ambiguous or not holds_plain_strings(column.field, spec):
        return so_far
    adapts = "kinds" in allowed
    reads_twice = adapts and "ambiguous" in allowed
    if rereads and (kind := reread_strings(column.name, values, spec.missing, adapts=adapts, reads_twice=reads_twice)):
        return _Guess(kind, isinstance(kind, Category), is_lenient=True)
    may_be_title = detects and "titles" in allowed and not IDENTIFIER_NAME.search(column.name)
    return so_far._replace(kind=Text()) if may_be_title and are_titles(values, spec.missing) else so_far


def _describe_periods(frequency: str) -> Time:
    """Return the kind of pandas periods, with the calendar cycles that are longer than a period."""
    first, second = find_period_starts(pa.array([0, 1]), frequency).to_pylist()
    cycles = {"hour": timedelta(days=1), "weekday": timedelta(weeks=1)}
    parts = [part for part, length in cycles.items() if second - first < length]
    return Time((*parts, "yearday"), trend=True, period=frequency)


def _holds_whole_numbers(sample: pa.Array) -> bool:
    """Return whether floats are exact integers, which is how pandas stores an integer column with missing values."""
    x = sample.cast(pa.float64())
    x = x.filter(pc.invert(pc.is_nan(x)))
    return bool(pc.all(pc.and_(pc.equal(pc.floor(x), x), pc.less_equal(pc.abs(x), float(MAX_EXACT_INTEGER)))).as_py())


def list_word_counts(spec: DataSpec) -> dict[str, SparseVector]:
    """Return the declared sparse vector columns whose entries are all log-scaled, like word counts."""
    kinds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, SparseVector)}
    return {name: kind for name, kind in kinds.items() if kind.scale == "log" and not kind.numbers}


def _guess_vectors(column: ColumnProfile, spec: DataSpec, is_open: bool, allowed: Guesses) -> SparseVector | None:
    """Return the kind of undeclared wide sparse vectors. Warn of vectors that need a setting."""
    name = column.name
    if declared := list_word_counts(spec).get(name):
        if numbers := _find_vector_numbers(column, declared.size):
            question(
                log,
                "sparse vector %r seems to hold numbers, which are read like counts of words. Add numbers=%s to its "
                "kind in data.columns",
                name,
                list(numbers),
            )
        return None
    kind = detect_text_or_sparse_vector(pa.chunked_array([column.values])) if is_open else None
    if isinstance(kind, SparseVector):
        return replace(kind, numbers=_find_vector_numbers(column, kind.size)) if "vector numbers" in allowed else kind
    if size := measure_word_vectors(cast(pa.Array, column.values)[:DENSITY_ROWS]):
        # A dense reading keeps the model exportable to ONNX.
        inform(
            log,
            "sparse vector %r is read as dense numbers. If it holds words, setting data.columns to %s is usually "
            "more accurate, but rules out ONNX export. Set data.shape to [%d] to keep it dense",
            name,
            {name: {"kind": "sparse_vector", "size": size, "numbers": [*_find_vector_numbers(column, size)]}},
            size,
        )
    return None


def _find_vector_numbers(column: ColumnProfile, size: int) -> tuple[int, ...]:
    numbers = find_numbers(column.values, column.attributes or {})
    return tuple(index for index in numbers if 0 <= index < size)  # another size is reported when the rows are read
