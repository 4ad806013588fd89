"""Predictions on Spark: `TrainedModel.transform` against onnxruntime in `predict_batch_udf`, for three networks.

python -m bench.serving.predict [--nets mlp cnn tabular] [--runs 5] [--master local[2]] [--json FILE]

Both implementations use the same files and weights, with one thread per task. Each also runs a baseline query that
returns constants, which measures Spark's overhead; the remainder is preprocessing and inference. Int8 weights are
compared with sparkdl's float32. Times are CPU time of the JVM and its Python workers, which is least sensitive to other
load. Queries alternate, and the fastest run of each counts. Needs the extra `onnx` and onnxruntime.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import inspect
import json
import math
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc
import pyarrow.parquet as pq
from pyspark.ml.functions import predict_batch_udf
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

import sparkdl
from bench.support.report import Row, arguments, report
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.nn import zoo
from sparkdl.read.spark.arrow_function import create_udf
from sparkdl.train.step import allocator

__all__ = ["main"]

INCOME = Path(__file__).resolve().parents[2] / "data/income/train.csv"
FILES = 4  # equal sizes balance the tasks
TICKS = os.sysconf("SC_CLK_TCK")  # a second


class Case(NamedTuple):
    """A trained model, its input rows, and the number of rows that a query scores."""

    model: sparkdl.TrainedModel
    table: pa.Table
    rows: int


def build_image_case(net: Any, shape: tuple[int, ...], rows: int) -> Case:
    """Build a case with random images in an array column."""
    pixels = np.random.default_rng(0).integers(0, 256, (2000, math.prod(shape)), dtype=np.int16)
    table = pa.table({"pixels": list(pixels), "label": np.arange(2000) % 10})
    spec = sparkdl.DataSpec(("pixels",), "label", shape=shape, scale=1 / 255)
    return Case(sparkdl.fit(table, net, spec, training=sparkdl.Training(epochs=1), workers=1), table, rows)


def build_income_case() -> Case:
    """Build a case with the default tabular network, sized for 10,000 rows or more."""
    table = pc.read_csv(INCOME)
    spec = sparkdl.DataSpec(tuple(name for name in table.column_names if name != "income"), "income")
    recipe = TabularModelPreset({"members": 4, "hidden": 128})
    return Case(sparkdl.fit(table, recipe, spec, training=sparkdl.Training(epochs=1), workers=1), table, 200_000)


CASES: dict[str, Callable[[], Case]] = {
    "mlp": lambda: build_image_case(zoo.mlp((784,), 10, hidden=(1024, 1024)), (784,), 40_000),
    "cnn": lambda: build_image_case(zoo.cnn((28, 28, 1), 10), (28, 28, 1), 20_000),
    "tabular": build_income_case,
}


def onnx_predictor(path: str, names: tuple[str, ...]) -> Callable[..., np.ndarray]:
    """Build a typical `predict_batch_udf` function that maps NumPy columns to probabilities."""
    import onnxruntime
    import pandas as pd

    allocator.retain_freed_memory(allocator.USUAL)  # as sparkdl does when it scores
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
    described = json.loads(Path(f"{path}.json").read_text())["inputs"]
    values = {name: pd.Index(meaning["values"]) for name, meaning in described.items() if "values" in meaning}

    def taken(name: str, x: np.ndarray) -> np.ndarray:
        x = values[name].get_indexer(x) + 2 if name in values else x.astype(np.float32)
        return x if x.ndim > 1 else x[:, None]

    def predict(*columns: np.ndarray) -> np.ndarray:
        return np.asarray(session.run(None, {n: taken(n, x) for n, x in zip(names, columns, strict=True)})[0])

    return with_parameters(predict, len(names))


def constant_predictor(classes: int, columns: int) -> Callable[..., np.ndarray]:
    """Build a baseline `predict_batch_udf` function that returns constants."""
    return with_parameters(lambda *given: np.zeros((len(given[0]), classes), np.float32), columns)


def with_parameters(function: Any, count: int) -> Callable[..., np.ndarray]:
    """Give a function one parameter per column, because `predict_batch_udf` inspects its signature."""
    kind = inspect.Parameter.POSITIONAL_ONLY
    function.__signature__ = inspect.Signature([inspect.Parameter(f"c{i}", kind) for i in range(count)])
    return function  # type: ignore[no-any-return]


def constant_function(function: Any, kind: T.StructType) -> Any:
    """Build a baseline for sparkdl's scoring function that returns constants of the same type."""
    blank = {T.DoubleType(): 0.0, T.StringType(): ""}
    row = pa.array([{f.name: blank.get(f.dataType, [0.0, 1.0]) for f in kind}])

    def repeat_row(batches: Iterator[tuple[pa.Array, ...]]) -> Iterator[pa.Array]:
        return (row.take(pa.array(np.zeros(len(columns[0]), np.int32))) for columns in batches)

    return create_udf(repeat_row, kind)


