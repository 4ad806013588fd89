"""Compare default retraining with LightGBM that is refitted on all history in every run.

python -m bench.lake.retraining [TABLE ...]    the loss on each partition before it is learned
python -m bench.lake.retraining --history      time and bytes of a routine run, with 26 and with 260 partitions
python -m bench.lake.retraining --steady 300   the loss after that many runs on steady data, against a fresh fit

A table is replays/TABLE.parquet, with an integer partition `part`, a label `y` and features. The first run sees 26
partitions. The loss is the log loss of a Boolean label, and otherwise the mean squared error. The second LightGBM
weights its rows with a half-life of four partitions. The other two modes shuffle the table "flights".
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import math
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pandas as pd
from pyspark.sql import SparkSession

import sparkdl
from bench.data.folder import require_all, require_data
from sparkdl.config import Config, from_dict
from sparkdl.lake import Registry, replay, retrain

__all__ = ["main"]

TABLES = ("bikes", "flights", "orders", "smog")
FIRST = 25  # the partition of the first run
ROUTINE_RUNS = 5
STEADY_ROWS = 100  # per partition


@contextmanager
def open_lake(table: pd.DataFrame, policy: str | None = None) -> Iterator[Config]:
    """Write a table as a temporary lake, and yield a configuration that leaves everything else to the defaults."""
    task = "classification" if table.y.dtype == bool else "regression"
    sections = {
        "data": {"features": list(table.columns.drop(["y", "part"])), "label": "y", "task": task},
        "lake": {"path": "lake", "partition": "part", "type": "int"},
        "registry": {"path": "registry", "name": "model"},
    }
    if policy is not None:
        sections["window"] = {"policy": policy}
    with tempfile.TemporaryDirectory() as folder:
        table.to_parquet(f"{folder}/lake", partition_cols=["part"], index=False)
        yield from_dict(sections, folder=folder)


def replay_lightgbm(table: pd.DataFrame, half_life: float) -> float:
    """Return the mean loss of default LightGBM models, each fitted on all partitions before the one that it scores."""
    import lightgbm

    x = table.drop(columns=["y", "part"])
    x = x.astype(dict.fromkeys(x.select_dtypes(object), "category"))
    y = table.y.to_numpy(float)
    is_binary = table.y.dtype == bool
    options = {"objective": "binary" if is_binary else "l2", "verbose": -1, "num_threads": 1}
    losses = []
    for part in range(FIRST + 1, table.part.max() + 1):
        age = (part - 1 - table.part).to_numpy()
        past = age >= 0
        model = lightgbm.train(options, lightgbm.Dataset(x[past], y[past], weight=0.5 ** (age[past] / half_life)))
        error = np.abs(y[age == -1] - model.predict(x[age == -1]))
        losses.append(-np.log1p(-error) if is_binary else error**2)
    return float(np.concatenate(losses).mean())


def compare_with_lightgbm(names: list[str], policy: str | None, spark: SparkSession) -> None:
    """Print a Markdown table of the mean losses."""
    print("| Table | Retrained | Never retrained | LightGBM | LightGBM by recency | Ratio | Median run |")
    print("|---|---|---|---|---|---|---|")
    ratios = []
    for name in names:
        table = pd.read_parquet(require_data(f"replays/{name}.parquet"))
        rivals = [replay_lightgbm(table, half_life) for half_life in (math.inf, 4)]  # first, in case it is missing
        with open_lake(table, policy) as config:
            result = replay(config, str(FIRST), str(table.part.max()), spark=spark)
        ours, never, _ = result.means.values()
        assert ours is not None
        ratios.append(ours / min(rivals))
        losses = " | ".join(f"{loss:,.0f}" if loss >= 1000 else f"{loss:.4f}" for loss in (ours, never, *rivals))
        seconds = statistics.median(step.seconds for step in result.steps[1:])
        print(f"| {name}, {result.metric} | {losses} | {ratios[-1]:.3f} | {seconds:.1f} s |", flush=True)
    print(f"geometric mean of the ratios to the better LightGBM: {statistics.geometric_mean(ratios):.3f}")


def shuffle_flights() -> pd.DataFrame:
    """Return the table "flights" in random order, which removes all drift."""
    return pd.read_parquet(require_data("replays/flights.parquet")).sample(frac=1, random_state=0, ignore_index=True)


def count_bytes_read(spark: SparkSession) -> int:
    """Return how many bytes Spark has read from local files. The executors must share the driver's JVM."""
    jvm: Any = spark._jvm
    return int(jvm.org.apache.hadoop.fs.FileSystem.getGlobalStorageStatistics().get("file").getLong("bytesRead"))


def compare_histories(spark: SparkSession) -> None:
    """Print the median time and bytes of routine runs, for a short and a ten times longer history."""
    medians = []
    for history in (FIRST + 1, 10 * (FIRST + 1)):
        count = history + ROUTINE_RUNS
        table = shuffle_flights()[: 150 * count].assign(part=np.arange(count).repeat(150))
        costs = []
        with open_lake(table) as config:
            retrain(config, str(history - 1), spark=spark)
            for part in range(history, count):
                start = np.array([time.monotonic(), count_bytes_read(spark)])
                retrain(config, str(part), spark=spark)
                costs.append([time.monotonic(), count_bytes_read(spark)] - start)
        medians.append(np.median(costs, axis=0))
        print(f"{history} partitions: {medians[-1][0]:.2f} s, {medians[-1][1]:,.0f} bytes", flush=True)
    print("ratios: time {:.2f}, bytes {:.2f}".format(*(medians[1] / medians[0])))


def compare_with_fresh_fit(runs: int, spark: SparkSession) -> None:
    """Print the loss of the production model after many runs, and that of a default fit on the same partitions."""
    count = FIRST + 1 + runs
    rows = shuffle_flights()
    table = rows[: STEADY_ROWS * count].assign(part=np.arange(count).repeat(STEADY_ROWS))
    test = rows[len(table) :]
    with open_lake(table) as config:
        assert config.registry is not None
        for part in range(FIRST, count):
            retrain(config, str(part), spark=spark)
        version = Registry.at(config.registry.path, config.registry.name).get_production_version()
        assert version is not None
        models = sparkdl.load(version.model_path), sparkdl.fit(table, "tabular", config.data.spec, workers=1)
    ours, fresh = (model.evaluate(test)["log_loss"] for model in models)
    print(f"log loss on {len(test):,} rows: {ours:.4f} after {runs} runs, {fresh:.4f} fresh, ratio {ours / fresh:.3f}")


def main() -> None:
    """Run the selected comparison."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("tables", nargs="*", default=list(TABLES))
    options.add_argument("--policy", help="window.policy in the comparison with LightGBM, such as holdout")
    options.add_argument("--history", action="store_true")
    options.add_argument("--steady", type=int, metavar="RUNS")
    args = options.parse_args()
    names = ["flights"] if args.history or args.steady else args.tables
    require_all(*(f"replays/{name}.parquet" for name in names))
    settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false"}
    spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    spark.sparkContext.setLogLevel("OFF")
    if args.history:
        compare_histories(spark)
    elif args.steady:
        compare_with_fresh_fit(args.steady, spark)
    else:
        compare_with_lightgbm(args.tables, args.policy, spark)
    spark.stop()


if __name__ == "__main__":
    main()
