"""Draw docs/images/cores.png from the table under "Time against cores" in docs/speed.md. It measures nothing.

python -m bench.support.plot_cores
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

DOCS = Path(__file__).resolve().parents[2] / "docs"
CORES = (1, 64, 256)  # the last is simulated


class Fit(NamedTuple):
    """The seconds of a model's whole call on the first two of `CORES`, and of its steps on all three."""

    name: str
    call_s: tuple[float, float]
    steps_s: tuple[float, float, float]


def read_fits(page: str) -> list[Fit]:
    """Parse the rows of the section's table. Each cell after the name starts with its number."""
    section = page.partition("\n## Time against cores\n")[2].partition("\n## ")[0]
    fits = []
    for row in re.findall(r"(?m)^\| (.*) \|$", section)[1:]:
        name, *cells = row.split(" | ")
        _, call_s, parallel_call_s, steps_s, paced, simulated = (
            float(cell.split()[0].replace(",", "")) for cell in cells
        )
        fits.append(Fit(name, (call_s, parallel_call_s), (steps_s, steps_s / paced, steps_s / simulated)))
    return fits


def plot(fits: list[Fit], path: Path) -> None:
    """Plot each fit in a panel of its own. Open markers are simulated."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 3.6), layout="constrained")
    panels = figure.subplots(1, len(fits), sharey=True, squeeze=False)[0]
    for axes, fit in zip(panels, fits, strict=True):
        axes.plot(CORES[:2], fit.call_s, "o-", color="C0", label="whole fit, calculated")
        axes.plot(CORES[:2], fit.steps_s[:2], "s-", color="C1", label="training steps, paced")
        axes.plot(CORES[1:], fit.steps_s[1:], "s--", color="C1", markerfacecolor="white", markevery=[1])
        axes.lines[-1].set_label("training steps, simulated")
        axes.plot(CORES, [fit.steps_s[0] / cores for cores in CORES], ":", color="0.6", label="linear scaling")
        for cores, seconds in zip(CORES[:2], fit.call_s, strict=True):
            axes.annotate(f"{seconds:,.0f} s", (cores, seconds), (6, 5), textcoords="offset points", color="C0")
        axes.set(xscale="log", yscale="log", xlabel="cores", title=fit.name, ymargin=0.12)
        axes.set_xticks(CORES, map(str, CORES))
        axes.minorticks_off()
        axes.yaxis.set_major_formatter("{x:,g}")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("seconds to the same quality")
    panels[0].legend(loc="lower left", frameon=False)
    figure.savefig(path, dpi=100)


if __name__ == "__main__":
    plot(read_fits((DOCS / "speed.md").read_text(encoding="utf-8")), DOCS / "images" / "cores.png")