def queries(case: Case, df: DataFrame, path: str) -> dict[str, DataFrame]:
    """Build the sparkdl and onnxruntime queries, each with its constant baseline."""
    model, names = case.model, case.model.data.spec.features
    model.save_onnx(path, input_dtype="float32")
    udf = partial(
        predict_batch_udf,
        return_type=T.ArrayType(T.FloatType()),
        batch_size=1024,
        input_tensor_shapes=[list(model.data.shape)] if len(names) == 1 else None,
    )
    predictors = {"theirs": partial(onnx_predictor, path, names)}
    predictors["theirs without"] = partial(constant_predictor, len(model.classes), len(names))
    with mock.patch("sparkdl.api.inference.spark.create_udf", constant_function):
        without = model.transform(df)
    columns = [F.col(name) for name in names]
    ours = {"ours": model.transform(df), "ours int8": model.quantized().transform(df), "ours without": without}
    return ours | {name: df.withColumn("probability", udf(make)(*columns)) for name, make in predictors.items()}


def processor_seconds() -> float:
    """Return the CPU seconds of all descendant processes, including those that have exited."""
    parents, seconds = dict[int, int](), dict[int, float]()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                fields = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:  # it has just ended
                continue
            parents[int(entry.name)] = int(fields[1])
            seconds[int(entry.name)] = sum(map(int, fields[11:15])) / TICKS

    def ours(pid: int) -> bool:
        while pid in parents and pid != os.getpid():
            pid = parents[pid]
        return pid == os.getpid()

    return sum(seconds[pid] for pid in parents if pid != os.getpid() and ours(pid))


def measure_queries(frames: dict[str, DataFrame], runs: int) -> dict[str, float]:
    """Return each query's lowest CPU time over several runs, after one warm-up run."""
    best = dict.fromkeys(frames, math.inf)
    for run in range(runs + 1):
        for name, df in frames.items():
            before = processor_seconds()
            df.write.format("noop").mode("overwrite").save()
            if run:
                best[name] = min(best[name], processor_seconds() - before)
    return best


def rows_of(spark: SparkSession, name: str, runs: int) -> Iterator[Row]:
    """The rows of the report for one network."""
    case = CASES[name]()
    with tempfile.TemporaryDirectory() as folder:
        part = case.table.take(pa.array(np.arange(case.rows // FILES) % len(case.table)))
        os.mkdir(f"{folder}/rows")
        for i in range(FILES):
            pq.write_table(part, f"{folder}/rows/{i}.parquet")
        seconds = measure_queries(queries(case, spark.read.parquet(f"{folder}/rows"), f"{folder}/model.onnx"), runs)
    each = {query: 1e6 * value / case.rows for query, value in seconds.items()}
    yield Row.more_is_better(name, 1e6 / each["ours"], 1e6 / each["theirs"], "rows/s of one core")
    yield Row.less_is_better("  of that Spark", each["ours without"], each["theirs without"], "us a row")
    nets = (each[side] - each[f"{side} without"] for side in ("ours", "theirs"))
    yield Row.less_is_better("  and the net", *nets, "us a row")
    yield Row.more_is_better(
        "  int8 against float32", 1e6 / each["ours int8"], 1e6 / each["ours"], "rows/s of one core"
    )
    nets = (each[query] - each["ours without"] for query in ("ours int8", "ours"))
    yield Row.less_is_better("  and the net", *nets, "us a row")


def main() -> None:
    """Measure and print."""
    parser = arguments((__doc__ or "").partition("\n")[0])
    parser.add_argument("--nets", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--runs", type=int, default=5, help="timed runs per query")
    parser.add_argument("--master", default="local[2]")
    args = parser.parse_args()
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    builder = SparkSession.builder.master(args.master).config("spark.ui.enabled", "false")
    spark = builder.config("spark.ui.showConsoleProgress", "false").getOrCreate()
    spark.sparkContext.setLogLevel("ERROR")
    report([row for name in args.nets for row in rows_of(spark, name, args.runs)], args.json)
    spark.stop()


if __name__ == "__main__":
    main()
