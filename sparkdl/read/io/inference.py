"""Column type inference for CSV and JSON files.

For each batch of a column, the number and date formats that parse all of its values are collected. These sets are
intersected, so the inferred type does not depend on how the files were divided into batches or Spark tasks.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Role
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.labels.strings import standardize_numbers
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io import values as formats
from sparkdl.read.io.arrow import find_common_type
from sparkdl.read.io.normalize import NUMBER, normalize_string_array, trim_and_mask_missing
from sparkdl.read.io.options import OPTION_HELP, ReaderOptions
from sparkdl.read.io.values import (
    BOOLEAN,
    DECIMAL_COMMA,
    DECIMAL_POINT,
    ISO,
    MISSING_MARKERS,
    PLACEHOLDERS,
    PLAIN,
    TEXT,
    parse_values,
)
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

MAX_NUMERIC_CLASSES = 20  # a label column with more distinct numbers is in a number format, even if it also has words
# Together, 900 and 1.490 suggest thousands: a writer that pads decimals with zeros would not omit them from 900.
THOUSANDS_SIGNS = {"hundreds": r"^-?\d{3,}$", "padded": r"\.\d\d0$"}


class ColumnType(NamedTuple):
    """The inferred Arrow type of a CSV or JSON column, and its text format, such as day-first dates."""

    arrow_type: pa.DataType
    value_format: str = TEXT


@dataclass
class ColumnTypeCandidates:
    """The formats that match all values seen so far in a column, used to infer the column's type.

    Attributes:
        candidates: Arrow type for each format that fits all values. None until a value has been seen.
        has_text: Whether any non-empty string was seen, including missing-value markers.
        all_quoted: Whether all values were JSON strings.
        ambiguous: For each pair of candidate formats, a value that they read differently.
    """

    candidates: dict[str, pa.DataType] | None = None
    has_text: bool = False
    all_quoted: bool = True
    ambiguous: dict[tuple[str, str], str] = field(default_factory=dict)
    # For the label: the candidates of its numbers alone, and some of those numbers.
    _numbers: ColumnTypeCandidates | None = None
    _examples: frozenset[str] = frozenset()
    _signs: frozenset[str] = frozenset()  # the keys of THOUSANDS_SIGNS that some value matches
    _spellings: frozenset[str] = frozenset()  # of a column that is copied to predictions

    def merge(self, other: ColumnTypeCandidates) -> None:
        """Narrow a column's candidate number and date formats to those that also parse another batch, in place."""
        if self.candidates is None:
            self.candidates = other.candidates
        elif (others := other.candidates) is not None:
            merged = {
                name: _promote_arrow_types(t, others[name]) for name, t in self.candidates.items() if name in others
            }
            self.candidates = {name: t for name, t in merged.items() if t is not None}
        self.has_text |= other.has_text
        self.all_quoted &= other.all_quoted
        self.ambiguous = other.ambiguous | self.ambiguous
        self._signs |= other._signs
        self._spellings |= other._spellings
        if other._numbers is not None:
            self._numbers = self._numbers or ColumnTypeCandidates()
            self._numbers.merge(other._numbers)
            self._examples = frozenset(sorted(self._examples | other._examples)[: MAX_NUMERIC_CLASSES + 1])


def _promote_arrow_types(a: pa.DataType, b: pa.DataType) -> pa.DataType | None:
    return pa.timestamp("us") if {a, b} == {pa.date32(), pa.timestamp("us")} else find_common_type(a, b)


