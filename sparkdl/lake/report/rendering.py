"""Rendering of the report's Jinja templates."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache
from importlib.resources import files
from typing import Any

import jinja2

from sparkdl.lake.formatting import format_number


def render_template(template: str, /, **context: Any) -> str:
    """Render a file from `templates/`, escaping all values as HTML."""
    return _create_environment().get_template(template).render(context)


def parse_time(text: object) -> datetime | None:
    """Convert an ISO 8601 time to UTC. Return None for anything else, such as a key that an older record lacks."""
    try:
        time = datetime.fromisoformat(str(text))
    except ValueError:
        return None
    return time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC)


def format_time(text: object) -> str:
    """Format an ISO 8601 time to the minute, in UTC."""
    time = parse_time(text)
    return "an unknown time" if time is None else f"{time:%Y-%m-%d %H:%M} UTC"


@cache
def _create_environment() -> jinja2.Environment:
    folder = files("sparkdl.lake.report") / "templates"
    loader = jinja2.FunctionLoader(lambda name: (folder / name).read_text("utf-8"))
    environment = jinja2.Environment(loader=loader, autoescape=True, trim_blocks=True, undefined=jinja2.StrictUndefined)
    environment.filters["number"] = _format_number
    environment.filters["time"] = format_time
    return environment


def _format_number(value: float | str | None) -> str:
    return "" if value is None else f"{value:,}" if isinstance(value, int) else format_number(float(value))
