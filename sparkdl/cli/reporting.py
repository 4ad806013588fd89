"""python -m sparkdl report: models side by side on one page."""

from __future__ import annotations

import argparse
import posixpath
from typing import Any

import sparkdl
from sparkdl.api._filesystem import files_at
from sparkdl.api.inspection.report import ModelReport
from sparkdl.cli.command import import_code, model_options, options
from sparkdl.cli.saving import REPORT
from sparkdl.dashboard.page import data_of
from sparkdl.errors import ConfigError

__all__ = ["add_report_command", "write_report"]

TOLD = """One page with models side by side: their curves, their last figures, and the settings in which they differ.

Each is a model's folder or the report of one. A folder without a report has its history shown.
"""


def add_report_command(commands: Any) -> argparse.ArgumentParser:
    """Add `report` to the subparsers of a program."""
    kind = argparse.RawDescriptionHelpFormatter
    found: argparse.ArgumentParser = commands.add_parser(
        "report", help="models side by side on one page", description=TOLD, formatter_class=kind
    )
    found.add_argument("models", nargs="+", metavar="MODEL", help="a model's folder, or its report.html")
    found.add_argument("--output", default="report.html", metavar="FILE", help="the page to write (report.html)")
    model_options(found)
    options(found)
    return found


def write_report(args: argparse.Namespace) -> str:
    """Write the page; returns its path. Errors: ConfigError for what is no model and no report."""
    import_code(args.allow_code)
    fits: list[dict[str, Any]] = []
    for path in args.models:
        fits += [{**fit, "name": _name(path)} for fit in _fits(path)]
    ModelReport(tuple({**fit, "number": i} for i, fit in enumerate(fits, 1))).save(args.output)
    return str(args.output)


def _fits(path: str) -> list[dict[str, Any]]:
    page = path if path.endswith(".html") else posixpath.join(path, REPORT)
    files = files_at(page)
    if not files.exists(page):
        return [dict(fit) for fit in sparkdl.load(path).report().fits]
    try:
        return list(data_of(files.read_bytes(page).decode())["fits"])
    except ValueError as e:
        raise ConfigError(f"{page} cannot be read: {e}. Give a model's folder, or the report in one.") from e


def _name(path: str) -> str:
    """The last part of the path that says something: out/digits/model is called digits."""
    parts = [part for part in path.split("/") if part not in ("", ".", "..", "model", REPORT)]
    return parts[-1] if parts else path
