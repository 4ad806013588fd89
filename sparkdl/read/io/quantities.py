"""Numbers with a unit: amounts such as "$5" and "109 min", durations, and times of day."""

from __future__ import annotations

import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.read.io.values import normalize_number_or_date_strings

SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0}  # per unit of time
DAY_S = 86_400.0
MAX_CLOCK_HOURS = 36  # timetables count the hours after midnight on from 24
MIN_UNIT_SHARE = 0.5  # of the values, which must have the unit

# Any three capitals would also match product codes, such as "ABC 123".
_ISO_4217 = (
    "AED|AFN|ALL|AMD|ANG|AOA|ARS|AUD|AWG|AZN|BAM|BBD|BDT|BGN|BHD|BIF|BMD|BND|BOB|BOV|BRL|BSD|BTN|BWP|BYN|BZD|CAD|CDF|"
    "CHE|CHF|CHW|CLF|CLP|CNY|COP|COU|CRC|CUC|CUP|CVE|CZK|DJF|DKK|DOP|DZD|EGP|ERN|ETB|EUR|FJD|FKP|GBP|GEL|GHS|GIP|GMD|"
    "GNF|GTQ|GYD|HKD|HNL|HRK|HTG|HUF|IDR|ILS|INR|IQD|IRR|ISK|JMD|JOD|JPY|KES|KGS|KHR|KMF|KPW|KRW|KWD|KYD|KZT|LAK|LBP|"
    "LKR|LRD|LSL|LYD|MAD|MDL|MGA|MKD|MMK|MNT|MOP|MRU|MUR|MVR|MWK|MXN|MXV|MYR|MZN|NAD|NGN|NIO|NOK|NPR|NZD|OMR|PAB|PEN|"
    "PGK|PHP|PKR|PLN|PYG|QAR|RON|RSD|RUB|RWF|SAR|SBD|SCR|SDG|SEK|SGD|SHP|SLE|SLL|SOS|SRD|SSP|STN|SVC|SYP|SZL|THB|TJS|"
    "TMT|TND|TOP|TRY|TTD|TWD|TZS|UAH|UGX|USD|USN|UYI|UYU|UYW|UZS|VED|VES|VND|VUV|WST|XAF|XAG|XAU|XBA|XBB|XBC|XBD|XCD|"
    "XCG|XDR|XOF|XPD|XPF|XPT|XSU|XUA|YER|ZAR|ZMW|ZWG|ZWL"
)
_CURRENCY = rf"[A-Z]{{0,3}}[$€£¥₹₩₽₺₪฿₦₫]|{_ISO_4217}|Rs\.?"
_SPACES = " \u00a0\u202f"
_MINUS = "\u2212"
_NUMBER = rf"[-+]?\.?\d(?:[\d.,'{_SPACES}]*\d)?"
_AMOUNT = (
    rf"^(?P<sign>[-({_MINUS}]?)(?P<prefix>{_CURRENCY})?[{_SPACES}]?(?P<number>{_NUMBER})[{_SPACES}]?"
    rf"(?P<suffix>{_CURRENCY}|[%°µA-Za-z][A-Za-zčł²³/ ]{{0,11}}\.?)?\)?$"
)
# Spellings that mean another unit in another letter case: milli and mega, bits and bytes, and the two calories.
_MILLI = "m(?:A|Hz|J|N|Pa|V|Wh?|eV)"
_CASED_UNIT = rf"(?:[\d#] ?(?:{_MILLI}|M[gms]?|[KMGT]b|[kKMGT]?B(?:ps?|/s)|Cal)|^{_MILLI})\b"
_CASED = "\x01"  # follows such a spelling in a case-folded string
# Any text around a first number. A space continues the number only before a group of three digits.
_AFFIXES = (
    rf"(?s)^(?P<sign>[-({_MINUS}]?)(?P<before>\D*?)"
    rf"(?P<number>\B-?\.\d+|(?:\B-)?\d+(?:[.,']\d+|[{_SPACES}]\d{{3}}\b)*)(?P<after>.*)$"
)
_QUANTITY = rf"^[^\pL\d]*(?:{_CURRENCY})?[^\pL\d]*\d|\p{{Sc}}|\s\d+[.,]\d|\s\d+ \pL+$"  # unlike "shop 17" and "C85"
MAX_AFFIX_CHARS = 24
# "22:20", "1:05 PM", and durations as Python, pandas and Spark print them, such as "1 days 02:00:00".
_CLOCK = (
    r"(?i)^(?:interval ')?(?P<sign>-?)(?:(?P<days>\d+)(?P<word> days?,?)? \+?)?(?P<first>\d+):(?P<second>[0-5]\d)"
    r"(?::(?P<third>[0-5]\d))?(?P<fraction>\.\d+)? ?(?:(?P<half>[ap])\.?m\.?)?(?:' [a-z ]+)?$"
)
_COUNT = r"\d+(?:\.\d+)?"
# "1h 30min", and ISO 8601's "PT1H30M".
_PARTS = (
    rf"(?i)^(?P<sign>-?)(?:P?(?P<days>{_COUNT}) ?d(?:ays?)?[ ,T]*|PT)?(?:(?P<h>{_COUNT}) ?h(?:(?:ou)?rs?)?[ ,]*)?"
    rf"(?:(?P<min>{_COUNT}) ?m(?:in(?:ute)?s?)?[ ,]*)?(?:(?P<s>{_COUNT}) ?s(?:ec(?:ond)?s?)?)?$"
)


