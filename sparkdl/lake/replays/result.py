"""The result of a replay: its table, its plot and its JSON form."""

from __future__ import annotations

import math
import os
import statistics
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl._base.text import format_table
from sparkdl.storage.figures import save_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

RIVALS = {"retrained": "retrained", "never_retrained": "never retrained", "baseline": "baseline"}
MAX_TICKS = 8


@dataclass(frozen=True)
class ReplayStep:
    """One partition of a replay. A metric is None if it cannot be computed, as before the first version.

    A partition that stays quarantined has no metrics.

    Attributes:
        partition: Partition value.
        decision: The outcome of the run as of this partition, or "stopped" if a DataError ended it.
        seconds: Duration of that run.
        rows: Number of scored rows.
        retrained: Metric of the version that was in production before the partition arrived.
        never_retrained: Metric of the first version.
        baseline: Metric of a constant prediction, such as the mean of the recent labels.
    """

    partition: str
    decision: str
    seconds: float
    rows: int = 0
    retrained: float | None = None
    never_retrained: float | None = None
    baseline: float | None = None


@dataclass(frozen=True)
class ReplayResult:
    """The metric of the production model on each partition of a replay. Printing it gives a table.

    Attributes:
        metric: Name of the metric.
        steps: One entry per partition, in order.
    """

    metric: str
    steps: tuple[ReplayStep, ...]

    @property
    def means(self) -> dict[str, float | None]:
        """The mean over all scored rows, with the keys "retrained", "never_retrained" and "baseline"."""
        means = dict[str, float | None]()
        for name in RIVALS:
            scored = [step for step in self.steps if getattr(step, name) is not None]
            rows = sum(step.rows for step in scored)
            means[name] = sum(getattr(step, name) * step.rows for step in scored) / rows if rows else None
        return means

    def __repr__(self) -> str:
        table = [["partition", "rows", *RIVALS.values(), "run", "seconds"]]
        for step in self.steps:
            values = (_format_value(getattr(step, name)) for name in RIVALS)
            table.append([step.partition, f"{step.rows:,}", *values, step.decision, f"{step.seconds:.1f}"])
        rows = sum(step.rows for step in self.steps)
        table.append(["mean", f"{rows:,}", *map(_format_value, self.means.values()), "", ""])
        first, *later = (step.seconds for step in self.steps)
        cost = f"The first run took {first:,.0f} s."
        if later:
            cost += f" The others took {sum(later):,.0f} s, with a median of {statistics.median(later):.1f} s."
        title = f"{self.metric} of each partition, scored before the run that learns it"
        return "\n".join([title, format_table(table, align="<>>>><>"), cost])

    def to_json(self) -> dict[str, Any]:
        """Return the metric's name, the means and the steps as a JSON-compatible dict."""
        return {"metric": self.metric, "means": self.means, "steps": [asdict(step) for step in self.steps]}

    def plot(self, path: str | os.PathLike[str] | None = None, *, overwrite: bool = False) -> Figure:
        """Plot the metric and the duration of the runs by partition.

        Args:
            path: File to write, such as "replay.png", or None.
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            ImportError: If matplotlib is not installed.
        """
        figure, (top, bottom) = create_subplots(2, figsize=(8, 5), sharex=True, height_ratios=(4, 1))
        positions = range(len(self.steps))
        for (name, label), color in zip(RIVALS.items(), ("tab:blue", "tab:orange", "0.6"), strict=True):
            if (mean := self.means[name]) is not None:
                values = [math.nan if getattr(step, name) is None else getattr(step, name) for step in self.steps]
                top.plot(positions, values, ".-", color=color, label=f"{label}: {mean:.4g}")
        top.set_ylabel(escape_label(self.metric))
        if top.lines:
            top.legend(frameon=False)
        bottom.bar(positions, [step.seconds for step in self.steps], color="0.6")
        bottom.set_ylabel("seconds")
        ticks = positions[:: math.ceil(len(positions) / MAX_TICKS)]
        labels = [escape_label(self.steps[i].partition, 20) for i in ticks]
        bottom.set_xticks(list(ticks), labels=labels, rotation=30, ha="right")
        for axes in (top, bottom):
            axes.spines[["top", "right"]].set_visible(False)
        return save_figure(figure, path, overwrite=overwrite)


def _format_value(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:#.4g}"
