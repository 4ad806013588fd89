"""Small charts as SVG inside a page: one column a night, colours and fonts those of the page.

A picture of how a column has moved.
"""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from sparkdl.lake.validation.distribution import Compared

__all__ = ["Mark", "bars", "draw_drift", "marks"]


STEP, HEIGHT, LEFT, BOTTOM, TOP = 14, 150, 24, 20, 10  # in pixels; half a date fits to the left
LABELS = 52  # room for the scale, to the right of the newest night
APART = 70  # pixels between two dates
LINES = 4  # of the scale, about


@dataclass(frozen=True)
class Mark:
    """A value of one night, with the ends of an interval where there is one. kind: its class in the page's styles."""

    night: int
    value: float
    kind: str
    text: str
    interval: tuple[float, ...] | None = None


def marks(nights: Sequence[str], series: Sequence[Sequence[Mark]], title: str) -> str:
    """Points over the nights; those of one series are joined by a line of the class of its first."""
    every = [mark for each in series for mark in each]
    values = [v for mark in every for v in (mark.value, *(mark.interval or ()))]
    if not values:
        return ""
    scale, parts = _Scale.of(values), []
    for each in series:
        if each:
            points = " ".join(f"{_x(mark.night)},{scale.y(mark.value)}" for mark in each)
            parts.append(f'<polyline class="{each[0].kind}" points="{points}"/>')
        for mark in each:
            x = _x(mark.night)
            if mark.interval is not None:
                low, high = (scale.y(end) for end in mark.interval)
                parts.append(f'<line class="{mark.kind}" x1="{x}" x2="{x}" y1="{low}" y2="{high}"/>')
            point = f'<ellipse class="{mark.kind}" cx="{x}" cy="{scale.y(mark.value)}" rx="3.5" ry="3.5">'
            parts.append(f"{point}<title>{escape(mark.text)}</title></ellipse>")
    return _chart(nights, scale, parts, title)


def bars(nights: Sequence[str], given: Sequence[Mark], title: str) -> str:
    """Bars from 0 over the nights."""
    if not given:
        return ""
    scale = _Scale.of([0.0, *(bar.value for bar in given)])
    floor, parts = scale.y(0), []
    for bar in given:
        top = scale.y(bar.value)
        box = f'x="{_x(bar.night) - 4}" y="{top}" width="8" height="{round(floor - top, 1)}"'
        parts.append(f'<rect class="{bar.kind}" {box}><title>{escape(bar.text)}</title></rect>')
    return _chart(nights, scale, parts, title)


@dataclass(frozen=True)
class _Scale:
    """From values to pixels, with round values at its lines."""

    low: float
    step: float
    lines: int

    @classmethod
    def of(cls, values: Sequence[float]) -> _Scale:
        low, high = min(values), max(values)
        spread = (high - low) or abs(high) or 1.0
        power = 10.0 ** math.floor(math.log10(spread / LINES))
        step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * LINES >= spread * 0.999)
        first = math.floor(low / step + 1e-9)
        return cls(first * step, step, max(1, math.ceil(high / step - 1e-9) - first))

    def y(self, value: float) -> float:
        """Pixels from the top."""
        share = (value - self.low) / (self.step * self.lines)
        return round(TOP + (1 - share) * (HEIGHT - TOP - BOTTOM), 1)

    def text(self, line: int) -> str:
        """The value at a line, with as many digits as its neighbours need."""
        digits = max(0, -math.floor(math.log10(self.step)))
        return f"{self.low + line * self.step:,.{digits}f}"


def _chart(nights: Sequence[str], scale: _Scale, parts: Sequence[str], title: str) -> str:
    width = _x(len(nights)) + LABELS
    grid = []
    for line in range(scale.lines + 1):
        y = scale.y(scale.low + line * scale.step)
        grid.append(f'<line class="grid" x1="0" x2="{width - LABELS}" y1="{y}" y2="{y}"/>')
        grid.append(f'<text x="{width - LABELS + 4}" y="{y + 4}">{scale.text(line)}</text>')
    every = math.ceil(APART / STEP)
    dated = range(len(nights) - 1, -1, -every)  # from the newest one back
    grid += [f'<text class="date" x="{_x(i)}" y="{HEIGHT - 4}">{escape(nights[i])}</text>' for i in dated]
    box = f'width="{width}" height="{HEIGHT}" viewBox="0 0 {width} {HEIGHT}" role="img"'
    return f'<svg {box} aria-label="{escape(title)}">{"".join([*grid, *parts])}</svg>'


def _x(night: int) -> int:
    return LEFT + STEP * night + STEP // 2


BEFORE, NOW = "0.75", "tab:blue"
LONG = 14  # characters of a bucket's name that are shown


def draw_drift(name: str, compared: Compared) -> bytes | None:
    """Shares of the rows by bucket, before and now, as SVG; None without matplotlib."""
    try:
        from matplotlib import rc_context
        from matplotlib.backends.backend_svg import FigureCanvasSVG
        from matplotlib.figure import Figure
    except ImportError:
        return None
    places = range(len(compared.names))
    fig = Figure(figsize=(max(4.0, 0.45 * len(places) + 1.5), 3.2), layout="constrained")
    ax = fig.add_subplot()
    ax.bar([i - 0.2 for i in places], [100 * share for share in compared.before], 0.4, color=BEFORE, label="before")
    ax.bar([i + 0.2 for i in places], [100 * share for share in compared.now], 0.4, color=NOW, label="now")
    short = [text if len(text) <= LONG else f"{text[: LONG - 3]}..." for text in compared.names]
    ax.set_xticks(list(places), labels=short, rotation=45, ha="right")
    ax.set_ylabel("rows (%)")
    ax.set_title(f"{name}: population stability index {compared.stability:.2f}", loc="left", fontsize="medium")
    ax.spines[["top", "right"]].set_visible(False)
    ax.legend(frameon=False)
    picture = io.BytesIO()
    with rc_context({"svg.hashsalt": name}):  # the same rows give the same bytes
        FigureCanvasSVG(fig).print_svg(picture, metadata={"Date": None})
    return picture.getvalue()
