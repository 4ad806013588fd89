"""The kinds of feature columns whose type is misleading: identifiers as numbers, and numbers or times as strings."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl._base.sources import SettingSource
from sparkdl.columns.decided import Columns
from sparkdl.columns.identifiers import IDENTIFIER_NAME, holds_integer_categories
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER, Kind
from sparkdl.columns.kinds.numeric import ANY_WORD
from sparkdl.columns.kinds.times import DEFAULT_PARTS
from sparkdl.columns.string_columns import (
    Findings,
    apply_unit,
    check_clocks,
    choose_amounts,
    choose_kind,
    choose_unit,
    has_ambiguous_commas,
    holds_numeric_codes,
    holds_padded_integers,
    list_number_warnings,
    may_hold_numbers_or_times,
)
from sparkdl.columns.text.detection import are_titles, detect_text_or_sparse_vector
from sparkdl.columns.warnings import DATE_NAME
from sparkdl.data import Category, Number, Text, Time
from sparkdl.data.spec import DataSpec
from sparkdl.guesses.allowed import Guesses
from sparkdl.guesses.misread import are_wordy_dates, look_like_dates, reread_strings
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.vectors import guess_vectors
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text
from sparkdl.read.io.periods import find_period_starts, get_period
from sparkdl.read.io.values import ANY_ENDING, SERIAL, TIME_FORMATS

log = logging.getLogger(__name__)

SCALING_UNIT = re.compile("[%‰]|^\\W?[kKMB]$")  # without which a number has another size
SERIAL_DATES = (25_569, 60_000)  # 1970 to 2064, as spreadsheets count days
INFERRED = SettingSource("inferred from the rows", __name__)


class _Guess(NamedTuple):
    """The inferred kind of one column, and how strictly its values are parsed.

    Attributes:
        kind: Its kind, or None for the kind of its type.
        is_ambiguous: Whether it belongs in `DataSpec.ambiguous`.
        is_lenient: Whether it belongs in `DataSpec.lenient`.
        warnings: What the user should know about this reading.
    """

    kind: Kind | None = None
    is_ambiguous: bool = False
    is_lenient: bool = False
    warnings: Sequence[str] = ()


def declares_array(spec: DataSpec) -> bool:
    """Return whether the spec treats the features as one array, by setting `shape`, `mean`, `scale` or `image`."""
    return bool(spec.shape or spec.mean or spec.resolved_scale != 1.0 or spec.image != "none")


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
    allowed = allowed if takes_guesses(spec, fields) else frozenset()
    guesses = {column.name: guess_kind(column, spec, allowed) for column in columns}
    for warning in (warning for guess in guesses.values() for warning in guess.warnings):
        inform(log, "%s", warning)
    is_numeric = "kinds" in allowed and spec.numbers is None and _are_all_numbers(spec, fields)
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


def guess_kind(column: ColumnProfile, spec: DataSpec, allowed: Guesses) -> _Guess:
    """Guess how to read one column. Every rule for the kind of a scalar or a vector starts here.

    Raises:
        DataError: If the column has two plausible readings, or one that the network needs declared.
    """
    if column.attributes is not None:
        return _Guess(guess_vectors(column.name, column.values, column.attributes, spec, allowed))
    guess = _Guess()
    if "kinds" in allowed and column.name not in (*spec.columns, *spec.text):
        guess = _guess_from_format(column, spec, allowed)
    if guess.kind is None and column.values is not None and is_text(column.type):
        return _guess_other_strings(column, spec, allowed, guess)
    return guess


def choose_examined_unit(field: pa.Field, sample: pa.Array, spec: DataSpec, allowed: Guesses) -> str | None:
    """Return the unit for parsing strings: "" for plain numbers or times, or None if they are neither."""
    if "kinds" not in allowed or not holds_plain_strings(field, spec):
        return None
    if may_hold_numbers_or_times(field.name, sample, spec.missing):
        return ""
    return ("units" in allowed and choose_unit(field.name, sample, spec.missing, spec.reading.folds_units)) or None


def _guess_from_format(column: ColumnProfile, spec: DataSpec, allowed: Guesses) -> _Guess:
    """Recognize periods, ids and dates as numbers, codes, and strings whose format all rows agree on."""
    field: pa.Field = column.field
    if "units" in allowed and not spec.standardize and (period := get_period(field)):
        return _Guess(_describe_periods(period))
    kind: Kind | None = None
    warnings: Sequence[str] = ()
    are_codes = column.may_hold_codes or ("integer codes" in allowed and pa.types.is_integer(field.type))
    if holds_plain_strings(field, spec):
        kind, has_codes, _, warnings = _guess_string_kind(column, spec, allowed)
        are_codes = are_codes or has_codes or holds_padded_integers(column.name, column.values, spec.missing)
    elif may_hold_serial_dates(field) and spec.reading.cleans_tables:
        kind = _guess_serial_dates(column.values)
    if kind is None and may_hold_float_ids(field) and _holds_whole_numbers(column.values):
        kind = Category()
    # The reader of a text file has already guessed which of its strings are times.
    is_lenient = kind is not None or column.file_format in TIME_FORMATS
    return _Guess(kind, "ambiguous" in allowed and bool(kind or are_codes), is_lenient, warnings)


def _guess_serial_dates(values: pa.Array) -> Time | None:
    days = values.cast(pa.float64()).to_numpy(zero_copy_only=False)
    days = days[~np.isnan(days)]
    if not (len(days) and np.array_equal(days, days.clip(*SERIAL_DATES))):
        return None
    return Time(DEFAULT_PARTS[0 if (days % 1).any() else 1], format=SERIAL)


def _guess_string_kind(column: ColumnProfile, spec: DataSpec, allowed: Guesses) -> _Guess:
    """Guess the kind of strings that hold numbers or times. Numeric codes are ambiguous."""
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
        return _Guess(
            _guess_amounts(spec, name, column.values, findings, numbers) if reads_amounts else None, are_codes
        )
    if isinstance(kind, Number):
        # The model must not spell out a rare word. As a category, a lenient column would accept any later value.
        given = numbers.markers if numbers else ()
        kept = [word for word in kind.markers if word in given or findings["word", word] >= spec.min_stored_rows]
        if is_lenient or len(kept) < len(kind.markers):
            kind = replace(kind, markers=(*kept, ANY_WORD), needs_unit=bool(SCALING_UNIT.search(kind.unit)))
        check_clocks(name, findings)
        return _Guess(kind, warnings=[*list_number_warnings(name, findings, numbers, "ambiguous" in allowed)])
    return _Guess(kind)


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
        cut = f"column {column.name!r} is read as times. Any text after them, such as a zone name, is ignored"
        is_cut = isinstance(kind, Time) and kind.format.endswith(ANY_ENDING)
        return _Guess(kind, isinstance(kind, Category), is_lenient=True, warnings=[cut] * is_cut)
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
