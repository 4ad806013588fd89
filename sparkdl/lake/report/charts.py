"""SVG charts of retraining runs, and drift plots of single columns."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass

from sparkdl._plotting import create_subplots, escape_label, save_figure
from sparkdl.lake.report.rendering import render_template
from sparkdl.lake.validation.distribution import HistogramComparison

__all__ = ["ChartPoint", "draw_bar_chart", "draw_drift_histograms", "draw_line_chart"]


# pixels; the left margin fits half a date label
STEP = 14
HEIGHT = 150
LEFT = 24
BOTTOM = 20
TOP = 10
AXIS_WIDTH = 52  # width of the y-axis labels, which are right of the latest run
DATE_SPACING = 70  # minimum pixels between date labels
LINES = 4  # approximate number of grid lines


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
    every = [mark for each in series for mark in each]
    values = [v for mark in every for v in (mark.value, *(mark.interval or ()))]
    if not values:
        return ""
    return _render_chart(runs, _YAxisScale.from_values(values), title, series, ())


def draw_bar_chart(runs: Sequence[str], points: Sequence[ChartPoint], title: str) -> str:
    """Draw an SVG bar chart with one x position per run. Return "" if there are no bars."""
    if not points:
        return ""
    scale = _YAxisScale.from_values([0.0, *(bar.value for bar in points)])
    return _render_chart(runs, scale, title, (), points)


@dataclass(frozen=True)
class _YAxisScale:
    """A linear y-axis with grid lines at round values."""

    low: float
    step: float
    lines: int

    @classmethod
    def from_values(cls, values: Sequence[float]) -> _YAxisScale:
        low, high = min(values), max(values)
        spread = (high - low) or abs(high) or 1.0
        power = 10.0 ** math.floor(math.log10(spread / LINES))
        step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * LINES >= spread * 0.999)
        first = math.floor(low / step + 1e-9)
        return cls(first * step, step, max(1, math.ceil(high / step - 1e-9) - first))

    def value_to_pixel(self, value: float) -> float:
        """Convert a value to pixels from the top of the chart."""
        share = (value - self.low) / (self.step * self.lines)
        return round(TOP + (1 - share) * (HEIGHT - TOP - BOTTOM), 1)

    def format_tick_label(self, tick_index: int) -> str:
        """Format the label of a grid line, with enough digits to tell it from its neighbors."""
        digits = max(0, -math.floor(math.log10(self.step)))
        return f"{self.low + tick_index * self.step:,.{digits}f}"


def _render_chart(
    runs: Sequence[str],
    scale: _YAxisScale,
    title: str,
    lines: Sequence[Sequence[ChartPoint]],
    bars: Sequence[ChartPoint],
) -> str:
    return render_template(
        "chart.svg.jinja",
        title=title,
        runs=runs,
        labeled_runs=range(len(runs) - 1, -1, -math.ceil(DATE_SPACING / STEP)),
        ticks=[(scale.low + line * scale.step, scale.format_tick_label(line)) for line in range(scale.lines + 1)],
        width=_run_index_to_pixel(len(runs)) + AXIS_WIDTH,
        height=HEIGHT,
        x=_run_index_to_pixel,
        y=scale.value_to_pixel,
        lines=lines,
        bars=bars,
    )


def _run_index_to_pixel(run: int) -> int:
    return LEFT + STEP * run + STEP // 2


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
