"""The default forecaster against the best of statsforecast's Theta, AutoETS, MSTL and ADIDA, chosen in hindsight.

    python -m bench.tasks.backtests [NAME ...] [--held-out]

A set is backtests/NAME.parquet, with the columns id, t and y. backtests/rivals.json has its horizon, its cutoffs,
whether each cutoff gets a new fit, and the best rival with its mean absolute error. The sets of HELD_OUT played no part
in choosing the defaults. Their rivals run here, which needs statsforecast.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any

import pandas as pd

import sparkdl
from bench.support.report import DATA

FOLDER = DATA / "backtests"
HELD_OUT = {  # the season, the horizon and the number of cutoffs
    "shares-monthly": (12, 12, 3),
    "shares-weekly": (52, 8, 3),
    "avocado-prices": (52, 13, 2),
    "avocado-sales": (52, 13, 2),
    "m4-weekly": (52, 13, 1),
    "m1-quarterly": (4, 8, 1),
}
MAX_ETS_SEASON = 24


def find_best_rival(rows: pd.DataFrame, season: int, horizon: int, count: int) -> dict[str, Any]:
    """Backtest statsforecast's models, and return the settings of a set as rivals.json has them."""
    from statsforecast import models

    cutoffs = sorted(rows.t.unique())[-horizon::-horizon][:count]
    errors = defaultdict(list)
    for cutoff, (_, series) in product(cutoffs, rows.sort_values("t").groupby("id")):
        past = series.y[series.t < cutoff].to_numpy()
        actual = series.y[series.t >= cutoff].to_numpy()[:horizon]
        own = season if len(past) > 2 * season else 1
        rivals = {
            "Theta": models.Theta(own),
            "AutoETS": models.AutoETS(own if own <= MAX_ETS_SEASON else 1),
            "MSTL": models.MSTL(own) if own > 1 else models.AutoETS(),
            "ADIDA": models.ADIDA(),
        }
        for name, rival in rivals.items():
            errors[name].extend(abs(rival.forecast(past, horizon)["mean"][: len(actual)] - actual))
    mae, best = min((statistics.fmean(values), name) for name, values in errors.items())
    return {"horizon": horizon, "cutoffs": cutoffs, "refit": True, "rival": best, "mae": mae}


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
    parser.add_argument("--held-out", action="store_true", help="measure the sets of HELD_OUT")
    args = parser.parse_args()
    sets = {} if args.held_out else json.loads((FOLDER / "rivals.json").read_text())
    print("| Data | Series | Best rival | MAE relative to it | Coverage of the 80 % interval | Sum of means / actual |")
    print("|---|---|---|---|---|---|")
    ratios = []
    for name in args.names or sets or HELD_OUT:
        rows = pd.read_parquet(FOLDER / f"{name}.parquet")
        settings = sets.get(name) or find_best_rival(rows, *HELD_OUT[name])
        scored = pd.concat(forecast_cutoffs(rows, settings)).merge(rows)
        ratios.append((scored.prediction - scored.y).abs().mean() / settings["mae"])
        coverage = scored.y.between(scored.p10, scored.p90).mean()
        results = f"{ratios[-1]:.2f} | {100 * coverage:.0f} % | {scored['mean'].sum() / scored.y.sum():.2f}"
        print(f"| {name} | {rows.id.nunique()} | {settings['rival']} | {results} |", flush=True)
    print(f"geometric mean {statistics.geometric_mean(ratios):.2f} (target 0.95), worst {max(ratios):.2f} (target 1.1)")


if __name__ == "__main__":
    main()
