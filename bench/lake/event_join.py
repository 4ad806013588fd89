"""Time and memory of `sparkdl.attach_events` with ten times the events and rows.

One key has half of the events and of the rows. Usage: python -m bench.lake.event_join [--spark] [--events N]
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import time

import numpy as np
import pyarrow as pa

import sparkdl

EVENTS_PER_ROW = 20
EVENTS_PER_KEY = 100
SECONDS = 365 * 86_400


def draw_table(count: int, keys: int, seed: int) -> pa.Table:
    """Draw events or rows, half of which have the key 0."""
    rng = np.random.default_rng(seed)
    return pa.table(
        {
            "user": rng.integers(0, keys, count) * rng.integers(0, 2, count),
            "at": rng.integers(0, SECONDS, count).astype("datetime64[s]"),
            "price": rng.random(count),
            "kind": pa.array(["order", "click", "complaint"]).take(rng.integers(0, 3, count)),
        }
    )


def measure_locally(count: int) -> tuple[float, float]:
    """Return the CPU seconds, and by how many MiB the join raises the peak memory of the process."""
    attach = sparkdl.attach_events
    rows = draw_table(count // EVENTS_PER_ROW, count // EVENTS_PER_KEY, 0)
    events = draw_table(count, count // EVENTS_PER_KEY, 1)
    attach(rows[:10], events[:10], key="user", time="at")
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    began = time.process_time()
    attach(rows, events, key="user", time="at")
    return time.process_time() - began, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024


def measure_on_spark(counts: list[int]) -> list[tuple[float, float]]:
    """Return the CPU seconds and the peak MiB of the JVM, whose heap is limited to 1 GiB."""
    from pyspark.sql import SparkSession

    spark = SparkSession.builder.master("local[1]").config("spark.sql.shuffle.partitions", 4).getOrCreate()
    pid = spark.sparkContext._jvm.ProcessHandle.current().pid()  # type: ignore[union-attr]

    def read_usage() -> tuple[float, float]:
        with open(f"/proc/{pid}/stat") as stat, open(f"/proc/{pid}/status") as status:
            ticks = sum(map(int, stat.read().split()[13:15]))
            peak = next(int(line.split()[1]) for line in status if line.startswith("VmHWM"))
        return ticks / os.sysconf("SC_CLK_TCK"), peak / 1024

    results = []
    for count in [counts[0], *counts]:  # the first run warms up the JVM
        user = f"pmod(xxhash64(id), {count // EVENTS_PER_KEY}) * (id % 2) AS user"
        at = f"timestamp_seconds(pmod(xxhash64(id, 1), {SECONDS})) AS at"
        rows = spark.range(count, count + count // EVENTS_PER_ROW).selectExpr(user, at)
        events = spark.range(count).selectExpr(user, at, "rand(0) AS price", "string(id % 3) AS kind")
        began, _ = read_usage()
        sparkdl.attach_events(rows, events, key="user", time="at").write.format("noop").mode("overwrite").save()
        ended, peak = read_usage()
        results.append((ended - began, peak))
    return results[1:]


def main() -> None:
    """Measure both sizes, and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--spark", action="store_true", help="run the join on Spark")
    parser.add_argument("--events", type=int, default=200_000, help="number of events of the smaller join")
    args = parser.parse_args()
    counts = [args.events, 10 * args.events]
    if args.spark:
        results = measure_on_spark(counts)
    else:
        with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
            results = pool.map(measure_locally, counts, chunksize=1)
    for count, (seconds, mib) in zip(counts, results, strict=True):
        print(f"{count:>12,} events {seconds:7.2f} CPU s {mib:7.0f} MiB")
    print(f"ratios: time {results[1][0] / results[0][0]:.1f}, memory {results[1][1] / results[0][1]:.1f}")


if __name__ == "__main__":
    main()
