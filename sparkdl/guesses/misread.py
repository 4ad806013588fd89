"""Detecting string columns of dates or numbers in mixed formats, which would lose their order as categories."""

from __future__ import annotations

import json
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.base import Kind, TableColumn
from sparkdl.columns.kinds.times import DAY, NO_TIME
from sparkdl.columns.string_columns import CODE, MAX_CODES, choose_unit
from sparkdl.columns.warnings import DATE_NAME
from sparkdl.data import Category, Number, Time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.read.io.quantities import count_quantities
from sparkdl.read.io.values import ANY_ENDING, DECIMAL_COMMA, DECIMAL_POINT, MONTHS, TIME_FORMATS

MONTH = rf"(?i:{'|'.join(MONTHS)})[a-z]*\.?"
ORDINAL = r"\d\d?(st|nd|rd|th|\.)?"
DATES = (
    r"\d{4}[-/.]\d\d?[-/.]\d\d?",
    r"\d\d?[-/.]\d\d?[-/.]\d{4}",
    r"\d\d?[-/]\d\d?[-/]\d\d",
    r"[0-3]\d\.[01]\d\.\d\d",
    rf"({ORDINAL}([-/ ]| of ){MONTH}|{MONTH}[-/ ]{ORDINAL}),?[-/ ]\d\d(\d\d)?",
    rf"{MONTH} +\d\d? \d\d:.* \d{{4}}",
)
DATE = rf"^([MTWFS][a-z]{{2}}([a-z]*day)?,? )?({'|'.join(DATES)})([T ,]|$)"
SHORT_DATES = ("dd-MM-yy", "MM-dd-yy", "yy-MM-dd", "dd.MM.yy")
FORMATTED_NUMBER = r"^[-+(]?\p{Sc}? ?-?\d[\d., ]*(\p{Sc}|%| \pL{1,3})?\)?$"
# Versions, IP addresses, phone numbers, and codes such as V58.61 among the diagnoses 401.9 and 250.1.
OTHER_CODE = rf"{CODE}|^\d+(\.\d+){{2,}}$|^\+?\d+( \d+){{2,}}$|^[A-Z]\d+(\.\d+)?$"
MIN_SHARE = 0.9  # of the values
MAX_CODE_SHARE = 0.005
MAX_MONTH_STEP = 6


def look_like_dates(texts: pa.Array) -> bool:
    """Return whether most of the strings start with a date."""
    return _measure_share(texts.drop_null(), DATE) >= MIN_SHARE


def are_wordy_dates(sample: pa.Array) -> bool:
    """Return whether most of the strings have nothing after a date but a time of day and its zone."""
    ending = r"[\d:., +-]*(at [\d:. ]*)?(?i:[ap]\.?m\.?)? ?([A-Z]{1,5}|\(?(\w+ )+Time\)?)?[\d:+-]*$"
    return _measure_share(trim_and_mask_missing(sample, ()).drop_null(), DATE + ending) >= MIN_SHARE


def reread_strings(
    name: str, sample: pa.Array, missing: Sequence[str], *, adapts: bool, reads_twice: bool
) -> Kind | None:
    """Return the kind of strings that are mostly dates or amounts, or None if they are categories.

    `adapts` is true if the network accepts any column kind, and `reads_twice` if it also accepts two encodings of one
    column.

    Raises:
        DataError: If the format is ambiguous, or the network needs a declared kind.
    """
    texts = trim_and_mask_missing(sample, missing).drop_null()
    # Compiling the Unicode classes of FORMATTED_NUMBER takes milliseconds, so rule out most columns first.
    if _measure_share(texts, r"\d") < MIN_SHARE or IDENTIFIER_NAME.search(name):
        return None
    if look_like_dates(texts):
        return _reread_dates(name, texts, adapts)
    if not (number_format := _find_number_format(texts)):
        return None
    if reads_twice:
        return Category(amounts=number_format)  # type: ignore[arg-type]
    unit = choose_unit(name, texts, ())
    kind = Number(unit=unit).with_format(number_format)
    problems = InvalidRowCollector(len(texts))
    kind.read(TableColumn(name, kind, "text"), texts, (), problems)
    options = [{"kind": "number", "format": number_format} | ({"unit": unit} if unit else {})]
    raise _build_error(name, texts, "numbers", options if problems.bad.mean() <= 1 - MIN_SHARE else [], problems.bad)


