"""The geometry of the learning curves in a notebook cell."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sparkdl.dashboard.axis import Axis
from sparkdl.train.callbacks.progress import NOT_SHOWN
from sparkdl.train.titles import format_title

MAX_POINTS = 100  # per curve
# The plot area in pixels, within the view box of assets/card.html.
LEFT = 52
RIGHT = 345
TOP = 26
BOTTOM = 160

Point = tuple[float, float]


class Chart(NamedTuple):
    """One metric by epoch: the pixels of the "training" and "validation" curves, and of the labeled grid lines."""

    title: str
    curves: Mapping[str, Sequence[Point]]
    x_ticks: Sequence[tuple[float, str]]
    y_ticks: Sequence[tuple[float, str]]


def draw_curves(record: Mapping[str, Any]) -> list[Chart]:
    """Lay out the loss and the first metric of a fit's dashboard data."""
    epochs = record["records"]
    names = dict.fromkeys(name.removeprefix("val_") for epoch in epochs[-1:] for name in epoch)
    metrics = [name for name in names if name not in (*NOT_SHOWN, "loss", "skipped") and not name.endswith("_s")]
    charts = []
    for name in ("loss", *metrics[:1]):
        curves = {"training": _list_epochs(epochs, name), "validation": _list_epochs(epochs, f"val_{name}")}
        if name == "loss" and (updates := _list_updates(record)):
            earlier = [point for point in curves["training"] if point[0] < updates[0][0]]  # of a resumed fit
            curves["training"] = earlier + updates
        if any(curves.values()):
            averaged = {key: _average_runs(points) for key, points in curves.items() if points}
            charts.append(_lay_out(format_title(name), averaged))
    return charts


def _list_epochs(epochs: Sequence[Mapping[str, Any]], name: str) -> list[Point]:
    return [(epoch["epoch"], epoch[name]) for epoch in epochs if epoch.get(name) is not None]


def _list_updates(record: Mapping[str, Any]) -> list[Point]:
    """Return the minibatch losses by fractional epoch, so that a long first epoch has a curve too."""
    if not record["steps_per_epoch"]:
        return []
    pairs = zip(record["updates"]["step"], record["updates"]["loss"], strict=True)
    # A dedicated parameter server reports a loss of 0.
    return [(step / record["steps_per_epoch"], loss) for step, loss in pairs if loss]


def _average_runs(points: Sequence[Point]) -> list[Point]:
    """Reduce a curve to at most MAX_POINTS means of consecutive points."""
    size = math.ceil(len(points) / MAX_POINTS)
    runs = (points[start : start + size] for start in range(0, len(points), size))
    return [(run[-1][0], statistics.fmean(y for _, y in run)) for run in runs]


def _lay_out(title: str, curves: Mapping[str, Sequence[Point]]) -> Chart:
    points = [point for curve in curves.values() for point in curve]
    across = Axis.from_values([0, *(x for x, _ in points)])
    up = Axis.from_values([y for _, y in points])
    pixels = {
        name: [(across.locate(x, LEFT, RIGHT), up.locate(y, BOTTOM, TOP)) for x, y in curve]
        for name, curve in curves.items()
    }
    x_ticks = [(across.locate(value, LEFT, RIGHT), label) for value, label in across.list_ticks()]
    y_ticks = [(up.locate(value, BOTTOM, TOP), label) for value, label in up.list_ticks()]
    return Chart(title, pixels, x_ticks, y_ticks)
