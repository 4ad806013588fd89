"""Training on Spark matches local threads, leaks nothing and reports each failure in one message."""

from __future__ import annotations

import functools
import gc
import json
import operator
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark import TaskContext
from pyspark.ml.functions import vector_to_array
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T
from test_allreduce import alive

import sparkdl
from sparkdl import Callback, CheckpointPlan, DataSpec, EarlyStopping, TrainedModel, Training, fit, nn
from sparkdl.__main__ import main
from sparkdl._base.versions import create_dataframe
from sparkdl.backends import base
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.core.tree_aggregate import tree_sum
from sparkdl.data.spark.files import read_files
from sparkdl.errors import ConfigError, DataError, ModelFormatError, TrainingError
from sparkdl.nn.zoo import cnn
from sparkdl.optim import SGD, Adam, Cosine
from sparkdl.strategies import TreeAggregate
from sparkdl.train import TrainState
from tests.support.leaks import track_storage
from tests.support.reference import blobs, mlp, tolerance

SPEC = DataSpec(features=("features",), label="label")
DIGITS = DataSpec(features=("pixels",), label="label", shape=(8, 8, 1), scale=1 / 16, valid_fraction=0.1)


def train(data: Any, dtype: str = "float64", workers: int = 2, **settings: Any) -> TrainedModel:
    """Train a model, with tree aggregation by default."""
    training = Training(**{"epochs": 1, "batch_size": 16, "seed": 3, "dtype": dtype} | settings.pop("training", {}))
    settings = {"strategy": TreeAggregate()} | settings
    return fit(data, mlp(), SPEC, optimizer=SGD(0.1, 0.9), training=training, workers=workers, **settings)


@pytest.mark.parametrize(("workers", "dtype"), [(1, "float32"), (2, "float64"), (5, "float32")])
def test_spark_equals_one_process(spark: SparkSession, workers: int, dtype: str) -> None:
    table = blobs(50)
    serial = train(table, dtype, workers=1)
    model = train(spark.createDataFrame(table).repartition(4), dtype, workers)
    np.testing.assert_allclose(model.params, serial.params, rtol=0, atol=tolerance(dtype))
    np.testing.assert_allclose(model.history["loss"], serial.history["loss"], rtol=10 * tolerance(dtype))


def test_training_tolerates_empty_shards(spark: SparkSession) -> None:
    table = blobs(3, classes=2)
    settings: dict[str, Any] = {"classes": (0, 1, 2)}
    model = train(spark.createDataFrame(table), workers=5, **settings)
    assert 0 in model.data.train_counts
    np.testing.assert_allclose(model.params, train(table, workers=1, **settings).params, atol=1e-12, rtol=0)
    scored = model.transform(spark.createDataFrame(table).repartition(5))
    assert scored.count() == 3


@pytest.mark.versions
def test_deep_aggregation_tree_is_deterministic(spark: SparkSession) -> None:
    df = create_dataframe(spark, blobs(32))
    first, second = (train(df, "float32", 5, strategy=TreeAggregate(depth=2)) for _ in range(2))
    assert np.array_equal(first.params, second.params)


@pytest.mark.parametrize(("parts", "depth"), [(1, 1), (2, 2), (5, 1), (5, 2), (9, 3)])
def test_a_tree_adds_each_value_once_in_order(spark: SparkSession, parts: int, depth: int) -> None:
    values = spark.sparkContext.parallelize([[i] for i in range(parts)], parts)
    assert tree_sum(values, operator.add, depth) == list(range(parts))


class Interrupted(Callback):
    """Ends a fit as Ctrl-C does, after some updates."""

    def __init__(self, after: int) -> None:
        self.after = after

    def step_end(self, run: TrainState, logs: Any) -> None:
        if run.step == self.after:
            run.stop("interrupted")


def test_resumed_run_is_bitwise_identical(spark: SparkSession, tmp_path: Path) -> None:
    df = spark.createDataFrame(blobs(50))  # 4 updates an epoch
    plan = CheckpointPlan(str(tmp_path / "checkpoints"))
    spec: dict[str, Any] = {"optimizer": Adam(0.01), "schedule": Cosine(), "workers": 2}
    training = Training(epochs=3, batch_size=16)
    net = nn.Sequential((nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.3), nn.Dense(3)))
    whole = fit(df, net, SPEC, training=training, **spec)
    stopped = fit(df, net, SPEC, training=training, checkpoints=plan, callbacks=[Interrupted(7)], **spec)
    assert stopped.stop_reason == "interrupted"
    resumed = fit(df, net, SPEC, training=training, checkpoints=plan, **spec)
    assert np.array_equal(resumed.params, whole.params)
    assert resumed.history["loss"] == whole.history["loss"]


