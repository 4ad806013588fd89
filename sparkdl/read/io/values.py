"""Parsers for booleans, numbers and times that are written as text.

A value format is a constant of this module, such as `DECIMAL_COMMA`, or a Java date pattern, such as "dd/MM/yyyy".
A time format that ends in `ANY_ENDING` ignores the text after the time, such as the name of a zone.
Models store these strings, so they must not change.
"""

from __future__ import annotations

import re
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc

TEXT, BOOLEAN, PLAIN = "text", "boolean", "plain"
DECIMAL_POINT, DECIMAL_COMMA = "decimal-point", "decimal-comma"  # both allow thousands separators
ISO, DAY_FIRST, MONTH_FIRST, YEAR_FIRST = "iso", "day-first", "month-first", "year-first"
NUMBER_FORMATS = (PLAIN, DECIMAL_POINT, DECIMAL_COMMA)
TIME_FORMATS = (ISO, DAY_FIRST, MONTH_FIRST, YEAR_FIRST)
ANY_ENDING = "*"
SERIAL = "serial"  # the days since 30 December 1899, as spreadsheets count them

# Missing values among numbers, booleans and times. A text column keeps these words.
MISSING_MARKERS = (
    *("", "?", "NA", "N/A", "n/a", "NaN", "nan", "-NaN", "-nan", "NULL", "null", "<NA>", "NaT", "\\N", "#NA"),
    *("#N/A", "#N/A N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NUM!", "1.#IND", "-1.#IND", "1.#QNAN", "-1.#QNAN"),
)
PLACEHOLDERS = ("None", "-", "--", ".")  # also missing, except in the label column, where they may be classes

PROBE_ROWS = 16  # tried first, because an Arrow cast is slow when many values fail
NUMBER_TYPES = (pa.int32(), pa.int64(), pa.float64())
TIME_TYPES = (pa.date32(), pa.timestamp("us"), pa.timestamp("us", "UTC"))
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")

_NO_NUMBER = re.compile(rb"[:/A-DF-Za-dghj-mo-z]")  # a number has no letters but those of "e" and "inf"
_GROUP_MARKS = " '\u00a0\u202f\u2019"
_DAY, _MONTH, _YEAR = r"(?P<day>\d\d?)", r"(?P<month>\d\d?)", r"(?P<year>\d{4})"
_ANY_YEAR, _MONTH_NAME = r"(?P<year>\d{4}|\d\d)", rf"(?P<month>{'|'.join(MONTHS)})[a-z]*\.?"
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? )?"
_ORDINAL = rf"{_DAY}(?:st|nd|rd|th|\.)?"
_OFFSET = r"(?P<offset>Z|UTC|GMT|[+-]\d\d(?::?\d\d)?)"
_FRACTION = r"(?P<fraction>\d{1,6})\d*"
_CLOCK = (
    rf"(?:(?:[T:]|,? +)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,]{_FRACTION})?)?"
    rf" ?(?P<half>[AP]M)? ?{_OFFSET}?)?"
)
# Two-digit years need slashes or a month name, so that a version number such as 1.2.10 is not a date.
_DATE_REGEXES = {
    ISO: (rf"{_YEAR}-{_MONTH}-{_DAY}",),
    DAY_FIRST: (
        rf"{_DAY}/{_MONTH}/{_ANY_YEAR}",
        rf"{_DAY}[-.]{_MONTH}[-.]{_YEAR}",
        rf"{_WEEKDAY}{_ORDINAL}(?:[-/ ]| of ){_MONTH_NAME},?[-/ ]{_ANY_YEAR}",
        rf"{_DAY}(?P<month>{'|'.join(MONTHS)}){_ANY_YEAR}",
    ),
    MONTH_FIRST: (
        rf"{_MONTH}/{_DAY}/{_ANY_YEAR}",
        rf"{_MONTH}-{_DAY}-{_YEAR}",
        rf"{_WEEKDAY}{_MONTH_NAME}[-/ ] ?{_ORDINAL},?[-/ ]{_ANY_YEAR}",
    ),
    YEAR_FIRST: (
        rf"{_ANY_YEAR}/{_MONTH}/{_DAY}",
        rf"{_YEAR}\.{_MONTH}\.{_DAY}",
        rf"{_YEAR}[-/ ]{_MONTH_NAME}[-/ ]{_DAY}",
    ),
}
# With ANY_ENDING, these also become the usual clock: "at 9.28 p.m.", and the clock in "Sep 07 21:28:48 +0000 2019".
_CLOCK_REWRITES = (
    (r"(\d,?) at (\d)", r"\1 \2"),
    (r"(\d,? (?:[01]?\d|2[0-3]))[.h]([0-5]\d)", r"\1:\2"),
    (r"(?i)([ap])\.m\.", r"\1m"),
    (r"^([A-Za-z ]+\d\d?)( \d\d:.*)( \d{4})$", r"\1\3\2"),
)
_JAVA_FIELDS = {
    "yyyy": _YEAR,
    "yy": r"(?P<year>\d\d)",
    "MMMM?": _MONTH_NAME,
    "MM?": _MONTH,
    "dd?": _DAY,
    "HH?|hh?": r"(?P<hour>\d\d?)",
    "mm?": r"(?P<minute>\d\d?)",
    "ss?": r"(?P<second>\d\d?)",
    "S+": _FRACTION,
    "a": r"(?P<half>[AP]M)",
    "X+|x+|Z+": _OFFSET,
}


