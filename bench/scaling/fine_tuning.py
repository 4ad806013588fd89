"""The time of a whole default fit against the number of cores, and whether the speedups reach their targets.

python -m bench.scaling.fine_tuning [MODEL ...] [--rows 10000] [--cores 16 64 256] [--json FILE] [--plot FILE]

Real steps on one core give the fixed cost of a transformer's pass and the cost of a token. `fit` then runs on local
Spark with one task slot per core, and chooses its batch size and its workers. The workers sleep for those costs instead
of running the transformer. The allreduce and the optimizer are real. On one core, the sleeps are added up instead.
The ranks share this machine's few cores. Some steps are therefore stretched by the ranks per core, or by less if they
are long, and their time is divided by that factor and stands for all steps.

The time around the steps is the critical path of a real fit on at most 8 slots, from `bench.scaling.critical_path`,
plus the planner's estimate for starting any further workers.

Beyond 64 cores, the steps are simulated on hosts of 16 cores at 10 Gbit/s. ResNet-20 trains from scratch on 50,000
images, with the settings of `bench.deep.image_batches`. Its steps are always simulated, and its call lacks reading and
validation.

The minibatches and the transformers' dropout do not depend on the cores, so each of their points has the loss of a fit
on one core, up to rounding. `bench.deep.updates` compares that loss with the loss of small batches.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import pandas as pd
from pyspark.sql import SparkSession

import sparkdl
from bench.data.folder import require_data
from bench.deep.image_batches import SETTINGS as RESNETS
from bench.scaling import _cluster, critical_path
from bench.scaling._cluster import BIT_S, CORES_PER_HOST, WITHIN_HOST, describe_link, open_simulation
from bench.scaling._fits import ROOT, Problem
from bench.scaling._paced_daemon import WARM_UP_STEPS, Pace, draw_outputs
from sparkdl import Callback
from sparkdl.data.shards.balance import divide_by_tokens
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.plan.workload import estimate_start_s, find_frozen_parameters
from sparkdl.nn import Ctx
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.transforms.transfer import freeze
from sparkdl.optim.muon import Ranks
from sparkdl.simulate.cluster import Cluster
from sparkdl.train import FitSpec, ShardWorker, TrainState
from sparkdl.train.divided_muon import divide_orthogonalization
from sparkdl.train.step.gradient import ShardBatchSampler

MODELS = {
    "minilm": ("sentence-transformers/all-MiniLM-L6-v2", "language/reviews.parquet", "text", "label"),
    "smollm2": ("HuggingFaceTB/SmolLM2-135M-Instruct", "language/restaurants.parquet", "prompt", "answer"),
}
RESNET_ROWS = 50_000
# The least speedup over one core, by model, rows, cores and what is timed.
TARGETS = {
    ("minilm", 10_000, 64, "steps"): 50,
    ("smollm2", 10_000, 64, "steps"): 50,
    ("smollm2", 10_000, 64, "call"): 40,
    ("minilm", 100_000, 256, "call"): 150,
    ("smollm2", 100_000, 256, "call"): 150,
}
MAX_REAL_CORES = 64
MAX_METERED_CORES = 8  # each has a copy of the real model
SAMPLE_ROWS = 10_000  # that are read without Spark, to time steps and to simulate
ROUND = (1, 2, 4, 8, 16)  # the rows of the steps that are timed on one core
ROUNDS = 4  # the first is a warm-up
PACED_S = 90.0  # of all stretched steps of a fit
MIN_PACED_STEPS, MAX_PACED_STEPS = 4, 24
QUIET = sparkdl.Progress(quiet=True)


class Point(NamedTuple):
    """One fit."""

    cores: int
    workers: int
    batch_size: int
    call_s: float
    steps_s: float
    is_simulated: bool


class _StopAfter(Callback):
    """Stops a fit after some steps, without the verdict."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if run.step == self.steps:
            run.stop("interrupted")