def test_digits_pass_97_percent_and_survive_saving(
    spark: SparkSession, digits: tuple[DataFrame, DataFrame], tmp_path: Path
) -> None:
    train_df, test_df = digits
    net = functools.partial(cnn, filters=(16, 32), hidden=64)
    training = Training(epochs=6, batch_size=96, seed=1)
    model = fit(train_df, net, DIGITS, optimizer=Adam(0.01), schedule=Cosine(), training=training)
    metrics = model.evaluate(test_df)
    assert metrics["accuracy"] >= 0.97
    model.save(str(tmp_path / "model"))
    loaded = sparkdl.load(str(tmp_path / "model"))
    assert loaded.evaluate(test_df) == metrics
    scored = loaded.transform(test_df)
    assert scored.columns == ["pixels", "label", "prediction", "probability"]
    rows = scored.select("label", "prediction", vector_to_array("probability").alias("probability")).collect()
    assert np.mean([row.prediction == row.label for row in rows]) == pytest.approx(metrics["accuracy"], abs=1e-12)
    np.testing.assert_allclose([sum(row.probability) for row in rows], 1, rtol=0, atol=1e-6)


def test_fit_cleans_up_its_spark_resources(spark: SparkSession) -> None:
    context = spark.sparkContext
    df = spark.createDataFrame(blobs(32))
    scratch = Path(str(context.getConf().get("spark.local.dir")))
    with track_storage(spark) as find_leaks:
        train(df)
        with pytest.raises(TrainingError):
            train(df, callbacks=[Raises()])
    assert not find_leaks()
    assert not list(scratch.rglob("shard-*"))


@dataclass(frozen=True)
class Freezes(nn.Layer):
    """Identity layer that suspends its process the first time that it sees `sign` in the data."""

    mark: str
    sign: float

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        if (x == self.sign).any() and TaskContext.get() is not None and not os.path.exists(self.mark):
            Path(self.mark).write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGSTOP)
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


