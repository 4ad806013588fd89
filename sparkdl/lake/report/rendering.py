"""Rendering of the report's Jinja templates."""

from __future__ import annotations

from importlib.resources import files
from typing import Any

import jinja2

__all__ = ["render_template"]


def render_template(template: str, /, **context: Any) -> str:
    """Render a file from `templates/`, escaping all values as HTML."""
    environment = jinja2.Environment(autoescape=True, trim_blocks=True, undefined=jinja2.StrictUndefined)
    environment.filters["number"] = _format_number
    source = (files("sparkdl.lake.report") / "templates" / template).read_text("utf-8")
    return environment.from_string(source).render(context)


def _format_number(value: float | str | None) -> str:
    return "" if value is None else f"{value:,}" if isinstance(value, int) else f"{float(value):.4g}"