def _reread_dates(name: str, texts: pa.Array, adapts: bool) -> Kind | None:
    for ending in ("", ANY_ENDING):
        readings = {each + ending: _read_times(name, texts, each + ending) for each in (*TIME_FORMATS, *SHORT_DATES)}
        is_bad = {each: times == NO_TIME for each, times in readings.items()}
        best = min(is_bad, key=lambda each: is_bad[each].sum())
        if is_bad[best].mean() <= 1 - MIN_SHARE:
            break
    if np.all([*is_bad.values()], axis=0).mean() > 1 - MIN_SHARE and not DATE_NAME.search(name):
        return None  # codes, such as 20-45-77
    if is_bad[best].mean() > 1 - MIN_SHARE:
        raise _build_error(name, texts, "dates in mixed or unknown formats", [], is_bad[best])
    rivals = [e for e in readings if is_bad[e].sum() == is_bad[best].sum() and (readings[e] != readings[best]).any()]
    monthly = [each for each in (best, *rivals) if _are_months(readings[each][~is_bad[each]])]
    if monthly and all((readings[each] == readings[monthly[0]]).all() for each in monthly):
        best, rivals = monthly[0], []
    if adapts and not rivals:
        has_clock = (readings[best][~is_bad[best]] % DAY).any()
        return (Time() if has_clock else Time(("weekday", "yearday"))).with_format(best)
    options = [{"kind": "time", "format": each} for each in (best, *rivals)]
    raise _build_error(name, texts, "dates of an ambiguous format" if rivals else "dates", options, is_bad[best])


def _are_months(times: Array) -> bool:
    """Return whether times mark successive months or quarters beyond one year, always on the same day of the month."""
    days = np.unique(times // DAY).astype("datetime64[D]")
    months = days.astype("datetime64[M]")
    steps = np.diff(months).astype(int)
    if len(steps) < 2 or len(np.unique(days - months)) > 1 or months[0].item().year == months[-1].item().year:
        return False
    return bool(steps.max() <= min(2 * np.median(steps), MAX_MONTH_STEP))


def _read_times(name: str, texts: pa.Array, value_format: str) -> Array:
    kind = Time(format=value_format)
    return kind.read(TableColumn(name, kind, "time"), texts, (), InvalidRowCollector(len(texts)))


def _find_number_format(texts: pa.Array) -> str:
    """Return the decimal format of strings that hold many distinct amounts, or "" for codes and other strings."""
    if len(texts.unique()) <= MAX_CODES or _measure_share(texts, OTHER_CODE) > MAX_CODE_SHARE:
        return ""
    if _measure_share(texts, FORMATTED_NUMBER) < MIN_SHARE or not _measure_share(texts, r"\d[.,]\d|\p{Sc}|%|\d \pL\pL"):
        return ""
    return max((DECIMAL_POINT, DECIMAL_COMMA), key=lambda each: count_quantities(texts, each))


def _build_error(name: str, texts: pa.Array, content: str, kinds: Sequence[object], is_bad: Array) -> DataError:
    lenient = {"lenient": [name]} if is_bad.any() else {}
    settings = " or ".join(json.dumps({"columns": {name: kind}} | lenient) for kind in kinds)
    fix = f"Add {settings} to spec, or to [data]." if kinds else "Convert them to one format and unit."
    return DataError(
        f"Column {name!r} holds {content} as text, such as {texts[0].as_py()[:40]!r}. {fix} If they are categories, "
        f"set data.columns to {json.dumps({name: 'category'})}."
    )


def _measure_share(texts: pa.Array, pattern: str) -> float:
    return float(pc.match_substring_regex(texts, pattern).true_count / max(len(texts), 1))