def is_time_span(kind: pa.DataType) -> bool:
    """Return whether a type is a duration, an interval, or a time of day, which is the time since midnight."""
    return bool(pa.types.is_duration(kind) or pa.types.is_time(kind) or pa.types.is_interval(kind))


def count_time_units(spans: pa.Array, unit: str) -> pa.Array:
    """Convert time spans to float64 numbers of `unit`. The months of an interval count from January 1970."""
    if pa.types.is_interval(spans.type):
        parts = np.frombuffer(spans.buffers()[1], "i4,i4,i8", spans.offset + len(spans))[spans.offset :]
        days = parts["f0"].astype("datetime64[M]").astype("datetime64[D]").astype(np.int64) + parts["f1"]
        seconds = days * DAY_S + parts["f2"] * SECONDS["ns"]
        return pa.array(seconds / SECONDS[unit], mask=spans.is_null().to_numpy(zero_copy_only=False))
    counts = spans.cast(pa.int32() if spans.type.bit_width == 32 else pa.int64()).cast(pa.float64(), safe=False)
    return pc.multiply(counts, SECONDS[spans.type.unit] / SECONDS[unit])


def parse_durations(texts: pa.Array, unit: str) -> pa.Array:
    """Parse trimmed durations and times of day as numbers of `unit`. Other strings, and other units, give null.

    "1:30" means hours and minutes if `unit` is "h", and otherwise minutes and seconds.
    """
    if unit not in SECONDS:
        return pa.nulls(len(texts), pa.float64())
    clock = _extract(texts, _CLOCK)
    first = _to_numbers(clock["first"])
    first = np.where(clock["half"] == "", first, first % 12 + 12 * np.isin(clock["half"], ("p", "P")))
    has_hours = (clock["third"] != "") | (clock["half"] != "") | (clock["days"] != "")
    has_hours |= (unit == "h") & (clock["fraction"] == "")  # "1:23.456" is a lap time
    seconds = (60 * first + _to_numbers(clock["second"])) * np.where(has_hours, 60, 1)
    seconds += _to_numbers(clock["third"]) + _to_numbers(clock["fraction"])
    # In "-1 days +23:00:00", only the days are negative.
    seconds *= np.where((clock["sign"] == "-") & (clock["word"] == ""), -1, 1)
    seconds += _to_numbers(clock["days"]) * np.where(clock["sign"] == "-", -DAY_S, DAY_S)
    if np.isnan(seconds).any():
        parts = _extract(pc.if_else(pc.match_substring_regex(texts, r"\d"), texts, None), _PARTS)
        total = DAY_S * _to_numbers(parts["days"]) + sum(SECONDS[u] * _to_numbers(parts[u]) for u in ("h", "min", "s"))
        seconds = np.where(np.isnan(seconds), np.where(parts["sign"] == "-", -total, total), seconds)
    return pa.array(seconds / SECONDS[unit], from_pandas=True)


def _extract(texts: pa.Array, regex: str) -> dict[str, Array]:
    """Return the named groups as arrays of objects: "" for an unused group, and None if a string does not match."""
    matches = pc.extract_regex(texts, regex)
    groups = zip(matches.type, matches.flatten(), strict=True)
    return {field.name: values.to_numpy(zero_copy_only=False) for field, values in groups}


def _to_numbers(group: Array) -> Array:
    return np.where(group == "", 0, group).astype(np.float64)


