"""Measure what one bad partition does to production, and how soon the same change is learned if it lasts.

python -m bench.lake.bad_days                  all faults under both policies, with 300 rows a day
python -m bench.lake.bad_days --rows 20 --faults negated cents

The ratio is production's mean squared error on ordinary rows after the bad day's run, and after the next run, divided
by the error before. The last column counts the runs until production has learned the first day of a lasting change.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import lake
from sparkdl.config import from_dict

HISTORY = 8
FAULTS: dict[str, Callable[[pd.DataFrame], pd.DataFrame]] = {
    "tripled": lambda rows: rows.assign(y=3 * rows.y),
    "hundredth": lambda rows: rows.assign(y=rows.y / 100),
    "negated": lambda rows: rows.assign(y=-rows.y),
    "cents": lambda rows: rows.assign(x=100 * rows.x),
    "nulls": lambda rows: rows.assign(x=np.nan),
    "renamed": lambda rows: rows.assign(shop="shop " + rows.shop),
}


def draw_rows(day: int, count: int) -> pd.DataFrame:
    """Draw the ordinary rows of a day."""
    rng = np.random.default_rng(day)
    x = rng.normal(size=count)
    shop = rng.integers(0, 4, count)
    y = 2 * x + shop + 0.3 * rng.normal(size=count)
    return pd.DataFrame({"x": x, "shop": np.array([*"abcd"])[shop], "y": y})


def run_night(folder: Path, policy: str, days: dict[int, pd.DataFrame]) -> tuple[float, bool]:
    """Add partitions and retrain. Return production's error, and whether it has learned the first bad day."""
    for day, rows in days.items():
        rows.assign(day=day).to_parquet(folder / "lake", partition_cols=["day"], index=False)
    settings = {
        "data": {"features": ["x", "shop"], "label": "y", "task": "regression"},
        "model": {"name": "tabular", "bags": 1},
        "training": {"workers": 1, "dashboard": False},
        "window": {"policy": policy},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
    }
    lake.retrain(from_dict(settings, folder=str(folder)), str(max(days)))
    registry = lake.Registry.at(str(folder / "registry"), "m")
    version = registry.get_production_version()
    assert version is not None
    test = draw_rows(999, 3000)
    error = np.mean((sparkdl.load(version.model_path).predict(test).ravel() - test.y) ** 2)
    return float(error), str(HISTORY) in registry.read_manifest(version).partition_values


def measure(root: Path, policy: str, faults: list[str], count: int) -> None:
    """Print one line for each fault. All of them start from a copy of the same registry."""
    before, _ = run_night(root / "start", policy, {day: draw_rows(day, count) for day in range(HISTORY)})
    for name in faults:
        once = shutil.copytree(root / "start", root / name)
        held, _ = run_night(once, policy, {HISTORY: FAULTS[name](draw_rows(HISTORY, count))})
        lasting = shutil.copytree(once, root / f"{name}-lasting")
        after, _ = run_night(once, policy, {HISTORY + 1: draw_rows(HISTORY + 1, count)})
        later = ({HISTORY + n: FAULTS[name](draw_rows(HISTORY + n, count))} for n in range(1, 6))
        runs = next((n for n, days in enumerate(later, 2) if run_night(lasting, policy, days)[1]), "over 6")
        print(f"{policy:9} {name:10} ratio {held / before:.2f}, then {after / before:.2f}  runs {runs}", flush=True)


def main() -> None:
    """Measure the chosen faults under each policy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=300)
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS), default=list(FAULTS))
    parser.add_argument("--policies", nargs="+", default=["adaptive", "holdout"])
    arguments = parser.parse_args()
    settings = {"spark.ui.showConsoleProgress": "false", "spark.sql.shuffle.partitions": "2"}
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate():
        for policy in arguments.policies:
            with tempfile.TemporaryDirectory() as folder:
                measure(Path(folder), policy, arguments.faults, arguments.rows)


if __name__ == "__main__":
    main()
