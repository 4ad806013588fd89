"""The Spark Connect client of tests/system/test_connect.py.

`python connect_client.py FOLDER [MASTER]` writes FOLDER/results.json. It needs its own process, because a local Connect
server cannot run next to a classic session.
"""

from __future__ import annotations

import json
import logging
import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import Callback, nn, optim, tuning
from sparkdl.api.sources import create_backend
from sparkdl.backends.spark.broadcast import share_with_tasks
from sparkdl.backends.spark.connect import jobs
from sparkdl.cli.commands import predict
from sparkdl.comm import TransportOptions
from sparkdl.data import Placement
from sparkdl.data.spark.materialize import write_shards
from sparkdl.data.spark.parallelism import count_reading_tasks
from sparkdl.errors import SparkdlError
from sparkdl.strategies import AllReduce, ModelAveraging, ParameterServer
from sparkdl.strategies.registry import STRATEGIES
from tests.support.cancellation import check_fit_is_cancelled
from tests.support.large_statistics import check_statistics_are_merged_on_the_executors
from tests.support.pretrained import GOLDEN
from tests.support.scoring_ledger import read_ledger, record_batches
from tests.support.waits import BusySlots

DIGITS = Path(__file__).resolve().parents[2] / "data" / "digits"
SPEC = sparkdl.DataSpec(features=("pixels",), label="label", scale=1 / 16, valid_fraction=0.1)
# The backend has two ways to run: as Spark jobs of the driver, and as peers. Hogwild also needs shared memory.
COMPARED = ("tree_aggregate", "allreduce", "parameter_server", "lbfgs", "hogwild", "model_averaging")


@dataclass(frozen=True)
class Double(nn.Layer):
    """Defined in the main script, whose classes only cloudpickle brings to the workers."""

    def out_shape(self, in_shape: Any) -> Any:
        return in_shape

    def forward(self, p: Any, x: Any, ctx: Any) -> Any:
        return 2 * x, None

    def backward(self, p: Any, cache: Any, dy: Any, g: Any, ctx: Any) -> Any:
        return 2 * dy


NET = nn.Sequential((Double(), nn.Dense(32), nn.ReLU(), nn.Dense(10)))
WIDE = nn.Sequential((nn.Dense(1024), nn.ReLU(), nn.Dense(1024), nn.ReLU(), nn.Dense(10)))  # 4.6 MB: an artifact


def create_strategy(name: str) -> Any:
    """Return the named strategy, in a deterministic configuration if it has one."""
    if name == "model_averaging":
        return ModelAveraging(through="driver")
    return ParameterServer("bsp") if name == "parameter_server" else STRATEGIES[name]()


def train(data: Any, net: Any = NET, epochs: int = 2, **options: Any) -> sparkdl.TrainedModel:
    training = sparkdl.Training(epochs=epochs, batch_size=256, seed=3)
    return sparkdl.fit(data, net, SPEC, optimizer=optim.Adam(0.01), training=training, **options)


def search(data: Any, **options: Any) -> tuning.SearchResult:
    """Run a grid search with two trials."""
    training, space = sparkdl.Training(epochs=1, batch_size=128, seed=3), {"optimizer.lr": [0.001, 0.01]}
    return tuning.search(data, NET, SPEC, space, sampler=tuning.GridSearch(), training=training, **options)


class LosesShards(Callback):
    """Deletes the files of all shards after the first epoch, and makes workers look at their files again."""

    def __init__(self, spark: SparkSession, scratch: Path) -> None:
        self.spark, self.scratch = spark, scratch

    def epoch_end(self, run: Any, logs: Any) -> None:
        if run.epoch == 1:
            files = [path for path in self.scratch.rglob("shard-*") if path.is_file()]
            assert len(files) == 4, files  # two shards, written once, with rows to train on and to validate
            for path in files:
                path.unlink()
            self.spark.range(0, 8, 1, 8).mapInArrow(_forget, "id long").toArrow()