def date_pattern_to_regex(pattern: str) -> str | None:
    """Translate a Java date pattern to a regular expression, or return None if it uses unsupported syntax."""
    regex = ""
    for match in re.finditer(r"'[^']+'|([A-Za-z])\1*|.", pattern):
        token = match[0]
        field = next((field for letters, field in _JAVA_FIELDS.items() if re.fullmatch(letters, token)), None)
        if field is None and (match[1] or token in "[]'"):
            return None
        regex += field or re.escape(token.strip("'"))
    if any(regex.count(f"<{name}>") != 1 for name in ("year", "month", "day")):
        return None
    return regex if "<hour>" in regex else regex + _CLOCK


def is_time_format(value_format: str) -> bool:
    """Return whether a string is a named time format or a supported Java pattern."""
    return value_format.removesuffix(ANY_ENDING) in TIME_FORMATS or date_pattern_to_regex(value_format) is not None


def parse_values(texts: pa.Array, value_format: str) -> pa.Array | None:
    """Parse trimmed strings into the narrowest Arrow type, or return None if any of them is in another format."""
    if value_format == BOOLEAN:
        return _parse_booleans(texts)
    if value_format == PLAIN:
        return _parse_numbers(texts)
    if value_format == ISO and (times := _cast_to_first_fitting_type(texts, TIME_TYPES)) is not None:
        return times
    # A date has at least two numbers. This saves compiling the patterns of each format for each column of words.
    if value_format in TIME_FORMATS and pc.match_substring_regex(texts[:PROBE_ROWS], r"\d\D+\d").false_count:
        return None
    if value_format in NUMBER_FORMATS and _NO_NUMBER.search(_get_string_bytes(texts[: PROBE_ROWS**2])):
        return None
    encoded = texts.dictionary_encode()
    standard = normalize_number_or_date_strings(encoded.dictionary, value_format)
    if standard.null_count:
        return None
    is_numeric = value_format in NUMBER_FORMATS
    parsed = _parse_numbers(standard) if is_numeric else _cast_to_first_fitting_type(standard, TIME_TYPES)
    return None if parsed is None else parsed.take(encoded.indices)


def normalize_number_or_date_strings(texts: pa.Array, value_format: str) -> pa.Array:
    """Rewrite strings as plain numbers or ISO 8601 times. Strings in another format become null."""
    if value_format in NUMBER_FORMATS:
        point, group = (",", ".") if value_format == DECIMAL_COMMA else (".", ",")
        marks = f"[{group}{_GROUP_MARKS}]"
        regex = rf"^[+-]?((\d+|[1-9]\d?\d?({marks}\d{{3}})+)([{point}]\d*)?|[{point}]\d+)([eE][+-]?\d+)?$|^-?inf$"
        numbers = pc.replace_substring(pc.replace_substring_regex(texts, marks, ""), point, ".")
        return pc.if_else(pc.match_substring_regex(texts, regex), numbers, None)
    ending = r"(?:[^\d:].*)?" if value_format.endswith(ANY_ENDING) else ""
    value_format = value_format.removesuffix(ANY_ENDING)
    for old, new in _CLOCK_REWRITES if ending else ():
        texts = pc.replace_substring_regex(texts, old, new)
    with_clock = [date + _CLOCK for date in _DATE_REGEXES.get(value_format, ())]
    regexes = with_clock or [str(date_pattern_to_regex(value_format))]
    times = pa.nulls(len(texts), pa.string())
    for regex in regexes:
        fields = pc.extract_regex(texts, f"(?i)^{regex}{ending}$")
        if fields.null_count < len(fields):
            times = pc.coalesce(times, _regex_matches_to_iso8601(fields))
    return times