def derive_column_type_hints(spec: DataSpec, info: DataInfo | None) -> dict[str, Role]:
    """Determine how each column is used, such as "number", "time" or "text", to guide type inference.

    The uses come from the data spec and, if `info` is given, from the trained model's columns.
    """
    roles: dict[str, Role] = dict.fromkeys(spec.required_columns, "any")
    roles |= {name: "unused" for name in spec.key if name not in spec.features}
    encoder = info.preprocess if info is not None and isinstance(info.preprocess, TableEncoder) else None
    if info is not None and encoder is None:
        roles |= dict.fromkeys(info.spec.features, "number" if info.spec.image == "none" else "text")
    sources = {} if encoder is None else {column.name: column.source for column in encoder.columns}
    kinds = spec.columns if encoder is None else encoder.column_kinds
    roles |= {name: role for name, kind in kinds.items() if (role := kind.choose_role(sources.get(name)))}
    if isinstance(spec.label, str) and info is not None and info.labels is not None and info.labels.type is str:
        roles[spec.label] = "text"
    elif isinstance(spec.label, str) and (role := get_label_kind(spec).choose_role(spec)):
        roles[spec.label] = role
    return roles | dict.fromkeys(spec.text, "text")


@dataclass(frozen=True)
class TypeInference:
    """Infers the column types of CSV and JSON files, and converts their values to those types.

    Args:
        options: Reader options.
        roles: How each known column is used, such as "number", "time" or "text". This limits the formats to try.
        default_role: The use that is assumed for columns absent from `roles`.
        label: Name of the label column.
        missing: Missing-value markers in addition to the built-in ones.
        normalizes_label: Whether string labels are trimmed and normalized, as suits class names.
        doubts_dots: Whether a value such as "1.250" needs further evidence to be read as a decimal if its column also
            has values such as "900", which suggest that the dot separates thousands.
    """

    options: ReaderOptions
    roles: Mapping[str, Role]
    default_role: Role = "any"
    label: str | None = None
    missing: tuple[str, ...] = ()
    normalizes_label: bool = True
    doubts_dots: bool = True

    def find_candidate_types(self, name: str, column: pa.Array, quoted: bool) -> ColumnTypeCandidates:
        """Find the number, date and boolean formats that can parse every value in a batch of one column.

        `quoted` is true if the values were quoted strings in a JSON file.
        """
        profile = self._find_formats(name, column, quoted)
        if name == self.label and self.roles.get(name) != "text" and pa.types.is_string(column.type):
            numbers = pc.utf8_trim_whitespace(column.unique().drop_null())
            if profile.candidates:
                profile._numbers = replace(profile)
            else:
                numbers = numbers.filter(standardize_numbers(numbers).is_valid())
                profile._numbers = self._find_formats(name, numbers, quoted)
            profile._examples = frozenset(numbers[: MAX_NUMERIC_CLASSES + 1].to_pylist())
        return profile

    def _find_formats(self, name: str, column: pa.Array, quoted: bool) -> ColumnTypeCandidates:
        role = self.roles.get(name, self.default_role)
        if pa.types.is_nested(column.type):
            return ColumnTypeCandidates({PLAIN: column.type}, all_quoted=False)
        if column.null_count == len(column):
            return ColumnTypeCandidates()
        if not pa.types.is_string(column.type):
            fitting = (BOOLEAN,) if pa.types.is_boolean(column.type) else (PLAIN,)
            is_string = role == "text" or (role == "verbatim" and name == self.label)
            return ColumnTypeCandidates({} if is_string else dict.fromkeys(fitting, column.type), all_quoted=False)
        allowed = self._list_candidate_value_formats(role)
        numbers = _try_parse_plain_numbers(column) if PLAIN in allowed else None
        if numbers is None:
            spread = column[:: 1 + len(column) // formats.PROBE_ROWS**2]
            probe = self._replace_missing_markers_with_null(name, spread).drop_null()
            if len(probe) and all(parse_values(probe, each) is None for each in allowed):
                return ColumnTypeCandidates({}, True, quoted)
        texts = (self._replace_missing_markers_with_null(name, column) if numbers is None else column).drop_null()
        if not len(texts):
            return ColumnTypeCandidates(None, True, quoted)
        is_unused = role == "unused" and name not in self.roles
        if is_unused and pc.any(pc.match_substring_regex(texts, r"^(0\d+$|\+)")).as_py():
            return ColumnTypeCandidates({}, True, quoted)  # postal codes and phone numbers must reach the output intact
        parsed = _parse_in_each_format(texts, allowed, {} if numbers is None else {PLAIN: numbers.drop_null()})
        profile = ColumnTypeCandidates({key: values.type for key, values in parsed.items()}, True, quoted)
        for first, a in parsed.items():
            for second, b in parsed.items():
                if a is not b and pa.types.is_temporal(a.type) == pa.types.is_temporal(b.type):
                    differing = texts.filter(pc.not_equal(a.cast(pa.string()), b.cast(pa.string())))
                    if len(differing):
                        profile.ambiguous[first, second] = differing[0].as_py()
        if PLAIN in parsed and DECIMAL_COMMA in parsed:
            profile._signs = _find_signs_of_thousands(texts, parsed[PLAIN])
        return profile

    def choose_types(
        self,
        profiles: Mapping[str, ColumnTypeCandidates],
        known_formats: Mapping[str, str],
        path: str,
        sep: str,
        is_sep_given: bool,
    ) -> dict[str, ColumnType]:
        """Choose each column's Arrow type and text format from the formats that parse all of its values.

        `profiles` holds each column's candidate formats. If they disagree, as for "01/02/2024", prefer the reader
        options, then the training files' formats (`known_formats`), then the formats of other columns. Raise DataError
        if the column is still ambiguous. A separator `sep` that was detected as ";" makes a number such as "1.250"
        ambiguous.
        """
        with_words = self._find_numeric_label_with_words(profiles)
        profiles = {**profiles, **with_words}
        fitting = {name: self._drop_unsuitable_value_formats(name, profile) for name, profile in profiles.items()}
        evidence = {next(iter(only)) for each in fitting.values() if len(only := each.keys() - {PLAIN}) == 1}
        types = {}
        for name, candidates in fitting.items():
            if not candidates:
                types[name] = self._choose_fallback_column_type(name, profiles[name], known_formats.get(name))
                continue
            choice = next(iter(candidates))
            rival = next((other for other in candidates if (choice, other) in profiles[name].ambiguous), None)
            if rival is not None and choice not in self._date_patterns:
                seen = evidence.intersection(candidates)
                supported = seen or (candidates.keys() - {PLAIN}) & set(known_formats.values())
                has_signs = self.doubts_dots and profiles[name]._signs == THOUSANDS_SIGNS.keys()
                # Another column's commas are weak evidence, because they may separate lists such as "1,2".
                is_weak = choice == PLAIN and supported == {DECIMAL_COMMA} and sep != ";" and not has_signs
                if known_formats.get(name) in candidates.keys() - {PLAIN}:
                    choice = known_formats[name]
                elif len(supported) == 1 and not (is_weak and not known_formats):
                    (choice,) = supported
                elif has_signs and known_formats.get(name) == PLAIN:  # the training files had integers
                    choice = DECIMAL_COMMA
                elif choice != PLAIN or is_weak or has_signs or (sep == ";" and not is_sep_given):
                    raise _build_ambiguous_format_error(
                        path, name, profiles[name].ambiguous[choice, rival], choice, rival
                    )
            if {choice, known_formats.get(name)} == {formats.DAY_FIRST, formats.MONTH_FIRST}:
                inform(
                    log,
                    "%s: column %r has %s dates, but the training data was %s",
                    path,
                    name,
                    choice,
                    known_formats[name],
                )
            arrow_type = candidates[choice]
            if self.roles.get(name) == "clock" and getattr(arrow_type, "tz", None):
                arrow_type = pa.string()  # the encoder needs the local time, which a conversion to UTC would lose
            types[name] = ColumnType(arrow_type, PLAIN if choice == DECIMAL_POINT and PLAIN in candidates else choice)
        for name in with_words:  # the numbers are rewritten, and the words are reported when the rows are validated
            value_format = types[name].value_format
            types[name] = ColumnType(pa.string(), TEXT if value_format == PLAIN else value_format)
        return types

    def _find_numeric_label_with_words(
        self, profiles: Mapping[str, ColumnTypeCandidates]
    ) -> dict[str, ColumnTypeCandidates]:
        """Map the label's name to the candidates of its numbers, if only words keep it from being numeric."""
        name = self.label or ""
        label = profiles.get(name)
        if label is None or label.candidates or label._numbers is None or not label._numbers.candidates:
            return {}
        is_numeric = self.roles.get(name) == "number" or len(label._examples) > MAX_NUMERIC_CLASSES
        return {name: label._numbers} if is_numeric else {}

    def cast_column(self, name: str, column: pa.Array, column_type: ColumnType) -> pa.Array | None:
        """Convert a batch of one column's values to the inferred type. Return None if a value cannot be parsed."""
        arrow_type, value_format = column_type
        if column.null_count == len(column):
            return pa.nulls(len(column), arrow_type)
        if pa.types.is_nested(column.type) and column.type != arrow_type:
            rows = column.to_pylist()
            return pa.array([r if r is None or arrow_type != pa.string() else str(r) for r in rows], arrow_type)
        if not pa.types.is_string(column.type):
            return column.cast(arrow_type, safe=False)
        if arrow_type == pa.string() and self.roles.get(name) == "number":
            return self._rewrite_valid_numbers(name, column, value_format)
        if value_format == TEXT:
            column = pc.utf8_ltrim_whitespace(column) if self.options.trim_left else column
            column = pc.utf8_rtrim_whitespace(column) if self.options.trim_right else column
            return normalize_string_array(column) if name == self.label and self.normalizes_label else column
        if value_format == PLAIN:
            with suppress(pa.ArrowInvalid):
                if not pc.is_nan(numbers := column.cast(arrow_type)).true_count:
                    return numbers
        texts = self._replace_missing_markers_with_null(name, column)
        if pa.types.is_string(arrow_type):
            return pc.coalesce(formats.normalize_number_or_date_strings(texts, value_format), texts)
        if texts.null_count == len(texts):
            return pa.nulls(len(texts), arrow_type)
        parsed = parse_values(texts, value_format)
        return None if parsed is None else parsed.cast(arrow_type, safe=False)

    def _rewrite_valid_numbers(self, name: str, column: pa.Array, value_format: str) -> pa.Array:
        """Rewrite the numbers among invalid values so that the model's own number format cannot read them again."""
        if value_format != TEXT:
            column = self._replace_missing_markers_with_null(name, column)
            column = pc.coalesce(formats.normalize_number_or_date_strings(column, value_format), column)
        return pc.replace_substring_regex(column, r"^(\s*[+-]?[1-9]\d?\d?\.\d{3})\s*$", r"\10")  # 1.250 as 1.2500

    @cached_property
    def _date_patterns(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.options.timestamp_format, self.options.date_format)))

    def _list_candidate_value_formats(self, role: Role) -> tuple[str, ...]:
        """List the number, date and boolean formats to try, best first, given a column's use, such as "number"."""
        if role in ("text", "verbatim") or not self.options.infer_schema:
            return ()
        by_decimal = {None: formats.NUMBER_FORMATS, ".": (PLAIN, DECIMAL_POINT), ",": (DECIMAL_COMMA,)}
        numbers, times = (*by_decimal[self.options.decimal], BOOLEAN), (*self._date_patterns, *formats.TIME_FORMATS)
        plain = (numbers[0], BOOLEAN)
        unused = (*plain, *self._date_patterns, ISO)
        allowed = {"any": numbers + times, "number": numbers, "code": plain, "unused": unused}
        return allowed.get(role, times)

    def _replace_missing_markers_with_null(self, name: str, column: pa.Array) -> pa.Array:
        # A numeric marker such as "-1" would be a number in a Parquet file, so it stays one here.
        words = [marker for marker in self.missing if not re.match(NUMBER, marker)]
        return trim_and_mask_missing(column, (*MISSING_MARKERS, *words, *(() if name == self.label else PLACEHOLDERS)))

    def _drop_unsuitable_value_formats(
        self, name: str, type_candidates: ColumnTypeCandidates
    ) -> dict[str, pa.DataType]:
        """Remove unsuitable formats from a column's candidates.

        JSON strings are not parsed as numbers unless the column must be numeric. Class labels are not parsed as dates.
        """
        numeric = not type_candidates.all_quoted or self.roles.get(name) == "number"
        candidates = (type_candidates.candidates or {}).items()
        return {key: t for key, t in candidates if (name != self.label if pa.types.is_temporal(t) else numeric)}

    def _choose_fallback_column_type(
        self, name: str, type_candidates: ColumnTypeCandidates, training_format: str | None
    ) -> ColumnType:
        """Choose how to read a column when no single number or date format parses all of its values.

        The column is read as strings, unless it is numeric and empty. If it should hold numbers or times, the expected
        format is recorded too, so that valid values are still parsed and only malformed rows are rejected later.
        """
        role = self.roles.get(name)
        if type_candidates.candidates is None and role == "number":
            return ColumnType(pa.float64(), PLAIN)
        if role == "number":
            value_format = {",": DECIMAL_COMMA, ".": DECIMAL_POINT}.get(self.options.decimal or "", training_format)
            return ColumnType(pa.string(), value_format if value_format in (DECIMAL_COMMA, DECIMAL_POINT) else TEXT)
        if role == "text" and name == self.label and training_format in (DECIMAL_COMMA, DECIMAL_POINT):
            return ColumnType(pa.string(), training_format)  # the classes are the rewritten numbers
        if role in ("time", "clock"):
            value_format = next(
                iter(self._date_patterns), training_format if training_format in formats.TIME_FORMATS else ISO
            )
            return ColumnType(pa.string(), value_format or ISO)
        return ColumnType(pa.string())


