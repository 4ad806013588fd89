"""The page: one HTML file that needs nothing else, with the data in it, or asking its server for them."""

from __future__ import annotations

import base64
import functools
import hashlib
import json
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

from sparkdl.errors import InvalidValueError

__all__ = ["data_of", "page"]

STYLES = ("page.css",)
SCRIPTS = ("dom.js", "chart.js", "panels.js", "workers.js", "network.js", "evaluation.js", "compare.js", "main.js")
POLICY = (
    "default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src 'sha256-{script}'; connect-src {hosts}"
)


def page(data: Mapping[str, Any] | None = None) -> str:
    """The page as HTML. data: what it shows; without it, it is live and asks the place that it comes from.

    The data are text to the browser: nothing in them can become a part of the page, and the page can load nothing.
    """
    style, script, template = _assets()
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    text = "null" if data is None else json.dumps(data, allow_nan=False, separators=(",", ":"))
    text = text.replace("<", "\\u003c")  # so that no string of theirs ends the element that holds them
    parts = {
        "POLICY": POLICY.format(script=digest, hosts="'self'" if data is None else "'none'"),
        "STYLE": style,
        "SCRIPT": script,
        "DATA": text,  # last, so that nothing in them is taken for a place of the template
    }
    for name, part in parts.items():
        template = template.replace(f"%{name}%", part, 1)
    return template


def data_of(text: str) -> dict[str, Any]:
    """The data that a page holds. Errors: ValueError where it is none of `page`, or one without data."""
    begin = '<script type="application/json" id="data">'
    _, found, rest = text.partition(begin)
    data = json.loads(rest.partition("</script>")[0]) if found else None
    if not isinstance(data, dict) or not isinstance(data.get("fits"), list):
        raise InvalidValueError("it is no report of this package")
    return data


@functools.cache
def _assets() -> tuple[str, str, str]:
    """Styles, scripts and the template around them."""
    folder = files("sparkdl.dashboard") / "assets"
    read = [(folder / name).read_text("utf-8") for name in (*STYLES, *SCRIPTS, "page.html")]
    return "\n".join(read[: len(STYLES)]), "\n".join(read[len(STYLES) : -1]), read[-1]
