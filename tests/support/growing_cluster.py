"""A standalone cluster that gets its workers one by one, and a fit whose time is sleep, so that it needs few cores."""

from __future__ import annotations

import io
import logging
import multiprocessing
import os
import sys
import time
import traceback
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pyspark
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import nn
from tests.support.reference import blobs
from tests.support.spark_processes import FREE_CONNECT_PORT, JVM, environment
from tests.support.standalone import Host, StandaloneCluster

ROWS = blobs(96)
SPEC = sparkdl.DataSpec(["features"], "label")


@dataclass(frozen=True)
class Paced(nn.Layer):
    """An identity layer that takes `row_s` seconds for each row."""

    row_s: float = 0.0

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        time.sleep(self.row_s * len(x))
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


class AfterEpoch(sparkdl.Callback):
    """Calls `action` with the training state after each epoch."""

    def __init__(self, action):
        self.action = action

    def epoch_end(self, run, logs):
        self.action(run)


def fit_paced(rows, row_s, epochs, action=lambda run: None, *, layers=(), training=None, **options):
    training = {"epochs": epochs, "batch_size": 48, "dtype": "float64", "dashboard": False} | (training or {})
    callbacks = [AfterEpoch(action), sparkdl.Progress(quiet=True)]
    network = [Paced(row_s), *layers, nn.Dense(3)]
    return sparkdl.fit(rows, network, SPEC, optimizer="sgd", training=training, callbacks=callbacks, **options)


class Application:
    """A Spark application on a cluster that has no worker yet."""

    def __init__(self, cluster, settings, connect):
        self.cluster = cluster
        self.log = io.StringIO()
        logging.getLogger("sparkdl").addHandler(logging.StreamHandler(self.log))
        common = {
            "executorEnv.PYTHONPATH": os.pathsep.join(sys.path),
            "executor.extraJavaOptions": JVM,
            "executor.memory": "512m",
            "driver.host": "127.0.0.1",
            "log.level": "OFF",
            "ui.enabled": "false",
            "ui.showConsoleProgress": "false",
        }
        builder = SparkSession.builder.config(map={f"spark.{k}": str(v) for k, v in (common | settings).items()})
        self.spark = (
            builder.master(cluster.url).config("spark.api.mode", "connect" if connect else "classic").getOrCreate()
        )
        ROWS.to_pandas().to_parquet(cluster.master.folder / "rows.parquet")

    def read_rows(self, spark=None):
        reader = (spark or self.spark).read.schema("features array<double>, label long")
        return reader.parquet(str(self.cluster.master.folder / "rows.parquet"))

    def add_workers(self, count, *options, cores=1):
        for _ in range(count):
            self.cluster.start_worker(self.cluster.master, *options, cores=cores)


@contextmanager
def _start_application(folder, settings, connect):
    env = environment(SPARK_HOME=str(Path(pyspark.__file__).parent), SPARK_LOCAL_DIRS=str(folder), **FREE_CONNECT_PORT)
    env["SPARK_DAEMON_JAVA_OPTS"] = f"{JVM} -Dspark.master.rest.enabled=false"
    os.environ.update(env)
    with StandaloneCluster(Host("127.0.0.1", folder, env), []) as cluster:
        app = Application(cluster, settings, connect)
        with app.spark:
            yield app


def _run(scenario, folder, settings, connect):
    with _start_application(folder, settings, connect) as app:
        try:
            return scenario(app)
        except BaseException:  # pytest's and Py4J's exceptions cannot be pickled
            raise AssertionError(f"{traceback.format_exc()}\n{app.log.getvalue()}") from None


def run_application(scenario, folder, settings, *, connect=False):
    """Return `scenario(application)` from a new process. The keys of `settings` lack their prefix "spark."."""
    with multiprocessing.get_context("spawn").Pool(1) as driver:
        return driver.apply_async(_run, (scenario, folder, settings, connect)).get(1200)
