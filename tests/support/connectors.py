"""Shared data and settings of tests/connectors.

`python -m tests.support.connectors PLAN.json` starts several commands that all stall in the middle of their writes.
"""

import json
import os
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import pyspark

from sparkdl import nn
from sparkdl.__main__ import main
from sparkdl.lake import Registry
from tests.support.commands import require_success
from tests.support.spark_processes import PLAIN_JVM, PRELOADED_WORKERS, ROOT, environment

ROWS = "SELECT CAST(id AS double) x, id % 2 = 0 y, CAST(id % 3 + 1 AS int) day FROM range(0, 300, 1, 2)"
ALLOW_CODE = ["--allow-code", "tests.support.connectors"]
STALL_VARIABLE = "STALL_LATE_ROWS"
CONFIG = """
[data]
features = ["x"]
label = "y"
{data}
[model]
function = "tests.support.connectors:build_network"
[training]
epochs = 1
workers = 1
dashboard = false
"""
LAKE = '[lake]\npath = "lake"\npartition = "day"\ntype = "int"\n[evaluation]\nholdout = 1\n'
TUNE = '[tune]\nslots = 1\nsampler = { name = "grid" }\nspace = { "optimizer.lr" = [0.1] }\n'


@dataclass(frozen=True)
class Stall(nn.Layer):
    """The identity. In a process that is to be killed, it waits at the second half of the rows."""

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        if os.environ.get(STALL_VARIABLE) and is_spark_task() and x.max() >= 150:
            time.sleep(900)
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


def is_spark_task():
    return pyspark.TaskContext.get() is not None


def build_network(*_, **__):
    return nn.Sequential((Stall(), nn.Dense(2)))


def build_settings(warehouse):
    return {
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension,"
        "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.sql.catalog.ice": "org.apache.iceberg.spark.SparkCatalog",
        "spark.sql.catalog.ice.type": "hadoop",
        "spark.sql.catalog.ice.warehouse": str(warehouse),
        "spark.sql.catalog.ice.cache-enabled": "false",
        "spark.databricks.delta.snapshotPartitions": "1",
        "spark.sql.codegen.wholeStage": "false",  # compiling a query takes longer than running it on 300 rows
        "spark.sql.shuffle.partitions": "1",
        "spark.driver.extraJavaOptions": PLAIN_JVM,
        "spark.ui.enabled": "false",
        **PRELOADED_WORKERS,
    }


def build_environment(**extra):
    """Build the environment of a subprocess that uses the PySpark with the connectors."""
    path = os.pathsep.join([str(Path(pyspark.__file__).parents[1]), str(ROOT)])
    return environment(PYTHONPATH=path, SPARK_SUBMIT_OPTS=PLAIN_JVM, **extra)


@dataclass(frozen=True)
class Workspace:
    """A lake of three days, the rows of day 2 in two files, configurations, and a registry with one model."""

    folder: Path

    @classmethod
    def create(cls, spark, folder):
        spark.sql(ROWS).write.partitionBy("day").parquet(str(folder / "lake"))
        spark.sql(ROWS).where("day = 2").write.parquet(str(folder / "day2"))
        train = CONFIG.format(data='train = "day2"\nvalid_fraction = 0.2').replace(
            "epochs", 'backend = "threads"\nepochs'
        )
        (folder / "train.toml").write_text(train + TUNE)
        (folder / "retrain.toml").write_text(
            CONFIG.format(data="") + LAKE + '[registry]\npath = "registry"\nname = "m"'
        )
        require_success("retrain", folder / "retrain.toml", "--as-of", 3, *ALLOW_CODE)
        # The network has not learned these labels, so the run did not promote it.
        Registry.at(str(folder / "registry"), "m").force_promotion(1, "for scoring")
        return cls(folder)

    @property
    def model(self):
        return self.folder / "registry/m/versions/000001/model"

    def predict(self, out, *options, data="day2"):
        return ["predict", self.model, self.folder / data, out, *options, *ALLOW_CODE]

    def predict_from_registry(self, out, *options):
        registry = ["--registry", self.folder / "registry", "--name", "m", "--as-of", 2]
        return ["predict", *registry, out, *options, *ALLOW_CODE]


def stall_all_writes(plan):
    """Run commands concurrently. Spark tasks stall in `Stall`, and the driver when it flushes a model's weights."""
    from pyspark.sql import SparkSession

    def flush_or_stall(descriptor):
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if path.startswith(tuple(plan["sandboxes"])) and "weights" in path:
            time.sleep(900)

    os.fsync = flush_or_stall
    slots = 2 * len(plan["commands"])
    SparkSession.builder.master(f"local[{slots}]").config(map=plan["settings"]).getOrCreate()
    for command in plan["commands"]:
        threading.Thread(target=main, args=(command,)).start()


if __name__ == "__main__":
    stall_all_writes(json.loads(Path(sys.argv[1]).read_text()))
    time.sleep(900)
