"""The tables and the chart of a row's explanation, as `Attributions.describe` returns it."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from sparkdl._base.plotting import create_subplots, escape_label

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_FEATURES = 10
MAX_CELL_CHARS = 40
ROUNDING = 1e-6  # of a float32 prediction, relative to its size
RAISES, LOWERS = "#d9771c", "#3b8bdb"


class Section(NamedTuple):
    """One table of an explanation. `cells` starts with the header. `effects` and `labels` describe the chart's bars."""

    title: str
    cells: list[list[str]]
    effects: list[float]
    labels: list[str]


def tabulate_explanation(row: Mapping[str, Any] | None, index: int) -> list[Section]:
    """Build a row's tables: one of its most influential features, and one of the top events per events column."""
    if row is None:
        return [Section(f"Row {index} is invalid, and was skipped.", [], [], [])]
    build = partial(_build_section, row)
    shown, others = row["features"][:MAX_FEATURES], row["features"][MAX_FEATURES:]
    cells = [[_format_value(each["name"]), *_format_comparison(each)] for each in shown]
    labels = [f"{name}: {value} (typical: {typical})" for name, value, typical in cells]
    effects = [each["effect"] for each in shown]
    if others:
        labels.append(f"{len(others):,} more")
        cells.append([labels[-1], "", ""])
        effects.append(sum(each["effect"] for each in others))
    title = f"Row {index}: {_format_outcome(row)}"
    sections = [build(title, ["feature", "value", "typical"], cells, effects, labels)]
    for feature in (each for each in shown if each.get("events")):
        header = list(map(_format_value, feature["events"][0]["fields"]))
        cells = [list(map(_format_value, event["fields"].values())) for event in feature["events"]]
        labels = [", ".join(map(" ".join, zip(header, values, strict=True))) for values in cells]
        title = f"Events in {feature['name']} that mattered most, each against the prediction without it:"
        sections.append(build(title, header, cells, [event["effect"] for event in feature["events"]], labels))
    return sections


def _build_section(
    row: Mapping[str, Any],
    title: str,
    header: list[str],
    cells: list[list[str]],
    effects: list[float],
    labels: list[str],
) -> Section:
    body = [[*line, _format_effect(effect, row)] for line, effect in zip(cells, effects, strict=True)]
    return Section(title, [[*header, "effect"], *body], effects, labels)


def plot_explanation(sections: list[Section]) -> Figure:
    """Draw one bar chart per section, with a common axis."""
    heights = [1 + len(section.effects) for section in sections]
    size = (10, 0.4 + 0.32 * sum(heights) + 0.3 * len(heights))
    figure, axes = create_subplots(len(sections), figsize=size, height_ratios=heights, sharex=True, squeeze=False)
    for ax, (title, cells, effects, labels) in zip(axes.flat, sections, strict=True):
        colors = [RAISES if effect > 0 else LOWERS for effect in effects]
        bars = ax.barh(range(len(effects)), effects, 0.7, color=colors)
        ax.bar_label(bars, [row[-1] for row in cells[1:]], padding=4)
        ax.set_yticks(range(len(effects)), [escape_label(label, 80) for label in labels])
        ax.annotate(
            escape_label(title, 110), (0.01, 1.03), xycoords=("figure fraction", "axes fraction"), weight="bold"
        )
        ax.set_title(" ")  # reserves the room for the annotation, which starts left of the axes
        ax.axvline(0, color="gray", linewidth=0.8)
        ax.set(xticks=[], frame_on=False, ylim=(len(effects) - 0.5, -0.6))
        ax.tick_params(left=False)
        ax.use_sticky_edges = False
        ax.margins(x=0.4)
    return figure


def _format_outcome(row: Mapping[str, Any]) -> str:
    subject = row["label"]
    if row["target"] not in (None, subject):
        subject += f" = {row['target']}" if row["is_probability"] else f" ({row['target']})"
    spell = "{:.1%}".format if row["is_probability"] else _format_value
    verb = "has a probability of" if row["is_probability"] else "is predicted as"
    # The terms of an anomaly score have no baseline.
    has_baseline = row["baseline"] or row["is_probability"]
    events = " and no events" * any(each.get("compared_with") == 0 for each in row["features"])
    against = f", against {spell(row['baseline'])} with typical values{events}" if has_baseline else ""
    return f"{subject} {verb} {spell(row['prediction'])}{against}."


def _format_comparison(feature: Mapping[str, Any]) -> list[str]:
    value, typical = feature["value"], feature["typical"]
    if "events" in feature:
        return [f"{value} event{'s' * (value != 1)}", f"{typical}; effect against {feature['compared_with'] or 'none'}"]
    is_flag = isinstance(value, bool) and typical in (0, 1)
    return [
        _format_value(value),
        "unknown" if typical is None else _format_value(bool(typical) if is_flag else typical),
    ]


def _format_effect(effect: float, row: Mapping[str, Any]) -> str:
    if not row["is_probability"]:
        is_noise = abs(effect) <= ROUNDING * max(abs(row["prediction"]), abs(row["baseline"]))
        return "about 0" if is_noise else "+" * (effect > 0) + _format_value(effect)
    return f"{100 * effect:+.1f} points" if round(100 * effect, 1) else "about 0"


def _format_value(value: Any) -> str:
    if value is None or value != value:
        return "missing"
    if isinstance(value, float):
        return f"{round(value, 2):,.15g}" if abs(value) >= 100 else f"{value:.4g}"
    if isinstance(value, datetime):
        return value.isoformat(" ", "minutes").removesuffix(" 00:00")
    text = reprlib.repr(value) if isinstance(value, list | dict | bytes) else str(value)
    text = text if len(text) <= MAX_CELL_CHARS else text[: MAX_CELL_CHARS - 1] + "…"
    return "".join(character if character.isprintable() else " " for character in text)
