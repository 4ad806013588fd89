"""Time CSV ingest with sparkdl's validating reader, relative to PyArrow's and Spark's own readers.

python bench/text_files.py [--rows 500000] [--spark]
"""

from __future__ import annotations

import argparse
import tempfile
import timeit
from collections.abc import Callable

import numpy as np
import pandas as pd
from pyarrow import csv

from sparkdl.api.sources import materialize_shards
from sparkdl.data import DataSpec


def time_ingest(read: Callable[[], object], spec: DataSpec) -> float:
    """Return the best of three times, in seconds, to read the data and write it as shards."""

    def ingest() -> None:
        with materialize_shards(read(), spec, workers=1):
            pass

    return min(timeit.repeat(ingest, number=1, repeat=3))


def main() -> None:
    """Write a CSV file of 20 columns and print both ingest times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=500_000)
    parser.add_argument("--spark", action="store_true", help="compare with Spark instead of PyArrow")
    args, rng = parser.parse_args(), np.random.default_rng(0)
    columns = {f"x{i}": rng.normal(size=args.rows).round(4) for i in range(8)}
    columns |= {f"n{i}": rng.integers(1000, size=args.rows) for i in range(6)}
    columns |= {name: rng.choice(["north", "south", "west, far"], args.rows) for name in "abcdey"}
    spec = DataSpec(tuple(columns)[:-1], "y")
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/data.csv"
        pd.DataFrame(columns).to_csv(path, index=False)
        if args.spark:
            from pyspark.sql import SparkSession

            from sparkdl.data.spark.files import read_files

            spark = SparkSession.builder.master("local[1]").getOrCreate()
            ours = time_ingest(lambda: read_files(spark, path, spec=spec), spec)
            baseline = time_ingest(lambda: spark.read.csv(path, header=True, inferSchema=True), spec)
        else:
            ours, baseline = time_ingest(lambda: path, spec), time_ingest(lambda: csv.read_csv(path), spec)
    print(f"sparkdl {ours:.2f} s, baseline {baseline:.2f} s, ratio {ours / baseline:.2f}")


if __name__ == "__main__":
    main()
