"""Measure throughput, step time, memory and AUC when training on click data from Parquet files.

python bench/clicks.py [--rows 1000000] [--ids 1000000] [--net dcn_v2] [--dense] [--spark] [--seconds 60] [--json FILE]

`click_rows.py` generates the data if the --data folder is missing. Reading covers everything before the first step:
files, vocabularies and shards. Other load on the machine affects wall time but not CPU time. With --spark, workers are
separate processes, so CPU time is omitted and memory is the driver's.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
from click_rows import CATEGORIES, NUMBERS, Truth, write

import sparkdl
from sparkdl.data import Category
from sparkdl.optim import Adam
from sparkdl.strategies import STRATEGIES
from sparkdl.train import Callback, TimeBudget, TrainState
from sparkdl.train.metrics import AUC
from sparkdl.train.sparse import embedding_tables as tables

__all__ = ["main"]

SEED = 0  # of the rows


class StepTimer(Callback):
    """Records the wall time and CPU time of every step."""

    def __init__(self) -> None:
        self.times: list[tuple[float, float]] = []

    def mark(self) -> None:
        """Record the current wall time and CPU time."""
        self.times.append((time.perf_counter(), time.process_time()))

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        self.mark()

    def steps(self) -> tuple[float, float]:
        """Return the median milliseconds per step, excluding warm-up if there are enough steps."""
        pairs = list(zip(self.times[1:], self.times[2:], strict=False))
        pairs = pairs[3:] or pairs
        clock, cpu = (statistics.median(b[i] - a[i] for a, b in pairs) for i in (0, 1))
        return 1000 * clock, 1000 * cpu


def measure_fit(args: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Run one fit and return its measurements."""
    categories = {f"c{i}": Category(dim=args.dim) for i in range(CATEGORIES)}
    features = (*(f"n{i}" for i in range(NUMBERS)), *categories)
    spec = sparkdl.DataSpec(features, "click", columns=categories, valid_fraction=0.05)
    data: Any = str(folder)
    if args.spark:
        from pyspark.sql import SparkSession

        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
        spark = SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate()
        data = spark.read.parquet(str(folder))
    watch = StepTimer()
    watch.mark()
    model = sparkdl.fit(
        data,
        args.net,
        spec,
        optimizer=Adam(1e-3),
        training=sparkdl.Training(epochs=1, batch_size=args.batch),
        metrics=(AUC(),),
        callbacks=[watch, TimeBudget(args.seconds)],
        strategy=STRATEGIES[args.mode](),
        workers=args.workers,
        on_start=lambda task: watch.mark(),
    )
    rows = sum(pq.ParquetFile(path).metadata.num_rows for path in folder.glob("*.parquet"))
    (start, start_cpu), (ready, ready_cpu) = watch.times[:2]
    clock, cpu = watch.steps()
    used = {who: resource.getrusage(who).ru_maxrss / 1024 for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)}
    ours = {"rows read a second of a core": rows / (ready_cpu - start_cpu), "ms of a core a step": cpu}
    return {
        "rows": rows,
        "rows read a second": rows / (ready - start),
        "parameters": model.params.size,
        "updates": model.updates,
        "ms a step": clock,
        "MB at most": max(used.values()),
        **({} if args.spark else ours),
        **quality(model, args.ids),
    }


def quality(model: sparkdl.TrainedModel, ids: int) -> dict[str, float]:
    """Return the model's AUC on new rows and the AUC of the true click probabilities."""
    rows, best = Truth(ids, SEED).group(np.random.default_rng(SEED + 1), 50_000), AUC()
    sums, chance = np.zeros(best.accumulator_size((1,))), rows["chance"].to_numpy()[:, None]
    best.update(sums, chance, chance, rows["click"].to_numpy().astype(np.int64), np.ones(rows.num_rows))
    return {"AUC of new rows": model.evaluate(rows)["auc"], "best possible": best.result(sums)}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, help="folder of the rows; a temporary one if absent")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--ids", type=int, default=1_000_000, help="distinct ids over all columns")
    parser.add_argument("--net", default="dcn_v2", help="a network of the zoo")
    parser.add_argument("--dim", type=int, default=16, help="embedding width")
    parser.add_argument("--batch", type=int, default=1024)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--mode", default="auto", choices=sorted(STRATEGIES), help="a strategy, with its defaults")
    parser.add_argument("--seconds", type=float, default=60, help="training time limit")
    parser.add_argument("--dense", action="store_true", help="use dense embedding updates; not with --spark")
    parser.add_argument("--spark", action="store_true", help="on local[2], not on threads of this process")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    args = parser.parse_args()
    tables.SHARE = math.inf if args.dense else tables.SHARE
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.data or Path(temporary)
        if not any(folder.glob("*.parquet")):
            write(folder, args.rows, args.ids, SEED)
        results = measure_fit(args, folder)
    for name, value in results.items():
        print(f"{name:30} {value:14,.4g}" if value < 1000 else f"{name:30} {value:14,.0f}")
    if args.json is not None:
        args.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
