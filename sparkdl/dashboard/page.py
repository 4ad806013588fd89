"""Render the dashboard as one self-contained HTML page."""

from __future__ import annotations

import base64
import functools
import hashlib
import json
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

import jinja2

from sparkdl.dashboard.collector import FORMAT_VERSION
from sparkdl.errors import InvalidValueError
from sparkdl.storage.upgrade import check_format_version
from sparkdl.train.titles import ACRONYMS, LOSS_NOTE, TITLES

SCRIPTS = ("dom.js", "chart.js", "panels.js", "workers.js", "network.js", "evaluation.js", "compare.js", "main.js")


def render_page(data: Mapping[str, Any] | None = None) -> str:
    """Render a static report of `data`, or the live dashboard that polls its server if `data` is None.

    The data is embedded as escaped JSON, and a content security policy blocks all external resources.
    """
    return _load_template().render(data=data)


def extract_embedded_report_data(text: str) -> dict[str, Any]:
    """Extract the data embedded in a saved report.

    Raises:
        ValueError: If the HTML is not a sparkdl report, or was written in a newer format.
    """
    begin = '<script type="application/json" id="data">'
    _, marker, rest = text.partition(begin)
    data = json.loads(rest.partition("</script>")[0]) if marker else None
    if not isinstance(data, dict) or not isinstance(data.get("fits"), list):
        raise InvalidValueError("the file is not a sparkdl report")
    for record in data["fits"]:
        check_format_version(record, FORMAT_VERSION, "the report", key="version", error=InvalidValueError)
    return data


@functools.cache
def _load_template() -> jinja2.Template:
    def read_asset(name: str) -> str:
        return (files("sparkdl.dashboard") / "assets" / name).read_text("utf-8")

    wording = {"titles": [*TITLES.items()], "acronyms": [*ACRONYMS.items()], "lossNote": LOSS_NOTE}
    script = "\n".join(['"use strict";', f"const WORDING = {json.dumps(wording)};", *map(read_asset, SCRIPTS)])
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined)
    environment.policies["json.dumps_kwargs"] = {"allow_nan": False, "separators": (",", ":")}
    assets = {"style": read_asset("page.css"), "script": script, "digest": digest}
    return environment.from_string(read_asset("page.html"), assets)
