"""Metric time series that downsample themselves to a bounded number of points."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

DIGITS = 5  # significant digits


class StepMetricSeries:
    """Per-step metrics in at most `capacity` points, which must be an even number.

    Each point covers `stride` steps. When the series is full, adjacent points merge and the stride doubles. A point
    holds the mean, minimum and maximum loss (so spikes stay visible), the mean gradient norm, the last learning rate,
    and the total rows and seconds. A NaN loss appears as a gap.
    """

    COLUMNS = ("step", "time", "loss", "low", "high", "grad_norm", "lr", "rows", "seconds")

    def __init__(self, capacity: int = 600) -> None:
        self.capacity = capacity
        self.stride = 1
        self.points: list[tuple[float, ...]] = []
        self._rounded: list[list[Any]] = []  # rounded points, cached between requests
        self._reset_running_totals()

    def _reset_running_totals(self) -> None:
        self._count = 0
        self._loss = 0.0
        self._norm = 0.0
        self._rows = 0.0
        self._seconds = 0.0
        self._low = math.inf
        self._high = -math.inf

    def add(self, step: int, time: float, logs: Mapping[str, float], rows: float, seconds: float) -> None:
        """Record the metrics of one training step.

        `rows` is the number of samples in the step and `seconds` is its duration. `time` is the number of seconds since
        training began.
        """
        loss = logs["loss"]
        self._count += 1
        self._loss += loss
        self._norm += logs["grad_norm"]
        self._rows += rows
        self._seconds += seconds
        self._low = min(self._low, loss)
        self._high = max(self._high, loss)
        if self._count >= self.stride:
            n = self._count
            means = (self._loss / n, self._low, self._high, self._norm / n)
            self.points.append((step, time, *means, logs["lr"], self._rows, self._seconds))
            self._reset_running_totals()
            if len(self.points) >= self.capacity:
                self._merge_adjacent_points()

    def _merge_adjacent_points(self) -> None:
        self.points = [_merge_points(*pair) for pair in zip(self.points[::2], self.points[1::2], strict=True)]
        self._rounded = []
        self.stride *= 2

    def to_json(self) -> dict[str, list[Any]]:
        """Return the downsampled step metrics as a dict of lists, keyed by names such as "step", "loss" and "lr"."""
        self._rounded += [[round_for_display(value) for value in point] for point in self.points[len(self._rounded) :]]
        columns = zip(*self._rounded, strict=True) if self._rounded else ((),) * len(self.COLUMNS)
        return {name: list(column) for name, column in zip(self.COLUMNS, columns, strict=True)}


class EpochMetricSeries:
    """Per-epoch metrics for the dashboard, thinned to at most `capacity` epochs: evenly spaced ones plus the latest."""

    def __init__(self, capacity: int = 400) -> None:
        self.capacity = capacity
        self.stride = 1
        self.records: list[Mapping[str, Any]] = []

    def add(self, record: Mapping[str, Any]) -> None:
        """Append one epoch's metrics. Beyond the capacity, drop every second earlier epoch."""
        if self.records and (self.records[-1]["epoch"] - 1) % self.stride:
            self.records.pop()  # it was kept only because it was the latest
        self.records.append(record)
        if len(self.records) > self.capacity:
            self.stride *= 2
            kept = [r for r in self.records[:-1] if (r["epoch"] - 1) % self.stride == 0]
            self.records = [*kept, record]

    def to_json(self) -> list[dict[str, Any]]:
        """Return one dict of rounded scalar metrics for each retained epoch."""
        return [{k: round_for_display(v) for k, v in r.items() if isinstance(v, int | float)} for r in self.records]


def round_for_display(value: float) -> float | None:
    """Round a float to `DIGITS` significant digits. NaN and infinities become None; integers are unchanged."""
    if isinstance(value, int):
        return value
    return float(f"{value:.{DIGITS}g}") if math.isfinite(value) else None


def _merge_points(a: Sequence[float], b: Sequence[float]) -> tuple[float, ...]:
    """Combine the metrics of two consecutive ranges of training steps into one chart point, for downsampling."""
    extremes = min(a[3], b[3]), max(a[4], b[4])
    return (b[0], b[1], (a[2] + b[2]) / 2, *extremes, (a[5] + b[5]) / 2, b[6], a[7] + b[7], a[8] + b[8])
