"""Shared matplotlib helpers. matplotlib is optional and is imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from sparkdl.errors import require_package

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def create_subplots(rows: int = 1, columns: int = 1, **options: Any) -> tuple[Figure, Any]:
    """Call `pyplot.subplots` with a constrained layout. Raise MissingDependencyError if matplotlib is missing."""
    with require_package("matplotlib", "Plotting"):
        from matplotlib import pyplot
    figure, axes = pyplot.subplots(rows, columns, **{"layout": "constrained", **options})
    pyplot.close(figure)  # otherwise pyplot keeps the figure alive, and a notebook displays it twice
    return figure, axes


def escape_label(value: object, max_length: int = 60) -> str:
    """Convert user data, such as a column or class name, to a one-line label that matplotlib draws literally."""
    text = str(value)
    if len(text) > max_length:
        text = text[: max_length - 1] + "…"
    text = "".join(character if character.isprintable() else " " for character in text)
    # Dollar signs delimit math text, and legends omit labels that start with an underscore.
    return (" " if text.startswith("_") else "") + text.replace("$", r"\$")