def load_problem(name: str, rows: int) -> Problem:
    """Return a model with this many rows of its data, which repeat if they are too few."""
    net, file, feature, label = MODELS[name]
    data = pd.read_parquet(require_data(file), columns=[feature, label]).sample(frac=1, random_state=0)
    return Problem(data.iloc[np.arange(rows) % len(data)], None, sparkdl.DataSpec([feature], label), net, "")


def measure_pace(problem: Problem) -> Pace:
    """Time the steps of a default fit whose minibatches are cut to a few rows, and regress on passes and tokens."""
    select = ShardBatchSampler.get_minibatch_indices
    forward = PackedTransformer.forward
    gradient = ShardWorker.gradient
    steps: list[np.ndarray] = []  # the passes, tokens and gradient seconds of each

    def select_few(sampler: ShardBatchSampler, epoch: int, step: int) -> list[np.ndarray]:
        return [np.concatenate(select(sampler, epoch, step))[: ROUND[step % len(ROUND)]]]

    def count_tokens(layer: PackedTransformer, p: Any, x: np.ndarray, ctx: Ctx) -> Any:
        if not ctx.train:
            return draw_outputs(layer, x), None
        steps[-1][:2] += 1, np.count_nonzero(x)
        return forward(layer, p, x, ctx)

    def time_gradient(*args: Any, **more: Any) -> Any:
        steps.append(np.zeros(3))
        started = time.process_time()
        result = gradient(*args, **more)
        steps[-1][2] = time.process_time() - started
        return result

    with (
        patch.object(ShardBatchSampler, "get_minibatch_indices", select_few),
        patch.object(PackedTransformer, "forward", count_tokens),
        patch.object(ShardWorker, "gradient", time_gradient),
    ):
        callbacks = [_StopAfter(ROUNDS * len(ROUND)), QUIET]
        sparkdl.fit(
            problem.train, problem.net, problem.spec, workers=1, training={"dashboard": False}, callbacks=callbacks
        )
    timed = np.array(steps[len(ROUND) :])
    pass_s, token_s = np.linalg.lstsq(timed[:, :2], timed[:, 2])[0].tolist()
    return Pace(max(0.0, pass_s), token_s)


def measure_update_s(task: FitSpec, workers: int) -> float:
    """Time the optimizer's step on the busiest of `workers` ranks, without its communication."""
    frozen = sorted(find_frozen_parameters(task, ()))
    model, params = freeze(task.model, np.zeros(task.model.layout.size, np.float32), frozen)
    optimizer = divide_orthogonalization(replace(task, model=model), Ranks(0, workers)).optimizer
    segments = model.layout.trainable_segments
    state = optimizer.init(params)
    gradients = np.random.default_rng(0).standard_normal((5, params.size), np.float32)
    seconds = []
    for gradient in gradients:
        started = time.process_time()
        optimizer.step(params, gradient, state, optimizer.lr, segments)
        seconds.append(time.process_time() - started)
    return float(np.median(seconds))


