"""Compare model averaging and gossip with synchronous training, on real data and with default settings.

python -m bench.strategies.local_steps PART... [--data NAME...] [--workers N...] [--json FILE] [--plot FILE.png]

Parts:
  loss  Test loss and bytes on 4 and 16 threads. Allreduce's loss is that of one worker, which it equals up to rounding,
        and its bytes are those of one epoch times the epochs. The bytes include the state that the driver receives.
  time  Validation loss against time for the smog table, on four hosts with slow links. The hosts are network
        namespaces, which need root and `ip`. Sleeping pads each gradient to --pace seconds per row. Communication,
        updates and validation take their real time. Strategies through the driver run in this process, so they
        give only their loss and bytes.
  jobs  Spark jobs and seconds on local[2] with four partitions, for rounds through the driver and tree aggregation.

The target of `time` and `jobs` is a validation loss within 3 % of the best one of synchronous training. It counts as
reached at the end of the first epoch that meets it. Small tables train one network, because further bags would train
without the strategy. The defaults were chosen without stores, thyroid and flowers, and without any test rows.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data
from bench.support.paced_gradients import Paced, paced, sent_bytes
from bench.support.throttled_hosts import DRIVER, Enter, throttled_hosts
from sparkdl import Callback
from sparkdl.backends import LocalBackend, ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.comm.compress import QSGD, Int8
from sparkdl.comm.transport.in_process import InProcessTransport
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, TreeAggregate

WORKERS = 4
TOLERANCE = 1.03
OVER_LINKS = TransportOptions(shared_memory=False)
AMONG_PEERS = {
    "allreduce": AllReduce(),
    "allreduce, 8 bits": AllReduce(compressor=Int8()),
    "allreduce, 4 bits": AllReduce(compressor=QSGD(block=128)),
    "model averaging": ModelAveraging(),
    "gossip": Gossip(),
    "asynchronous gossip": Gossip(asynchronous=True),
}
THROUGH_DRIVER = {"tree aggregation": TreeAggregate(), "rounds through the driver": ModelAveraging(through="driver")}

Result = dict[str, Any]


class Problem(NamedTuple):
    """A data set with its default model and the name of its loss."""

    train: pd.DataFrame
    test: pd.DataFrame
    net: str | dict[str, Any]
    spec: dict[str, Any]
    metric: str

    def fit(self, data: Any = None, training: dict[str, Any] | None = None, **options: Any) -> sparkdl.TrainedModel:
        """Train on `data`, or else on the training rows."""
        rows = self.train if data is None else data
        return sparkdl.fit(rows, self.net, self.spec, training={"dashboard": False} | (training or {}), **options)

    def find_batch_size(self, **options: Any) -> int:
        """Return the batch size that a fit plans, without training."""
        sizes = []

        def stop(task: Any) -> None:
            sizes.append(task.training.batch_size)
            raise StopIteration

        with suppress(StopIteration):
            self.fit(on_start=stop, **options)
        return sizes[0]

    def score(self, model: sparkdl.TrainedModel) -> float:
        """Return the loss on the test rows."""
        return float(model.evaluate(self.test)[self.metric])


def load_retail() -> Problem:
    """Predict the log quantity of an order line. A random tenth of the lines is the test set."""
    lines = pd.read_parquet(require_data("retail")).query("Quantity > 0 and UnitPrice > 0")
    columns = {
        "product": "p" + lines.StockCode,
        "customer": "c" + lines.CustomerID.fillna(0).astype(int).astype(str),
        "country": lines.Country,
        "price": lines.UnitPrice,
        "time": lines.InvoiceDate,
    }
    rows = pd.DataFrame(columns | {"y": np.log(lines.Quantity)})
    is_test = np.random.default_rng(0).random(len(rows)) < 0.1
    spec = {"features": list(columns), "label": "y", "task": "regression"}
    return Problem(rows[~is_test], rows[is_test], "tabular", spec, "mse")


def load_table(file: str, label: str, metric: str) -> Problem:
    """Predict a column of a small table from the others. A random fifth of the rows is the test set."""
    rows = pd.read_parquet(require_data(file))
    is_test = np.random.default_rng(0).random(len(rows)) < 0.2
    if file.startswith("tables/"):
        is_test = rows["_test"]
    features = [name for name in rows if name not in (label, "_test")]
    spec = {"features": features, "label": label, "task": "regression" if metric == "mse" else "classification"}
    return Problem(rows[~is_test], rows[is_test], {"name": "tabular", "bags": 1}, spec, metric)


def load_banking() -> Problem:
    """Predict the intent of a query to a bank."""
    train, test = (pd.read_parquet(require_data(f"banking77/{split}.parquet")) for split in ("train", "test"))
    return Problem(train, test, "tabular", {"features": ["text"], "label": "label"}, "log_loss")


def load_flowers() -> Problem:
    """Classify photos at 32 x 32 pixels."""
    rows = pd.read_parquet(require_data("deep/flowers.parquet"))
    spec = {"features": ["x"], "label": "y", "shape": [32, 32, 3]}
    return Problem(rows[~rows["_test"]], rows[rows["_test"]], "fast_cnn", spec, "loss")


PROBLEMS = {
    "smog": partial(load_table, "future/smog.parquet", "y", "mse"),
    "bikes": partial(load_table, "future/bikes.parquet", "y", "mse"),
    "letter": partial(load_table, "tables/letter.parquet", "letter", "log_loss"),
    "stores": partial(load_table, "future/stores.parquet", "y", "mse"),
    "thyroid": partial(load_table, "anomalies/annthyroid.parquet", "anomaly", "log_loss"),
    "retail": load_retail,
    "banking": load_banking,
    "flowers": load_flowers,
}


class CountingBackend(LocalBackend):
    """Counts the bytes of one worker's results."""

    sent_bytes = 0

    def tree_aggregate(self, *args: Any, **options: Any) -> Any:
        total = super().tree_aggregate(*args, **options)
        self.sent_bytes += total.vec.nbytes if hasattr(total, "vec") else 0
        return total


