"""Time a fit that starts on one executor and gets three more, against one that stays. The target is half the time.

    python -m bench.cluster.growth [--seconds 200] [--strategy auto] [--fixed]

The fit sleeps for each row, so four executors need no four cores. After a tenth of the epochs, three more workers of a
standalone cluster start. Training is held until their executors have registered, and that time is not counted.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from sparkdl.spark.jobs import count_task_slots
from sparkdl.train import TrainState
from tests.support.growing_cluster import ROWS, Application, fit_paced, run_application
from tests.support.waits import wait_until

EPOCHS = 50
TARGET = 0.5


def time_fit(app: Application, seconds: float, strategy: str, arriving: int) -> tuple[float, int]:
    """Return the duration and the final worker count of a fit that gets `arriving` more executors."""
    held_s = 0.0

    def add_executors(run: TrainState) -> None:
        nonlocal held_s
        if run.epoch == EPOCHS // 10:
            held_at = time.perf_counter()
            app.add_workers(arriving)
            wait_until(lambda: count_task_slots(app.spark.sparkContext) > arriving)
            held_s = time.perf_counter() - held_at

    started = time.perf_counter()
    model = fit_paced(app.read_rows(), seconds / EPOCHS / len(ROWS), EPOCHS, add_executors, strategy=strategy)
    return time.perf_counter() - started - held_s, model.settings["training.workers"].value


def measure(seconds: float, strategy: str, app: Application) -> list[tuple[float, int]]:
    """Time a fit that stays on one executor, and one that gets three more."""
    app.add_workers(1)
    fit_paced(app.read_rows(), 0.0, 1, strategy=strategy)  # takes the application's one wait, and warms up the executor
    return [time_fit(app, seconds, strategy, arriving) for arriving in (0, 3)]


def main() -> int:
    """Print both times and their ratio. Return 1 if the target is missed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=200, help="computation of the whole fit")
    parser.add_argument("--strategy", default="auto", help="name of the strategy")
    parser.add_argument("--fixed", action="store_true", help="request four executors instead of dynamic allocation")
    args = parser.parse_args()
    settings = {"executor.cores": 1, "cores.max": 4, "dynamicAllocation.enabled": not args.fixed}
    with tempfile.TemporaryDirectory() as folder:
        results = run_application(partial(measure, args.seconds, args.strategy), Path(folder), settings)
    for name, (seconds, workers) in zip(("stays", "grows"), results, strict=True):
        print(f"{name}: {seconds:.0f} s, final workers: {workers}")
    ratio = results[1][0] / results[0][0]
    print(f"ratio: {ratio:.2f} (target {TARGET})")
    return int(ratio > TARGET)


if __name__ == "__main__":
    sys.exit(main())
