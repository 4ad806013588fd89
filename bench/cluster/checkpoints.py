"""Measure the time and size of mid-epoch checkpoints for a model dominated by one embedding table.

python -m bench.cluster.checkpoints [--mode tree_aggregate] [--rows 1000000] [--every 10] [--updates 100] [--workers 2]

Two fits on local threads run the same updates, with and without checkpoints. The checkpoint time is their difference,
so it includes sending the workers' state to the driver.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl.nn import Dense, Embedding, Flatten, Sequential
from sparkdl.optim import Adam
from sparkdl.storage.files import LocalFiles
from sparkdl.strategies.registry import STRATEGIES

__all__ = ["main"]

WIDTH, IDS, BATCH = 16, 4, 256  # embedding width, ids per sample, samples per update


class Clock(sparkdl.Callback):
    """Records the end times of the first and last updates."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def step_end(self, run: Any, logs: Mapping[str, Any]) -> None:
        self.times.append(time.perf_counter())


def seconds(args: argparse.Namespace, folder: Path | None) -> float:
    """Return the seconds from the end of the first update to the end of the fit."""
    rng, rows = np.random.default_rng(0), BATCH * args.updates
    ids = (args.rows * rng.random((rows, IDS)) ** 4).astype(np.int64)  # skewed, like word and product frequencies
    table = pa.table({"ids": list(ids), "y": rng.integers(0, 2, rows)})
    plan = None if folder is None else sparkdl.CheckpointPlan(str(folder), every_steps=args.every)
    clock = Clock()
    sparkdl.fit(
        table,
        Sequential([Embedding(args.rows, WIDTH), Flatten(), Dense(2)]),
        sparkdl.DataSpec(("ids",), "y"),
        optimizer=Adam(),
        training=sparkdl.Training(epochs=1, batch_size=BATCH, dashboard=False),
        strategy=STRATEGIES[args.mode](),
        workers=args.workers,
        callbacks=[clock],
        checkpoints=plan,
    )
    return time.perf_counter() - clock.times[0]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", default="tree_aggregate", choices=sorted(STRATEGIES))
    parser.add_argument("--rows", type=int, default=1_000_000, help="number of embedding rows")
    parser.add_argument("--every", type=int, default=10, help="updates between two checkpoints")
    parser.add_argument("--updates", type=int, default=100)
    parser.add_argument("--workers", type=int, default=2)
    args = parser.parse_args()
    sizes: list[int] = []
    write = LocalFiles.write_bytes

    def counted(self: LocalFiles, path: str, data: bytes) -> None:
        write(self, path, data)
        if path.endswith(".safetensors"):
            sizes.append(len(data))

    LocalFiles.write_bytes = counted  # type: ignore[method-assign]
    alone = seconds(args, None)
    with tempfile.TemporaryDirectory() as folder:
        taken = seconds(args, Path(folder))
    print(f"{len(sizes)} checkpoints, {1000 * (taken - alone) / len(sizes):,.0f} ms each")
    print(f"MB: {statistics.mean(sizes) / 1e6:,.1f} on average, {', '.join(f'{size / 1e6:,.1f}' for size in sizes)}")
    print(f"{args.updates} updates without them: {alone:.2f} s")


if __name__ == "__main__":
    main()
