"""The kinds of feature columns whose type is misleading: identifiers as numbers, and numbers or times as strings."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform, question
from sparkdl._base.sources import SettingSource
from sparkdl.data import Category, Number, SparseVector, Time
from sparkdl.data.io.arrow import get_logical_type, is_number, is_text
from sparkdl.data.io.periods import find_period_starts, get_period
from sparkdl.data.io.values import DECIMAL_COMMA, SERIAL, TIME_FORMATS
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
    choose_unit,
    has_ambiguous_commas,
    holds_numeric_codes,
    holds_padded_integers,
    list_number_warnings,
    may_hold_numbers_or_times,
)
from sparkdl.data.tabular.warnings import DATE_NAME
from sparkdl.data.text.detection import detect_text_or_sparse_vector
from sparkdl.data.text.vector_numbers import find_numbers
from sparkdl.fitting.defaults.columns import Inference
from sparkdl.fitting.guesses.misread import are_wordy_dates, look_like_dates, reread_strings
from sparkdl.fitting.guesses.profile import DENSITY_ROWS, measure_word_vectors

log = logging.getLogger(__name__)

SCALING_UNIT = re.compile("[%‰]|^\\W?[kKMB]$")  # without which a number has another size
SERIAL_DATES = (25_569, 60_000)  # 1970 to 2064, as spreadsheets count days
INFERRED = SettingSource("inferred from the rows", __name__)


class ColumnSample(NamedTuple):
    """What the guesses of column kinds know about the features.

    Attributes:
        fields: The Arrow fields of the features.
        values: The first values of the strings, of the long vectors, and of the numbers named like ids or dates.
        attributes: The ML attributes of those vectors.
        formats: The value format that the reader of a text file has found for each column.
        units: The unit, or "", of each string column that may hold numbers or times.
        findings: The formats that parse all rows of those columns.
    """

    fields: Sequence[pa.Field]
    values: Mapping[str, pa.Array]
    attributes: Mapping[str, Mapping[str, Any]]
    formats: Mapping[str, str]
    units: Mapping[str, str]
    findings: Mapping[str, Findings]


def declares_array(spec: DataSpec) -> bool:
    """Return whether the spec treats the features as one array, by setting `shape`, `mean`, `scale` or `image`."""
    return bool(spec.shape or spec.mean or spec.scale != 1.0 or spec.image != "none")


def list_open_fields(spec: DataSpec, fields: Sequence[pa.Field]) -> list[pa.Field] | None:
    """List the features whose column kind may be inferred, or return None if the features must stay one array."""
    fields = [field for field in fields if field.name not in (*spec.columns, *spec.text)]
    return None if declares_array(spec) or (spec.standardize and not _are_all_numbers(spec, fields)) else fields


def _are_all_numbers(spec: DataSpec, fields: Sequence[pa.Field]) -> bool:
    return len(fields) == len(spec.features) and all(is_number(get_logical_type(f.type)) for f in fields)


def list_strings_and_ids(fields: Sequence[pa.Field]) -> tuple[list[str], list[str]]:
    """List the string columns that are not categorical, and the float columns that are named like ids."""
    strings = [f.name for f in fields if is_text(get_logical_type(f.type)) and not pa.types.is_dictionary(f.type)]
    return strings, [f.name for f in fields if pa.types.is_floating(f.type) and IDENTIFIER_NAME.search(f.name)]


def list_numeric_dates(fields: Sequence[pa.Field]) -> list[str]:
    """List the numeric columns that are named like dates, unlike the amount "sales_to_date"."""
    names = (field.name for field in fields if is_number(field.type) and DATE_NAME.search(field.name))
    return [name for name in names if not re.search(r"(?i).to[ _-]?date", name)]


def choose_units(strings: Mapping[str, pa.Array], missing: Sequence[str], reads_units: bool) -> dict[str, str]:
    """Return the unit, or "", of each sampled string column that may hold numbers or times."""
    plain = {name: "" for name in strings if may_hold_numbers_or_times(name, strings[name], missing)}
    others = [name for name in strings if reads_units and name not in plain]
    return plain | {name: unit for name in others if (unit := choose_unit(name, strings[name], missing))}


def infer_column_kinds(
    spec: DataSpec, sample: ColumnSample, inference: Inference, possible_codes: Collection[str]
) -> DataSpec:
    """Return `spec` with column kinds inferred from sampled values, where a column's type alone would mislead.

    For example, a float column of ids becomes categorical. This applies to a new tabular network. If
    `inference.marks_ambiguous` is true, the columns with a guessed kind and the columns in `possible_codes` are added
    to `DataSpec.ambiguous`.
    """
    if (fields := list_open_fields(spec, sample.fields)) is None:
        return spec
    marks_ambiguous = inference.marks_ambiguous
    if inference.reads_units and not spec.standardize:
        periods = {f.name: _describe_periods(get_period(f)) for f in fields if get_period(f)}
        spec = replace(spec, columns={**spec.columns, **periods})
        fields = [f for f in fields if f.name not in periods]
    is_numeric = _are_all_numbers(spec, fields)
    strings, floats = list_strings_and_ids(fields)
    kinds: dict[str, Kind] = {name: Category() for name in floats if _holds_whole_numbers(sample.values[name])}
    for name in list_numeric_dates(fields) if spec.reading.cleans_tables else ():
        days = sample.values[name].cast(pa.float64()).to_numpy(zero_copy_only=False)
        days = days[~np.isnan(days)]
        if len(days) and np.array_equal(days, days.clip(*SERIAL_DATES)):
            kinds[name] = Time(DEFAULT_PARTS[0 if (days % 1).any() else 1], format=SERIAL)
    guessed = set(kinds)
    if marks_ambiguous:
        guessed.update(f.name for f in fields if f.name in possible_codes)
    if marks_ambiguous and inference.embeds_integers:
        guessed.update(f.name for f in fields if pa.types.is_integer(f.type))
    if is_numeric and spec.numbers is None and (guessed or any(map(holds_integer_categories, fields))):
        # `numbers` makes the features a table instead of an array, and standardizes the other columns.
        spec = replace(spec, numbers=Number(), standardize=False)
        guessed.update(f.name for f in fields if holds_integer_categories(f))
    if marks_ambiguous:
        guessed.update(name for name in strings if holds_padded_integers(name, sample.values[name], spec.missing))
    for name, kind in _guess_string_kinds(spec, sample, strings, marks_ambiguous, inference.reads_units):
        guessed.add(name)
        kinds |= {} if kind is None else {name: kind}
    ambiguous = [name for name in spec.features if name in spec.ambiguous or (marks_ambiguous and name in guessed)]
    # The reader of a text file has already guessed which of its strings are times.
    times = [f.name for f in fields if sample.formats.get(f.name) in TIME_FORMATS]
    forgiven = {*kinds, *times} if spec.reading.forgives_guesses else set()
    lenient = [name for name in spec.features if name in spec.lenient or name in forgiven]
    return replace(spec, columns={**spec.columns, **kinds}, ambiguous=tuple(ambiguous), lenient=tuple(lenient))


def _guess_string_kinds(
    spec: DataSpec, sample: ColumnSample, names: Sequence[str], marks_ambiguous: bool, reads_units: bool
) -> Iterator[tuple[str, Kind | None]]:
    """Yield the string columns that hold numbers or times with their kind, and numeric codes with None."""
    numbers = spec.numbers
    if reads_units and DECIMAL_COMMA in sample.formats.values() and not (numbers and numbers.format):
        numbers = replace(numbers or Number(), format="decimal-comma")
    for name in names:
        values, unit, findings = sample.values[name], sample.units.get(name), sample.findings.get(name, Counter())
        kind = choose_kind(name, findings, numbers)
        is_lenient = unit or (kind is None and reads_units and has_ambiguous_commas(name, findings))
        if kind is None and is_lenient and has_ambiguous_commas(name, findings):
            kind = choose_kind(name, findings, replace(numbers or Number(), format="decimal-point"))
        if unit:
            kind = apply_unit(kind, unit, findings)
        are_codes = marks_ambiguous and unit == "" and holds_numeric_codes(name, findings, kind)
        if isinstance(kind, Number):
            # The model must not spell out a rare word. As a category, a lenient column would accept any later value.
            given = numbers.markers if numbers else ()
            kept = [word for word in kind.markers if word in given or findings["word", word] >= spec.min_stored_rows]
            if is_lenient or len(kept) < len(kind.markers):
                kind = replace(kind, markers=(*kept, ANY_WORD), needs_unit=bool(SCALING_UNIT.search(kind.unit)))
        if kind is not None and not are_codes:
            yield name, kind
            if isinstance(kind, Number):
                check_clocks(name, findings)
                for warning in list_number_warnings(name, findings, numbers, marks_ambiguous):
                    inform(log, "%s", warning)
        elif reads_units and (mixed := _guess_amounts(spec, name, values, findings, numbers, marks_ambiguous)):
            yield name, mixed
        elif are_codes:
            yield name, None


def _guess_amounts(
    spec: DataSpec, name: str, sample: pa.Array, findings: Findings, numbers: Number | None, marks_ambiguous: bool
) -> Category | None:
    """Return a `Category` kind that also encodes the number in strings like "12 kg", or None if unsuitable."""
    preferred = (numbers.format if numbers else "") or "decimal-point"
    number_format: Any = choose_amounts(name, sample, spec.missing, findings, preferred)
    if not number_format or detect_text_or_sparse_vector(pa.chunked_array([sample]), spec.missing):
        return None
    splits = marks_ambiguous and spec.reading.splits_amounts and not look_like_dates(sample)
    return Category(amounts=number_format) if splits else None


def reread_categories(spec: DataSpec, sample: ColumnSample, inference: Inference) -> DataSpec:
    """Return `spec` with column kinds for the remaining string columns of dates or amounts. See `reread_strings`."""
    strings, _ = list_strings_and_ids(list_open_fields(spec, sample.fields) or ())
    adapts = inference.infers_kinds
    reads_twice = adapts and inference.marks_ambiguous
    for name in (name for name in strings if name not in spec.ambiguous):
        if kind := reread_strings(name, sample.values[name], spec.missing, adapts=adapts, reads_twice=reads_twice):
            spec = replace(spec, columns={**spec.columns, name: kind}, lenient=tuple(sorted({*spec.lenient, name})))
            spec = replace(spec, ambiguous=(*spec.ambiguous, name)) if isinstance(kind, Category) else spec
    return spec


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


def detect_text_and_vectors(spec: DataSpec, sample: ColumnSample, rereads: bool) -> DataSpec:
    """Return `spec` with the kinds of free text and wide sparse vectors. Warn of vectors that need a setting.

    With `rereads`, dates that are written in several words are not taken for text, but left to `reread_categories`.
    """
    for name, declared in list_word_counts(spec).items():
        if name in sample.values and (numbers := _find_vector_numbers(sample, name, declared.size)):
            question(
                log,
                "sparse vector %r seems to hold numbers, which are read like counts of words. Add numbers=%s to its "
                "kind in data.columns",
                name,
                list(numbers),
            )
    is_open = spec.reading.detects_text and not (declares_array(spec) or spec.standardize)
    kinds: dict[str, Kind] = {}
    for name in (name for name in spec.features if name in sample.values and name not in spec.columns):
        values = sample.values[name]
        if is_open and (kind := detect_text_or_sparse_vector(pa.chunked_array([values]), spec.missing)):
            if isinstance(kind, SparseVector) and spec.reading.finds_numbers:
                kind = replace(kind, numbers=_find_vector_numbers(sample, name, kind.size))
            if not (rereads and is_text(values.type) and are_wordy_dates(values)):
                kinds[name] = kind
        elif name in sample.attributes and (size := measure_word_vectors(values[:DENSITY_ROWS])):
            # A dense reading keeps the model exportable to ONNX.
            inform(
                log,
                "sparse vector %r is read as dense numbers. If it holds words, setting data.columns to %s is usually "
                "more accurate, but rules out ONNX export. Set data.shape to [%d] to keep it dense",
                name,
                {name: {"kind": "sparse_vector", "size": size, "numbers": [*_find_vector_numbers(sample, name, size)]}},
                size,
            )
    return replace(spec, columns={**spec.columns, **kinds}) if kinds else spec


def _find_vector_numbers(sample: ColumnSample, name: str, size: int) -> tuple[int, ...]:
    numbers = find_numbers(sample.values[name], sample.attributes[name])
    return tuple(index for index in numbers if 0 <= index < size)  # another size is reported when the rows are read
