"""Accuracy, CPU time and scaling of the recommender with default settings, beside a PyTorch SASRec.

python -m bench.tasks.recommend [--sets beauty lastfm] [--seed 0] [--no-time]
python -m bench.tasks.recommend --sets --users 10000

Reads events/NAME.parquet from SPARKDL_DATA. NDCG@10 of each user's last event must reach 0.055 on beauty and 0.046 on
lastfm. An epoch, with its validation, must take at most 70 % of PyTorch's CPU time. On Spark, one epoch and
recommendations for all users must take at most 11 times as long for 10 times the generated events, with at most 25 %
more memory in the driver's Python process.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import multiprocessing
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import numpy as np
import pandas as pd
import psutil

import sparkdl
from bench.data.folder import require_all, require_data
from sparkdl import Callback

__all__ = ["main"]

TARGETS = {"beauty": 0.055, "lastfm": 0.046}
SPEC = sparkdl.Interactions("user", "item", time="time")
EVENTS_PER_USER = 20
ITEMS = 50_000


class EpochClock(Callback):
    """Records the CPU time of the process at the end of each epoch."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def epoch_end(self, run: Any, logs: Any) -> None:
        self.times.append(time.process_time())


def run_set(name: str, seed: int, uses_time: bool) -> bool:
    """Print the accuracy and the speed on one set, and return whether both targets are met."""
    from bench.tasks._recommend_rival import measure_epoch_cpu_s

    events = pd.read_parquet(require_data(f"events/{name}.parquet"))
    train = events[~events["_test"]]
    clock = EpochClock()
    started = time.process_time()
    spec = SPEC if uses_time else sparkdl.Interactions()
    training = {"seed": seed, "dashboard": False}
    model = sparkdl.fit(train, "recommender", spec, training=training, callbacks=[clock], workers=1)
    fit_s = time.process_time() - started
    scores = model.evaluate_recommendations(train, events[events["_test"]])
    epoch_s = float(np.median(np.diff(clock.times)))
    rival_s = measure_epoch_cpu_s(train)
    print(
        f"{name}: NDCG@10 {scores['ndcg_at_10']:.4f} (popularity {scores['baseline_ndcg_at_10']:.4f}), hit rate "
        f"{scores['hit_rate_at_10']:.4f}; epoch {model.saved_epoch} of {len(model.history)}, {fit_s:.0f} CPU s; "
        f"{epoch_s:.2f} s per epoch, {epoch_s / rival_s:.0%} of PyTorch's {rival_s:.2f} s",
        flush=True,
    )
    return not uses_time or (scores["ndcg_at_10"] >= TARGETS.get(name, 0) and epoch_s <= 0.7 * rival_s)


def count_cpu_s() -> float:
    """Return the CPU time of this process and its descendants, which include the JVM and the Python workers."""
    own = psutil.Process()
    return float(sum(sum(process.cpu_times()[:4]) for process in (own, *own.children(recursive=True))))


def measure_on_spark(users: int) -> tuple[float, float]:
    """Return the CPU seconds of one epoch and all recommendations, and the peak memory of this process in MB."""
    from pyspark.sql import SparkSession

    spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()
    spark.sparkContext.setLogLevel("ERROR")
    item = f"pmod(xxhash64(id), {ITEMS}) AS item"
    events = spark.range(users * EVENTS_PER_USER).selectExpr(f"id % {users} AS user", item, "id AS time")
    started = count_cpu_s()
    model = sparkdl.fit(events, "recommender", SPEC, training={"epochs": 1}, workers=1)
    model.recommend(events).write.format("noop").mode("overwrite").save()
    cpu_s = count_cpu_s() - started
    spark.stop()
    return cpu_s, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def run_scaling(users: int) -> bool:
    """Print the cost for two sizes of data, each in a new process, and return whether its growth meets the target."""
    costs = []
    for count in (users, 10 * users):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            costs.append(pool.submit(measure_on_spark, count).result())
        print(f"{count * EVENTS_PER_USER:,} events: {costs[-1][0]:.0f} CPU s, driver {costs[-1][1]:.0f} MB", flush=True)
    time_ratio, memory_ratio = np.divide(costs[1], costs[0])
    return bool(time_ratio <= 11 and memory_ratio <= 1.25)


def main() -> int:
    """Run the benchmarks, and return 1 if a target is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sets", nargs="*", default=list(TARGETS))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--no-time", action="store_true", help="train the set encoder, which has no target")
    parser.add_argument("--users", type=int, default=10_000, help="of the smaller generated table; 0 skips both")
    args, _ = parser.parse_known_args()
    require_all(*(f"events/{name}.parquet" for name in args.sets))
    results = [run_scaling(args.users)] if args.users else []
    results += [run_set(name, args.seed, not args.no_time) for name in args.sets]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