class Curve(Callback):
    """Records the seconds, a counter and the validation loss at the end of each epoch, from the first update."""

    def __init__(self, metric: str, count: Callable[[], int] = lambda: 0) -> None:
        self.points: list[tuple[float, int, float]] = []
        self._metric = metric
        self._count = count
        self._first_count = 0
        self._started: float | None = None

    def begin(self, run: Any) -> None:
        self._first_count = self._count()

    def step_end(self, run: Any, logs: Any) -> None:
        self._started = self._started or time.perf_counter() - run.epoch_seconds

    def epoch_end(self, run: Any, logs: Any) -> None:
        assert self._started is not None
        seconds = time.perf_counter() - self._started
        self.points.append((seconds, self._count() - self._first_count, logs[f"val_{self._metric}"]))


def fit_and_count_mb(problem: Problem, workers: int, **options: Any) -> tuple[sparkdl.TrainedModel, float]:
    """Train on threads. Return the model, and the megabytes that a worker sends on average."""
    sizes = []
    send = InProcessTransport.isend

    def send_and_count(transport: InProcessTransport, peer: int, tag: int, values: Any) -> Any:
        sizes.append(values.nbytes)
        return send(transport, peer, tag, values)

    with mock.patch.object(InProcessTransport, "isend", send_and_count):
        return problem.fit(workers=workers, **options), sum(sizes) / workers / 1e6


def measure_loss(name: str, worker_counts: list[int]) -> list[Result]:
    """Train with each strategy and worker count, and compare the test losses and the bytes."""
    problem = PROBLEMS[name]()
    single = problem.fit(workers=1)
    exact = problem.score(single)
    results = [show({"data": name, "strategy": "allreduce", "loss": exact, "epochs": len(single.history)})]
    for workers in worker_counts:
        _, epoch_mb = fit_and_count_mb(problem, workers, strategy="allreduce", training={"epochs": 1})
        for strategy in ("model_averaging", "gossip"):
            model, sent_mb = fit_and_count_mb(problem, workers, strategy=strategy)
            loss = problem.score(model)
            setting = {"data": name, "strategy": strategy, "workers": workers, "period": model.history[-1]["period"]}
            traffic = {"MB sent": sent_mb, "of allreduce's": sent_mb / (epoch_mb * len(single.history))}
            quality = {"epochs": len(model.history), "loss": loss, "percent above": 100 * (loss / exact - 1)}
            results.append(show(setting | quality | traffic))
    return results