def estimate_gradient_s(plan: FitPlan, pace: Pace) -> float:
    """Return the mean time of a step's gradient on the worker with the most tokens."""
    task = plan.fit_spec
    counts = task.info.lengths.rows_by_tokens
    lengths = np.random.default_rng(0).choice(np.repeat(list(counts), list(counts.values())), task.info.train_rows)
    seconds = []
    for index in task.batch_plan.select_batch_rows(0, len(lengths), 0):
        owners = divide_by_tokens(lengths[index], plan.workers)
        passes = -(-np.bincount(owners) // (task.training.microbatch_size or len(index)))
        seconds.append(pace.estimate_gradient_s(np.bincount(owners, lengths[index]), passes).max())
    return float(np.mean(seconds))


def stretch(pace: Pace, plan: FitPlan) -> Pace:
    """Choose how many steps sleep, and by how much they are stretched."""
    step_s = estimate_gradient_s(plan, pace)
    slowdown = max(1.0, min(plan.workers / len(os.sched_getaffinity(0)), PACED_S / MIN_PACED_STEPS / step_s))
    steps = min(max(round(PACED_S / slowdown / step_s), MIN_PACED_STEPS), MAX_PACED_STEPS)
    return pace._replace(paced_steps=steps, slowdown=slowdown)


def run_on_spark(problem: Problem, pace: Pace, cores: int, folder: Path) -> Point:
    """Time the steps of a fit on the rows in `folder`, with paced workers in a new session."""
    pace = pace._replace(ledger=str(folder / f"ledger-{cores}.csv"))
    settings = {
        "spark.driver.memory": "4g",
        "spark.executorEnv.PACE": json.dumps(pace),
        "spark.executorEnv.PYTHONPATH": str(ROOT),
        "spark.executorEnv.SPARKDL_COMPILED": "0",
        "spark.python.daemon.module": "bench.scaling._paced_daemon",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    with (
        SparkSession.builder.master(f"local[{cores}]").config(map=settings).getOrCreate() as spark,
        # Paced workers keep no activations, for which this machine would be too small.
        patch("sparkdl.fitting.plan.memory.MIN_CHECKED_BYTES", float("inf")),
    ):
        rows = spark.read.parquet(str(folder / "rows.parquet"))
        model = sparkdl.fit(rows, problem.net, problem.spec, training={"dashboard": False}, callbacks=QUIET)
    ledger = pd.read_csv(pace.ledger, names=["kind", "step", "seconds"])
    skipped = ledger.groupby("kind").seconds.sum()
    starts = ledger[ledger.kind == "start"].groupby("step").seconds.mean().to_numpy()[WARM_UP_STEPS:]
    assert len(starts) + WARM_UP_STEPS == model.updates, "each worker process must run one rank's steps"
    if pace.paced_steps:
        step_s = (starts[pace.paced_steps] - starts[0]) / pace.paced_steps / pace.slowdown
    else:
        step_s = np.diff(starts).mean() + skipped["skipped_step"] / model.updates
    steps_s = float(model.updates * step_s)
    workers, batch_size = (model.settings[f"training.{key}"].value for key in ("workers", "batch_size"))
    return Point(cores, workers, batch_size, steps_s, steps_s, is_simulated=False)


def simulate(simulation: _cluster.Simulation, rows: int, pace: Pace, cores: int) -> Point:
    """Simulate the steps of the planned fit."""
    plan = simulation.plan(rows, cores)
    task = plan.fit_spec
    compute_s = estimate_gradient_s(plan, pace) + measure_update_s(task, plan.workers)
    cluster = Cluster(plan.workers, describe_link(BIT_S), CORES_PER_HOST, WITHIN_HOST)
    steps_s = task.total_steps * simulation.simulate_step_s(rows, plan, cluster, np.array([compute_s]))
    return Point(cores, plan.workers, task.training.batch_size, steps_s, steps_s, is_simulated=True)


@cache
def measure_around_s(name: str, folder: Path, slots: int) -> float:
    """Return the critical path around the steps of a named model's fit on the rows in `folder`."""
    net, _, feature, label = MODELS[name]
    options = {"net": net, "features": feature, "label": label}
    return critical_path.measure(critical_path.Workload(str(folder / "rows.parquet"), options, real_steps=2), slots)[0]


def add_time_around(point: Point, name: str, folder: Path) -> Point:
    """Add the time around the steps to a point whose call has only its steps."""
    slots = min(point.cores, MAX_METERED_CORES)
    start_s = estimate_start_s(point.workers, "network") - estimate_start_s(min(point.workers, slots), "network")
    return point._replace(call_s=point.steps_s + measure_around_s(name, folder, slots) + start_s)


def measure_transformer(name: str, rows: int, cores: Sequence[int]) -> list[Point]:
    """Time a named model's fit on one core and on each number of cores."""
    problem = load_problem(name, rows)
    sample = problem._replace(train=problem.train[:SAMPLE_ROWS])
    pace = measure_pace(sample)
    print(f"{name}: {1e3 * pace.pass_s:.1f} ms per pass, {1e3 * pace.token_s:.2f} ms per token", flush=True)
    points = []
    with open_simulation(sample) as simulation, tempfile.TemporaryDirectory() as folder:
        problem.train.to_parquet(Path(folder, "rows.parquet"), index=False)
        # The first fit in a JVM is the slowest, and must not be the reference.
        for count in sorted({1, *(count for count in cores if count <= MAX_REAL_CORES)}, reverse=True):
            own = pace if count == 1 else stretch(pace, simulation.plan(rows, count))
            points.append(run_on_spark(problem, own, count, Path(folder)))
        points += [simulate(simulation, rows, pace, count) for count in cores if count > MAX_REAL_CORES]
        return [add_time_around(point, name, Path(folder)) for point in sorted(points)]


def simulate_resnet(name: str, cores: Sequence[int]) -> Iterator[Point]:
    """Simulate a fit of ResNet-20 on one core and on each number of cores."""
    problem, _ = _cluster.load_problem("resnet20", Path())
    with open_simulation(problem, **RESNETS[name]) as simulation:
        for count in sorted({1, *cores}):
            point = simulation.simulate(RESNET_ROWS, count)
            steps_s = simulation.plan(RESNET_ROWS, count).fit_spec.total_steps * point.step_s
            call_s = estimate_start_s(point.workers, "network") + steps_s
            yield Point(count, point.workers, point.batch_size, call_s, steps_s, is_simulated=True)


def measure(name: str, rows: int, cores: Sequence[int]) -> pd.DataFrame:
    """Return the times and the speedups of one model, with a row for each number of cores."""
    table = pd.DataFrame(simulate_resnet(name, cores) if name in RESNETS else measure_transformer(name, rows, cores))
    table.insert(0, "model", name)
    table.insert(1, "rows", RESNET_ROWS if name in RESNETS else rows)
    return table.assign(call=table.call_s[0] / table.call_s, steps=table.steps_s[0] / table.steps_s)


def list_misses(results: pd.DataFrame) -> Iterator[str]:
    """Describe each measured speedup that is below its target."""
    for row in results.to_dict("records"):
        for part in ("steps", "call"):
            target = TARGETS.get((row["model"], row["rows"], row["cores"], part), 0)
            if row[part] < target:
                yield f"missed: {row['model']} on {row['cores']} cores, {part}: {row[part]:.0f} instead of {target}"


def plot(results: pd.DataFrame, path: Path) -> None:
    """Plot the time of each call against the cores. Open markers are simulated."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.5), layout="constrained")
    axes = figure.subplots()
    for (name, rows), own in results.groupby(["model", "rows"]):
        real = own[~own.is_simulated]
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
    """Print a table for each model, and exit with an error if a target is missed."""
    names = [*MODELS, *RESNETS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", metavar="MODEL", default=names, help=", ".join(names))
    parser.add_argument("--rows", type=int, nargs="+", default=[10_000], help="of the transformers' fits")
    parser.add_argument("--cores", type=int, nargs="+", default=[16, 64, 256], help="one core is always measured")
    parser.add_argument("--json", type=Path, help="file of results; fits that it already holds are not repeated")
    parser.add_argument("--plot", type=Path, help="PNG file")
    args = parser.parse_args()
    if unknown := set(args.models) - set(names):
        parser.error(f"MODEL must be one of {', '.join(names)}; got {', '.join(sorted(unknown))}")
    os.environ["PYSPARK_PYTHON"] = sys.executable
    results = json.loads(args.json.read_text()) if args.json and args.json.exists() else []
    for name in args.models:
        for rows in [RESNET_ROWS] if name in RESNETS else args.rows:
            if any((row["model"], row["rows"]) == (name, rows) for row in results):
                continue
            table = measure(name, rows, args.cores)
            print(table.round(1).to_string(index=False), flush=True)
            results += table.to_dict("records")
            if args.json:
                args.json.write_text(json.dumps(results, indent=1))
    if args.plot:
        plot(pd.DataFrame(results), args.plot)
    sys.exit("\n".join(list_misses(pd.DataFrame(results))) or None)


if __name__ == "__main__":
    main()
