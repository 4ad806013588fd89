"""Numbers as the messages and the report print them."""

from __future__ import annotations


def format_number(value: float, digits: int = 4) -> str:
    """Round to significant digits, but keep all before the point. Only extreme values get an exponent."""
    text = f"{value:.{digits}g}"
    return f"{value:,.0f}" if 10 ** min(digits, 3) <= abs(float(text)) < 1e15 else text
