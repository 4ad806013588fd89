"""Compare the planner's predicted step times with real fits.

python bench/planner.py [--workers 1 2 4] [--nets NAME ...] [--modes NAME ...] [--rounds N] [--json FILE]

For each worker count, local Spark starts with that many task slots. The planner measures it like any cluster, then the
same session trains. Other load can slow a shared machine for seconds at a time, so planning and training alternate
several times and the shortest time of each counts. The summary compares, per network, the configuration that the
planner chose with the one that was fastest.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"
os.environ["PYSPARK_PYTHON"] = sys.executable

from pyspark.sql import SparkSession
from report import Row, arguments, report

from sparkdl.api.training.from_config import fit_from_config
from sparkdl.cli.job import open_splits
from sparkdl.config import from_dict
from sparkdl.planner.scaling import simulate_worker_counts
from sparkdl.planner.spark import measure_cluster
from sparkdl.planner.task import build_benchmark_fit_spec

# name -> (network, sample shape, updates per epoch)
NETS: dict[str, tuple[dict[str, Any], list[int], int]] = {
    "lenet5": ({"name": "lenet5"}, [28, 28, 1], 25),
    "mlp": ({"name": "mlp", "hidden": [512, 512]}, [28, 28, 1], 50),
    "lstm": ({"name": "lstm_classifier"}, [28, 28], 10),
    "resnet20": ({"name": "resnet20"}, [32, 32, 3], 4),
    "vgg11": ({"name": "vgg11"}, [32, 32, 3], 3),
}
PIPELINE = "pipeline"  # two stages of a model
MODES = ("allreduce", "model_averaging", "gossip", PIPELINE, "parameter_server", "tree_aggregate")
BATCH = 64
EPOCHS, TRIED = 6, 2  # epochs; the first ones are discarded because strategies autotune in them
CLOSE = 0.1


class Case(NamedTuple):
    """One configuration to plan and train."""

    net: str
    mode: str
    workers: int

    def __str__(self) -> str:
        return ", ".join(map(str, self))


def table(net: str, mode: str) -> dict[str, Any]:
    """Build a configuration with synthetic data."""
    model, shape, steps = NETS[net]
    data = {"features": ["x"], "label": "y", "shape": shape, "synthetic": steps * BATCH, "classes": [*range(10)]}
    steps = min(steps, 10) if mode == "tree_aggregate" else steps
    return {
        "data": data,
        "model": model,
        "training": {"batch_size": BATCH, "epochs": EPOCHS, "steps_per_epoch": steps},
        "strategy": {"name": "model_parallel", "pipeline": 2} if mode == PIPELINE else {"name": mode},
    }


def compare_step_times(
    spark: SparkSession, workers: int, net: str, modes: list[str]
) -> Iterator[tuple[Case, float, float]]:
    """Measure the real and predicted step time of each strategy."""
    config = from_dict(table(net, modes[0]))
    data, task = open_splits(config.data, spark)[0].persist(), build_benchmark_fit_spec(config)
    conditions = measure_cluster(spark, config, task)
    for mode in modes:
        if mode == PIPELINE and workers % 2:
            continue
        config = from_dict(table(net, mode))
        (row,) = simulate_worker_counts(conditions, mode, config, task, [workers])
        history = fit_from_config(config, data).history
        steps = config.training.settings.steps_per_epoch
        yield Case(net, mode, workers), min(history["seconds"][TRIED:]) / steps, 1 / row.steps_per_s
    data.unpersist()


def choices(timings: dict[Case, tuple[float, float]]) -> Iterator[Row]:
    """Compare each network's step time in the planner's choice and in the fastest configuration."""
    for net in dict.fromkeys(case.net for case in timings):
        own = {case: times for case, times in timings.items() if case.net == net}
        planned, fastest = (min(own, key=lambda case: own[case][i]) for i in (1, 0))
        ours, best = own[planned][0], own[fastest][0]
        yield Row(f"{planned}; fastest {fastest.mode}, {fastest.workers}", ours, best, best / ours, "s")


def main() -> None:
    """Measure, predict and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--nets", nargs="+", default=list(NETS), choices=list(NETS), metavar="NAME")
    parser.add_argument("--modes", nargs="+", default=list(MODES), choices=MODES, metavar="NAME")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    timings: dict[Case, tuple[float, float]] = {}
    print("seconds of a step measured, predicted, ratio; measured and predicted in all rounds, in ms")
    for workers in args.workers:
        builder = SparkSession.builder.master(f"local[{workers}]").config("spark.ui.enabled", "false")
        spark = builder.config("spark.log.level", "OFF").getOrCreate()
        modes = args.modes if workers > 1 else args.modes[:1]  # all strategies are equivalent on one worker
        for net in args.nets:
            rounds: dict[Case, list[tuple[float, float]]] = {}
            for _ in range(args.rounds):
                for case, real_s, planned_s in compare_step_times(spark, workers, net, modes):
                    rounds.setdefault(case, []).append((real_s, planned_s))
            for case, times in rounds.items():
                real_s, planned_s = timings[case] = tuple(map(min, zip(*times, strict=True)))
                each = ", ".join(f"{1e3 * real:.3g} {1e3 * planned:.3g}" for real, planned in times)
                print(f"  {case!s:<32} {real_s:8.4f} {planned_s:8.4f} {planned_s / real_s:6.3f}  ({each})", flush=True)
        spark.stop()
    rows = [Row(str(case), real_s, planned_s, planned_s / real_s, "s") for case, (real_s, planned_s) in timings.items()]
    print()
    report([*rows, *choices(timings)], args.json)
    print(f"{sum(abs(row.ratio - 1) <= CLOSE for row in rows)} of {len(rows)} within {CLOSE:.0%}")


if __name__ == "__main__":
    main()
