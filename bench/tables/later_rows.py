"""Train the default table model on the past, and score it on the last sixth of the rows by date.

python -m bench.tables.later_rows [TABLE ...] [--sides default by-time random] [--json FILE]

The loss is the log loss or the MSE. The rivals are default LightGBM, with the hour, the weekday, the day of the year
and the rank of the time as features, and a constant. `_dated_tables.py` describes the tables. Sides:

  default  The defaults. The reported loss is `verdict.later_metrics`.
  by-time  The same with `valid_time`.
  random   The loss on a random tenth of the past.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import json
import time
from pathlib import Path
from typing import Any

import lightgbm
import numpy as np
import pandas as pd

import sparkdl
from bench.tables._dated_tables import HELD_OUT, TABLES

SIDES: dict[str, dict[str, Any]] = {
    "default": {},
    "by-time": {"valid_time": "date"},
}


def compute_loss(y: pd.Series, prediction: Any) -> float:
    """Return the log loss of probabilities for a Boolean label, and otherwise the MSE."""
    if y.dtype == bool:
        return float(-np.log(np.clip(np.where(y, prediction, 1 - prediction), 1e-7, 1)).mean())
    return float(np.mean((prediction - y) ** 2))


def measure_sparkdl(train: pd.DataFrame, test: pd.DataFrame, settings: dict[str, Any]) -> dict[str, float]:
    """Return the loss that a fit reports, its loss on the test rows, and its CPU seconds."""
    task = "classification" if train.y.dtype == bool else "regression"
    spec = sparkdl.DataSpec([name for name in train if name != "y"], "y", task=task, **settings)
    started = time.process_time()
    quiet = sparkdl.Progress(quiet=True)
    model = sparkdl.fit(train, "tabular", spec, workers=1, training={"dashboard": False}, callbacks=quiet)
    seconds = time.process_time() - started
    assert model.verdict is not None
    reported = (model.verdict.later_metrics or model.verdict.metrics)["log_loss" if train.y.dtype == bool else "mse"]
    real = compute_loss(test.y, model.predict(test).reshape(len(test), -1)[:, -1])
    return {"reported": reported, "real": real, "seconds": seconds}


def measure_lightgbm(rows: pd.DataFrame, is_later: pd.Series) -> float:
    """Return the loss of default LightGBM on the later rows."""
    date = rows.date.dt
    x = rows.drop(columns=["y", "date"])
    x = x.assign(hour=date.hour, weekday=date.day_of_week, yearday=date.day_of_year, rank=rows.date.rank())
    x = x.astype({name: "category" for name in x if not pd.api.types.is_numeric_dtype(x[name])})
    settings = {"objective": "binary" if rows.y.dtype == bool else "l2", "verbose": -1, "num_threads": 1}
    model = lightgbm.train(settings, lightgbm.Dataset(x[~is_later], rows.y[~is_later]))
    return compute_loss(rows.y[is_later], model.predict(x[is_later], num_threads=1))


def measure_table(name: str, sides: list[str]) -> dict[str, float]:
    """Return the figures of each side on one table."""
    rows = TABLES[name]()
    is_later = rows.date > rows.date.quantile(5 / 6)
    past = rows[~is_later]
    later = rows[is_later]
    found = {"lightgbm": measure_lightgbm(rows, is_later), "constant": compute_loss(later.y, past.y.mean())}
    for side in (side for side in sides if side in SIDES):
        found |= {f"{side} {key}": value for key, value in measure_sparkdl(past, later, SIDES[side]).items()}
    if "random" in sides:
        is_test = np.random.default_rng(0).random(len(past)) < 0.1
        found["random"] = measure_sparkdl(past[~is_test], past[is_test], SIDES["default"])["real"]
    print(f"{name}:", ", ".join(f"{key} {value:.4g}" for key, value in found.items()), flush=True)
    return found


def summarize(title: str, results: pd.DataFrame) -> None:
    """Print each side's geometric means."""
    for side in (side for side in SIDES if f"{side} real" in results and len(results)):
        ratios = results[f"{side} real"] / results["lightgbm"]
        misreported = np.exp(np.log(results[f"{side} real"] / results[f"{side} reported"]).abs().mean())
        print(
            f"{title}, {side}: {np.exp(np.log(ratios).mean()):.3f} times LightGBM's loss (worst {ratios.max():.2f}), "
            f"reported within a factor of {misreported:.2f}, in {results[f'{side} seconds'].sum():.0f} CPU seconds"
        )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help=f"of {', '.join(TABLES)}; all by default")
    parser.add_argument("--sides", nargs="+", choices=[*SIDES, "random"], default=[*SIDES])
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    args = parser.parse_args()
    found = {name: measure_table(name, args.sides) for name in args.tables or TABLES}
    results = pd.DataFrame.from_dict(found, orient="index")
    is_held_out = results.index.isin(HELD_OUT)
    summarize("development", results[~is_held_out])
    summarize("held out", results[is_held_out])
    if args.json is not None:
        args.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
