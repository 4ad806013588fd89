"""The per-epoch training history, with export and plotting."""

from __future__ import annotations

import csv
import io
import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl._base.text import format_table
from sparkdl.errors import InvalidValueError, SparkdlError
from sparkdl.storage.figures import save_figure
from sparkdl.storage.records import stringify_non_finite
from sparkdl.train.titles import format_title

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


EpochRecord = dict[str, Any]  # name -> number, or list of numbers (a confusion matrix)

PARALLELISM = {"slowest_rank", "period", "replicas", "workers"}
NOT_PLOTTED = {"epoch", "step", "rows", "lr", "samples_per_s", "skipped", *PARALLELISM}
TABLE_ROWS = 20  # epochs shown from the start and the end of a long history


class UnknownMetricError(SparkdlError, KeyError):
    """The history contains no metric with the requested name."""


class History:
    """The metrics of each epoch, indexable by metric name or by epoch position.

    Args:
        records: One mapping from metric name to value per epoch.

    Example:
        >>> history = History([{"epoch": 1, "loss": 0.9}, {"epoch": 2, "loss": 0.4}])
        >>> history["loss"]
        [0.9, 0.4]
        >>> history[-1]
        {'epoch': 2, 'loss': 0.4}
    """

    def __init__(self, records: Iterable[Mapping[str, Any]] = ()) -> None:
        self.records: list[EpochRecord] = [dict(r) for r in records]

    def append(self, record: Mapping[str, Any]) -> None:
        """Add one epoch's metrics. Epochs may have different metrics, since not every epoch is validated.

        Args:
            record: Metric values by name. NumPy values are converted to Python types.
        """
        self.records.append({name: _numpy_to_python(value) for name, value in record.items()})

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[EpochRecord]:
        return iter(self.records)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, History) and self.to_json() == other.to_json()

    def __contains__(self, name: object) -> bool:
        return any(name in r for r in self.records)

    def __getitem__(self, name: str | int) -> Any:
        """Return a metric's value in every epoch (NaN if absent), or the record at an integer position.

        Raises:
            KeyError: If no epoch has the metric.
            IndexError: If the position is out of range.
        """
        if isinstance(name, int):
            return self.records[name]
        if name not in self:
            raise UnknownMetricError(
                f"The history has no metric {name!r}. Available: {', '.join(self.names) or 'none'}."
            )
        return [r.get(name, math.nan) for r in self.records]

    @property
    def names(self) -> list[str]:
        """The names of all recorded metrics, in order of first appearance."""
        return list(dict.fromkeys(name for r in self.records for name in r))

    def to_json(self) -> str:
        """Serialize the per-epoch metrics as a JSON list. Non-finite numbers become "nan", "inf" and "-inf"."""
        return json.dumps([stringify_non_finite(r) for r in self.records], indent=1, allow_nan=False)

    def to_json_lines(self) -> str:
        """Serialize the training history as JSON Lines, one epoch per line."""
        return "".join(json.dumps(stringify_non_finite(r), allow_nan=False) + "\n" for r in self.records)

    def to_csv(self) -> str:
        """Serialize the history as CSV with one row per epoch. Absent metrics are empty, and lists become JSON."""
        out = io.StringIO()
        writer = csv.DictWriter(out, self.names, restval="", lineterminator="\n")
        writer.writeheader()
        for r in self.records:
            writer.writerow({k: json.dumps(v) if isinstance(v, list) else v for k, v in r.items()})
        return out.getvalue()

    @classmethod
    def from_json(cls, text: str) -> History:
        """Parse a history from the output of `to_json` or `to_json_lines`.

        Args:
            text: A JSON array of records, or one record per line.

        Returns:
            A history with one record per epoch.
        """
        stripped = text.strip()
        records = json.loads(stripped) if stripped.startswith("[") else map(json.loads, stripped.splitlines())
        return cls(map(_parse_nan_and_inf_strings, records))

    def __repr__(self) -> str:
        """Format the scalar metrics as a table with one row per epoch, omitting the middle of a long history."""
        if not self.records:
            return "History: no epochs yet"
        names = [n for n in self.names if not any(isinstance(r.get(n), list) for r in self.records)]
        rows = [[_format_table_cell(r.get(n)) for n in names] for r in self.records]
        if len(rows) > TABLE_ROWS:
            half = TABLE_ROWS // 2
            rows = [*rows[:half], ["..."] * len(names), *rows[-half:]]
        return format_table([list(names), *rows], align=">")

    def plot(self, path: str | os.PathLike[str] | None = None, *, overwrite: bool = False) -> Figure:
        """Plot the training and validation curves of the loss and each metric.

        Args:
            path: Optional .png, .svg or .pdf file to write.
            overwrite: Replace the file even if sparkdl did not write it.

        Returns:
            The matplotlib figure.

        Raises:
            ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
            ImportError: If matplotlib is not installed.
            ValueError: If the history has no metrics to plot.
        """
        panels = self._list_plotted_metrics()
        if not panels:
            raise InvalidValueError("There is nothing to plot: this history holds no epoch with a loss or a metric.")
        rows = math.ceil(len(panels) / 3)
        columns = math.ceil(len(panels) / rows)
        fig, axes = create_subplots(rows, columns, figsize=(4.4 * columns, 3.2 * rows), squeeze=False)
        for ax, name in zip(axes.flat, panels, strict=False):
            self._plot_metric_curves(ax, name)
        for ax in axes.flat[len(panels) :]:
            ax.set_visible(False)
        return save_figure(fig, path, overwrite=overwrite)

    def _list_plotted_metrics(self) -> list[str]:
        """List the metrics to plot, without their "val_" prefix and with the loss first."""
        scalars = [n for n in self.names if all(isinstance(r.get(n, 0.0), int | float) for r in self.records)]
        plotted = (n.removeprefix("val_") for n in scalars if n not in NOT_PLOTTED and not _is_timing_metric(n))
        bases = dict.fromkeys(plotted)
        return sorted(bases, key=lambda n: n != "loss")

    def _plot_metric_curves(self, ax: Axes, name: str) -> None:
        epochs = [r.get("epoch", i) for i, r in enumerate(self.records, 1)]
        marker = "o" if len(epochs) <= 30 else None
        for key, label, colour in ((name, "training", "tab:blue"), (f"val_{name}", "validation", "tab:orange")):
            values = [r.get(key, math.nan) for r in self.records]
            if points := [(e, value) for e, value in zip(epochs, values, strict=True) if math.isfinite(value)]:
                ax.plot(*zip(*points, strict=True), color=colour, label=label, lw=1.8, marker=marker, ms=3.5)
        ax.set_title(escape_label(format_title(name)), fontsize=11, loc="left")
        ax.set_xlabel("epoch")
        ax.locator_params(axis="x", integer=True)
        ax.grid(alpha=0.25, lw=0.6)
        ax.spines[["top", "right"]].set_visible(False)
        if ax.lines:
            ax.legend(frameon=False)


def _is_timing_metric(name: str) -> bool:
    return name == "seconds" or name.endswith("_s")


def _numpy_to_python(value: Any) -> Any:
    """Convert NumPy scalars and arrays to Python numbers and lists."""
    return value.tolist() if hasattr(value, "tolist") else value


def _parse_nan_and_inf_strings(value: Any) -> Any:
    if isinstance(value, dict):
        return {k: _parse_nan_and_inf_strings(v) for k, v in value.items()}
    if isinstance(value, list):
        return [_parse_nan_and_inf_strings(v) for v in value]
    return float(value) if value in ("nan", "inf", "-inf") else value


def _format_table_cell(value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, float):
        return f"{value:.4g}" if abs(value) < 1e4 else f"{value:,.0f}"
    return str(value)
