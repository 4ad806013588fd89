"""Plots of simulated throughput and scaling efficiency."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from sparkdl._base.plotting import create_subplots, escape_label
from sparkdl.errors import SparkdlError, reraise_as
from sparkdl.planner.scaling import ScalingEstimate
from sparkdl.storage.figures import save_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


TICKS = 8  # maximum number of x-axis labels
MARKERS = "osD^vP*X"


def plot(estimates: Sequence[ScalingEstimate], path: str | None = None, *, overwrite: bool = False) -> Figure:
    """Plot throughput and efficiency against the worker count, and save the figure to `path` if given.

    Raises:
        ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
        SparkdlError: If matplotlib is missing or the file cannot be written.
    """
    fig, (left, right) = create_subplots(1, 2, figsize=(10, 4.4))
    for name, marker in zip(dict.fromkeys(row.name for row in estimates), MARKERS * len(estimates), strict=False):
        series = sorted((row for row in estimates if row.name == name), key=lambda row: row.workers)
        sizes = [row.workers for row in series]
        style = {"marker": marker, "ms": 4.5, "lw": 1.8, "label": escape_label(name)}
        left.plot(sizes, [row.samples_per_s for row in series], **style)
        right.plot(sizes, [100 * row.efficiency for row in series], **style)
        ideal = [row.samples_per_s / row.efficiency for row in series]
        left.plot(sizes, ideal, color="0.6", lw=1, ls="--", zorder=1)
    left.plot([], [], color="0.6", lw=1, ls="--", label="linear scaling")
    left.set_yscale("log")
    _style_axes(left, estimates, "samples / s")
    _style_axes(right, estimates, "efficiency (%)")
    right.set_ylim(0, 1.05 * max(100.0, *(100 * row.efficiency for row in estimates)))
    fig.legend(*left.get_legend_handles_labels(), frameon=False, loc="outside lower center", ncols=5)
    with reraise_as(SparkdlError, f"The plot cannot be written to {path}", OSError, ValueError):
        return save_figure(fig, path, overwrite=overwrite)


def _style_axes(ax: Axes, estimates: Sequence[ScalingEstimate], ylabel: str) -> None:
    sizes = sorted({row.workers for row in estimates})
    ax.set_xscale("log", base=2)
    ax.set_xticks(sizes[:: -(-len(sizes) // TICKS)], labels=[f"{n:,}" for n in sizes[:: -(-len(sizes) // TICKS)]])
    ax.minorticks_off()
    ax.set_xlabel("workers")
    ax.set_ylabel(ylabel)
    ax.grid(alpha=0.25, lw=0.6)
    ax.spines[["top", "right"]].set_visible(False)
