"""The kinds of feature columns whose type is misleading: identifiers as numbers, and numbers or times as strings."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.api.autoconfig.profile import DENSITY_ROWS, measure_word_vectors
from sparkdl.api.sources import Detect
from sparkdl.api.training.recipes.inputs import choose_input_recipe
from sparkdl.data import Category, DataSpec, Number, SparseVector, Time
from sparkdl.data.io.arrow import get_logical_type, is_ml_vector_type, is_number, is_text
from sparkdl.data.io.in_memory import convert_vectors
from sparkdl.data.io.periods import find_period_starts, get_period
from sparkdl.data.io.values import DECIMAL_COMMA, TIME_FORMATS
from sparkdl.data.label_kinds.selection import get_label_kind
from sparkdl.data.ml_attributes import MAX_ENTRIES, count_declared_entries, get_attributes_by_type
from sparkdl.data.source.base import Source
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME, holds_integer_categories
from sparkdl.data.tabular.kinds.base import MAX_EXACT_INTEGER, Kind
from sparkdl.data.tabular.kinds.numeric import ANY_WORD
from sparkdl.data.tabular.string_columns import (
    Findings,
    apply_unit,
    choose_amounts,
    choose_kind,
    choose_unit,
    has_ambiguous_commas,
    holds_numeric_codes,
    holds_padded_integers,
    list_clock_warnings,
    list_number_warnings,
    may_hold_numbers_or_times,
)
from sparkdl.data.text.detection import SAMPLE_ROWS, detect_text_or_sparse_vector
from sparkdl.data.text.vector_numbers import find_numbers
from sparkdl.data.text_labels import find_label_unit
from sparkdl.defaults.columns import Inference, may_detect_text
from sparkdl.defaults.sources import Source as RuleSource

log = logging.getLogger(__name__)

VECTOR_SAMPLE_BYTES = 32 << 20
INFERRED = RuleSource("inferred from the rows", __name__)


def infer_column_kinds(
    spec: DataSpec, source: Source, inference: Inference, possible_codes: Collection[str]
) -> DataSpec:
    """Return `spec` with column kinds inferred from sampled values, where a column's type alone would mislead.

    For example, a float column of ids becomes categorical. This applies to a new tabular network. If
    `inference.marks_ambiguous` is true, the columns with a guessed kind and the columns in `possible_codes` are added
    to `DataSpec.ambiguous`.
    """
    if spec.shape or spec.mean or spec.scale != 1.0 or spec.image != "none":
        return spec
    marks_ambiguous = inference.marks_ambiguous
    fields = source.get_fields([name for name in spec.features if name not in (*spec.columns, *spec.text)])
    if inference.reads_units and not spec.standardize:
        periods = {f.name: _describe_periods(get_period(f)) for f in fields if get_period(f)}
        spec = replace(spec, columns={**spec.columns, **periods})
        fields = [f for f in fields if f.name not in periods]
    is_numeric = len(fields) == len(spec.features) and all(is_number(get_logical_type(f.type)) for f in fields)
    if spec.standardize and not is_numeric:
        return spec
    strings = [f.name for f in fields if is_text(get_logical_type(f.type)) and not pa.types.is_dictionary(f.type)]
    floats = [f.name for f in fields if pa.types.is_floating(f.type) and IDENTIFIER_NAME.search(f.name)]
    sample = source.sample_values([*strings, *floats])
    kinds: dict[str, Kind] = {name: Category() for name in floats if _holds_whole_numbers(sample[name])}
    guessed = set(kinds)
    if marks_ambiguous:
        guessed.update(f.name for f in fields if f.name in possible_codes)
    if is_numeric and spec.numbers is None and (guessed or any(map(holds_integer_categories, fields))):
        # `numbers` makes the features a table instead of an array, and standardizes the other columns.
        spec = replace(spec, numbers=Number(), standardize=False)
        guessed.update(f.name for f in fields if holds_integer_categories(f))
    if marks_ambiguous:
        guessed.update(name for name in strings if holds_padded_integers(name, sample[name], spec.missing))
    texts = {name: sample[name] for name in strings}
    for name, kind in _guess_string_kinds(spec, source, texts, marks_ambiguous, inference.reads_units):
        guessed.add(name)
        kinds |= {} if kind is None else {name: kind}
    ambiguous = [name for name in spec.features if name in spec.ambiguous or (marks_ambiguous and name in guessed)]
    # The reader of a text file has already guessed which of its strings are times.
    formats = source.get_file_formats()
    times = [f.name for f in fields if formats.get(f.name) in TIME_FORMATS]
    forgiven = {*kinds, *times} if spec.reading.forgives_guesses else set()
    lenient = [name for name in spec.features if name in spec.lenient or name in forgiven]
    return replace(spec, columns={**spec.columns, **kinds}, ambiguous=tuple(ambiguous), lenient=tuple(lenient))


def _guess_string_kinds(
    spec: DataSpec, source: Source, sample: Mapping[str, pa.Array], marks_ambiguous: bool, reads_units: bool
) -> Iterator[tuple[str, Kind | None]]:
    """Yield the string columns that hold numbers or times with their kind, and numeric codes with None."""
    plain = [name for name in sample if may_hold_numbers_or_times(name, sample[name], spec.missing)]
    others = [name for name in sample if reads_units and name not in plain]
    units = {name: unit for name in others if (unit := choose_unit(name, sample[name], spec.missing))}
    numbers = spec.numbers
    if reads_units and DECIMAL_COMMA in source.get_file_formats().values() and not (numbers and numbers.format):
        numbers = replace(numbers or Number(), format="decimal-comma")
    examined = source.examine_strings([*plain, *units], spec.missing, units) if plain or units else {}
    for name in sample:
        findings = examined.get(name, Counter())
        kind = choose_kind(name, findings, numbers)
        is_lenient = name in units or (kind is None and reads_units and has_ambiguous_commas(name, findings))
        if kind is None and is_lenient and has_ambiguous_commas(name, findings):
            kind = choose_kind(name, findings, replace(numbers or Number(), format="decimal-point"))
        if name in units:
            kind = apply_unit(kind, units[name], findings)
        are_codes = marks_ambiguous and name in plain and holds_numeric_codes(name, findings, kind)
        if isinstance(kind, Number):
            # The model must not spell out a rare word. As a category, a lenient column would accept any later value.
            given = numbers.markers if numbers else ()
            kept = [word for word in kind.markers if word in given or findings["word", word] >= spec.min_stored_rows]
            if is_lenient or len(kept) < len(kind.markers):
                kind = replace(kind, markers=(*kept, ANY_WORD))
        if kind is not None and not are_codes:
            yield name, kind
            if isinstance(kind, Number):
                number_warnings = list_number_warnings(name, findings, numbers, marks_ambiguous)
                for warning in (*number_warnings, *list_clock_warnings(name, findings, kind)):
                    log.warning("%s", warning)
        elif reads_units and (mixed := _guess_amounts(spec, name, sample[name], findings, numbers, marks_ambiguous)):
            yield name, mixed
        elif are_codes:
            yield name, None


def _guess_amounts(
    spec: DataSpec, name: str, sample: pa.Array, findings: Findings, numbers: Number | None, marks_ambiguous: bool
) -> Category | None:
    """Return the kind that also reads a category's number and affix, if it has them. Warn if the model cannot."""
    preferred = (numbers.format if numbers else "") or "decimal-point"
    number_format: Any = choose_amounts(name, sample, spec.missing, findings, preferred)
    if not number_format or detect_text_or_sparse_vector(pa.chunked_array([sample]), spec.missing):
        return None
    if marks_ambiguous and spec.reading.splits_amounts:
        return Category(amounts=number_format)
    if not may_hold_numbers_or_times(name, sample, spec.missing):  # those get their own number or warning
        log.warning(
            "column %r has numbers with different units, and is treated as a category. Convert them to one unit", name
        )
    return None