def _find_signs_of_thousands(texts: pa.Array, numbers: pa.Array) -> frozenset[str]:
    if pa.types.is_integer(numbers.type):  # common, so it avoids the regular expressions
        low, high = pc.min_max(numbers).as_py().values()
        return frozenset(["hundreds"] if max(-low, high) >= 100 else [])
    return frozenset(key for key, regex in THOUSANDS_SIGNS.items() if pc.match_substring_regex(texts, regex).true_count)


def _try_parse_plain_numbers(column: pa.Array) -> pa.Array | None:
    """Parse the common case quickly: plain numbers without padding or missing-value markers. Else return None."""
    numbers = parse_values(column, PLAIN)
    return None if numbers is None or pc.is_nan(numbers).true_count else numbers


def _parse_in_each_format(
    texts: pa.Array, value_formats: tuple[str, ...], parsed_by_format: dict[str, pa.Array]
) -> dict[str, pa.Array]:
    """Try to parse the strings in each allowed format, and store each fully successful result in `parsed_by_format`."""
    for name in value_formats:
        if name in formats.TIME_FORMATS and ISO in parsed_by_format:  # no other order matches an ISO date
            continue
        plain = parsed_by_format.get(PLAIN)
        if plain is not None and (name == DECIMAL_POINT or (name == DECIMAL_COMMA and pa.types.is_integer(plain.type))):
            parsed_by_format[name] = plain
        elif (plain is None or name == DECIMAL_COMMA) and parse_values(texts[: formats.PROBE_ROWS], name) is not None:
            values = parse_values(texts, name)
            parsed_by_format |= {} if values is None else {name: values}
    return parsed_by_format


def _build_ambiguous_format_error(
    path: str, name: str, example: str, first_format: str, second_format: str
) -> DataError:
    if first_format in formats.NUMBER_FORMATS:
        problem, fix = "have a decimal mark or a thousands separator", 'decimal to "." or ","'
    else:
        year, mark = "yyyy" if re.search(r"\d{4}", example) else "yy", "/" if "/" in example else "-"
        orders = {formats.DAY_FIRST: ("dd", "MM", year), formats.MONTH_FIRST: ("MM", "dd", year)}
        a, b = (mark.join(orders.get(order, (year, "MM", "dd"))) for order in (first_format, second_format))
        problem, fix = f"be a {first_format} or a {second_format} date", f'dateFormat to "{a}" or "{b}"'
    return DataError(
        f"{path}: column {name!r} is ambiguous: {example!r} could {problem}. Set the option {fix}, or list the column "
        f"in data.text to keep it as text. {OPTION_HELP}"
    )
