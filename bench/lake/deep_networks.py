"""Compare default retraining of deep networks with a default fit from scratch in every run.

python -m bench.lake.deep_networks [photos|sequences|texts ...]

The first run sees 8 partitions. Six nights follow: a steady one, two with a new class, and three with shifted inputs
as well. Each partition is scored by the models from before its arrival, without the rows of classes that they lack.
Both sides read the lake with Spark, and their CPU time includes the JVM and the Python workers.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import io
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from PIL import Image
from pyspark.sql import SparkSession

import sparkdl
from bench.data.folder import require_all, require_data
from sparkdl.config import from_dict
from sparkdl.lake import Registry, retrain

__all__ = ["main"]

FIRST = 8  # the partition of the first run
NEW_CLASS = 10
SHIFT = 12
LAST = 15  # which is only scored
SAMPLE_S = 1.0


def darken(content: bytes) -> bytes:
    """Reduce a photo's brightness to 35 %."""
    file = io.BytesIO()
    Image.open(io.BytesIO(content)).point(lambda value: int(0.35 * value)).save(file, "JPEG", quality=90)
    return file.getvalue()


def muffle(steps: list[list[float]]) -> list[list[float]]:
    """Lower the high frequencies of a spectrogram by up to 24 dB."""
    return list((np.array(steps) - np.linspace(0, 24, len(steps[0]))).tolist())


def drop_vowels(text: str) -> str:
    """Abbreviate each word to its first letter and its consonants."""
    return re.sub(r"\B[aeiou]", "", text)


class Scenario(NamedTuple):
    """A data set, its network and settings of `[data]`, the number of classes that arrive late, and the shift."""

    path: str
    network: str
    data: dict[str, Any]
    late_classes: int
    shift: Callable[[Any], Any]


SCENARIOS = {
    "photos": Scenario("deep/flowers.parquet", "cnn", {"shape": [32, 32, 3]}, 1, darken),
    "sequences": Scenario("deep/speech.parquet", "lstm_classifier", {}, 1, muffle),
    "texts": Scenario("banking77/train.parquet", "tabular", {}, 4, drop_vowels),
}


class Result(NamedTuple):
    """The mean log loss on the next partition, two results on later unshifted rows, and the nights' CPU seconds."""

    loss: float
    first_loss: float
    recall: float
    seconds: float


def draw_lake(scenario: Scenario) -> tuple[pd.DataFrame, pd.DataFrame, list[Any]]:
    """Return the lake's rows, the unshifted rows that follow the arrival of the new classes, and those classes."""
    rows = pd.read_parquet(require_data(scenario.path)).iloc[:, :2].set_axis(["x", "y"], axis=1)
    rows = rows.sample(frac=1, random_state=0, ignore_index=True)
    if scenario.shift is muffle:
        rows["x"] = [np.reshape(np.stack(steps), (32, 32)).astype(float).tolist() for steps in rows.x]
    rows["part"] = 1 + rows.index * LAST // len(rows)
    late = sorted(rows.y.unique())[-scenario.late_classes :]
    lake = rows[(rows.part >= NEW_CLASS) | ~rows.y.isin(late)]
    shifted = [scenario.shift(x) if part >= SHIFT else x for x, part in zip(lake.x, lake.part, strict=True)]
    return lake.assign(x=shifted), rows[rows.part > NEW_CLASS], late


class CpuClock:
    """Adds up the CPU time of this process and its descendants, on Linux.

    A thread samples them, because no parent accounts for Spark's Python workers once they have ended.
    """

    def __init__(self) -> None:
        self._ticks: dict[str, int] = {}
        threading.Thread(target=self._watch, daemon=True).start()

    def read_seconds(self) -> float:
        """Return the total so far."""
        self._sample(str(os.getpid()))
        return sum(self._ticks.copy().values()) / os.sysconf("SC_CLK_TCK")

    def _watch(self) -> None:
        while True:
            self.read_seconds()
            time.sleep(SAMPLE_S)

    def _sample(self, pid: str) -> None:
        with suppress(OSError):  # the process has just ended
            self._ticks[pid] = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
            for path in Path(f"/proc/{pid}/task").glob("*/children"):
                for child in path.read_text().split():
                    self._sample(child)


