"""Detection of string columns that hold numbers or times.

The first rows select the candidates, and all rows decide. Each batch yields a set of findings, and their union depends
on neither the order of the rows nor their division into tasks.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import combinations

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.io import values as formats
from sparkdl.data.io.normalize import decode_arrow_encodings, trim_and_mask_missing
from sparkdl.data.tabular.column_types import Kind, Number, infer_column_kind
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME

log = logging.getLogger(__name__)

FORMATS = (*formats.NUMBER_FORMATS, *formats.TIME_FORMATS)
MAX_CODES = 20  # up to this many different integers are a category
MIN_CODE_DIGITS = 4  # integers that all have the same length are codes if they are at least this long
CODE = r"^(0\d+$|\+\d{7,}$)"  # postal codes and phone numbers

Finding = tuple[str, ...]  # a keyword and its arguments


def may_hold_numbers_or_times(name: str, sample: pa.Array, missing: Sequence[str]) -> bool:
    """Return whether the first rows of a string column call for examining all of it."""
    texts = _list_distinct(sample, missing)
    if not len(texts):
        return len(sample) > 0
    if _matches_all(texts, r"^-?\d+$") and len(texts) <= MAX_CODES:
        return False
    return bool(_list_fitting_formats(name, examine_strings(texts, missing)))


def is_formatted(name: str, sample: pa.Array, missing: Sequence[str]) -> bool:
    """Return whether strings are times, or numbers other than the plain integers that may be codes."""
    findings = examine_strings(sample, missing)
    return ("formatted",) in findings and bool(_list_fitting_formats(name, findings))


def examine_strings(values: pa.Array, missing: Sequence[str]) -> set[Finding]:
    """Find out which formats fit a batch of strings, and how they read it."""
    texts = _list_distinct(values, missing)
    if not len(texts):
        return set()
    probe = texts[: formats.PROBE_ROWS]
    likely = (name for name in FORMATS if _parse(probe, name) is not None)
    readings = {name: parsed for name in likely if (parsed := _parse(texts, name)) is not None}
    findings: set[Finding] = {("fails", name) for name in FORMATS if name not in readings}
    findings |= {("type", str(parsed.type)) for parsed in readings.values()}
    for a, b in combinations(readings, 2):
        if not readings[a].cast(pa.string()).equals(readings[b].cast(pa.string())):
            findings.add(("differ", a, b))
    if pc.match_substring_regex(texts, CODE).true_count:
        findings.add(("code",))
    if _matches_all(texts, r"^-?\d+$"):
        findings |= {("digits", str(length)) for length in pc.unique(pc.binary_length(texts)).to_pylist()}
    else:
        findings.add(("formatted",))
    return findings


def examine_batches(batches: Iterable[pa.RecordBatch], missing: Sequence[str]) -> dict[str, set[Finding]]:
    """Apply `examine_strings` to each column of all batches."""
    findings: dict[str, set[Finding]] = {}
    for batch in batches:
        for name, values in zip(batch.schema.names, batch.columns, strict=True):
            if _list_fitting_formats(name, found := findings.setdefault(name, set())):
                found |= examine_strings(values, missing)
    return findings


def choose_kind(name: str, findings: Collection[Finding], numbers: Number | None) -> Kind | None:
    """Return a `Number` or `Time` that reads the column, or None if its strings are codes, mixed or ambiguous."""
    fitting = _list_fitting_formats(name, findings)
    if not findings or not fitting:
        return None
    choice = fitting[0]
    if choice == formats.PLAIN:
        choice = formats.DECIMAL_POINT
    elif any(("differ", choice, other) in findings for other in fitting):
        return None
    if choice in formats.TIME_FORMATS:
        widest, *others = (each for each in reversed(formats.TIME_TYPES) if ("type", str(each)) in findings)
        if others and getattr(widest, "tz", None):  # only some times have a UTC offset
            return None
        return infer_column_kind(name, widest)._resolve_column(name, widest).kind._with_format(choice)
    if ("formatted",) not in findings:
        lengths = [int(finding[1]) for finding in findings if finding[0] == "digits"]
        if len(lengths) == 1 and lengths[0] >= MIN_CODE_DIGITS:
            return None
        log.warning(
            "column %r holds integers as strings, and is read as numbers. If they are codes, list it in data.text.",
            name,
        )
    if numbers is not None and numbers.decimal == "," and formats.DECIMAL_COMMA in fitting:
        choice = formats.DECIMAL_COMMA
    return replace(numbers or Number(), decimal=".")._with_format(choice)


def _parse(texts: pa.Array, value_format: str) -> pa.Array | None:
    """Parse the strings, or return None unless a column kind would accept all of them in this format."""
    if formats.normalize_number_or_date_strings(texts, value_format).null_count:
        return None
    parsed = formats.parse_values(texts, value_format)
    is_infinite = parsed is not None and pa.types.is_floating(parsed.type) and pc.is_inf(parsed).true_count
    return None if is_infinite else parsed


def _list_fitting_formats(name: str, findings: Collection[Finding]) -> list[str]:
    is_code = ("code",) in findings or IDENTIFIER_NAME.search(name)
    return [each for each in (formats.TIME_FORMATS if is_code else FORMATS) if ("fails", each) not in findings]


def _list_distinct(values: pa.Array, missing: Sequence[str]) -> pa.Array:
    distinct = pc.unique(decode_arrow_encodings(values))
    return trim_and_mask_missing(distinct, (*missing, *formats.MISSING_MARKERS, *formats.PLACEHOLDERS)).drop_null()


def _matches_all(texts: pa.Array, pattern: str) -> bool:
    return bool(pc.match_substring_regex(texts, pattern).true_count == len(texts))
