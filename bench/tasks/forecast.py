"""Accuracy, interval coverage and cost of the forecaster with default settings, on one thread.

    python -m bench.tasks.forecast [FILE.parquet ...] [--copies 10]

A file has the columns unique_id, ds, y and _test, which marks the horizon. `--copies` repeats every series.
"""

from __future__ import annotations

import argparse
import resource
import time
from pathlib import Path

import numpy as np
import pandas as pd
from threadpoolctl import threadpool_limits

import sparkdl
from bench.data.folder import require_all

TARGETS = {"m4-hourly": 0.82, "tourism-monthly": 1.46}


def measure(file: Path, args: argparse.Namespace) -> None:
    """Train on all rows but the horizon, and score the forecast of the horizon."""
    original = pd.read_parquet(file).sort_values(["unique_id", "ds"])
    ids = original.unique_id.factorize()[0] * args.copies
    noise = np.random.default_rng(0).normal(0, 1e-4, (args.copies, len(original)))  # keeps the copies distinct
    rows = pd.concat(
        original.assign(unique_id=ids + i, y=original.y * (1 + bool(i) * noise[i])) for i in range(args.copies)
    )
    past = rows[~rows._test]
    test = rows[rows._test]
    spec = sparkdl.TimeSeries("unique_id", "ds", "y", horizon=len(test) // test.unique_id.nunique())
    marks = [time.process_time()]
    training = {"seed": args.seed, "dashboard": False}
    with threadpool_limits(1):
        model = sparkdl.fit(
            past, "forecaster", spec, training=training, workers=1, on_start=lambda _: marks.append(time.process_time())
        )
        marks.append(time.process_time())
        result = model.forecast(past, quantiles=[0.1, 0.9])
        marks.append(time.process_time())
    season = model.data.spec.task.state["season"]
    scale = past.groupby("unique_id").y.diff(season).abs().groupby(past.unique_id.to_numpy()).mean()
    scored = test.merge(result, on=["unique_id", "ds"], validate="1:1")
    assert len(scored) == len(test)
    mase = ((scored.y - scored.prediction).abs().groupby(scored.unique_id).mean() / scale).mean()
    windows = model.data.train_rows * len(model.history)
    prepare_s, train_s, forecast_s = np.diff(marks)
    print(f"{file.stem}: {len(scale):,} series, season {season}")
    print(f"MASE {mase:.3f} (target {TARGETS.get(file.stem, 'none')})")
    print(f"80 % interval covers {scored.y.between(scored.p10, scored.p90).mean():.1%} (target 75 to 85 %)")
    print(
        f"CPU s: {prepare_s:.1f} preparing, {train_s:.1f} training on {windows:,} windows, {forecast_s:.1f} forecasting"
    )
    print(f"peak memory {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3:,.0f} MB")


def main() -> None:
    """Measure each file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path)
    parser.add_argument("--copies", type=int, default=1)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    for file in args.files or require_all(*(f"series/{name}.parquet" for name in TARGETS)):
        measure(file, args)


if __name__ == "__main__":
    main()
