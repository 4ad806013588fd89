"""Spark's Python daemon, whose workers append the rank and the number of each step that they complete to a file."""

import os

from pyspark import daemon

from sparkdl.distributed.worker.main import _DriverProgressReporter
from sparkdl.train import TrainState
from sparkdl.train.callbacks.base import Logs

report_step = _DriverProgressReporter.step_end


def count_step(reporter: _DriverProgressReporter, run: TrainState, logs: Logs) -> None:
    """Record the step, and then report it as usual."""
    with open(os.environ["STEP_FILE"], "a") as file:
        file.write(f"{reporter._context.comm.rank} {run.step}\n")
    report_step(reporter, run, logs)


if __name__ == "__main__":
    _DriverProgressReporter.step_end = count_step  # type: ignore[method-assign,assignment]
    daemon.manager()
