"""The default forecaster against the best of statsforecast's Theta, AutoETS, MSTL and ADIDA, chosen in hindsight.

    python -m bench.tasks.backtests [NAME ...] [--held-out]

A set is backtests/NAME.parquet, with the columns id, t and y. Its cutoffs are one horizon apart, and the last horizon
ends with the data. The sets of HELD_OUT played no part in choosing the defaults. Needs statsforecast.
"""

from __future__ import annotations

import argparse
import statistics
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product

import pandas as pd

import sparkdl
from bench.data.folder import require_all


@dataclass(frozen=True)
class Backtest:
    """The settings of a set. `seasons` ascend, and only MSTL uses more than the first.

    Without `refit`, sparkdl trains only at the first cutoff. The rivals are always fitted again.
    """

    frequency: str
    seasons: tuple[int, ...]
    horizon: int
    cutoffs: int
    refit: bool = True


DEVELOPMENT = {
    "us-retail": Backtest("MS", (12,), horizon=24, cutoffs=3),
    "page-views": Backtest("D", (7, 365), horizon=90, cutoffs=4, refit=False),
    "stores": Backtest("7D", (52,), horizon=12, cutoffs=1),
    "carparts": Backtest("MS", (12,), horizon=6, cutoffs=1),
}
HELD_OUT = {
    "shares-monthly": Backtest("MS", (12,), horizon=12, cutoffs=3),
    "shares-weekly": Backtest("7D", (52,), horizon=8, cutoffs=3),
    "avocado-prices": Backtest("7D", (52,), horizon=13, cutoffs=2),
    "avocado-sales": Backtest("7D", (52,), horizon=13, cutoffs=2),
    "m4-weekly": Backtest("7D", (52,), horizon=13, cutoffs=1),
    "m1-quarterly": Backtest("QS", (4,), horizon=8, cutoffs=1),
}
SETS = DEVELOPMENT | HELD_OUT
MAX_ETS_SEASON = 24


def list_cutoffs(rows: pd.DataFrame, settings: Backtest) -> pd.DatetimeIndex:
    """Return the first time of each horizon, in ascending order."""
    times = pd.date_range(end=rows.t.max(), periods=settings.cutoffs * settings.horizon, freq=settings.frequency)
    return times[:: settings.horizon]


def find_best_rival(rows: pd.DataFrame, settings: Backtest) -> tuple[float, str]:
    """Backtest statsforecast's models, and return the lowest mean absolute error with the name of its model."""
    from statsforecast import models

    errors = defaultdict(list)
    for cutoff, (_, series) in product(list_cutoffs(rows, settings), rows.sort_values("t").groupby("id")):
        # The rivals see no times, so a gap that is not filled would shift their seasons.
        y = series.set_index("t").y.asfreq(settings.frequency)
        past = y[y.index < cutoff].interpolate().to_numpy()
        actual = y[y.index >= cutoff].head(settings.horizon)
        seasons = [season for season in settings.seasons if len(past) > 2 * season]
        shortest = min(seasons, default=1)
        rivals = {
            "Theta": models.Theta(shortest),
            "AutoETS": models.AutoETS(shortest if shortest <= MAX_ETS_SEASON else 1),
            "MSTL": models.MSTL(seasons) if seasons else models.AutoETS(),
            "ADIDA": models.ADIDA(),
        }
        for name, rival in rivals.items():
            predicted = rival.forecast(past, settings.horizon)["mean"][: len(actual)]
            errors[name].extend(abs(actual - predicted)[actual.notna()])
    return min((statistics.fmean(values), name) for name, values in errors.items())


def forecast_cutoffs(rows: pd.DataFrame, settings: Backtest) -> Iterator[pd.DataFrame]:
    """Yield the forecasts from each cutoff."""
    spec = sparkdl.TimeSeries("id", "t", "y", horizon=settings.horizon)
    model = None
    for cutoff in list_cutoffs(rows, settings):
        past = rows[rows.t < cutoff]
        if model is None or settings.refit:
            model = sparkdl.fit(past, "forecaster", spec, workers=1, training={"dashboard": False})
        yield model.forecast(past, quantiles=[0.1, 0.9], mean=True)


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--held-out", action="store_true", help="measure the sets of HELD_OUT")
    args = parser.parse_args()
    if unknown := set(args.names) - SETS.keys():
        parser.error(f"NAME must be one of {', '.join(SETS)}; got {', '.join(sorted(unknown))}")
    names = args.names or list(HELD_OUT if args.held_out else DEVELOPMENT)
    paths = require_all(*(f"backtests/{name}.parquet" for name in names))
    print("| Data | Series | Best rival | MAE relative to it | Coverage of the 80 % interval | Sum of means / actual |")
    print("|---|---|---|---|---|---|")
    ratios = []
    for name, path in zip(names, paths, strict=True):
        rows = pd.read_parquet(path)
        settings = SETS[name]
        rival_mae, rival = find_best_rival(rows, settings)
        scored = pd.concat(forecast_cutoffs(rows, settings)).merge(rows)
        ratios.append((scored.prediction - scored.y).abs().mean() / rival_mae)
        coverage = scored.y.between(scored.p10, scored.p90).mean()
        results = f"{ratios[-1]:.2f} | {100 * coverage:.0f} % | {scored['mean'].sum() / scored.y.sum():.2f}"
        print(f"| {name} | {rows.id.nunique()} | {rival} | {results} |", flush=True)
    print(f"geometric mean {statistics.geometric_mean(ratios):.2f} (target 0.95), worst {max(ratios):.2f} (target 1.1)")


if __name__ == "__main__":
    main()
