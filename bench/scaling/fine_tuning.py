"""The time of a whole default fine-tuning fit against the number of cores.

python -m bench.scaling.fine_tuning [MODEL ...] [--rows 10000] [--cores 16 64 256] [--slowdown 1] [--json FILE]
    [--plot FILE]

Real steps on one core give the fixed cost of a pass and the cost of a token. `fit` then runs on local Spark with one
task slot per core, and chooses its batch size and its workers. They sleep for those costs instead of running the
transformer. Reading, broadcasts, the allreduce, the optimizer and the driver's work are real, and compete for this
machine's cores. The workers start with their imports done, and without compiled kernels. On one core, the sleeps are
added up instead of being slept.

If `idle` is near 0, the steps were limited by this machine. `--slowdown 10` stretches them tenfold and divides their
time by 10, which removes that competition, but also nine tenths of the time of the allreduce.

Beyond 64 cores, the steps are simulated on hosts of 16 cores at 10 Gbit/s. The time around them is that of the largest
real run, plus the planner's estimate for starting the further workers.

The minibatches do not depend on the cores, so the loss is that of a real fit on any number of them. This benchmark
does not measure it.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import pandas as pd
from pyspark.sql import SparkSession

import sparkdl
from bench.data.folder import require_data
from bench.scaling._cluster import BIT_S, CORES_PER_HOST, WITHIN_HOST, describe_link, open_simulation
from bench.scaling._fits import ROOT, Problem
from bench.scaling._idle_share import compute_idle_share, read_cpu_times
from bench.scaling._paced_daemon import Pace, draw_outputs
from sparkdl.api.training.workload import estimate_start_s
from sparkdl.data.shards.balance import divide_by_tokens
from sparkdl.nn import Ctx
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.simulate import Cluster
from sparkdl.train import Callback, ShardWorker, TrainState
from sparkdl.train.step.gradient import ShardBatchSampler

MODELS = {
    "minilm": ("sentence-transformers/all-MiniLM-L6-v2", "language/reviews.parquet", "text", "label"),
    "smollm2": ("HuggingFaceTB/SmolLM2-135M-Instruct", "language/restaurants.parquet", "prompt", "answer"),
}
MAX_REAL_CORES = 64
SAMPLE_ROWS = 10_000  # that are read without Spark, to time steps and to simulate
TIMED_ROWS = (1, 2, 4, 8) * 4  # of each timed step; the first round is a warm-up
WARM_UP_STEPS = 4
QUIET = sparkdl.Progress(quiet=True)


class Point(NamedTuple):
    """One fit. `idle` is the idle share of this machine during its steps, or None if the fit is simulated."""

    cores: int
    workers: int
    batch_size: int
    call_s: float
    steps_s: float
    idle: float | None


class _StepRecorder(Callback):
    """Records the CPU times of this process and of the machine at each step, and stops the fit after `steps`."""

    def __init__(self, steps: int = 0) -> None:
        self.steps = steps
        self.process: list[float] = []
        self.machine: list[tuple[float, float]] = []

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        self.process.append(time.process_time())
        self.machine.append(read_cpu_times())
        if len(self.process) == self.steps:
            run.stop("interrupted")  # which skips the verdict


def load_problem(name: str, rows: int) -> Problem:
    """Return a model with this many rows of its data, which repeat if they are too few."""
    net, file, feature, label = MODELS[name]
    data = pd.read_parquet(require_data(file), columns=[feature, label]).sample(frac=1, random_state=0)
    return Problem(data.iloc[np.arange(rows) % len(data)], None, sparkdl.DataSpec([feature], label), net, "")


def measure_pace(problem: Problem) -> Pace:
    """Time the steps of a default fit whose minibatches are cut to a few rows, and fit a line to their tokens."""
    select = ShardBatchSampler.get_minibatch_indices
    forward = PackedTransformer.forward
    gradient = ShardWorker.gradient
    tokens, forward_s, gradient_s = [], [], []

    def select_few(sampler: ShardBatchSampler, epoch: int, step: int) -> list[np.ndarray]:
        return [np.concatenate(select(sampler, epoch, step))[: TIMED_ROWS[len(gradient_s)]]]

    def time_forward(layer: PackedTransformer, p: Any, x: np.ndarray, ctx: Ctx) -> Any:
        if not ctx.train:
            return draw_outputs(layer, x), None
        started = time.process_time()
        result = forward(layer, p, x, ctx)
        forward_s.append(time.process_time() - started)
        tokens.append(np.count_nonzero(x))
        return result

    def time_gradient(*args: Any, **more: Any) -> Any:
        started = time.process_time()
        result = gradient(*args, **more)
        gradient_s.append(time.process_time() - started)
        return result

    recorder = _StepRecorder(len(TIMED_ROWS))
    with (
        patch.object(ShardBatchSampler, "get_minibatch_indices", select_few),
        patch.object(PackedTransformer, "forward", time_forward),
        patch.object(ShardWorker, "gradient", time_gradient),
    ):
        options = {"workers": 1, "training": {"dashboard": False}, "callbacks": [recorder, QUIET]}
        sparkdl.fit(problem.train, problem.net, problem.spec, **options)
    assert len(tokens) == len(gradient_s), "a step must take one pass, on one thread"
    timed = slice(WARM_UP_STEPS, None)
    token_s, pass_s = np.polyfit(tokens[timed], gradient_s[timed], 1).tolist()
    update_s = np.median(np.diff(recorder.process[WARM_UP_STEPS - 1 :]) - gradient_s[timed])
    return Pace(max(0.0, pass_s), token_s, sum(forward_s[timed]) / sum(gradient_s[timed]), float(update_s))


def run_on_spark(problem: Problem, pace: Pace, cores: int, folder: Path) -> Point:
    """Time one call of `fit` with paced workers, in a new session."""
    ledger = folder / "ledger"
    ledger.write_text("")
    problem.train.to_parquet(folder / "rows.parquet", index=False)
    if cores == 1:
        pace = pace._replace(slowdown=1.0, ledger=str(ledger))
    settings = {
        "spark.driver.memory": "4g",
        "spark.executorEnv.PACE": json.dumps(pace),
        "spark.executorEnv.PYTHONPATH": str(ROOT),
        "spark.executorEnv.SPARKDL_COMPILED": "0",
        "spark.python.daemon.module": "bench.scaling._paced_daemon",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    recorder = _StepRecorder()
    with SparkSession.builder.master(f"local[{cores}]").config(map=settings).getOrCreate() as spark:
        rows = spark.read.parquet(str(folder / "rows.parquet"))
        rows.count()  # the first job of a JVM is slow
        started = time.perf_counter()
        model = sparkdl.fit(rows, problem.net, problem.spec, training={"dashboard": False}, callbacks=[recorder, QUIET])
        call_s = time.perf_counter() - started
    skipped = Counter[str]()
    for kind, seconds in map(str.split, ledger.read_text().splitlines()):
        skipped[kind] += float(seconds)
    stretched_s = sum(model.history["seconds"])
    steps_s = stretched_s / pace.slowdown + skipped["step"]
    call_s += steps_s - stretched_s + skipped["inference"]
    idle = compute_idle_share(recorder.machine[0], recorder.machine[-1])
    workers, batch_size = (model.settings[f"training.{key}"].value for key in ("workers", "batch_size"))
    return Point(cores, workers, batch_size, call_s, steps_s, idle)


def simulate(sample: Problem, rows: int, pace: Pace, cores: int, largest: Point) -> Point:
    """Simulate the steps of the planned fit, each of which waits for the worker with the most tokens."""
    with open_simulation(sample) as simulation:
        plan = simulation.plan(rows, cores)
        task = plan.fit_spec
        counts = task.info.lengths.rows_by_tokens
        rng = np.random.default_rng(0)
        lengths = rng.choice(np.repeat(list(counts), list(counts.values())), task.info.train_rows)
        seconds = []
        for index in task.batch_plan.select_batch_rows(0, len(lengths), 0):
            owners = divide_by_tokens(lengths[index], plan.workers)
            passes = -(-np.bincount(owners) // (task.training.microbatch_size or len(index)))
            seconds.append(pace.estimate_gradient_s(np.bincount(owners, lengths[index]), passes).max() + pace.update_s)
        cluster = Cluster(plan.workers, describe_link(BIT_S), CORES_PER_HOST, WITHIN_HOST)
        steps_s = task.total_steps * simulation.simulate_step_s(rows, plan, cluster, np.array([np.mean(seconds)]))
    start_s = estimate_start_s(plan.workers, "network") - estimate_start_s(largest.workers, "network")
    call_s = largest.call_s - largest.steps_s + start_s + steps_s
    return Point(cores, plan.workers, task.training.batch_size, call_s, steps_s, None)


def measure(name: str, rows: int, cores: Sequence[int], slowdown: float) -> Iterator[dict[str, Any]]:
    """Yield the times and the speedups of one model on one core and on each number of cores."""
    problem = load_problem(name, rows)
    sample = problem._replace(train=problem.train[:SAMPLE_ROWS])
    pace = measure_pace(sample)._replace(slowdown=slowdown)
    print(f"{name}: {pace}", flush=True)
    points = []
    # The first fit in a JVM is the slowest, and must not be the reference.
    for count in sorted({1, *(count for count in cores if count <= MAX_REAL_CORES)}, reverse=True):
        with tempfile.TemporaryDirectory() as folder:
            points.append(run_on_spark(problem, pace, count, Path(folder)))
    largest = points[0]
    alone = points[-1]
    points += [simulate(sample, rows, pace, count, largest) for count in cores if count > MAX_REAL_CORES]
    for point in sorted(points):
        speedups = {"call_speedup": alone.call_s / point.call_s, "steps_speedup": alone.steps_s / point.steps_s}
        yield {"model": name, "rows": rows} | point._asdict() | speedups


def plot(results: pd.DataFrame, path: Path) -> None:
    """Plot the time of each call against the cores. Open markers are simulated."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.5), layout="constrained")
    axes = figure.subplots()
    for (name, rows), own in results.groupby(["model", "rows"]):
        real = own[own.idle.notna()]
        axes.plot(own.cores, own.call_s.iloc[0] / own.cores, color="0.8", linewidth=1)
        (line,) = axes.plot(real.cores, real.call_s, "o-", label=f"{name}, {rows:,} rows")
        axes.plot(own.cores, own.call_s, "o--", fillstyle="none", color=line.get_color())
    axes.set(xscale="log", yscale="log", xlabel="cores", ylabel="seconds of the whole call")
    axes.set_title("Paced workers on Spark. Open markers: simulated. Gray: linear scaling.", fontsize="medium")
    axes.set_xticks(results.cores.unique(), map(str, results.cores.unique()))
    axes.set_xticks([], minor=True)
    axes.legend()
    figure.savefig(path, dpi=100)


