"""Replay 60 daily retraining runs on retail order lines, with injected faults, and verify every row count.

python -m bench.lake.nights [--nights 60] [--first 2011-02-01] [--out DIR] [--scratch 1]

Each run adds one day to the lake and retrains `conf/retrain-retail.toml`. The faults are a late day, a rewritten day, a
corrupt file, a schema change, a kill and two concurrent runs. Each version's partitions are compared with an
independent computation in pandas.

Prints a Markdown table with each run's rows, decision, time and mean absolute error of the log quantity. The baselines
are last week's sales and, every `--scratch` runs (0: never), a model trained from scratch on all days. Then prints the
table of `sparkdl replay`: each day's error under the version that was in production before it arrived.

`python -m bench.data retail` prepares the data, which is UCI Online Retail.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import argparse
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from bench.data.folder import require_data
from bench.lake._retail_lake import LABEL_DELAY, Lake, Truth
from sparkdl.config import Config, load
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.from_config import fit_from_config
from sparkdl.lake import ReplayStep, RetrainResult, retrain
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.replays.scoring import FinishedRun, score_runs
from sparkdl.storage.files import LocalFiles

__all__ = ["main"]

ROOT = Path(__file__).resolve().parents[2]
CONF = ROOT / "conf" / "retrain-retail.toml"
PATIENCE_S = 900.0  # how long to wait for a subprocess
HEAD = """\
| as of | version | new days | rows | decision | candidate | production | as last week | from scratch | s | overhead | |
|---|---|---|---|---|---|---|---|---|---|---|---|"""
# Index of the run in which each fault occurs.
LATE, ARRIVES, AGAIN, DAMAGED, RENAMED, KILLED, TWO = 5, 11, 17, 23, 29, 35, 41


@dataclass
class Replay:
    """The simulated lake, and the days that the production version should have been trained on."""

    lake: Lake
    config: Config
    out: Path
    spark: SparkSession
    trained: dict[date, str] = field(default_factory=dict)  # digests by day
    runs: list[FinishedRun] = field(default_factory=list)

    def run(self, night: int, as_of: date, scratch: bool) -> None:
        """Perform and verify one run, and print its table row."""
        event, act = self.event(night, as_of)
        began = time.monotonic()
        result = act()
        seconds = time.monotonic() - began
        truth = Truth(self.lake, as_of)
        held, fresh = self.expected(truth)
        self.check(result, truth, fresh, held)
        scores = result.record["evaluation"]["score"]
        baseline = truth.as_last_week(held)
        scratch_error = self.from_scratch(truth, held) if scratch else None
        phases = result.record["seconds"]
        cells = [
            as_of, result.record["version"], len(fresh), f"{sum(len(truth.rows[day]) for day in fresh):,}",
            result.decision, f"{scores['challenger']:.3f}", _number(scores["champion"]), f"{baseline:.3f}",
            _number(scratch_error),
            f"{seconds:.0f}", f"{seconds - phases['read'] - phases['train']:.0f}", event,
        ]  # fmt: skip
        print("| " + " | ".join(map(str, cells)) + " |", flush=True)
        step = ReplayStep(str(as_of), result.decision, seconds)
        self.runs.append(FinishedRun(step, self.registry.get_production_version()))
        if result.decision == "promoted":
            self.trained |= {day: truth.digest(day) for day in fresh}

    def event(self, night: int, as_of: date) -> tuple[str, Callable[[], RetrainResult]]:
        """Update the lake for a run. Return a description of the fault and a function that performs the run."""
        renamed = night >= RENAMED
        if night == LATE:
            return f"{as_of} is late", self.retrain(as_of)
        self.lake.put(as_of, renamed=renamed)
        if night == ARRIVES:
            self.lake.put(late := self.lake.days[self.lake.days.index(as_of) - (ARRIVES - LATE)])
            return f"{late} arrives", self.retrain(as_of)
        if night == AGAIN:
            self.lake.put(again := self.lake.days[self.lake.days.index(as_of) - 12], share=0.9)
            return f"{again} is written again", self.retrain(as_of)
        if night == DAMAGED:
            return "a corrupt file stops the run and is then replaced", lambda: self.run_with_corrupt_file(as_of)
        if night == KILLED:
            return "killed while training, then started again", lambda: self.run_with_kill(as_of)
        if night == TWO:
            return "two runs at once", lambda: self.run_concurrently(as_of)
        return "columns have other names and types" if night == RENAMED else "", self.retrain(as_of)

    def retrain(self, as_of: date) -> Callable[[], RetrainResult]:
        return lambda: retrain(self.config, str(as_of), spark=self.spark)

    def run_with_corrupt_file(self, as_of: date) -> RetrainResult:
        self.lake.spoil(as_of)
        with _expect_error(DataError, f"day={as_of}"):
            self.retrain(as_of)()
        self.lake.put(as_of)
        return self.retrain(as_of)()

    def run_with_kill(self, as_of: date) -> RetrainResult:
        before = self.registry.get_production_version()
        job = self.job(as_of)
        _wait(lambda: any((self.out / "registry/sales" / "work").glob("*/*")), job)
        os.killpg(job.pid, signal.SIGKILL)
        job.wait()
        assert self.registry.get_production_version() == before
        return self.retrain(as_of)()

    def run_concurrently(self, as_of: date) -> RetrainResult:
        job = self.job(as_of)
        _wait((self.out / "registry" / "sales" / "lock").exists, job)
        with _expect_error(ConfigError, "is in use by"):
            self.retrain(as_of)()
        assert job.wait(PATIENCE_S) == 0
        night = self.retrain(as_of)()
        assert night.repeated
        return night

    def job(self, as_of: date) -> subprocess.Popen[bytes]:
        """Start the run in a subprocess."""
        command = [sys.executable, str(ROOT / "jobs" / "retrain.py"), str(CONF), "--as-of", str(as_of)]
        changes = (f"lake.path={self.out / 'lake'}", f"registry.path={self.out / 'registry'}")
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        with open(self.out / "job.log", "ab") as log:
            return subprocess.Popen(
                [*command, *(part for change in changes for part in ("--set", change))],
                env=environment, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    @property
    def registry(self) -> Registry:
        return Registry(LocalFiles(), str(self.out / "registry"), "sales")

    def expected(self, truth: Truth) -> tuple[list[date], list[date]]:
        """Return the expected holdout days and the expected new or changed training days."""
        new = [day for day in truth.rows if day not in self.trained]
        changed = [day for day in truth.rows if self.trained.get(day, truth.digest(day)) != truth.digest(day)]
        held = new[-2:]
        return held, sorted(day for day in (*new, *changed) if day <= held[0] - LABEL_DELAY)

    def check(self, result: RetrainResult, truth: Truth, fresh: list[date], held: list[date]) -> None:
        """Compare the run's row counts with those computed by pandas."""
        record, version = result.record, self.registry.version(result.record["version"])
        assert record["window"]["fresh"] == len(fresh), (record["window"], fresh)
        assert record["rows"] == sum(len(truth.rows[day]) for day in fresh), record
        assert record["evaluation"]["score"]["rows"] == sum(len(truth.rows[day]) for day in held), record
        manifest = LocalFiles().read_bytes(f"{version.folder}/manifest.json").decode()
        rows = {partition[0]: partition[5] for partition in json.loads(manifest)["partitions"]}
        for day in fresh:
            assert rows[str(day)] == len(truth.rows[day]), day
        assert {*map(date.fromisoformat, rows)} == {*self.trained, *fresh}

    def from_scratch(self, truth: Truth, held: list[date]) -> float:
        """Train a new model on all days whose labels were known before the holdout, and return its holdout error."""
        days = [day for day in truth.rows if day <= held[0] - LABEL_DELAY]
        model = fit_from_config(load(CONF, ['training.metrics=["mae"]', "training.workers=1"]), truth.table(days))
        return float(model.evaluate(truth.table(held))["mae"])