def retrain_nightly(scenario: Scenario, folder: str, spark: SparkSession) -> Iterator[sparkdl.TrainedModel]:
    """Yield the production model after each run."""
    sections = {
        "data": {"features": ["x"], "label": "y", **scenario.data},
        "model": {"name": scenario.network},
        "lake": {"path": "lake", "partition": "part", "type": "int"},
        "registry": {"path": "registry", "name": "model"},
    }
    for part in range(FIRST, LAST):
        retrain(from_dict(sections, folder=folder), str(part), spark=spark)
        version = Registry.at(f"{folder}/registry", "model").get_production_version()
        assert version is not None
        yield sparkdl.load(version.model_path)


def fit_nightly(scenario: Scenario, folder: str, spark: SparkSession) -> Iterator[sparkdl.TrainedModel]:
    """Yield a default fit on all partitions so far, for each run."""
    spec = {"features": ["x"], "label": "y", **scenario.data}
    for part in range(FIRST, LAST):
        rows = spark.read.parquet(f"{folder}/lake").where(f"part <= {part}")
        yield sparkdl.fit(rows, scenario.network, spec, training={"dashboard": False})


def score(model: sparkdl.TrainedModel, rows: pd.DataFrame) -> float:
    """Return a model's log loss on the rows whose class it has."""
    rows = rows[rows.y.isin(model.classes)]
    probabilities = model.predict(rows)[np.arange(len(rows)), list(map(model.classes.index, rows.y))]
    return float(-np.log(np.maximum(probabilities, 1e-12)).mean())


def replay(
    models: Iterator[sparkdl.TrainedModel], lake: pd.DataFrame, later: pd.DataFrame, late: list[Any], clock: CpuClock
) -> Result:
    """Run one side. The first run, which is a fit from scratch on both sides, does not count toward the CPU time."""
    first = next(models)
    losses = [score(first, lake[lake.part == FIRST + 1])]
    seconds = recall = 0.0
    for part in range(FIRST + 1, LAST):
        start = clock.read_seconds()
        model = next(models)
        seconds += clock.read_seconds() - start
        losses.append(score(model, lake[lake.part == part + 1]))
        if part == NEW_CLASS:
            new = later[later.y.isin(late)]
            recall = float(np.mean(model.predict_labels(new) == new.y.to_numpy()))
    print("log loss by partition:", *(f"{loss:.3f}" for loss in losses), flush=True)
    return Result(float(np.mean(losses)), score(first, later), recall, seconds)


def main() -> None:
    """Print a Markdown row for each scenario: the retrained result, the rival's, and their ratio."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("scenarios", nargs="*", default=list(SCENARIOS))
    names = options.parse_args().scenarios
    require_all(*(SCENARIOS[name].path for name in names))
    settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false"}
    # The optimizing compiler would charge its work to the side that runs first.
    settings["spark.driver.extraJavaOptions"] = "-XX:TieredStopAtLevel=1"
    spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    spark.sparkContext.setLogLevel("OFF")
    table = [
        "| Inputs | Log loss | First version's log loss | Recall after one night | CPU seconds |",
        "|---" * 5 + "|",
    ]
    clock = CpuClock()
    for name in names:
        scenario = SCENARIOS[name]
        lake, later, late = draw_lake(scenario)
        with tempfile.TemporaryDirectory() as folder:
            lake.to_parquet(f"{folder}/lake", partition_cols=["part"], index=False)
            sides = (side(scenario, folder, spark) for side in (retrain_nightly, fit_nightly))
            ours, rival = (replay(models, lake, later, late, clock) for models in sides)
        cells = (f"{a:.3g} / {b:.3g} = {a / max(b, 1e-9):.2f}" for a, b in zip(ours, rival, strict=True))
        table.append(f"| {name} | {' | '.join(cells)} |")
    print(*table, sep="\n")
    spark.stop()


if __name__ == "__main__":
    main()