def infer_label_unit(spec: DataSpec, source: Source) -> DataSpec:
    """Return the spec with the unit that most of the first labels have, if a regression target is text."""
    if spec.label_unit or get_label_kind(spec).choose_role(spec) != "number" or not isinstance(spec.label, str):
        return spec
    if not any(is_text(get_logical_type(field.type)) for field in source.get_fields([spec.label])):
        return spec
    return replace(spec, label_unit=find_label_unit(source.sample_values([spec.label])[spec.label], spec.missing))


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


def detect_kinds_and_numbers(source: Source, names: Sequence[str], missing: Sequence[str]) -> dict[str, Kind]:
    """Find free text and wide sparse vectors among the named columns, and the numbers within those vectors."""
    kinds = source.detect_column_kinds(names, missing)
    for name, kind in kinds.items():
        if isinstance(kind, SparseVector):
            kinds[name] = replace(kind, numbers=_find_vector_numbers(source, name, kind.size))
    return kinds


def warn_of_undeclared_numbers(spec: DataSpec, source: Source) -> None:
    """Warn if a vector that is declared as sparse has numbers, which would be compressed like counts of words."""
    kinds = {name: kind for name, kind in spec.columns.items() if isinstance(kind, SparseVector)}
    for field in source.get_fields([name for name, kind in kinds.items() if kind.scale == "log" and not kind.numbers]):
        is_vector = is_ml_vector_type(get_logical_type(field.type))
        if is_vector and (numbers := _find_vector_numbers(source, field.name, kinds[field.name].size)):
            log.warning(
                "sparse vector %r seems to hold numbers, which are read like counts of words. Add numbers=%s to its "
                "kind in data.columns",
                field.name,
                list(numbers),
            )