@contextmanager
def _expect_error(kind: type[Exception], text: str) -> Iterator[None]:
    """Require the context to raise an error of type `kind` whose message contains `text`."""
    try:
        yield
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"no {kind.__name__} with {text!r}")


def _number(value: float | None) -> str:
    return "" if value is None else f"{value:.3f}"


def _wait(ready: Callable[[], Any], job: subprocess.Popen[bytes]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not ready():
        assert job.poll() is None, f"the job ended with {job.returncode}"
        assert time.monotonic() < end, "the job took too long"
        time.sleep(0.1)


def main() -> None:
    """Replay the runs and print the table."""
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--out", type=Path, help="a new folder for the results; by default, out/nights is replaced")
    options.add_argument("--nights", type=int, default=60)
    options.add_argument("--first", type=date.fromisoformat, default=date(2011, 2, 1))
    options.add_argument("--scratch", type=int, default=1)
    args = options.parse_args()
    source = require_data("retail")
    if args.out is None:
        args.out = ROOT / "out" / "nights"
        shutil.rmtree(args.out, ignore_errors=True)
    elif args.out.exists():
        options.error(f"--out must be a new folder; got {args.out}. Name another one.")
    lake = Lake(source, args.out / "lake")
    start = lake.days.index(args.first)
    for day in lake.days[:start]:
        lake.put(day)
    settings = {
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.sql.shuffle.partitions": "4",
    }
    spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
    spark.sparkContext.setLogLevel("OFF")
    changes = (f"lake.path={args.out / 'lake'}", f"registry.path={args.out / 'registry'}")
    replay = Replay(lake, load(CONF, changes), args.out, spark)
    print(HEAD)
    for night, as_of in enumerate(lake.days[start : start + args.nights]):
        replay.run(night, as_of, bool(args.scratch) and night % args.scratch == 0)
    print(score_runs(replay.config, spark, replay.runs, replay.runs[-1].step.partition))
    spark.stop()


if __name__ == "__main__":
    main()
