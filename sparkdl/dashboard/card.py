"""Static HTML of a fit and of a model for a notebook, with a bounded size and the colors of the notebook's theme."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import Any, NamedTuple

import jinja2

from sparkdl._base.sources import DEFAULT
from sparkdl._base.text import format_names
from sparkdl.dashboard.curves import draw_curves
from sparkdl.train.callbacks.progress import NOT_SHOWN, format_duration, format_epoch_line, format_metric
from sparkdl.train.titles import LOSS_NOTE

MAX_TEXT_CHARS = 800
MAX_SETTINGS = 60
MAX_METRICS = 8


class FitNotes(NamedTuple):
    """The text that accompanies the curves of a fit.

    Attributes:
        choices: Lines that say what the fit has inferred.
        plan: The rows, the batch size, the optimizer and the workers, in one line.
        settings: The key, the value and the source of each setting.
        warnings: The logged warnings.
        dashboard: A line with the dashboard's URL.
    """

    choices: Sequence[str] = ()
    plan: str = ""
    settings: Sequence[tuple[str, str, str]] = ()
    warnings: Sequence[str] = ()
    dashboard: str = ""


def render_fit(record: Mapping[str, Any], notes: FitNotes, *, is_final: bool) -> dict[str, str]:
    """Render a fit's dashboard data as HTML and as plain text, by MIME type."""
    status = _describe_status(record, is_final)
    total = record["epochs"] * record["steps_per_epoch"]
    latest = record["records"][-1] if record["records"] else {}
    verdict = record.get("verdict")
    html = _load_macros().fit(
        record=record,
        notes=notes,
        status=status,
        percent=None if is_final else round(100 * min(1, record["step"] / max(total, 1))),
        charts=draw_curves(record),
        table=_tabulate_metrics(verdict, latest),
        settings=[row for row in notes.settings if row[2] != DEFAULT.name][:MAX_SETTINGS],
    )
    lines = [*notes.choices, status, *notes.warnings]
    if latest:
        lines.append(format_epoch_line({k: v for k, v in latest.items() if v is not None}, record["epochs"]))
    if verdict:
        lines.append(verdict["summary"])
    return {"text/html": str(html), "text/plain": "\n".join(map(_shorten, lines))}


def render_model_card(
    prediction: str, features: Sequence[str], outcome: Mapping[str, Any], stop_reason: str | None
) -> str:
    """Render a model, given what it predicts and the outcome of its fit as dashboard data."""
    table = _tabulate_metrics(outcome["verdict"], outcome["saved"])
    return str(_load_macros().model(prediction, format_names(features), outcome, stop_reason, table))


def render_comparison(tables: Mapping[str, Sequence[Sequence[str]]], notes: Sequence[str]) -> str:
    """Render a comparison of models, given its tables by title. The first row of a table is its header."""
    return str(_load_macros().comparison(tables, notes))


def render_explanation(sections: Sequence[Any]) -> str:
    """Render the `Section`s of an explanation as tables, with a bar for each effect."""
    largest = max((abs(effect) for section in sections for effect in section.effects), default=0.0)
    return str(_load_macros().explanation(sections, largest or 1.0))


def _describe_status(record: Mapping[str, Any], is_final: bool) -> str:
    status = record["status"]
    elapsed = format_duration(record["seconds"])
    if status == "training":
        position = f"epoch {min(record['epoch'] + 1, record['epochs'])} of {record['epochs']}"
        left = "" if record["left"] is None else f", {format_duration(record['left'])} left"
        return f"{position}, update {record['step']:,}, {elapsed} elapsed{left}"
    if not is_final:
        activity = status if status == "preparing" else "finishing"
        return f"{record['phase'] or activity}, {elapsed} elapsed"
    if status == "failed":
        return f"failed after {elapsed}: {record['reason']}"
    if status == "stopped":
        return f"interrupted after {record['step']:,} updates and {elapsed}"
    parts = [f"finished in {elapsed}, after epoch {record['epoch']}", record["reason"]]
    if record.get("saved_epoch") not in (None, record["epoch"]):
        parts.append(f"validation chose epoch {record['saved_epoch']}")
    return "; ".join(filter(None, parts))


def _tabulate_metrics(verdict: Mapping[str, Any] | None, epoch: Mapping[str, Any]) -> list[list[str]]:
    """Return a header and rows with the verdict's metrics, or else with those of one epoch."""
    if verdict:
        rows = {"model": verdict["metrics"], verdict["baseline_name"]: verdict["baseline"]}
        if not verdict["is_by_time"]:
            rows["estimate for later rows"] = verdict["later_metrics"]
            rows[f"{verdict['baseline_name']} on later rows"] = verdict["later_baseline"]
    else:
        metrics = {name: value for name, value in epoch.items() if name not in NOT_SHOWN and not name.endswith("_s")}
        rows = {
            "training": {name: value for name, value in metrics.items() if not name.startswith("val_")},
            "validation": {name[len("val_") :]: value for name, value in metrics.items() if name.startswith("val_")},
        }
    names = list(dict.fromkeys(name for row in rows.values() for name in row))[:MAX_METRICS]
    body = [[title, *(_format_cell(name, row) for name in names)] for title, row in rows.items() if row]
    titles = list(names)
    return [["" if verdict else f"epoch {epoch.get('epoch', '')}", *titles], *body] if body else []


def _format_cell(name: str, row: Mapping[str, Any]) -> str:
    """Format a metric. Dashboard data holds None or a string in place of a value that is not finite."""
    if name not in row:
        return ""
    return format_metric(name, row[name]) if isinstance(row[name], int | float) else row[name] or "nan"


def _shorten(text: str) -> str:
    return text if len(text) <= MAX_TEXT_CHARS else text[: MAX_TEXT_CHARS - 1] + "…"


@functools.cache
def _load_macros() -> Any:
    environment = jinja2.Environment(autoescape=True, trim_blocks=True, lstrip_blocks=True)
    environment.filters["short"] = _shorten
    environment.globals["loss_note"] = LOSS_NOTE
    return environment.from_string((files("sparkdl.dashboard") / "assets" / "card.html").read_text("utf-8")).module
