"""Time a paced synchronous fit with and without one slow rank, for allreduce and for redundant workers.

Every share of a step sleeps for a fixed time, so the ratios do not depend on the number of cores.
"""

from __future__ import annotations

import argparse
import tempfile

import numpy as np
import pyarrow as pa

import sparkdl
from bench.support.paced_gradients import Paced
from sparkdl import nn
from sparkdl.backends import ProcessBackend
from sparkdl.strategies import AllReduce, ParameterServer, Strategy

STEPS = 12


def train(strategy: Strategy, pace_s: tuple[float, ...], shares: int) -> tuple[float, bytes]:
    """Return the seconds that the steps of three epochs take after a first one, and the weights."""
    batch_size = 32 * shares
    x = np.random.default_rng(0).standard_normal((STEPS * batch_size, 16))
    table = pa.table({"x": list(x), "y": (x[:, 0] * x[:, 1] > 0).astype(int)})
    with tempfile.TemporaryDirectory() as folder:
        model = sparkdl.fit(
            table,
            nn.Sequential((nn.Dense(64), nn.ReLU(), nn.Dropout(0.1), nn.Dense(2))),
            sparkdl.DataSpec(features=("x",), label="y"),
            training=sparkdl.Training(4, batch_size, virtual_workers=shares),
            strategy=strategy,
            workers=len(pace_s),
            backend=ProcessBackend(len(pace_s), Paced(pace_s, folder)),
        )
    return sum(model.history["seconds"][1:]), model.params.tobytes()


def main() -> None:
    """Print a table of the times and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--shares", type=int, default=12, help="training.virtual_workers")
    parser.add_argument("--pace", type=float, default=0.03, help="seconds per share")
    parser.add_argument("--slowdown", type=float, default=5.0)
    args = parser.parse_args()
    rows = ["| Strategy | Slow rank | Seconds | Ratio | Same weights |", "|---|---|---|---|---|"]
    reference = None
    for name, strategy, slow_ranks in (
        ("allreduce", AllReduce(), [0]),
        ("redundant", ParameterServer("bsp", redundant=True), range(args.workers)),
    ):
        undisturbed_s = None
        for slow in (None, *slow_ranks):
            pace_s = tuple(args.pace * (args.slowdown if rank == slow else 1) for rank in range(args.workers))
            seconds, weights = train(strategy, pace_s, args.shares)
            undisturbed_s = undisturbed_s or seconds
            reference = reference or weights
            rows.append(f"| {name} | {slow} | {seconds:.2f} | {seconds / undisturbed_s:.2f} | {weights == reference} |")
    print("\n".join(rows))


if __name__ == "__main__":
    main()
