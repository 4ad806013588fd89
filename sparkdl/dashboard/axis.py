"""The axes of charts that are drawn without scripts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

LINES = 4  # approximate number of grid lines


@dataclass(frozen=True)
class Axis:
    """A linear axis with grid lines at round values."""

    low: float
    step: float
    lines: int

    @classmethod
    def from_values(cls, values: Sequence[float]) -> Axis:
        """Return the shortest such axis that covers finite `values`."""
        low, high = min(values), max(values)
        spread = (high - low) or abs(high) or 1.0
        power = 10.0 ** math.floor(math.log10(spread / LINES))
        step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * LINES >= spread * 0.999)
        first = math.floor(low / step + 1e-9)
        return cls(first * step, step, max(1, math.ceil(high / step - 1e-9) - first))

    def locate(self, value: float, start: float, end: float) -> float:
        """Convert a value to a pixel between `start` and `end`. Values beyond the axis are at its ends."""
        share = min(1.0, max(0.0, (value - self.low) / (self.step * self.lines)))
        return round(start + share * (end - start), 1)

    def mark_overflow(self, value: float) -> str:
        """Return an arrow if a value is beyond the axis, or else ""."""
        position = (value - self.low) / self.step
        return "▲" if position > self.lines + 0.01 else "▼" if position < -0.01 else ""

    def list_ticks(self) -> list[tuple[float, str]]:
        """Return the value of each grid line, and a label with enough digits to tell it from its neighbors."""
        values = [self.low + line * self.step for line in range(self.lines + 1)]
        return [(value, self._format_tick(value)) for value in values]

    def _format_tick(self, value: float) -> str:
        if not 1e-6 <= self.step <= 1e12:
            return f"{value:.3g}"
        for unit, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
            if self.step >= unit / 2:
                return f"{value / unit:g}{suffix}" if value else "0"
        digits = max(0, -math.floor(math.log10(self.step)))
        return f"{value:,.{digits}f}"