def _forget(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    from sparkdl.train.step import gradient

    gradient._open.clear()
    yield from batches


class Fails(Callback):
    """Raises in the middle of a fit."""

    def epoch_end(self, run: Any, logs: Any) -> None:
        raise RuntimeError("the callback has failed")


def regroup(spark: SparkSession, folder: Path) -> dict[str, Any]:
    """Regroup shards without their source, and then rebuild them from it. Return the checksums of each stage."""
    source = folder / "digits.parquet"
    shutil.copy(DIGITS / "train.parquet", source)
    df = spark.read.parquet(str(source))
    results: dict[str, Any] = {"tasks": count_reading_tasks(df, SPEC, 32)}
    with write_shards(df, SPEC, 1) as first:
        source.rename(folder / "hidden")
        regrouped = first.reshard(Placement.from_rank_count(2))
        (folder / "hidden").rename(source)
    results["spread"] = spread_copies(lambda: write_shards(df.unionAll(df), SPEC, 2))
    with regrouped:
        results["regrouped"] = [handle.train.checksum for handle in regrouped.handles]
        regrouped.rebuild()
        results["rebuilt"] = [handle.train.checksum for handle in regrouped.handles]
    return results


def spread_copies(write: Callable[[], Any]) -> list[list[int]]:
    """Spread the copies in some shards, regroup those, and return the training checksums of both."""
    two = Placement((0, 1), spreads_copies=True)
    with write() as first, first.reshard(two) as spread, spread.reshard(Placement.from_rank_count(3)) as regrouped:
        return [[handle.train.checksum for handle in shards.handles] for shards in (spread, regrouped)]


def cancel_fits(spark: SparkSession) -> list[str]:
    """Cancel the ranks from another client, which finds them by the caller's tag, and a fit between two jobs."""
    spark.addTag("cell")
    other = partial(type(spark.client).interrupt_tag, spark.client, "cell")  # only the server sees this call
    messages = [
        check_fit_is_cancelled(spark, other, strategy="allreduce", workers=2),
        check_fit_is_cancelled(spark, partial(spark.interruptTag, "cell"), strategy="tree_aggregate", workers=1),
        check_fit_is_cancelled(spark, spark.interruptAll, strategy="tree_aggregate", workers=1),
    ]
    spark.removeTag("cell")
    return messages


def score_prompts(spark: SparkSession, folder: Path) -> dict[str, Any]:
    """Score prompts after a shuffle, and then in a `predict` job that stops and is repeated."""
    model = sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(max_new_tokens=1)
    model.save(str(folder / "llama"))
    spark.range(640).selectExpr("concat('row ', id) as prompt").write.parquet(str(folder / "prompts"))
    prompts = spark.read.parquet(str(folder / "prompts"))
    with record_batches(folder / "shuffled.csv"):
        model.transform(prompts.distinct()).collect()
    arguments = predict.parse_args([str(folder / name) for name in ("llama", "prompts", "answers")])
    with record_batches(folder / "job.csv", fail_after=500):
        message = message_of(lambda: predict.run(arguments))
    with record_batches(folder / "job.csv"):
        predict.run(arguments)
    tasks = read_ledger(folder / "shuffled.csv").task.nunique()
    return {"tasks": tasks, "message": message, "rows": int(read_ledger(folder / "job.csv").rows.sum())}


def score_unreadable_values(spark: SparkSession) -> None:
    """Score a value in an unknown unit, which the client's log must report."""
    rows = pa.table({"weight": [f"{i} kg" for i in range(60)], "y": np.arange(60.0)})
    model = sparkdl.fit(rows, {"name": "tabular", "bags": 1, "hidden": 4}, label="y", epochs=1, workers=1)
    model.transform(spark.createDataFrame([("3 lb",), ("5 kg",)], "weight string")).collect()


def find_mapped_file(spark: SparkSession) -> str:
    """Return the name of the file that a task maps a large shared array from."""
    shared = share_with_tasks(spark, {"w": np.arange(100_000.0)})

    def find(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        address = shared.value["w"].ctypes.data
        for line in Path("/proc/self/maps").read_text().splitlines():
            start, stop = (int(each, 16) for each in line.split()[0].split("-"))
            if start <= address < stop:
                yield pa.record_batch({"file": [Path(line.split()[-1]).name]})
        list(batches)

    return spark.range(1, numPartitions=1).mapInArrow(find, "file string").first().file


def message_of(act: Callable[[], Any]) -> str:
    """Return the type and message of the exception that `act` raises."""
    try:
        act()
    except (SparkdlError, RuntimeError) as e:
        return f"{type(e).__name__}: {e}"
    return "nothing was raised"


def main(folder: Path, master: str = "local[2]") -> None:
    """Train, score and save through Spark Connect, and write the results to `folder`."""
    logging.basicConfig(filename=folder / "client.log", level=logging.INFO)
    spark = SparkSession.builder.remote(master).getOrCreate()
    train_df, test_df = (spark.read.parquet(str(DIGITS / f"{part}.parquet")) for part in ("train", "test"))
    results: dict[str, Any] = {}
    for name in COMPARED:
        callbacks = [LosesShards(spark, folder)] if name in ("tree_aggregate", "model_averaging") else []
        model = train(train_df, strategy=create_strategy(name), workers=2, callbacks=callbacks)
        np.save(folder / f"{name}.npy", model.params)
        results[name] = model.history["loss"]
    model = train(train_df, epochs=6)
    scored = model.transform(test_df).select("label", "prediction", "probability").toPandas()
    results["right"] = int((scored["label"] == scored["prediction"]).sum())
    results["probability"] = [float(p.toArray().sum()) for p in scored["probability"][:5]]
    results["evaluated"] = model.evaluate(test_df)
    results["importance"] = len(model.importance(test_df, repeats=1, rows=50).columns)
    wide = train(train_df, WIDE, epochs=1)  # the mode is chosen by itself
    results["wide"] = wide.transform(test_df).filter("prediction = label").count()
    wide.save(str(folder / "model"))
    results["loaded"] = sparkdl.load(str(folder / "model")).evaluate(test_df)["accuracy"]
    results["search"] = [record.score for record in search(train_df).records]
    results["callback"] = message_of(lambda: train(train_df, callbacks=[Fails()]))
    results["data"] = message_of(lambda: train(train_df.selectExpr("pixels", "null as label")))
    results["slots"] = message_of(lambda: train(train_df, strategy=AllReduce(), workers=3))
    check_statistics_are_merged_on_the_executors(spark)
    score_unreadable_values(spark)
    results["mapped"] = find_mapped_file(spark)
    results["prompts"] = score_prompts(spark, folder)
    results["cancelled"] = cancel_fits(spark)
    results["regroup"] = regroup(spark, folder)
    with BusySlots(spark, "count the task slots") as busy:
        busy.hold(2)
        results["queued"] = [create_backend(train_df).slots().tasks, *busy.warnings]
    with BusySlots(spark, "never logged") as busy, mock.patch.object(jobs, "START_S", 1.0):
        strategy = AllReduce(min_workers=1, network=TransportOptions(start_timeout_s=5))
        model = train(train_df, epochs=1, strategy=strategy, workers=2, on_start=lambda _: busy.hold(1))
        results["granted"] = len(model.history[-1]["compute_s"])
    (folder / "results.json").write_text(json.dumps(results))
    spark.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
