"""The recommender on large generated data: large batches, approximate search, and Spark's ALS.

python -m bench.tasks.recommend_scale [--parts batches search als] [--model FOLDER]

batches: three epochs on 3 million events with the default batch, and with 16 times that.
search: the top 10 of over a million trained items. Approximate search must be 10 times as fast as exact search, at a
recall of 0.95. `--model` keeps the trained model for later runs.
als: a fit and lists for all users on 10 million events, on local Spark with two cores, beside implicit ALS.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import multiprocessing
import sys
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

import sparkdl
from bench.tasks._generated_events import generate_events

__all__ = ["main"]

SPEC = sparkdl.Interactions("user", "item", time="time")
TRAINING = {"epochs": 3, "dashboard": False}
LENGTH = 25
TEST_USERS = 10_000
K = 10


def split_last_events(events: pa.Table) -> tuple[pa.Table, pa.Table]:
    """Separate the last event of each user from the earlier ones."""
    is_last = pc.equal(events["time"], pc.max(events["time"]))
    return events.filter(pc.invert(is_last)), events.filter(is_last)


def run_batches() -> bool:
    """Print the accuracy with two batch sizes."""
    past, later = split_last_events(generate_events(120_000, LENGTH + 1, 20_000))
    for options in ({}, {"batch_size": 1000}):
        model = sparkdl.fit(past, "recommender", SPEC, training=TRAINING | options, workers=1)
        ndcg = model.evaluate_recommendations(past[: TEST_USERS * LENGTH], later[:TEST_USERS])["ndcg_at_10"]
        print(f"{options or 'default batch'}: {model.history[-1]['step']} steps, NDCG@10 {ndcg:.4f}", flush=True)
    return True


def time_lists(model: sparkdl.TrainedModel, events: pa.Table, approximate: bool) -> tuple[np.ndarray, float]:
    """Return the listed items (users, K) and the CPU seconds."""
    started = time.process_time()
    lists = model.recommend(events, K, approximate=approximate)["recommendations"].combine_chunks()
    return lists.flatten().field("item").to_numpy().reshape(-1, K), time.process_time() - started


def run_search(folder: Path) -> bool:
    """Print the speed and the recall of approximate search, and return whether they meet the target."""
    events = generate_events(400_000, LENGTH, 1_200_000, seed=1)
    if not folder.exists():
        sparkdl.fit(events, "recommender", SPEC, training=TRAINING, workers=1).save(folder)
    model = sparkdl.load(folder)
    items = len(events["item"].unique())
    events = events[: TEST_USERS * LENGTH]
    time_lists(model, events[:LENGTH], False)  # builds the catalog's lookup and loads the kernels
    build_s = time_lists(model, events[:LENGTH], True)[1]
    exact, exact_s = time_lists(model, events, False)
    found, found_s = time_lists(model, events, True)
    recall = (found[:, :, None] == exact[:, None, :]).any(axis=1).mean()
    print(
        f"{items:,} items. Per user: exact {1e3 * exact_s / TEST_USERS:.2f} ms, "
        f"approximate {1e3 * found_s / TEST_USERS:.3f} ms ({exact_s / found_s:.1f} times as fast), recall "
        f"{recall:.3f}. Building the index takes {build_s:.0f} s.",
        flush=True,
    )
    return bool(recall >= 0.95 and exact_s >= 10 * found_s)


class MemoryPeak(threading.Thread):
    """Samples the proportional memory of this process and its descendants, which include the JVM."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.bytes = 0

    def run(self) -> None:
        own = psutil.Process()
        while True:
            with suppress(psutil.Error):
                self.bytes = max(self.bytes, sum(p.memory_full_info().pss for p in (own, *own.children(True))))
            time.sleep(2)


def fit_and_recommend(name: str, folder: Path) -> dict[str, float]:
    """Write lists for all users. Neither model may list an item that the user has."""
    from pyspark.ml.recommendation import ALS
    from pyspark.sql import SparkSession
    from pyspark.sql import functions as F

    from sparkdl.ml import NeuralNetworkRecommender

    builder = SparkSession.builder.master("local[2]").config("spark.driver.memory", "4g")
    spark = builder.config("spark.ui.enabled", "false").config("spark.ui.showConsoleProgress", "false").getOrCreate()
    spark.sparkContext.setLogLevel("ERROR")
    events = spark.read.parquet(str(folder / "past"))
    peak = MemoryPeak()
    peak.start()
    started = time.perf_counter()
    model: Any
    if name == "ALS":
        pairs = events.groupBy("user", "item").agg(F.count("*").alias("rating"))
        model = ALS(implicitPrefs=True, rank=64, alpha=20.0, regParam=0.05, maxIter=10, seed=0).fit(pairs)
    else:
        model = NeuralNetworkRecommender(timeCol="time", maxIter=TRAINING["epochs"]).fit(events)
    fitted = time.perf_counter()
    if name == "ALS":
        seen = events.groupBy("user").agg(F.collect_set("item").cast("array<int>").alias("seen"))
        length = seen.select(F.max(F.size("seen"))).first()[0]
        items = F.slice(F.array_except("recommendations.item", "seen"), 1, K)
        lists = model.recommendForAllUsers(K + length).join(seen, "user")
    else:
        items = F.col("recommendations.item")
        lists = model.recommendForAllUsers(K)
    lists.select("user", items.cast("array<long>").alias("items")).write.parquet(str(folder / name))
    result = {"fit_s": fitted - started, "lists_s": time.perf_counter() - fitted, "memory_gb": peak.bytes / 1e9}
    joined = spark.read.parquet(str(folder / name)).join(spark.read.parquet(str(folder / "later")), "user")
    position = F.expr("array_position(items, item)")
    ndcg = joined.select(F.avg(F.when(position > 0, 1 / F.log2(position + 1)).otherwise(0))).first()[0]
    spark.stop()
    return result | {"ndcg": ndcg}


def run_als(folder: Path) -> bool:
    """Print the accuracy, time and memory of both models, each in a new process."""
    for name, table in zip(("past", "later"), split_last_events(generate_events(200_000, 51, 20_000)), strict=True):
        pq.write_table(table, folder / name)
    for name in ("sparkdl", "ALS"):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            result = pool.submit(fit_and_recommend, name, folder).result()
        line = "NDCG@10 {ndcg:.4f}, fit {fit_s:.0f} s, lists {lists_s:.0f} s, memory {memory_gb:.1f} GB"
        print(f"{name}: {line.format(**result)}", flush=True)
    return True


def main() -> int:
    """Run the benchmarks, and return 1 if a target is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="*", default=["batches", "search", "als"])
    parser.add_argument("--model", type=Path)
    args, _ = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        parts = {
            "batches": run_batches,
            "search": lambda: run_search(args.model or Path(folder, "model")),
            "als": lambda: run_als(Path(folder)),
        }
        results = [parts[name]() for name in args.parts]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
