"""Compare a warm fit under dynamic allocation with one on fixed executors. The target is a ratio of at most 1.3.

    python -m bench.cluster.dynamic_allocation [--repeats 5]

Each side trains on the bundled census table with the default strategy, on two single-core executors of a local cluster.
The dynamic side starts with no executors. The first fit of each side is a warm-up.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import sys
import time
from pathlib import Path

import pyspark
from pyspark.sql import SparkSession

import sparkdl
from sparkdl.spark.jobs import count_task_slots

ROOT = Path(__file__).resolve().parents[2]
TARGET = 1.3


def measure(dynamic: bool, repeats: int) -> tuple[list[float], bytes]:
    """Return the duration of each warm fit, and the trained weights."""
    os.environ.update(SPARK_HOME=str(Path(pyspark.__file__).parent), SPARK_LOCAL_IP="127.0.0.1", PYTHONPATH=str(ROOT))
    settings = {"spark.dynamicAllocation.enabled": dynamic, "spark.ui.enabled": False, "spark.log.level": "OFF"}
    settings["spark.ui.showConsoleProgress"] = False
    with SparkSession.builder.master("local-cluster[2,1,1024]").config(map=settings).getOrCreate() as spark:
        df = spark.read.csv(str(ROOT / "data/income/train.csv"), header=True, inferSchema=True)
        deadline = time.monotonic() + 120
        while not dynamic and count_task_slots(spark.sparkContext) < 2 and time.monotonic() < deadline:
            time.sleep(0.1)
        spec = sparkdl.DataSpec(features=tuple(name for name in df.columns if name != "income"), label="income")
        seconds = []
        for _ in range(repeats + 1):
            started = time.perf_counter()
            model = sparkdl.fit(df, "tabular", spec, workers=2)
            seconds.append(time.perf_counter() - started)
            assert "communication_s" in model.history, "the fit fell back to tree aggregation"
    return seconds[1:], model.params.tobytes()


def main() -> int:
    """Print both timings and their ratio. Return 1 if the target is missed or the weights differ."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="number of timed fits per side")
    repeats = parser.parse_args().repeats
    medians, weights = {}, set()
    for name in ("fixed", "dynamic"):
        with multiprocessing.get_context("spawn").Pool(1) as child:  # a fresh JVM for each side
            seconds, params = child.apply(measure, (name == "dynamic", repeats))
        medians[name] = statistics.median(seconds)
        weights.add(params)
        print(f"{name:8} median {medians[name]:.2f} s (range {min(seconds):.2f} to {max(seconds):.2f})")
    ratio = medians["dynamic"] / medians["fixed"]
    print(f"dynamic / fixed: {ratio:.2f} (target {TARGET}); identical weights: {len(weights) == 1}")
    return int(ratio > TARGET or len(weights) > 1)


if __name__ == "__main__":
    sys.exit(main())