def main() -> None:
    """Measure the models, and print one line for each number of cores."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", metavar="MODEL", default=list(MODELS), help=" or ".join(MODELS))
    parser.add_argument("--rows", type=int, default=10_000)
    parser.add_argument("--cores", type=int, nargs="+", default=[16, 64, 256], help="one core is always measured")
    parser.add_argument("--slowdown", type=float, default=1.0, help="factor by which the steps are stretched")
    parser.add_argument("--json", type=Path, help="file of results")
    parser.add_argument("--plot", type=Path, help="PNG file")
    args = parser.parse_args()
    if unknown := set(args.models) - MODELS.keys():
        parser.error(f"MODEL must be one of {', '.join(MODELS)}; got {', '.join(sorted(unknown))}")
    os.environ["PYSPARK_PYTHON"] = sys.executable
    results = []
    for name in args.models:
        for row in measure(name, args.rows, args.cores, args.slowdown):
            results.append(row)
            cells = (
                f"{key} {value:.4g}" if isinstance(value, float) else f"{key} {value}" for key, value in row.items()
            )
            print(", ".join(cells), flush=True)
            if args.json:
                args.json.write_text(json.dumps(results, indent=1))
    if args.plot:
        plot(pd.DataFrame(results), args.plot)


if __name__ == "__main__":
    main()
