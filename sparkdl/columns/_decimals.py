"""The spelling of numbers that are categories, so that 1.5 matches "1.50" whatever its type."""

from __future__ import annotations

import re
from decimal import Context, Decimal, DecimalException

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.read.io.normalize import NUMBER

EXACT = Context(prec=200)  # more digits than any Arrow type has


def respell_numbers(texts: pa.Array, scale: int) -> pa.Array:
    """Write the numbers among strings as Arrow prints decimals of this scale, with more digits only where needed."""
    return pa.array([text and _respell_number(text, scale) for text in texts.to_pylist()], pa.string())


def _respell_number(text: str, scale: int) -> str:
    if len(text) > EXACT.prec or not re.match(NUMBER, text):
        return text
    try:
        number = EXACT.plus(EXACT.normalize(Decimal(text)))  # without trailing zeros or the sign of zero
        exponent = min(int(number.as_tuple().exponent), -scale) if number else -scale
        return str(EXACT.quantize(number, Decimal((0, (1,), exponent))))
    except DecimalException:
        return text


def find_scale(categories: pa.Array) -> int | None:
    """Return the scale with which `respell_numbers` gives the numbers among the strings, or None if there is none."""
    numbers = categories.filter(pc.match_substring_regex(categories, NUMBER))
    try:
        scale = min(-int(Decimal(text).as_tuple().exponent) for text in numbers.to_pylist())
    except ValueError, DecimalException:  # no numbers, or absurd exponents
        return None
    return scale if respell_numbers(numbers, scale).equals(numbers) else None