def measure_time(row_s: float, mbit: int) -> list[Result]:
    """Train on throttled hosts, through the driver, and on one worker."""
    problem = PROBLEMS["smog"]()
    runs = {}

    def train(name: str, **options: Any) -> None:
        curve = Curve(problem.metric)
        model = problem.fit(callbacks=[curve], **options)
        runs[name] = curve, {"loss": problem.score(model), "seconds": curve.points[-1][0]}

    def find_pace_s(strategy: Any, workers: int = WORKERS) -> float:
        return row_s * problem.find_batch_size(strategy=strategy, workers=workers) / workers

    with throttled_hosts(WORKERS, f"{mbit}mbit") as hosts:
        for name, strategy in AMONG_PEERS.items():
            with tempfile.TemporaryDirectory() as folder:
                initializer = Paced((find_pace_s(strategy),) * WORKERS, folder, Enter(tuple(hosts)))
                backend = ProcessBackend(WORKERS, initializer, DRIVER)
                train(name, strategy=replace(strategy, network=OVER_LINKS), workers=WORKERS, backend=backend)
                runs[name][1]["MB sent"] = (sent_bytes(folder) or 0) / 1e6
    for name, strategy in THROUGH_DRIVER.items():
        counter = CountingBackend()
        model = problem.fit(strategy=strategy, workers=WORKERS, backend=counter)
        show({"strategy": name, "loss": problem.score(model), "MB sent": counter.sent_bytes / 1e6})
    with paced(find_pace_s(None, 1)):
        train("one worker", workers=1)
    return compare_curves(runs)


def measure_jobs() -> list[Result]:
    """Train through the driver on Spark, and count the jobs from the first update on."""
    from pyspark.sql import SparkSession

    problem = load_retail()
    spark = SparkSession.builder.master("local[2]").config("spark.ui.showConsoleProgress", "false").getOrCreate()
    scheduler = spark.sparkContext._jsc.sc().dagScheduler()
    runs = {}
    with tempfile.TemporaryDirectory() as folder:
        problem.train.to_parquet(path := f"{folder}/train.parquet", index=False, coerce_timestamps="us")
        for name, strategy in THROUGH_DRIVER.items():
            curve = Curve(problem.metric, scheduler.numTotalJobs)
            model = problem.fit(spark.read.parquet(path), strategy=strategy, workers=WORKERS, callbacks=[curve])
            runs[name] = curve, {"loss": problem.score(model)}
    spark.stop()
    return compare_curves(runs)


def compare_curves(runs: dict[str, tuple[Curve, Result]]) -> list[Result]:
    """Find when each run comes close to the best validation loss of the first run, which is synchronous."""
    target = TOLERANCE * min(loss for *_, loss in next(iter(runs.values()))[0].points)
    results = []
    for name, (curve, figures) in runs.items():
        seconds, jobs, _ = next((point for point in curve.points if point[2] <= target), (None, None, None))
        reached = {"seconds to target": seconds, "jobs to target": jobs or None, "target": target}
        results.append(show({"strategy": name} | figures | reached | {"curve": curve.points}))
    return results


def show(result: Result) -> Result:
    """Print a result, and return it."""
    print(", ".join(f"{k} {v:.4g}" if isinstance(v, float) else f"{k} {v}" for k, v in result.items()), flush=True)
    return result


def plot(results: list[Result], path: Path) -> None:
    """Draw the validation loss against time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    for result in results:
        seconds, _, losses = zip(*result["curve"], strict=True)
        axes.plot(seconds, losses, label=result["strategy"])
    axes.axhline(results[0]["target"], color="0.5", linestyle=":", label="3 % above allreduce")
    axes.set(
        xlabel="Seconds",
        ylabel="Validation MSE after each epoch",
        xlim=(0, None),
        ylim=(None, 2 * results[0]["target"]),
    )
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left", bbox_to_anchor=(1, 1))
    figure.savefig(path, dpi=110)


def main() -> None:
    """Run the parts that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="loss, time or jobs; the default is all")
    parser.add_argument("--data", nargs="+", choices=PROBLEMS, default=list(PROBLEMS), help="the data of `loss`")
    parser.add_argument("--workers", nargs="+", type=int, default=[4, 16], help="the worker counts of `loss`")
    parser.add_argument("--pace", type=float, default=1.5e-4, help="seconds per row of a gradient in `time`")
    parser.add_argument("--mbit", type=int, default=60, help="Mbit/s of a link in `time`")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="a picture of `time`; needs the extra plot")
    args = parser.parse_args()
    parts: dict[str, Callable[[], list[Result]]] = {
        "loss": lambda: [result for name in args.data for result in measure_loss(name, args.workers)],
        "time": lambda: measure_time(args.pace, args.mbit),
        "jobs": measure_jobs,
    }
    if unknown := set(args.parts) - parts.keys():
        parser.error(f"a part must be one of {', '.join(parts)}; got {', '.join(unknown)}")
    results = {name: parts[name]() for name in args.parts or parts}
    if args.json is not None:
        args.json.write_text(json.dumps(results, indent=1))
    if args.plot is not None and "time" in results:
        plot(results["time"], args.plot)


if __name__ == "__main__":
    main()
