"""Time to accuracy of `fast_cnn` on all of CIFAR-10.

python -m bench.deep.time_to_accuracy [spark] [short] [large] [--validate]

spark  conf/cifar10-fast.toml on two Spark workers. Its CPU time is that of the whole machine, which must be idle.
short  Half the filters, 8 epochs and less augmentation, on one core.
large  The short run with a batch of 2,048, in groups of 32 rows as on 64 workers.

The runs on one core count the CPU time of their epochs, without reading the files. spark_curves.py compares the
short run with PyTorch.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd

from bench.data.folder import require_data
from sparkdl import Callback
from sparkdl.config import load
from sparkdl.fitting.from_config import fit_from_config
from sparkdl.train import TrainState

CONFIG = Path(__file__).resolve().parents[2] / "conf" / "cifar10-fast.toml"
SHORT = [
    "model.filters=[32, 64, 128]",
    "training.epochs=8",
    "training.batch_size=256",
    'training.augment=["flip", {name="random_crop", padding=2, mode="reflect"}]',
    "training.workers=1",
]
LARGE = [
    *SHORT,
    "training.batch_size=2048",
    "training.microbatch_size=32",
    "optimizer.lr=0.08",
    "optimizer.weight_decay=0.35",
]
VALID_ROWS = 5000


class CpuClock(Callback):
    """Measures the CPU time of the training loop."""

    def begin(self, run: TrainState) -> None:
        self.seconds = -time.process_time()

    def end(self, run: TrainState) -> None:
        self.seconds += time.process_time()


def configure(overrides: list[str]) -> Any:
    """Load the configuration with some keys replaced."""
    return load(CONFIG, ["training.dashboard=false", *overrides])


def train_locally(overrides: list[str], train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy and the CPU seconds of one worker."""
    clock = CpuClock()
    model = fit_from_config(configure(overrides), train, callbacks=[clock])
    return model.evaluate(test)["accuracy"], clock.seconds


def read_machine_time() -> float:
    """Return the CPU seconds that all processes have used in user and system mode."""
    ticks = Path("/proc/stat").read_text().split()[1:4]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def train_on_spark(train: pd.DataFrame, test: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy and the CPU seconds, with the start of Spark and the decoding of the images."""
    from pyspark.sql import SparkSession

    with tempfile.TemporaryDirectory() as folder:
        train.to_parquet(f"{folder}/train.parquet")
        started = read_machine_time()
        with SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate() as spark:
            model = fit_from_config(configure(["training.workers=2"]), spark.read.parquet(folder))
        seconds = read_machine_time() - started
    return model.evaluate(test)["accuracy"], seconds


def main() -> None:
    """Measure and print."""
    runs: dict[str, Any] = {
        "spark": train_on_spark,
        "short": partial(train_locally, SHORT),
        "large": partial(train_locally, LARGE),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("runs", nargs="*", default=list(runs))
    parser.add_argument("--validate", action="store_true", help="score held-out training rows, to choose settings")
    args = parser.parse_args()
    rows = pd.read_parquet(require_data("deep/cifar.parquet"))
    train = rows[~rows["_test"]]
    test = train.sample(VALID_ROWS, random_state=0) if args.validate else rows[rows["_test"]]
    seconds = {}
    for name in args.runs:
        accuracy, seconds[name] = runs[name](train.drop(test.index, errors="ignore"), test)
        print(f"{name}: accuracy {accuracy:.4f} in {seconds[name]:,.0f} CPU seconds", flush=True)
    for name in seconds.keys() - {"short"} if "short" in seconds else ():
        print(f"{name}: {seconds[name] / seconds['short']:.2f} times the CPU time of the short run")


if __name__ == "__main__":
    main()
