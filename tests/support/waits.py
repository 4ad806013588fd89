"""Situations in which Spark queues a job. `python waits.py MASTER` trains on a cluster that excludes an executor."""

from __future__ import annotations

import logging
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from pyspark import TaskContext
from pyspark.sql import SparkSession

import sparkdl
from sparkdl._base.versions import create_dataframe
from sparkdl.distributed.driver import launch
from sparkdl.spark import waits as _waits
from tests.support.reference import blobs
from tests.support.spark_processes import JVM

TIMEOUT_S = 200


def train(data: Any, **options: Any) -> sparkdl.TrainedModel:
    training = sparkdl.Training(epochs=1, batch_size=32, dashboard=False)
    return sparkdl.fit(data, "mlp", sparkdl.DataSpec(("features",), "label"), training=training, **options)


def wait_until(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT_S
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.05)
    return value


class BusySlots(ExitStack):
    """Holds task slots with another job, until a wait has been reported twice or the context closes.

    Attributes:
        warnings: The messages about waits that contain `expected`.
    """

    def __init__(self, spark: SparkSession, expected: str) -> None:
        super().__init__()
        self.warnings: list[str] = []
        self._spark = spark
        self._expected = expected
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.enter_context(impatient_monitor())
        _waits.log.addFilter(self._record)
        self.callback(_waits.log.removeFilter, self._record)

    def hold(self, count: int) -> None:
        """Start a job that occupies `count` slots, and return once it does."""
        folder = self._folder

        def occupy(batches: Any) -> Any:
            (folder / f"running-{TaskContext.get().partitionId()}").touch()
            deadline = time.monotonic() + TIMEOUT_S
            while not (folder / "release").exists() and time.monotonic() < deadline:
                time.sleep(0.05)
            yield from batches

        job = threading.Thread(target=self._spark.range(0, count, 1, count).mapInArrow(occupy, "id long").collect)
        job.start()
        self.callback(job.join)
        self.callback((folder / "release").touch)
        wait_until(lambda: len(list(folder.glob("running-*"))) == count)

    def _record(self, record: logging.LogRecord) -> bool:
        if self._expected in record.getMessage():
            self.warnings.append(record.getMessage())
        if len(self.warnings) > 1:
            (self._folder / "release").touch()
        return True


@contextmanager
def impatient_monitor() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name, seconds in {"POLL_S": 0.1, "NOTICE_S": 0.8, "REPEAT_S": 0.2}.items():
            patch.setattr(_waits, name, seconds)
        yield


def main(master: str) -> None:
    """Exclude one of two executors after a fit has written its shards, then run a default fit."""
    logging.basicConfig(level=logging.WARNING)
    launch.NOTICE_S = 0.0
    settings = {
        "cores.max": "2",
        "excludeOnFailure.application.maxFailedTasksPerExecutor": "1",
        "excludeOnFailure.enabled": "true",
        "executor.extraJavaOptions": JVM,
        "executor.memory": "512m",
        "locality.wait": "0",
        "log.level": "OFF",
        "scheduler.maxRegisteredResourcesWaitingTime": f"{TIMEOUT_S}s",
        "scheduler.minRegisteredResourcesRatio": "1",
        "ui.enabled": "false",
    }
    spark = SparkSession.builder.master(master).config(map={f"spark.{k}": v for k, v in settings.items()}).getOrCreate()
    rows = create_dataframe(spark, blobs(64))

    def exclude_executor(_: Any) -> None:
        spark.sparkContext.parallelize([0], 1).map(lambda _: 1 / TaskContext.get().attemptNumber()).collect()

    strategy = {"name": "allreduce", "min_workers": 1, "network": {"start_timeout_s": 1}}
    models = [train(rows, strategy=strategy, workers=2, on_start=exclude_executor), train(rows)]
    print("workers:", [len(model.history[-1]["compute_s"]) for model in models])
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1])
