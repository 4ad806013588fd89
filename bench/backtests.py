"""The default forecaster against the best of statsforecast's Theta, AutoETS, MSTL and ADIDA, chosen in hindsight.

    python bench/backtests.py [NAME ...]

A set is backtests/NAME.parquet, with the columns id, t and y. backtests/rivals.json has its horizon, its cutoffs,
whether each cutoff gets a new fit, and the best rival with its mean absolute error.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Iterator, Mapping
from typing import Any

import pandas as pd
from report import DATA

import sparkdl

FOLDER = DATA / "backtests"


def forecast_cutoffs(rows: pd.DataFrame, settings: Mapping[str, Any]) -> Iterator[pd.DataFrame]:
    """Yield the forecasts from each cutoff."""
    spec = sparkdl.TimeSeries("id", "t", "y", horizon=settings["horizon"])
    model = None
    for cutoff in settings["cutoffs"]:
        past = rows[rows.t < cutoff]
        if model is None or settings["refit"]:
            model = sparkdl.fit(past, "forecaster", spec, workers=1, training={"dashboard": False})
        yield model.forecast(past, quantiles=[0.1, 0.9], mean=True)


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*")
    names = parser.parse_args().names
    sets = json.loads((FOLDER / "rivals.json").read_text())
    print("| Data | Series | Best rival | MAE relative to it | Coverage of the 80 % interval | Sum of means / actual |")
    print("|---|---|---|---|---|---|")
    ratios = []
    for name in names or sets:
        rows = pd.read_parquet(FOLDER / f"{name}.parquet")
        scored = pd.concat(forecast_cutoffs(rows, sets[name])).merge(rows)
        ratios.append((scored.prediction - scored.y).abs().mean() / sets[name]["mae"])
        coverage = scored.y.between(scored.p10, scored.p90).mean()
        results = f"{ratios[-1]:.2f} | {100 * coverage:.0f} % | {scored['mean'].sum() / scored.y.sum():.2f}"
        print(f"| {name} | {rows.id.nunique()} | {sets[name]['rival']} | {results} |", flush=True)
    print(f"geometric mean {statistics.geometric_mean(ratios):.2f} (target 0.95), worst {max(ratios):.2f} (target 1.2)")


if __name__ == "__main__":
    main()