def _split_amounts(texts: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return the numbers as text and their units, with null for other strings. Parentheses mean a negative amount."""
    sign, prefix, number, suffix = pc.extract_regex(texts, _AMOUNT).flatten()
    singular = pc.replace_substring_regex(suffix, r"^([A-Za-z]{2}[a-z]*)s\.?$|\.$", r"\1")
    join = pc.binary_join_element_wise
    return join(pc.replace_substring_regex(sign, ".", "-"), number, ""), join(prefix, singular, "")


def fold_case(texts: pa.Array) -> pa.Array:
    """Return keys that are equal for strings that differ only in letter case, except in units such as "mW" and "MW"."""
    return pc.utf8_lower(pc.utf8_upper(pc.replace_substring_regex(texts, _CASED_UNIT, r"\0" + _CASED)))


def _fold_units(units: pa.Array) -> pa.Array:
    """Return keys that are equal for the spellings of one unit, such as "kg", "Kg" and "KGS"."""
    coded = units.cast(pa.string()).dictionary_encode()
    keys = fold_case(pc.binary_join_element_wise("#", coded.dictionary, ""))
    return pc.replace_substring_regex(keys, rf"^(#..+)s({_CASED}?)$", r"\1\2").take(coded.indices)


def remove_unit(texts: pa.Array, unit: str, folds: bool = True) -> pa.Array:
    """Rewrite the trimmed strings that are amounts in `unit` as their numbers. `folds` allows any letter case."""
    if not folds:
        numbers, units = _split_amounts(texts)
        return pc.if_else(pc.is_in(units, pa.array([unit, unit[:2] + unit[2:].removesuffix("s")])), numbers, texts)
    is_code = unit.isalpha() and is_currency(unit)  # which is recognized before a number only in its usual spelling
    numbers, units = _split_amounts(pc.replace_substring_regex(texts, f"(?i){unit}", unit) if is_code else texts)
    is_known = pc.equal(units, unit).fill_null(False)
    if pc.not_equal(units, "").true_count > is_known.true_count:  # which spares most requests a millisecond
        is_known = pc.is_in(_fold_units(units), _fold_units(pa.array([unit])))
    return pc.if_else(is_known, numbers, texts)


def rewrite_as_numbers(texts: pa.Array, unit: str, folds: bool = True) -> pa.Array:
    """Apply `remove_unit`, and also rewrite durations as their number of that unit."""
    return pc.coalesce(parse_durations(texts, unit).cast(texts.type), remove_unit(texts, unit, folds))


def split_affixes(texts: pa.Array, number_format: str) -> tuple[pa.Array, pa.Array]:
    """Return the first number of each trimmed string, and the text with "#" in its place, such as 1.2 and "$#B".

    No two meanings get the same pair, whatever their units are. A string without a readable number is its own affix.
    """
    sign, before, digits, after = pc.extract_regex(texts, _AFFIXES).flatten()
    numbers = normalize_number_or_date_strings(digits, number_format).cast(pa.float64())
    numbers = pc.if_else(pc.is_finite(numbers), pc.if_else(pc.equal(sign, ""), numbers, pc.negate(numbers)), None)
    affixes = pc.binary_join_element_wise(pc.utf8_trim_whitespace(before), pc.utf8_trim_whitespace(after), "#")
    return numbers, pc.if_else(numbers.is_valid(), affixes, texts)


def count_quantities(texts: pa.Array, number_format: str) -> int:
    """Count the distinct strings that are one or two numbers with a little text, if that text recurs among them."""
    numbers, affixes = split_affixes(texts, number_format)
    is_short = pc.less_equal(pc.utf8_length(affixes), MAX_AFFIX_CHARS)
    is_simple = pc.and_(is_short, pc.less(pc.count_substring_regex(affixes, r"\d[\d.,]*"), 2))
    found = affixes.filter(pc.and_(pc.and_(numbers.is_valid(), is_simple), pc.match_substring_regex(texts, _QUANTITY)))
    return len(found) if 2 * len(found.unique()) <= len(found) else 0


def find_bare_numbers(texts: pa.Array) -> pa.Array:
    """Return a mask of the trimmed strings that are numbers without a unit. Zero needs none."""
    numbers, units = _split_amounts(texts)
    return pc.and_(pc.equal(units, ""), pc.match_substring_regex(numbers, "[1-9]")).fill_null(False)


def is_currency(unit: str) -> bool:
    """Return whether a unit is only a currency, which unlike "K" or "$M" cannot change the size of a number."""
    return re.fullmatch(_CURRENCY, unit) is not None


def find_amount_unit(texts: pa.Array, folds: bool = True) -> tuple[str, int]:
    """Return the usual spelling of the most frequent unit of these trimmed strings with its count, or ("", 0)."""
    units = _split_amounts(texts)[1].drop_null()
    units = units.filter(pc.not_equal(units, ""))
    keys = _fold_units(units) if folds else units
    key, count = _find_most_frequent(keys)
    return _find_most_frequent(units.filter(pc.equal(keys, key)))[0], count


def _find_most_frequent(texts: pa.Array) -> tuple[str, int]:
    counted = pc.value_counts(texts).to_pylist()
    count, text = max(((each["counts"], each["values"]) for each in counted), default=(0, ""))
    return text, count


def find_unit(texts: pa.Array, folds: bool = True) -> str:
    """Return the unit of most of these trimmed strings: their own, "h" for times of day, or "s" for other durations."""
    unit, count = find_amount_unit(texts, folds)
    hours = parse_durations(texts, "h").drop_null()
    is_common = count > MIN_UNIT_SHARE * len(texts)
    if is_common and (unit in SECONDS or count >= len(hours)):
        return unit
    has_capital_m = pc.any(pc.match_substring_regex(texts, rf"^-?{_COUNT} ?M$")).as_py()  # millions or months
    if has_capital_m or len(hours) <= MIN_UNIT_SHARE * len(texts):
        return ""
    return "h" if pc.max(hours).as_py() <= MAX_CLOCK_HOURS else "s"
