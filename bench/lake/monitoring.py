"""Count the false alarms and the detected faults of `sparkdl monitor`, beside a fixed limit on the stability index.

python -m bench.lake.monitoring [TABLE ...]

A table is replays/TABLE.parquet. Its rows are shuffled into steady partitions. One version trains on 26 of them, and
scores 200 more. Each further partition then has one fault: a numeric column in another unit, two neighboring numeric
columns swapped, or a column emptied. A fault counts as found if its own partition has an alert for each of its columns.
"""

from __future__ import annotations

import argparse
import time
from collections import Counter
from collections.abc import Iterator, Set
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pandas as pd
from pyspark.sql import SparkSession

from bench.data.folder import require_all, require_data
from bench.lake.retraining import FIRST, TABLES, open_lake
from sparkdl.config.retraining import MonitorConfig
from sparkdl.lake import Observation, Registry, ServedModel, monitor, retrain

STEADY = 200
MAX_ROWS = 500  # of a partition
KM_PER_MILE = 1.609
RIVAL_LIMIT = 0.2  # the usual limit for a population stability index
FAULTS = ("unit", "swap", "empty")


def list_faults(rows: pd.DataFrame) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the kind and the columns of each fault."""
    numbers = list(rows.select_dtypes("number"))
    yield from (("unit", (name,)) for name in numbers)
    yield from (("swap", pair) for pair in pairwise(numbers))
    yield from (("empty", (name,)) for name in rows)


def apply_fault(rows: pd.DataFrame, kind: str, columns: tuple[str, ...]) -> pd.DataFrame:
    """Return the rows with a fault."""
    name = columns[0]
    if kind == "swap":
        return rows.rename(columns=dict(zip(columns, reversed(columns), strict=True)))
    return rows.assign(**{name: rows[name] * KM_PER_MILE if kind == "unit" else rows[name].shift(len(rows))})


def name_columns(observation: Observation) -> tuple[Set[str], Set[str]]:
    """Return the columns that the monitor names, and those that the fixed limit names."""
    drifted = {name for name, index in observation.drift.items() if index > RIVAL_LIMIT}
    return {alert.column for alert in observation.alerts}, drifted


def measure_table(name: str, spark: SparkSession) -> None:
    """Print one row of the results."""
    rows = pd.read_parquet(require_data(f"replays/{name}.parquet")).drop(columns="part")
    rows = rows.astype(dict.fromkeys(rows.select_dtypes("number"), float)).sample(frac=1, random_state=0)
    faults = list(list_faults(rows.drop(columns="y")))
    start = FIRST + 1 + STEADY
    size = min(MAX_ROWS, len(rows) // (start + len(faults)))
    parts = [rows[i * size : (i + 1) * size].assign(part=i) for i in range(start + len(faults))]
    for i, fault in enumerate(faults, start):
        parts[i] = apply_fault(parts[i], *fault)
    table = pd.concat(parts, ignore_index=True)
    with open_lake(table[table.part <= FIRST]) as config:
        assert config.registry is not None
        retrain(config, str(FIRST), spark=spark)
        version, model = ServedModel(Registry.at(config.registry.path, config.registry.name)).load_production_model()
        scored = table[table.part > FIRST]
        output = "probability" if model.classes else "prediction"
        predictions = model.predict(scored).astype(float)
        predictions = list(predictions) if model.classes else predictions.ravel()
        path = str(Path(config.registry.path).with_name("scored"))
        scored.assign(**{output: predictions}, model_version=version).to_parquet(path, partition_cols=["part"])
        began = time.monotonic()
        result = monitor(replace(config, monitor=MonitorConfig(path)), str(len(parts) - 1), spark=spark)
        seconds = time.monotonic() - began
    named = [name_columns(each) for each in result.observations]
    cells = [f"{sum(bool(pair[0]) for pair in named[:STEADY])} ({sum(bool(pair[1]) for pair in named[:STEADY])})"]
    counts = Counter[tuple[str, int]]()
    for (kind, columns), pair in zip(faults, named[STEADY:], strict=True):
        counts.update((kind, i) for i, found in enumerate((*pair, columns)) if {*columns} <= {*found})
        if not {*columns} <= pair[0]:
            print(f"missed in {name}: {kind} of {', '.join(columns)}")
    cells += [f"{counts[kind, 0]} ({counts[kind, 1]}) of {counts[kind, 2]}" for kind in FAULTS]
    print(f"| {name} | {size} | {' | '.join(cells)} | {seconds:.0f} s |", flush=True)


def main() -> None:
    """Print a Markdown table. The counts in parentheses are those of the fixed limit."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("tables", nargs="*", default=list(TABLES))
    args = options.parse_args()
    require_all(*(f"replays/{name}.parquet" for name in args.tables))
    spark = SparkSession.builder.config("spark.ui.showConsoleProgress", "false").getOrCreate()
    print("| Table | Rows per partition | False alarms | Unit | Swap | Emptied | Time |")
    print("|---|---|---|---|---|---|---|")
    for name in args.tables:
        measure_table(name, spark)


if __name__ == "__main__":
    main()
