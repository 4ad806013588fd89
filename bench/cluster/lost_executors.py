"""Kill executors during one default fit, and count the steps that it repeats. The target is at most 5 %.

    python -m bench.cluster.lost_executors [--kills 20] [--workers 0] [--decommission]

The fit trains on 150,000 generated rows, on two single-core executors of a local cluster, which replaces them. An
undisturbed fit gives the number of steps, over which the kills are spread evenly, and the expected weights. The workers
count the steps themselves, because callbacks see each step only once. Needs Linux.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import pyspark
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl.spark.jobs import count_task_slots
from sparkdl.train import TrainState
from sparkdl.train.callbacks.base import Logs

ROOT = Path(__file__).resolve().parents[2]
TARGET = 0.05
EXECUTORS = 2
ROWS = 150_000
FEATURES = tuple("abcdef")
LAST_KILL = 0.9  # as a share of the steps: the driver hears of a step late, and the last kill must still hit the fit


class KillExecutors(sparkdl.Callback):
    """Sends a signal to the executor of each rank in turn, after each of the given steps and once per launch."""

    def __init__(self, steps: list[int], kind: signal.Signals) -> None:
        self.pending = steps
        self.count = 0
        self._kind = kind
        self._last_launch: object = None

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if not self.pending or run.step < self.pending[0] or run.workers is self._last_launch:
            return
        assert run.workers is not None
        self.pending.pop(0)
        self._last_launch = run.workers
        place = run.workers.places[self.count % len(run.workers.places)]
        daemon = find_parent(int(place.split()[-1]))
        os.kill(find_parent(daemon), self._kind)
        self.count += 1


def find_parent(pid: int) -> int:
    """Return the id of a process's parent."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def count_repeated_steps(step_file: Path) -> int:
    """Count how often a step was completed again, by the rank that completed it most often."""
    runs = Counter[str]()
    for line, count in Counter(step_file.read_text().splitlines()).items():
        step = line.split()[1]
        runs[step] = max(runs[step], count)
    return runs.total() - len(runs)


def generate_rows(spark: SparkSession) -> DataFrame:
    """Generate a table whose label depends on products of its features."""
    features = spark.range(0, ROWS, 1, 1).select(*(F.randn(seed).alias(name) for seed, name in enumerate(FEATURES)))
    return features.withColumn("label", F.expr("int(a * b + sin(2 * c * d) + e * abs(f) > 0)"))


def start_spark(step_file: Path) -> SparkSession:
    """Start the cluster, and wait for its executors."""
    os.environ.update(SPARK_HOME=str(Path(pyspark.__file__).parent), SPARK_LOCAL_IP="127.0.0.1")
    os.environ.update(PYTHONPATH=str(ROOT), PYSPARK_PYTHON=sys.executable)
    settings = {
        "spark.decommission.enabled": "true",
        "spark.executor.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",  # they live for seconds
        "spark.executorEnv.STEP_FILE": str(step_file),
        "spark.log.level": "OFF",
        "spark.python.daemon.module": "bench.cluster._counting_daemon",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    spark = SparkSession.builder.master(f"local-cluster[{EXECUTORS},1,1024]").config(map=dict(settings)).getOrCreate()
    deadline = time.monotonic() + 120
    while count_task_slots(spark.sparkContext) < EXECUTORS and time.monotonic() < deadline:
        time.sleep(0.1)
    return spark


def main() -> int:
    """Print the repeated steps. Return 1 if the target is missed, a kill came too late or the weights differ."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=20, help="number of executors to take away")
    parser.add_argument("--workers", type=int, default=0, help="number of workers; 0 lets the fit choose")
    parser.add_argument("--decommission", action="store_true", help="send SIGPWR instead of SIGKILL")
    args = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(message)s")
    with tempfile.NamedTemporaryFile() as file, start_spark(step_file := Path(file.name)) as spark:
        df = generate_rows(spark)
        spec = sparkdl.DataSpec(features=FEATURES, label="label")
        expected = sparkdl.fit(df, "tabular", spec, workers=args.workers)
        steps = expected.history["step"][-1]
        step_file.write_text("")
        due = [round(LAST_KILL * steps * (kill + 1) / args.kills) for kill in range(args.kills)]
        kills = KillExecutors(due, signal.SIGPWR if args.decommission else signal.SIGKILL)
        model = sparkdl.fit(df, "tabular", spec, workers=args.workers, callbacks=[kills])
        repeated = count_repeated_steps(step_file)
    is_identical = model.params.tobytes() == expected.params.tobytes()
    print(f"workers: {len(model.history[-1]['compute_s'])}, executors taken away: {kills.count}")
    print(f"repeated {repeated} of {steps} steps ({repeated / steps:.1%}; target {TARGET:.0%})")
    print(f"weights identical to the undisturbed fit: {is_identical}")
    return int(repeated > TARGET * steps or bool(kills.pending) or not is_identical)


if __name__ == "__main__":
    sys.exit(main())
