"""SVG charts of retraining runs, and drift plots of single columns."""

from __future__ import annotations

import io
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl.dashboard.axis import Axis
from sparkdl.lake.report.rendering import render_template
from sparkdl.lake.validation.distribution import HistogramComparison
from sparkdl.storage.figures import save_figure

# Vertical positions are in pixels and horizontal ones in percent, so a chart fills any width without scaling its text.
HEIGHT = 180
BOTTOM = 24
TOP = 10
MAX_DATES = 5  # labels of the x-axis
MAX_SPARSE_RUNS = 45  # with more runs, points are small and have no error bars
MIN_VALUES_TO_CLIP = 20


@dataclass(frozen=True)
class ChartPoint:
    """One retraining run's point in a chart: run index, value, CSS class, tooltip and optional error interval."""

    run: int
    value: float
    kind: str
    text: str
    interval: tuple[float, ...] | None = None


def draw_line_chart(runs: Sequence[str], series: Sequence[Sequence[ChartPoint]], title: str) -> str:
    """Draw an SVG line chart with one x position per run. Return "" if there are no points."""
    series = [_select_finite(points) for points in series]
    if len(runs) > MAX_SPARSE_RUNS:
        series = [[replace(point, interval=None) for point in points] for points in series]
    values = [value for points in series for point in points for value in (point.value, *(point.interval or ()))]
    if not values:
        return ""
    if all(point.value >= 0 for points in series for point in points):  # an interval must not add a negative axis
        values = [max(0.0, value) for value in values]
    return _render_chart(runs, Axis.from_values(_drop_outliers(values)), title, series, ())


def draw_bar_chart(runs: Sequence[str], points: Sequence[ChartPoint], title: str) -> str:
    """Draw an SVG bar chart with one x position per run. Return "" if there are no bars."""
    bars = _select_finite(points)
    if not bars:
        return ""
    scale = Axis.from_values([0.0, *_drop_outliers([bar.value for bar in bars])])
    return _render_chart(runs, scale, title, (), bars)


def _select_finite(points: Sequence[ChartPoint]) -> list[ChartPoint]:
    """Drop the points without a finite value, and the intervals without finite ends."""
    finite = [point for point in points if math.isfinite(point.value)]
    return [p if all(map(math.isfinite, p.interval or ())) else replace(p, interval=None) for p in finite]


def _drop_outliers(values: Sequence[float]) -> Sequence[float]:
    """Drop the few values that would flatten all others, such as the error of one ruined candidate."""
    if len(values) < MIN_VALUES_TO_CLIP:
        return values
    low, *_, high = statistics.quantiles(values, n=20, method="inclusive")
    margin = max(5 * (high - low), abs(high)) or math.inf
    return [value for value in values if low - margin <= value <= high + margin]


def _render_chart(
    runs: Sequence[str], scale: Axis, title: str, lines: Sequence[Sequence[ChartPoint]], bars: Sequence[ChartPoint]
) -> str:
    slot = 100 / max(1, len(runs))
    return render_template(
        "chart.svg.jinja",
        title=title,
        runs=runs,
        is_dense=len(runs) > MAX_SPARSE_RUNS,
        labeled_runs=range(len(runs) - 1, -1, -max(1, math.ceil(len(runs) / MAX_DATES))),
        ticks=scale.list_ticks(),
        height=HEIGHT,
        bar_width=round(min(8.0, slot if len(runs) > MAX_SPARSE_RUNS else 0.7 * slot), 3),
        x=lambda run: round(slot * (run + 0.5), 2),
        y=lambda value: scale.locate(value, HEIGHT - BOTTOM, TOP),
        overflow=scale.mark_overflow,
        lines=lines,
        bars=bars,
    )


BEFORE = "0.75"
NOW = "tab:blue"
MAX_LABEL_LENGTH = 14  # longer bucket names are truncated


def draw_drift_histograms(name: str, compared: HistogramComparison) -> bytes | None:
    """Plot a column's reference and current histograms as SVG. Return None if matplotlib is missing."""
    try:
        from matplotlib import rc_context
    except ImportError:
        return None
    positions = range(len(compared.names))
    fig, ax = create_subplots(figsize=(max(4.0, 0.45 * len(positions) + 1.5), 3.2))
    ax.bar([i - 0.2 for i in positions], [100 * share for share in compared.before], 0.4, color=BEFORE, label="before")
    ax.bar([i + 0.2 for i in positions], [100 * share for share in compared.now], 0.4, color=NOW, label="now")
    labels = [escape_label(text, MAX_LABEL_LENGTH) for text in compared.names]
    ax.set_xticks(list(positions), labels=labels, rotation=45, ha="right")
    ax.set_ylabel("rows (%)")
    ax.set_title(
        f"{escape_label(name)}: population stability index {compared.stability:.2f}", loc="left", fontsize="medium"
    )
    ax.spines[["top", "right"]].set_visible(False)
    ax.legend(frameon=False)
    buffer = io.BytesIO()
    with rc_context({"svg.hashsalt": name}):  # makes the output reproducible
        save_figure(fig, buffer, format="svg", metadata={"Date": None})
    return buffer.getvalue()