@pytest.mark.long
def test_hung_worker_is_replaced(
    spark: SparkSession, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Spark alone would wait forever for a process stopped by SIGSTOP."""
    monkeypatch.setattr(base, "LEAST_S", 3.0)
    monkeypatch.setattr(base, "FACTOR", 1.0)
    table, mark = blobs(50), tmp_path / "mark"
    net = nn.Sequential((Freezes(str(mark), table["features"][30].as_py()[0]), *mlp().layers))
    training = Training(epochs=1, batch_size=16)
    settings: dict[str, Any] = {"training": training, "workers": 2, "strategy": TreeAggregate()}
    model = fit(spark.createDataFrame(table), net, SPEC, **settings)
    pid = int(mark.read_text())
    mark.touch()
    np.testing.assert_array_equal(model.params, fit(table, net, SPEC, **settings).params)
    assert re.search(r"worker [01] \(host \S+, executor driver\) did not finish .*; trying again", caplog.text)
    deadline = time.monotonic() + 20
    while alive(pid) and time.monotonic() < deadline:  # Spark ends it after a while
        time.sleep(0.05)
    assert not alive(pid)


class Raises(Callback):
    """Fails after the first update."""

    def step_end(self, run: TrainState, logs: Any) -> None:
        raise TrainingError("stop here")


class Broken(nn.Layer):
    """Fails on a worker; a class of a test module, which executors import."""

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        raise ValueError("the layer says no")

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


@pytest.mark.versions
def test_worker_exception_reaches_the_caller(spark: SparkSession) -> None:
    df = create_dataframe(spark, blobs(16))
    with pytest.raises(TrainingError, match="the layer says no") as error:
        fit(df, nn.Sequential((Broken(), nn.Dense(3))), SPEC)
    assert "at org.apache" not in str(error.value)
    assert train(df).history  # the session is still usable


@pytest.mark.long
def test_retried_task_is_counted_once(spark: SparkSession, tmp_path: Path) -> None:
    table = blobs(32)
    given: dict[str, Any] = {"training": Training(epochs=1, batch_size=16), "strategy": TreeAggregate(), "workers": 2}
    undisturbed = fit(table, nn.Sequential((FailsOnce(""), nn.Dense(3))), SPEC, **given)
    net = nn.Sequential((FailsOnce(str(tmp_path / "stumbled")), nn.Dense(3)))
    model = fit(spark.createDataFrame(table), net, SPEC, **given)
    assert (tmp_path / "stumbled").exists()
    assert np.array_equal(model.params, undisturbed.params)


@dataclass(frozen=True)
class FailsOnce(nn.Layer):
    """Identity layer that fails once in a task, using a marker file to record the failure."""

    mark: str

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        if self.mark and TaskContext.get() is not None and not os.path.exists(self.mark):
            Path(self.mark).touch()
            raise OSError("stumbled")
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


@pytest.mark.long
def test_repeated_fits_do_not_leak_worker_memory(spark: SparkSession) -> None:
    df = spark.createDataFrame(blobs(64, width=200))
    net = nn.Sequential((nn.Dense(2000), nn.ReLU(), nn.Dense(3)))  # 1.6 MB of weights

    def resident_bytes(_: int) -> int:  # in here, so that workers need not load this module
        time.sleep(0.1)
        with open("/proc/self/statm") as f:
            return int(f.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def measure_after_five_fits() -> int:
        for _ in range(5):
            fit(df, net, SPEC, classes=(0, 1, 2), training=Training(epochs=1, batch_size=32))
        return max(spark.sparkContext.parallelize(range(4), 4).map(resident_bytes).collect())

    warm = measure_after_five_fits()
    assert measure_after_five_fits() - warm < 8 << 20


def test_loaded_modules_are_exempt_from_worker_gc(spark: SparkSession) -> None:
    """Spark's daemon collects garbage after every task: what numba and the like brought along must be exempt."""
    train(spark.createDataFrame(blobs(40)))

    def watched(_: int) -> tuple[bool, int, int]:  # in here, so that workers need not load this module and pytest
        from sparkdl.data.spark import handles
        from sparkdl.train.step import gradient

        return bool(gradient._open), handles._frozen_modules, len(gc.get_objects())

    result = spark.sparkContext.range(8, numSlices=8).map(watched).collect()
    assert any(trained for trained, _, _ in result)
    # The tests' daemon exempts most modules itself, so the count of objects alone would not show that the fit does.
    assert all(modules for trained, modules, _ in result if trained)
    assert max(count for trained, _, count in result if trained) < 20_000


def test_concurrent_fits_do_not_interfere(spark: SparkSession) -> None:
    df = spark.createDataFrame(blobs(40))
    alone = train(blobs(40))
    with ThreadPoolExecutor(2) as pool:
        both = list(pool.map(lambda _: train(df), range(2)))
    assert all(np.array_equal(model.params, alone.params) for model in both)


def test_blas_has_as_many_threads_as_the_task_has_cores(spark: SparkSession) -> None:
    cores = spark.sparkContext.getConf().get("spark.task.cpus", "1")
    assert spark.sparkContext.parallelize([0], 1).map(_threads).collect() == [cores]


def _threads(_: int) -> str:
    return os.environ["OMP_NUM_THREADS"]


@pytest.mark.long
@pytest.mark.versions
def test_lost_shard_is_rebuilt_during_training(spark: SparkSession) -> None:
    df = create_dataframe(spark, blobs(32))
    undisturbed = train(blobs(32), training={"epochs": 2})
    model = train(df, training={"epochs": 2}, callbacks=[LosesShards(spark)])
    assert np.array_equal(model.params, undisturbed.params)


class LosesShards(Callback):
    """Deletes the files of all shards after the first epoch, and makes workers look at their files again."""

    def __init__(self, spark: SparkSession) -> None:
        self.scratch = Path(str(spark.sparkContext.getConf().get("spark.local.dir")))

    def epoch_end(self, run: TrainState, logs: Any) -> None:
        if run.epoch == 1:
            files = list(self.scratch.rglob("shard-*"))
            assert files
            for file in files:
                file.unlink()
            SparkSession.getActiveSession().sparkContext.parallelize(range(8), 8).foreach(_forget)  # type: ignore[union-attr]


def _forget(_: int) -> None:
    from sparkdl.train.step import gradient

    gradient._open.clear()


def test_early_stopping_returns_the_best_weights(spark: SparkSession) -> None:
    df = spark.createDataFrame(blobs(60))
    spec = DataSpec(features=("features",), label="label", valid_fraction=0.3)
    stop = EarlyStopping(monitor="val_loss", patience=2)
    training = Training(epochs=40, batch_size=32, seed=1)
    model = fit(df, mlp(32), spec, optimizer=SGD(0.9, 0.9), training=training, callbacks=[stop])
    losses = model.history["val_loss"]
    assert len(losses) < 40
    assert "val_loss" in str(model.stop_reason)
    assert min(losses) == losses[-3]


def test_regression_and_string_labels_train_and_score(spark: SparkSession) -> None:
    root = Path(__file__).resolve().parents[2] / "data" / "wine"
    train_df, test_df = (spark.read.parquet(str(root / f"{part}.parquet")) for part in ("train", "test"))
    features = tuple(c for c in train_df.columns if c != "cultivar")
    spec = DataSpec(features=features, label="cultivar", standardize=True)
    net = nn.Sequential((nn.Dense(16), nn.ReLU(), nn.Dense(3)))
    model = fit(train_df, net, spec, optimizer=Adam(0.02), training=Training(epochs=6, batch_size=16))
    assert model.classes == ("Barbera", "Barolo", "Grignolino")
    assert model.evaluate(test_df)["accuracy"] > 0.9
    scored = model.transform(test_df)
    assert scored.schema["prediction"].dataType == T.StringType()
    values = DataSpec(features=features[1:], label=features[0], standardize=True)
    regression = fit(
        train_df,
        nn.Sequential((nn.Dense(16), nn.Tanh(), nn.Dense(1))),
        values,
        loss=nn.MSE(),
        optimizer=Adam(0.05),
        training=Training(epochs=8, batch_size=16),
    )
    figures = regression.evaluate(test_df)
    scored = regression.transform(test_df)
    assert "probability" not in scored.columns
    predicted, actual = np.array(scored.select("prediction", features[0]).collect()).T
    assert figures["mse"] < actual.var()
    assert np.mean((predicted - actual) ** 2) == pytest.approx(figures["mse"], rel=1e-5)


def test_evaluate_command_explains_a_model_on_spark(
    spark: SparkSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = np.random.default_rng(0)
    informative, noise = rng.standard_normal((2, 400))
    path = str(tmp_path / "rows.parquet")
    pq.write_table(
        pa.table({"noise": noise, "signal": informative, "label": np.where(informative > 0, "yes", "no")}), path
    )
    training = Training(epochs=5, batch_size=16)
    net, spec = nn.Sequential((nn.Dense(2),)), DataSpec(("noise", "signal"), "label")
    fit(path, net, spec, optimizer=Adam(0.1), training=training, workers=1).save(str(tmp_path / "model"))
    flags = ["--json", str(tmp_path / "figures.json"), "--importance", "--calibration"]
    assert main(["evaluate", str(tmp_path / "model"), path, *flags]) == 0
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert list(figures["importance"]["columns"]) == ["signal", "noise"]
    assert figures["calibration"]["label"] == "yes"
    half = figures["calibration"]["thresholds"][9]
    assert half["threshold"] == 0.5
    assert half["precision"] > 0.9
    printed = capsys.readouterr().out
    assert "signal" in printed
    assert "threshold  precision" in printed


@pytest.mark.versions
def test_vectors_keep_their_type_through_transform(spark: SparkSession) -> None:
    from pyspark.ml.functions import array_to_vector

    df = create_dataframe(spark, blobs(16)).withColumn("features", array_to_vector("features"))
    model = train(df)
    scored = model.transform(df)
    assert scored.schema["features"] == df.schema["features"]
    np.testing.assert_allclose(model.params, train(blobs(16)).params, atol=1e-12, rtol=0)


def test_transform_rejects_invalid_input(spark: SparkSession) -> None:
    model = train(blobs(40))
    with pytest.raises(DataError, match="is not in the data"):
        model.transform(spark.range(3).toDF("feature"))
    df = spark.createDataFrame(blobs(4)).withColumn("prediction", F.lit(1))
    with pytest.raises(DataError, match="'prediction' already exists"):
        model.transform(df)


def test_jobs_reject_invalid_input_before_writing(spark: SparkSession, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"nowhere\.parquet"):
        read_files(spark, str(tmp_path / "nowhere.parquet"))
    (tmp_path / "rows.parquet").write_bytes(b"PAR1 and then nothing of the kind PAR1")
    with pytest.raises(DataError, match=r"rows\.parquet"):
        fit(read_files(spark, str(tmp_path / "rows.parquet")), mlp(), SPEC)
    with pytest.raises(ModelFormatError, match="is not a model folder"):
        sparkdl.load(str(tmp_path))
    with pytest.raises(ConfigError, match="exists"):
        PredictionOutputOptions(str(tmp_path)).check_can_write()
    assert [p.name for p in tmp_path.iterdir()] == ["rows.parquet"]