def _regex_matches_to_iso8601(matches: pa.StructArray) -> pa.Array:
    """Assemble ISO 8601 strings from the named groups of a date regex."""
    groups = dict(zip((field.name for field in matches.type), matches.flatten(), strict=True))
    names = ("year", "month", "day", "hour", "minute", "second", "fraction", "half", "offset")
    year, month, day, hour, minute, second, fraction, half, offset = (groups.get(n, pa.scalar("")) for n in names)
    join = pc.binary_join_element_wise

    def pad_to_two_digits(digits: pa.Array) -> pa.Array:
        return pc.utf8_lpad(digits.cast(pa.string()), 2, "0")

    century = pc.if_else(pc.less(year, "69"), "20", "19")  # the POSIX rule
    year = pc.if_else(pc.equal(pc.binary_length(year), 2), join(century, year, ""), year)
    month = pc.coalesce(pad_to_two_digits(pc.add(pc.index_in(pc.ascii_lower(month), pa.array(MONTHS)), 1)), month)
    hours, half = pad_to_two_digits(hour).cast(pa.int64()), pc.ascii_upper(half)
    hours = pc.if_else(pc.and_(pc.not_equal(half, ""), pc.equal(hours, 12)), 0, hours)
    hours = pc.if_else(pc.equal(half, "PM"), pc.add(hours, 12), hours)
    date = join(year, pad_to_two_digits(month), pad_to_two_digits(day), "-")
    clock = join(pad_to_two_digits(hours), pad_to_two_digits(minute), pad_to_two_digits(second), ":")
    offset = pc.replace_substring_regex(pc.ascii_upper(offset), "UTC|GMT", "Z")
    return pc.if_else(pc.equal(hour, ""), date, join(date, "T", clock, ".", pc.utf8_rpad(fraction, 6, "0"), offset, ""))


def _parse_booleans(texts: pa.Array) -> pa.Array | None:
    index = pc.index_in(pc.ascii_lower(texts), pa.array(["false", "true"]))
    return index.cast(pa.bool_()) if index.null_count == texts.null_count else None


def _parse_numbers(texts: pa.Array) -> pa.Array | None:
    numbers = _cast_to_first_fitting_type(texts, NUMBER_TYPES)
    if numbers is None:
        return None
    if pa.types.is_integer(numbers.type):  # Arrow accepts hexadecimal, which in a table is an identifier
        return None if b"x" in _get_string_bytes(texts).lower() else numbers
    large = texts.filter(pc.greater_equal(pc.abs(numbers), 2.0**53))
    if not len(large) or not pc.any(pc.match_substring_regex(large, r"^[+-]?\d+$")).as_py():
        return numbers
    if pc.any(pc.starts_with(texts, "+")).as_py():  # Arrow's integer parser rejects a plus sign
        return _parse_numbers(pc.utf8_ltrim(texts, "+"))
    # Integers beyond 64 bits are identifiers too: several of them would round to the same float.
    return None if pc.any(pc.match_substring_regex(large, r"^-?\d{19,}$")).as_py() else numbers


def _get_string_bytes(texts: pa.Array) -> bytes:
    """Return the concatenated bytes of a string array."""
    return bytes(pa.concat_arrays([texts.drop_null()]).buffers()[2] or b"")


def _cast_to_first_fitting_type(texts: pa.Array, types: tuple[pa.DataType, ...]) -> pa.Array | None:
    """Cast strings to the first of the types that holds them all."""
    for arrow_type in types:
        with suppress(pa.ArrowInvalid):
            for rows in (PROBE_ROWS, PROBE_ROWS**3):
                texts[:rows].cast(arrow_type)
            return texts.cast(arrow_type)
    return None
