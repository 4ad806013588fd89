"""Detection of string columns that hold numbers or times.

The first rows select the candidates, and all rows decide. Each batch yields counts of findings. Their sum depends on
neither the order of the rows nor their division into tasks, as far as the decision uses it.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.columns.column_types import infer_column_kind
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.numeric import Number
from sparkdl.columns.kinds.times import Time
from sparkdl.errors import DataError
from sparkdl.read.io import values as formats
from sparkdl.read.io.normalize import decode_arrow_encodings, trim_and_mask_missing
from sparkdl.read.io.periods import convert_periods
from sparkdl.read.io.quantities import (
    MAX_CLOCK_HOURS,
    MIN_UNIT_SHARE,
    count_quantities,
    find_bare_numbers,
    find_unit,
    is_currency,
    rewrite_as_numbers,
    split_affixes,
)

FORMATS = (*formats.NUMBER_FORMATS, *formats.TIME_FORMATS)
MAX_CODES = 20  # up to this many different integers are a category
MIN_CODE_DIGITS = 4  # integers that all have the same length are codes if they are at least this long
CODE = r"^(0\d+$|\+\d{7,}$)"  # postal codes and phone numbers
INTEGER = r"^-?\d+$"
PADDED_INTEGER = r"^0\d+$"
LONG_INTEGER = r"^-?\d{16,}(\.0*)?$"  # float64 rounds such numbers
PADDED_FRACTION = r"^\d+\.\d+0$"
CODE_WORD = re.compile(r"\d[A-Za-z]|[A-Za-z]\d")  # such as "85123A"
MAX_WORDS = 50  # different strings that a column of numbers may have besides them
MAX_WORD_SHARE = 0.1  # of the rows with a value
MAX_FREQUENT_WORDS = 3  # this many words may exceed that share, among more than MAX_CODES different numbers
MAX_NAMED = 5  # words that a warning names
# In place of a unit: strings such as "2020Q1", and a few different integers, which are levels unless a word is stray.
PERIOD = "<period>"
LEVELS = "<levels>"
MIN_LEVELS = 5
MAX_STRAY_SHARE = 0.01  # of the rows
CLOCKS = {"two fields": r"^(?P<first>\d{1,9}):\d\d$", "three fields": r"^(?P<first>\d{1,9}):\d\d:\d\d(?:\.\d+)?$"}
MAX_RACE_HOURS = 3
LETTERED_CODE = r"^(?P<digits>\d{4,})\pL{0,2}$"  # such as 85123A
MIN_CODE_SHARE = 0.95  # of the values, whose digits must have one length
# Periods of different lengths may start on the same day.
PERIOD_FORMS = (r"(?i)Q", r"(?i)W", r"(?i)^[^QW]*$")
LIKELY_YEAR = r"^(1[6-9]|2[01])\d\d-"  # other years belong to codes, such as the account 4100-02

Finding = tuple[str, ...]  # a keyword and its arguments
Findings = Counter[Finding]  # the counts of "word" and "numbers" are rows, and the others only show presence


def may_hold_numbers_or_times(name: str, sample: pa.Array, missing: Sequence[str]) -> bool:
    """Return whether the first rows of a string column call for examining all of it."""
    texts, _ = _count_distinct(sample, missing)
    if not len(texts):
        return len(sample) > 0
    if _matches_all(texts, INTEGER) and len(texts) <= MAX_CODES:
        return False
    return bool(_list_fitting_formats(name, examine_strings(sample, missing)))


def choose_unit(name: str, sample: pa.Array, missing: Sequence[str], folds: bool = True) -> str:
    """Return the unit that the first rows of a string column have, or PERIOD, LEVELS or ""."""
    texts, _ = _count_distinct(sample, missing)
    if IDENTIFIER_NAME.search(name):
        return ""
    if len(texts) <= MAX_CODES + 1 and pc.match_substring_regex(texts, INTEGER).true_count >= MIN_LEVELS:
        return LEVELS
    if len(texts) <= MAX_CODES:
        return ""
    return find_unit(texts, folds) if convert_periods(texts[: formats.PROBE_ROWS]).null_count else PERIOD


def holds_padded_integers(name: str, sample: pa.Array, missing: Sequence[str]) -> bool:
    """Return whether the first rows are many different integers, some with leading zeros as in postal codes."""
    texts, _ = _count_distinct(sample, missing)
    is_padded = pc.match_substring_regex(texts, PADDED_INTEGER).true_count > 0
    return is_padded and len(texts) > MAX_CODES and _matches_all(texts, INTEGER) and not IDENTIFIER_NAME.search(name)


def is_formatted(name: str, sample: pa.Array, missing: Sequence[str]) -> bool:
    """Return whether strings are times, or numbers other than the plain integers that may be codes."""
    findings = examine_strings(sample, missing)
    return not _has_only_integers(findings) and bool(_list_fitting_formats(name, findings))


def examine_strings(values: pa.Array, missing: Sequence[str], *, unit: str = "", folds: bool = True) -> Findings:
    """Count the evidence for each number and time format in a batch of strings.

    Words such as "on request" do not rule out a number format. The column's `unit`, such as "kg", is first removed from
    the strings, with `folds` in any letter case.
    """
    texts, rows = _count_distinct(values, missing)
    if not len(texts):
        return Counter()
    shapes = list(_describe_forms(texts, unit))
    if unit == PERIOD:
        texts = pc.coalesce(convert_periods(texts), texts)
    elif unit:
        texts = rewrite_as_numbers(texts, unit, folds)
    readings = [formats.normalize_number_or_date_strings(texts, each) for each in formats.NUMBER_FORMATS[1:]]
    is_word = pc.ends_with(pc.coalesce(*readings), "inf").fill_null(True)
    numbers = texts.filter(pc.invert(is_word))
    findings = Counter([*_try_formats(texts, formats.TIME_FORMATS), *shapes])
    words = zip(*(each.filter(is_word)[: MAX_WORDS + 1].to_pylist() for each in (texts, rows)), strict=True)
    for word, count in words:
        findings["word", word] += count
    if len(numbers):
        findings.update(_try_formats(numbers, formats.NUMBER_FORMATS))
        findings.update(_describe_numbers(numbers))
        findings.update([("formatted",)] if unit else [])
        findings[("numbers",)] = pc.sum(rows.filter(pc.invert(is_word))).as_py()
    return findings


def _describe_forms(texts: pa.Array, unit: str) -> Iterator[Finding]:
    """Yield the ways of writing a value that would be lost with the unit."""
    if unit == PERIOD:
        yield from (("form", form) for form in PERIOD_FORMS if pc.match_substring_regex(texts, form).true_count)
        if not _matches_all(convert_periods(texts), LIKELY_YEAR):
            yield ("mixed",)
    elif unit not in ("", LEVELS) and not is_currency(unit) and find_bare_numbers(texts).true_count:
        yield ("mixed",)  # as "500" beside "500K"
    for key, regex in CLOCKS.items() if unit in ("h", "s") else ():
        firsts = pc.extract_regex(texts, regex).flatten()[0].drop_null().unique().to_pylist()
        yield from ((key, first) for first in firsts)


def _try_formats(texts: pa.Array, names: Sequence[str]) -> Iterator[Finding]:
    probe = texts[: formats.PROBE_ROWS]
    likely = (name for name in names if _parse(probe, name) is not None)
    readings = {name: parsed for name in likely if (parsed := _parse(texts, name)) is not None}
    yield from (("fails", name) for name in names if name not in readings)
    yield from (("type", str(parsed.type)) for parsed in readings.values())
    for a, b in combinations(readings, 2):
        if not readings[a].cast(pa.string()).equals(readings[b].cast(pa.string())):
            yield "differ", a, b


def _describe_numbers(numbers: pa.Array) -> Iterator[Finding]:
    smallest = numbers.take(pc.bottom_k_unstable(numbers, MAX_CODES + 1))
    yield from (("number", text) for text in smallest.to_pylist())
    if pc.match_substring_regex(numbers, CODE).true_count:
        yield ("code",)
    for keyword, pattern in (("long", LONG_INTEGER), ("padded", PADDED_FRACTION)):
        if pc.match_substring_regex(numbers, pattern).true_count:
            yield (keyword,)
    (fractions,) = pc.extract_regex(numbers, r"\.(?P<fraction>\d+)$").flatten()
    yield from (("places", str(length)) for length in pc.unique(pc.binary_length(fractions)).drop_null().to_pylist())
    if _matches_all(numbers, INTEGER):
        yield from (("digits", str(length)) for length in pc.unique(pc.binary_length(numbers)).to_pylist())
    else:
        yield ("formatted",)


def examine_batches(
    batches: Iterable[pa.RecordBatch],
    missing: Sequence[str],
    *,
    units: Mapping[str, str] | None = None,
    folds: bool = True,
) -> dict[str, Findings]:
    """Apply `examine_strings` to each column of all batches. `units` has the unit of some columns."""
    findings: dict[str, Findings] = {}
    for batch in batches:
        for name, values in zip(batch.schema.names, batch.columns, strict=True):
            if _list_possible_formats(name, found := findings.setdefault(name, Counter())):
                found.update(examine_strings(values, missing, unit=(units or {}).get(name, ""), folds=folds))
                for text in _list_arguments(found, "number")[MAX_CODES + 1 :]:
                    del found["number", text]
    return findings


def choose_kind(name: str, findings: Findings, numbers: Number | None) -> Kind | None:
    """Return a `Number` or `Time` that reads the column, or None if its strings are codes, mixed or ambiguous."""
    fitting = _list_fitting_formats(name, findings)
    if not findings or not fitting:
        return None
    choice = fitting[0]
    if numbers is not None and numbers.decimal == "," and formats.DECIMAL_COMMA in fitting:
        choice = formats.DECIMAL_COMMA
    elif numbers is not None and numbers.format in fitting:
        choice = numbers.format
    elif choice == formats.PLAIN:
        choice = formats.DECIMAL_POINT
    elif any(("differ", choice, other) in findings for other in fitting):
        return None
    if choice in formats.TIME_FORMATS:
        widest, *others = (each for each in reversed(formats.TIME_TYPES) if ("type", str(each)) in findings)
        if others and getattr(widest, "tz", None):  # only some times have a UTC offset
            return None
        return infer_column_kind(name, widest).resolve_column(name, widest).kind.with_format(choice)
    lengths = _list_arguments(findings, "digits")
    if _has_only_integers(findings) and len(lengths) == 1 and int(lengths[0]) >= MIN_CODE_DIGITS:
        return None
    kind = numbers or Number()
    markers = tuple(sorted({*kind.markers, *_list_arguments(findings, "word")}))
    return replace(kind, decimal=".", format="", markers=markers).with_format(choice)


def apply_unit(kind: Kind | None, unit: str, findings: Findings) -> Kind | None:
    """Complete the result of `choose_kind` with that of `choose_unit`, or return None if not all rows agree."""
    if ("mixed",) in findings or len(_list_arguments(findings, "form")) > 1:
        return None
    if unit == PERIOD:
        return kind and Time(("yearday",), trend=True)
    words = _list_arguments(findings, "word")
    has_other_units = sum(any(map(str.isdigit, word)) for word in words) > 1  # as "3 lb" and "4 lb" among "5 kg"
    if not isinstance(kind, Number) or has_other_units:
        return None
    if unit == LEVELS:
        strays = sum(findings["word", word] for word in words)
        return kind if 0 < strays <= max(1, MAX_STRAY_SHARE * findings[("numbers",)]) else None
    short, long = (_list_arguments(findings, key) for key in CLOCKS)
    if short and long:
        # Races omit hours of 0, as in "12:10" beside "1:02:10". Clocks omit seconds of 0, as in "22:15".
        minutes, hours = (max(map(int, fields)) for fields in (short, long))
        has_few_hours = hours <= MAX_RACE_HOURS or all(len(field) == 1 for field in long)
        unit = "s" if minutes > MAX_CLOCK_HOURS or (minutes > hours and has_few_hours) else "h"
    return replace(kind, unit=unit)


def choose_amounts(name: str, sample: pa.Array, missing: Sequence[str], findings: Findings, preferred: str) -> str:
    """Return the number format of strings that are quantities in several units or none that is known, or else ""."""
    texts, _ = _count_distinct(sample, missing)
    if len(texts) <= MAX_CODES or IDENTIFIER_NAME.search(name):
        return ""
    lengths = pc.utf8_length(pc.extract_regex(texts, LETTERED_CODE).flatten()[0]).drop_null()
    if max(Counter(lengths.to_pylist()).values(), default=0) > MIN_CODE_SHARE * len(texts):
        return ""
    counts = {each: count_quantities(texts, each) for each in (preferred, formats.DECIMAL_POINT, formats.DECIMAL_COMMA)}
    best = max(counts, key=counts.__getitem__)
    texts = pa.concat_arrays([texts, pa.array(_list_arguments(findings, "word"), texts.type)])
    numbers, affixes = split_affixes(texts, best)
    has_affixes = not _matches_all(affixes.filter(numbers.is_valid()), r"^\+?#$")
    return best if has_affixes and counts[best] > MIN_UNIT_SHARE * len(texts.unique()) else ""


def check_clocks(name: str, findings: Findings) -> None:
    """Raise DataError if durations mix "12:10" with "1:12:10", and do not show whether the former is h:mm or mm:ss."""
    short, long = (_list_arguments(findings, key) for key in CLOCKS)
    most, longest = (max(map(int, fields), default=0) for fields in (short, long))
    # The two signs of minutes disagree, and the long values are not just the few hours of a race or a recording.
    if short and longest > MAX_RACE_HOURS and (most > longest) != (most > MAX_CLOCK_HOURS):
        minutes, hours = (json.dumps({name: {"kind": "number", "unit": unit}}) for unit in "sh")
        raise DataError(
            f'Column {name!r} has times with two and with three fields. If "12:10" means minutes and seconds, set '
            f"data.columns to {minutes}. If it means hours and minutes, set it to {hours}."
        )


def has_ambiguous_commas(name: str, findings: Findings) -> bool:
    """Return whether the strings are many numbers in which every comma is followed by three digits, as in "1,086"."""
    both = (formats.DECIMAL_POINT, formats.DECIMAL_COMMA)
    is_ambiguous = tuple(_list_fitting_formats(name, findings)) == both and ("differ", *both) in findings
    return is_ambiguous and len(_list_arguments(findings, "number")) > MAX_CODES


def holds_numeric_codes(name: str, findings: Findings, kind: Kind | None) -> bool:
    """Return whether strings are numbers that must stay categories. `kind` is the result of `choose_kind`.

    Either they look like codes, or reading them as numbers could merge different values, such as "1.1" and "1.10".
    """
    if formats.PLAIN not in _list_fitting_formats(name, findings) or not findings:
        return False
    if kind is None:
        return _has_only_integers(findings)
    if not isinstance(kind, Number) or kind.format != formats.DECIMAL_POINT:
        return False
    has_twins = ("padded",) in findings and len(_list_arguments(findings, "places")) > 1
    return has_twins or ("long",) in findings or any(map(CODE_WORD.search, _list_arguments(findings, "word")))


def list_number_warnings(name: str, findings: Findings, numbers: Number | None, is_ambiguous: bool) -> Iterator[str]:
    """Yield what may be wrong with reading a column as the `Number` that `choose_kind` has returned."""
    both = ", and also as categories if its values repeat" if is_ambiguous else ""
    if words := sorted(_list_arguments(findings, "word"), key=lambda word: -findings["word", word]):
        rows = sum(findings["word", word] for word in words)
        named = ", ".join(repr(word[:40]) for word in words[:MAX_NAMED])
        more = f" and {len(words) - MAX_NAMED} more" if len(words) > MAX_NAMED else ""
        yield (
            f"column {name!r} is read as numbers, with {named}{more} as missing ({rows:,} of "
            f"{rows + findings[('numbers',)]:,} values). If it holds categories, list it in data.text."
        )
    elif _has_only_integers(findings):
        yield (
            f"column {name!r} holds integers as strings, and is read as numbers{both}. If they are codes, list it in "
            "data.text."
        )
    is_declared = numbers is not None and (numbers.format or numbers.decimal == ",")
    if has_ambiguous_commas(name, findings) and not is_declared:
        yield (
            f"column {name!r}: every comma is followed by three digits, and is read as a thousands separator. If it is "
            'a decimal comma, set the kind to "number" and format to "decimal-comma" in data.columns.'
        )
    has_both = {formats.PLAIN, formats.DECIMAL_COMMA}.issubset(_list_fitting_formats(name, findings))
    if has_both and ("differ", formats.PLAIN, formats.DECIMAL_COMMA) in findings and not is_declared:
        yield (
            f"column {name!r}: every dot is followed by three digits, and is read as a decimal point. If it separates "
            'thousands, set the kind to "number" and format to "decimal-comma" in data.columns.'
        )


def _parse(texts: pa.Array, value_format: str) -> pa.Array | None:
    """Parse the strings, or return None unless a column kind would accept all of them in this format."""
    if formats.normalize_number_or_date_strings(texts, value_format).null_count:
        return None
    parsed = formats.parse_values(texts, value_format)
    is_infinite = parsed is not None and pa.types.is_floating(parsed.type) and pc.is_inf(parsed).true_count
    return None if is_infinite else parsed


def _list_arguments(findings: Findings, keyword: str) -> list[str]:
    return sorted(finding[1] for finding in findings if finding[0] == keyword)


def _has_only_integers(findings: Findings) -> bool:
    return ("formatted",) not in findings and not _list_arguments(findings, "word")


def _list_possible_formats(name: str, findings: Findings) -> list[str]:
    """List the formats that are not ruled out, whatever further rows show."""
    has_words = len(_list_arguments(findings, "word")) > MAX_WORDS
    is_text = has_words or ("code",) in findings or IDENTIFIER_NAME.search(name)
    return [each for each in (formats.TIME_FORMATS if is_text else FORMATS) if ("fails", each) not in findings]


def _list_fitting_formats(name: str, findings: Findings) -> list[str]:
    possible = _list_possible_formats(name, findings)
    return possible if _is_mostly_numbers(findings) else [each for each in possible if each in formats.TIME_FORMATS]


def _is_mostly_numbers(findings: Findings) -> bool:
    """Return whether any words are missing values among numbers, and not levels as in "1", "2", "more"."""
    words = _list_arguments(findings, "word")
    rows = [findings["word", word] for word in words]
    is_rare = sum(rows) <= MAX_WORD_SHARE * (sum(rows) + findings[("numbers",)])
    if len(_list_arguments(findings, "number")) > MAX_CODES:
        has_bounds = any(character.isdigit() for word in words for character in word)  # such as ">4" or "65+"
        return is_rare or (len(rows) <= MAX_FREQUENT_WORDS and not has_bounds)
    return not rows or (is_rare and ("formatted",) in findings)


def _count_distinct(values: pa.Array, missing: Sequence[str]) -> tuple[pa.Array, pa.Array]:
    """Return the trimmed distinct strings that are not missing, and their row counts."""
    distinct, rows = pc.value_counts(decode_arrow_encodings(values)).flatten()
    texts = trim_and_mask_missing(distinct, (*missing, *formats.MISSING_MARKERS, *formats.PLACEHOLDERS))
    return texts.drop_null(), rows.filter(texts.is_valid())


def _matches_all(texts: pa.Array, pattern: str) -> bool:
    return bool(pc.match_substring_regex(texts, pattern).true_count == len(texts))