def suggest_sparse_kinds(spec: DataSpec, source: Source) -> None:
    """Name the setting for sparse vectors that are read as dense numbers, which keeps the model exportable to ONNX."""
    for name, kind in ({} if spec.shape else _find_sparse_kinds(spec, source)).items():
        log.warning(
            "sparse vector %r is read as dense numbers. If it holds words, setting data.columns to %s is usually "
            "more accurate, but rules out ONNX export. Set data.shape to [%d] to keep it dense",
            name,
            {name: kind},
            kind["size"],
        )


def _find_sparse_kinds(spec: DataSpec, source: Source) -> dict[str, dict[str, Any]]:
    """Return the entries of `data.columns` for the undeclared vectors that are long and sparse, like hashed words."""
    kinds = {}
    for field in source.get_fields([name for name in spec.features if name not in spec.columns]):
        name = field.name
        is_vector = is_ml_vector_type(get_logical_type(field.type))
        if not is_vector or 0 < count_declared_entries(source.rows, name) <= MAX_ENTRIES:
            continue
        vectors = [row[0] for row in source.sample_rows([name], DENSITY_ROWS)]
        if size := measure_word_vectors(convert_vectors(vectors)):
            numbers = list(_find_vector_numbers(source, name, size))
            kinds[name] = {"kind": "sparse_vector", "size": size, "numbers": numbers}
    return kinds


def _find_vector_numbers(source: Source, name: str, size: int) -> tuple[int, ...]:
    first = convert_vectors(row[0] for row in source.sample_rows([name], 1))
    count = min(SAMPLE_ROWS, 1 + VECTOR_SAMPLE_BYTES // max(first.nbytes, 1))
    sample = convert_vectors(row[0] for row in source.sample_rows([name], count))
    numbers = find_numbers(sample, get_attributes_by_type(source.rows, name))
    return tuple(index for index in numbers if 0 <= index < size)  # another size is reported when the rows are read


def adapt_spec_to_text_columns(
    spec: DataSpec,
    detect_column_types: Detect,
    *,
    should_detect: bool,
    choose_holdout: bool = False,
    has_monitored_metric: bool = True,
) -> DataSpec:
    """Mark the text and sparse vector columns in a data spec, and adjust the default validation split.

    Args:
        spec: The spec, with the network's default preprocessing applied.
        detect_column_types: Finds text and sparse vector columns from the first rows.
        should_detect: Whether to call `detect_column_types`. A saved model keeps its column types.
        choose_holdout: Whether `valid_fraction` may be changed, because the user did not set it.
        has_monitored_metric: Whether a callback or schedule watches a metric. Otherwise fine-tuning trains on all rows.
    """
    is_array = spec.shape or spec.standardize or spec.mean or spec.scale != 1.0 or spec.image != "none"
    undeclared = [name for name in spec.features if name not in spec.columns]
    is_open = should_detect and may_detect_text(spec) and not is_array
    if is_open and (kinds := detect_column_types(undeclared, spec.missing)):
        spec = replace(spec, columns={**spec.columns, **kinds})
    if not choose_holdout or not spec.valid_fraction:
        return spec
    return replace(spec, valid_fraction=choose_input_recipe(spec).choose_valid_fraction(spec, has_monitored_metric))
