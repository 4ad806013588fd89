"""Format plain data as TOML."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any


def to_toml(tables: Mapping[str, Any]) -> str:
    """Format a dict of sections as TOML."""
    parts = []
    for section, table in tables.items():
        lines = [f"{_format_key(key)} = {format_toml_value(value)}" for key, value in table.items()]
        parts.append("\n".join([f"[{section}]", *lines]))
    return "\n\n".join(parts)


def format_toml_value(value: Any, digits: int | None = None) -> str:
    """Format a value on one line. Floats are exact, or rounded to a number of significant `digits`."""
    if isinstance(value, Mapping):
        entries = (f"{_format_key(str(key))} = {format_toml_value(item, digits)}" for key, item in value.items())
        return f"{{ {', '.join(entries)} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(format_toml_value(item, digits) for item in value)}]"
    if isinstance(value, float):
        return str(value if digits is None else float(f"{value:.{digits}g}"))
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")


def _format_key(key: str) -> str:
    return key if key.isidentifier() and key.isascii() else format_toml_value(key)
