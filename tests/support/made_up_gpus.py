"""An application on a local cluster with made-up GPUs. `submit` runs its scenarios, and returns what they have seen."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyspark
from pyspark import TaskContext
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import nn
from sparkdl._base.devices import require_device
from sparkdl.api.sources import create_backend
from sparkdl.doctor import check_cluster_readiness
from sparkdl.errors import ConfigError
from sparkdl.tuning import search
from tests.support.reference import blobs
from tests.support.spark_processes import FREE_CONNECT_PORT, JVM, ROOT, SMALL_QUERIES, environment

ADDRESSES = ["3", "5"]
JOB_TYPES = ("tree_aggregate", "allreduce", "averaging", "gossip")
SPEC = sparkdl.DataSpec(["features"], "label")


def describe_task(_=None):
    context = TaskContext.get()
    device = require_device("torch:cpu")
    return {"rank": context.partitionId(), "pid": os.getpid(), "cpus": context.cpus(), **device._asdict()} | {
        "assigned": context.resources()["gpu"].addresses
    }


@dataclass(frozen=True)
class Witness(nn.Layer):
    """An identity layer that appends the device of each training pass in a task to the file `path`."""

    path: str

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        if ctx.train and TaskContext.get():
            with open(self.path, "a") as file:
                file.write(json.dumps(describe_task()) + "\n")
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


@dataclass(frozen=True)
class ScoringWitness(nn.Layer):
    """Like `Witness`, for the passes of a task that PyTorch runs."""

    path: str

    def out_shape(self, in_shape):
        return in_shape

    def forward(self, p, x, ctx):
        if TaskContext.get() and not sys.modules["torch"].is_grad_enabled():
            with open(self.path, "a") as file:
                file.write(json.dumps(describe_task()) + "\n")
        return x, None

    def backward(self, p, cache, dy, g, ctx):
        return dy


def fit(rows, path, *, epochs=1, device="torch:cpu", callbacks=(), **options):
    training = {"epochs": epochs, "batch_size": 32, "dtype": "float64", "dashboard": False}
    options |= {"training": training, "device": device, "callbacks": [sparkdl.Progress(quiet=True), *callbacks]}
    model = sparkdl.fit(rows, [Witness(str(path)), nn.Dense(3)], SPEC, optimizer="sgd", **options)
    passes = [json.loads(line) for line in path.read_text().splitlines()]
    settings = {key: setting.value for key, setting in model.settings.items()}
    return {"passes": passes, "settings": settings, "params": model.params.tolist(), "epochs": len(model.history)}


def train_under_each_job_type(rows, folder):
    return {name: fit(rows, folder / name, strategy=name) for name in JOB_TYPES}


def train_more_ranks_than_gpus(rows, folder):
    return fit(rows, folder / "shared", workers=4)


def reuse_workers(rows, folder):
    """Run jobs until a Python worker has had both GPUs."""
    tasks = []
    while len({(task["pid"], task["address"]) for task in tasks}) == len({task["pid"] for task in tasks}):
        assert len(tasks) < 400
        tasks += create_backend(rows).run_tasks(describe_task, 7)
    return tasks


def score_rows(rows, folder):
    """Score through each interface on Spark, with a layer that records the device of every pass in a task."""
    net = [ScoringWitness(str(folder / "scored")), nn.Dense(3)]
    model = sparkdl.fit(rows.toArrow(), net, SPEC, training={"epochs": 1, "dashboard": False}, workers=1)
    moved = model.with_device("torch:cpu")
    rows = rows.repartition(4)

    def collect(scored, column="probability"):
        return [list(row[column]) for row in sorted(scored.collect(), key=lambda row: row["features"])]

    function = moved.predict_udf("probability")
    results = {
        "expected": model.predict(np.array(collect(rows, "features"))).tolist(),
        "transform": collect(moved.transform(rows)),
        "function": collect(rows.withColumn("probability", function("features"))),
        "stage": collect(model.to_stage().setDevice("torch:cpu").transform(rows)),
        "losses": [model.evaluate(rows.toArrow())["loss"], moved.evaluate(rows)["loss"]],
        "passes": [json.loads(line) for line in (folder / "scored").read_text().splitlines()],
    }
    unusable = model.with_device("cuda").transform(rows)  # the driver has no GPU either
    try:
        unusable.collect()
    except Exception as error:
        results["error"] = str(error)
    return results


def ask_for_cuda(rows, folder):
    try:
        fit(rows, folder / "cuda", device="cuda")
    except ConfigError as error:
        return str(error)
    return ""


def run_doctor(rows, folder):
    return next(each for each in check_cluster_readiness(rows.sparkSession).findings if each.check == "GPUs")


def run_search(rows, folder):
    path = folder / "search"
    space = {"optimizer.lr": [0.1, 0.01, 0.001]}
    spec = sparkdl.DataSpec(["features"], "label", valid_fraction=0.25)
    network = [Witness(str(path)), nn.Dense(3)]
    search(rows, network, spec, space, sampler="grid", training={"epochs": 1}, device="torch:cpu")
    return [json.loads(line) for line in path.read_text().splitlines()]


def lose_an_executor(rows, folder):
    path = folder / "lost"

    class KillExecutor(sparkdl.Callback):
        def epoch_end(self, run, logs):
            if run.epoch == 1:
                process = Path("/proc", str(json.loads(path.read_text().splitlines()[0])["pid"]))
                while (process / "comm").read_text() != "java\n":  # the daemon, and then its executor
                    process = process.with_name((process / "stat").read_text().rpartition(")")[2].split()[1])
                os.kill(int(process.name), signal.SIGKILL)

    options = {"epochs": 3, "strategy": "allreduce"}
    return [fit(rows, folder / "whole", **options), fit(rows, path, callbacks=[KillExecutor()], **options)]


def submit(folder, scenarios, *, connect=False, task_amount=0.5):
    """Run the scenarios on an executor with four cores and two GPUs. Return their results by name."""
    gpus = [{"id": {"componentName": "spark.worker", "resourceName": "gpu"}, "addresses": ADDRESSES}]
    (folder / "gpus.json").write_text(json.dumps(gpus))
    (folder / "torch_daemon.py").write_text(
        "import runpy, torch\nrunpy.run_module('tests.support.worker_daemon', None, '__main__')"
    )
    (folder / "main.py").write_text(f"from {__name__} import main\nmain()")
    settings = SMALL_QUERIES | {
        "spark.master": "local-cluster[1,4,600]",
        "spark.worker.resourcesFile": folder / "gpus.json",
        "spark.worker.resource.gpu.amount": 2,
        "spark.executor.resource.gpu.amount": 2,
        **({"spark.task.resource.gpu.amount": task_amount} if task_amount else {}),
        "spark.executor.cores": 4,
        "spark.executor.memory": "512m",
        "spark.executor.extraJavaOptions": JVM,
        "spark.executorEnv.PYTHONPATH": os.pathsep.join([str(ROOT), str(folder)]),
        "spark.python.daemon.module": "torch_daemon",
        "spark.api.mode": "connect" if connect else "classic",
        "spark.log.level": "OFF",
        "spark.ui.enabled": "false",
    }
    home = Path(pyspark.__file__).parent
    command = [home / "bin/spark-submit", *(f"--conf={key}={value}" for key, value in settings.items())]
    if connect:  # the client starts its own server
        command = [sys.executable]
    (folder / "settings.json").write_text(json.dumps(settings if connect else {}, default=str))
    command += [folder / "main.py", folder, *(scenario.__name__ for scenario in scenarios)]
    env = environment(SPARK_HOME=str(home), SPARK_LOCAL_DIRS=str(folder), CUDA_VISIBLE_DEVICES="", **FREE_CONNECT_PORT)
    done = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:] + done.stdout[-5000:]
    return json.loads((folder / "results.json").read_text())


def main():
    folder = Path(sys.argv[1])
    blobs(64).to_pandas().to_parquet(folder / "rows.parquet")
    with SparkSession.builder.config(map=json.loads((folder / "settings.json").read_text())).getOrCreate() as spark:
        rows = spark.read.schema("features array<double>, label long").parquet(str(folder / "rows.parquet"))
        results = {name: globals()[name](rows, folder) for name in sys.argv[2:]}
    (folder / "results.json").write_text(json.dumps(results))
