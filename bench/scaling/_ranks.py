"""Measure allreduce training on many real processes whose compute is paced, under a low limit on open files.

python -m bench.scaling._ranks [--ranks 8 64] [--pace 0.5] [--steps 12] [--open-files 256]

Every rank takes `--pace` seconds for the gradient of its rows, mostly asleep, so the batch grows with the rank count.
Reading, the allreduce and the optimizer are real, and compete for this machine's cores. The simulator assumes a core
per rank. It receives the step time of one rank and the link that the ranks measure at the start of the fit.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from bench.support.paced_gradients import slow_down
from sparkdl import DataSpec, TrainedModel, Training, fit
from sparkdl.backends import ProcessBackend
from sparkdl.comm.chooser import AllReducer
from sparkdl.comm.cost import LinkCost
from sparkdl.nn import Dense, ReLU, Sequential
from sparkdl.optim import SGD
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel
from sparkdl.simulate.run import simulate
from sparkdl.strategies import AllReduce
from sparkdl.train.step.gradient import ShardWorker

__all__ = ["RankScaling", "measure_rank_scaling"]

ROWS = 32  # per rank and step
FEATURES = 64
WARM_UP = 2  # steps


class RankScaling(NamedTuple):
    """The measurements for one rank count.

    Attributes:
        ranks: Number of processes.
        step_s: Mean seconds per step after the warm-up.
        efficiency: Rows per second and rank, relative to one rank.
        weight_difference: Largest difference from the float32 weights that one rank trains on the same batches.
        descriptors: The most file descriptors that any rank had open at the start of a step.
        simulated_step_s: The simulator's prediction of `step_s`.
        cpu_s: Mean CPU seconds of one rank per step.
    """

    ranks: int
    step_s: float
    efficiency: float
    weight_difference: float
    descriptors: int
    simulated_step_s: float
    cpu_s: float


def measure_rank_scaling(
    ranks: Sequence[int] = (1, 4, 16, 64), *, pace_s: float = 0.5, steps: int = 12, open_files: int = 256
) -> list[RankScaling]:
    """Train with each rank count, in a child process whose soft and hard limits on open files are `open_files`."""
    command = [sys.executable, "-m", __spec__.name, "--ranks", *ranks, "--pace", pace_s, "--steps", steps]
    command += ["--open-files", open_files]
    env = os.environ | {"OMP_NUM_THREADS": "1", "SPARKDL_COMPILED": "0"}  # compiling would compete with the ranks
    lines = subprocess.check_output(list(map(str, command)), env=env, text=True).splitlines()
    return [RankScaling(**json.loads(line)) for line in lines]


@dataclass(frozen=True)
class _Recorder:
    """A `ProcessBackend` initializer that paces a rank, and writes its measurements to `folder` on exit."""

    pace_s: float
    folder: str

    def __call__(self, rank: int) -> None:
        record: dict[str, Any] = {"steps": [], "link": None}
        gradient = slow_down(ShardWorker.gradient, self.pace_s)
        construct = AllReducer.__init__

        def record_step(*args: Any, **more: Any) -> Any:
            record["steps"].append((time.monotonic(), time.process_time(), len(os.listdir("/proc/self/fd"))))
            return gradient(*args, **more)

        def record_link(reducer: AllReducer, *args: Any, **more: Any) -> None:
            construct(reducer, *args, **more)
            record["link"] = reducer.links and reducer.links.flat

        ShardWorker.gradient = record_step
        AllReducer.__init__ = record_link
        Finalize(None, lambda: Path(self.folder, str(rank)).write_text(json.dumps(record)), exitpriority=0)


def _train(batch_size: int, steps: int, workers: int, backend: ProcessBackend | str) -> TrainedModel:
    x = np.random.default_rng(0).standard_normal((batch_size * (WARM_UP + steps + 1), FEATURES), np.float32)
    rows = pa.table({"x": pa.FixedSizeListArray.from_arrays(x.reshape(-1), FEATURES), "y": x[:, :10].argmax(axis=1)})
    return fit(
        rows,
        Sequential([Dense(256), ReLU(), Dense(256), ReLU(), Dense(10)]),
        DataSpec(("x",), "y", valid_fraction=0.0),
        optimizer=SGD(0.05),
        training=Training(epochs=1, batch_size=batch_size, dashboard=False),
        strategy=AllReduce(max_restarts=0),
        workers=workers,
        backend=backend,
    )


def _measure(ranks: int, pace_s: float, steps: int, alone_s: float | None) -> RankScaling:
    """Measure one rank count. `alone_s` is the step time of one rank, or None if this is that measurement."""
    with tempfile.TemporaryDirectory() as folder:
        model = _train(ROWS * ranks, steps, ranks, ProcessBackend(ranks, _Recorder(pace_s, folder)))
        records = [json.loads(path.read_text()) for path in Path(folder).iterdir()]
    samples = np.array([record["steps"] for record in records])  # (ranks, steps, 3)
    step_s, cpu_s, _ = np.diff(samples[:, WARM_UP:], axis=1).mean(axis=(0, 1)).tolist()
    alone_s = alone_s or step_s
    link = records[0]["link"]
    cluster = Cluster(ranks, per_host=ranks, within=link and LinkCost(*link))
    simulated = simulate(AllReduce().simulated(ranks), cluster, ComputeTimeModel(alone_s), model.params.nbytes)
    difference = np.abs(model.params - _train(ROWS * ranks, steps, 1, "threads").params).max()
    descriptors = int(samples[..., 2].max())
    return RankScaling(
        ranks, step_s, alone_s / step_s, float(difference), descriptors, simulated.throughput.step_s, cpu_s
    )


def main() -> None:
    """Print one line of JSON per rank count."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 4, 16, 64])
    parser.add_argument("--pace", type=float, default=0.5, help="seconds per gradient")
    parser.add_argument("--steps", type=int, default=12, help="steps to time")
    parser.add_argument("--open-files", type=int, default=256, help="as `ulimit -n`")
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (args.open_files, args.open_files))
    alone = _measure(1, args.pace, args.steps, None)
    for ranks in args.ranks:
        result = alone if ranks == 1 else _measure(ranks, args.pace, args.steps, alone.step_s)
        print(json.dumps(result._asdict()), flush=True)


if __name__ == "__main__":
    main()
