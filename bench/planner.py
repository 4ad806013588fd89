"""The planner beside real fits: seconds of a step as predicted from its measurements, and as they were.

python bench/planner.py [--workers 1 2 4] [--nets NAME ...] [--modes NAME ...] [--rounds N] [--json FILE]

For each number of workers Spark runs with so many task slots on this machine. The planner measures it as it would any
cluster, and then the same session trains. Others who share the machine slow it down for seconds at a time, at worst by
half. So both are done in turn, several times, and of each the shortest time counts, which was disturbed least.

At the end, for each network: how fast the setting is that the plan takes for the fastest, to the one that was.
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

from sparkdl.api.training.from_config import fit_config
from sparkdl.cli.job import sources
from sparkdl.config import from_dict
from sparkdl.planner.scaling import rows_under
from sparkdl.planner.spark import measured
from sparkdl.planner.task import planned_task

# By name the network, the shape of a sample, and updates of an epoch.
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
EPOCHS, TRIED = 6, 2  # epochs; the first ones do not count, in which modes try out their settings
CLOSE = 0.1


class Case(NamedTuple):
    """What is planned and trained."""

    net: str
    mode: str
    workers: int

    def __str__(self) -> str:
        return ", ".join(map(str, self))


def table(net: str, mode: str) -> dict[str, Any]:
    """A configuration with random samples."""
    model, shape, steps = NETS[net]
    data = {"features": ["x"], "label": "y", "shape": shape, "synthetic": steps * BATCH, "classes": [*range(10)]}
    steps = min(steps, 10) if mode == "tree_aggregate" else steps
    return {
        "data": data,
        "model": model,
        "training": {"batch_size": BATCH, "epochs": EPOCHS, "steps_per_epoch": steps},
        "strategy": {"name": "model_parallel", "pipeline": 2} if mode == PIPELINE else {"name": mode},
    }


def compared(spark: SparkSession, workers: int, net: str, modes: list[str]) -> Iterator[tuple[Case, float, float]]:
    """Seconds of a step, real and predicted, in each mode."""
    config = from_dict(table(net, modes[0]))
    data, task = sources(config.data, spark)[0].persist(), planned_task(config)
    conditions = measured(spark, config, task)
    for mode in modes:
        if mode == PIPELINE and workers % 2:
            continue
        config = from_dict(table(net, mode))
        (row,) = rows_under(conditions, mode, config, task, [workers])
        history = fit_config(config, data).history
        steps = config.training.settings.steps_per_epoch
        yield Case(net, mode, workers), min(history["seconds"][TRIED:]) / steps, 1 / row.steps_per_s
    data.unpersist()


def choices(found: dict[Case, tuple[float, float]]) -> Iterator[Row]:
    """For each network, seconds of a step in the setting that is planned to be the fastest, and in the one that was."""
    for net in dict.fromkeys(case.net for case in found):
        own = {case: times for case, times in found.items() if case.net == net}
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
    found: dict[Case, tuple[float, float]] = {}
    print("seconds of a step measured, predicted, ratio; measured and predicted in all rounds, in ms")
    for workers in args.workers:
        builder = SparkSession.builder.master(f"local[{workers}]").config("spark.ui.enabled", "false")
        spark = builder.config("spark.log.level", "OFF").getOrCreate()
        modes = args.modes if workers > 1 else args.modes[:1]  # a worker alone does the same in all
        for net in args.nets:
            rounds: dict[Case, list[tuple[float, float]]] = {}
            for _ in range(args.rounds):
                for case, real_s, planned_s in compared(spark, workers, net, modes):
                    rounds.setdefault(case, []).append((real_s, planned_s))
            for case, times in rounds.items():
                real_s, planned_s = found[case] = tuple(map(min, zip(*times, strict=True)))
                each = ", ".join(f"{1e3 * real:.3g} {1e3 * planned:.3g}" for real, planned in times)
                print(f"  {case!s:<32} {real_s:8.4f} {planned_s:8.4f} {planned_s / real_s:6.3f}  ({each})", flush=True)
        spark.stop()
    rows = [Row(str(case), real_s, planned_s, planned_s / real_s, "s") for case, (real_s, planned_s) in found.items()]
    print()
    report([*rows, *choices(found)], args.json)
    print(f"{sum(abs(row.ratio - 1) <= CLOSE for row in rows)} of {len(rows)} within {CLOSE:.0%}")


if __name__ == "__main__":
    main()
