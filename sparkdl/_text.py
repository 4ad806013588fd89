"""Plain-text helpers for error messages and console output."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Sequence

MAX_CHOICES = 30


def find_closest_choice(name: str, choices: Iterable[str], *, cutoff: float = 0.6) -> str | None:
    """Return the choice most similar to `name`, or None if no similarity ratio reaches `cutoff`."""
    return next(iter(difflib.get_close_matches(name, list(choices), n=1, cutoff=cutoff)), None)


def format_suggestion(name: str, choices: Iterable[str], *, noun: str = "choices") -> str:
    """Build the hint for an unknown name: "Did you mean 'adam'?" or "Available choices: adam, sgd."."""
    names = list(choices)
    if (closest := find_closest_choice(name, names)) is not None:
        return f"Did you mean {closest!r}?"
    more = f", ... ({len(names)} in total)" if len(names) > MAX_CHOICES else ""
    return f"Available {noun}: {', '.join(names[:MAX_CHOICES]) or 'none'}{more}."


def format_table(rows: Iterable[Sequence[str]], *, align: str = "<>") -> str:
    """Format rows as aligned columns separated by two spaces.

    Args:
        rows: Rows of equal length, including the header if there is one.
        align: "<" (left) or ">" (right) for each column. The last character applies to all remaining columns.

    Returns:
        One line per row, without trailing whitespace.
    """
    rows = list(rows)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    specs = [f"{align[min(index, len(align) - 1)]}{width}" for index, width in enumerate(widths)]
    return "\n".join("  ".join(map(format, row, specs)).rstrip() for row in rows)
