"""L-BFGS, DistBelief and multi-site training on MNIST, each against the alternative that it replaces.

python -m bench.strategies.alternatives [--only lbfgs distbelief sites]

`sites` needs root and iproute2, to put each site into a throttled network namespace.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import json
import subprocess
import sys
import time
from typing import Any

import sparkdl
from bench.data.folder import require_all
from bench.support.report import Row, arguments, report
from bench.support.throttled_hosts import CIDR, DRIVER, INTERFACE, NET, Enter, can_throttle, throttled_hosts
from sparkdl import nn, optim
from sparkdl.backends import ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.strategies import DistBelief, ModelParallel, MultiSite, Strategy
from sparkdl.strategies.research.model_parallel.passes import MinibatchForwardBackward

MNIST = ("mnist/train.parquet", "mnist/test.parquet")
STEP_S = 0.03  # emulated compute time of a fast replica, so that four workers do not compete for cores


def train(strategy: Strategy, backend: ProcessBackend, batch_size: int) -> tuple[float, float]:
    """Train an MLP for three epochs on four workers; return the training seconds and the test accuracy in percent."""
    train_file, test_file = map(str, require_all(*MNIST))
    model = sparkdl.fit(
        train_file,
        [nn.Dense(128), nn.ReLU(), nn.Dense(64), nn.ReLU(), nn.Dense(10)],
        sparkdl.DataSpec(features=("features",), label="label", scale=1 / 255),
        optimizer=optim.Adam(0.003),
        schedule=optim.Cosine(),
        training=sparkdl.Training(epochs=3, batch_size=batch_size, dashboard=False),
        strategy=strategy,
        workers=4,
        backend=backend,
    )
    return sum(model.history["seconds"]), 100 * model.evaluate(test_file)["accuracy"]


def compare(name: str, ours: tuple[float, ...], rival: tuple[float, ...]) -> list[Row]:
    """Build the report rows for two (seconds, accuracy) results."""
    return [
        Row.less_is_better(f"{name}: time", ours[0], rival[0], "s"),
        Row.more_is_better(f"{name}: test accuracy", ours[1], rival[1], "%"),
    ]


def slow_down(rank: int) -> None:
    """Make each step of the second replica (ranks 2 and 3) last three times as long as the first replica's."""
    run = MinibatchForwardBackward.run

    def paced(self: MinibatchForwardBackward) -> None:
        deadline = time.perf_counter() + STEP_S * (3 if rank >= 2 else 1)
        run(self)
        time.sleep(max(0.0, deadline - time.perf_counter()))

    MinibatchForwardBackward.run = paced


def bench_distbelief() -> list[Row]:
    """Compare asynchronous and synchronous replicas when one replica is a straggler."""
    ours, rival = (train(s, ProcessBackend(4, slow_down), 512) for s in (DistBelief(), ModelParallel()))
    return compare("DistBelief vs synchronous replicas", ours, rival)


def count_sent_mb(namespace: str) -> float:
    """Read the kernel's transmit counter, which includes TCP headers and the reports to the driver."""
    output = subprocess.check_output(["ip", "-n", namespace, "-s", "-j", "link", "show", INTERFACE])
    return json.loads(output)[0]["stats64"]["tx"]["bytes"] / 1e6


def bench_sites() -> list[Row]:
    """Compare filtered and unfiltered updates between two sites that are joined by 100 Mbit/s."""
    if not can_throttle():
        raise SystemExit("The sites benchmark needs root and iproute2.")
    results = []
    for options in ({}, {"threshold": 0}):
        with throttled_hosts(2, "100mbit") as (a, b):
            network = TransportOptions(shared_memory=False, cidr=CIDR)
            strategy = MultiSite(hosts=(f"{NET}.0.1/32", f"{NET}.0.2/32"), network=network, **options)
            result = train(strategy, ProcessBackend(4, Enter((a, b, a, b)), DRIVER), 256)
            results.append((*result, count_sent_mb(a) + count_sent_mb(b)))
    ours, rival = results
    name = "significance filter vs threshold 0"
    return [*compare(name, ours, rival), Row.less_is_better(f"{name}: traffic", ours[2], rival[2], "MB")]


def bench_lbfgs() -> list[Row]:
    """Compare the estimator with MLlib's MultilayerPerceptronClassifier, given the same parameters."""
    from pyspark.ml.classification import MultilayerPerceptronClassifier
    from pyspark.ml.functions import array_to_vector
    from pyspark.sql import SparkSession, functions

    from sparkdl.ml import NeuralNetworkClassifier

    files = map(str, require_all(*MNIST))
    os.environ["PYSPARK_PYTHON"] = sys.executable
    spark = SparkSession.builder.master("local[2]").config("spark.driver.memory", "4g").getOrCreate()
    pixels = array_to_vector(functions.transform("features", lambda value: value / 255))
    rows, test = (spark.read.parquet(p).withColumn("features", pixels).repartition(2).cache() for p in files)
    rows.count()

    def measure(estimator: Any) -> tuple[float, float]:
        started = time.perf_counter()
        model = estimator(layers=[784, 64, 10], solver="l-bfgs", maxIter=50, tol=1e-6, seed=1).fit(rows)
        seconds = time.perf_counter() - started
        return seconds, 100 * model.transform(test).where("prediction = label").count() / test.count()

    with spark:
        return compare("L-BFGS vs MLlib", measure(NeuralNetworkClassifier), measure(MultilayerPerceptronClassifier))


if __name__ == "__main__":
    benchmarks = {"lbfgs": bench_lbfgs, "distbelief": bench_distbelief, "sites": bench_sites}
    parser = arguments(__doc__)
    parser.add_argument("--only", nargs="+", choices=benchmarks, default=list(benchmarks))
    args = parser.parse_args()
    report([row for name in args.only for row in benchmarks[name]()], args.json)
