"""Measure the dashboard's overhead by alternating fits with and without it, polling it every second.

python bench/live_page.py [--rounds 8] [--epochs 60]
"""

from __future__ import annotations

import argparse
import io
import subprocess
import sys
import time
from contextlib import nullcontext
from statistics import median
from typing import Any

import sparkdl
from sparkdl import nn, optim
from sparkdl.api.training import display
from sparkdl.dashboard.collector import Collector
from sparkdl.train import Callback, Progress, Training

DATA = sparkdl.DataSpec(features=("pixels",), label="label", shape=(8, 8, 1), scale=1 / 16)
PORT = 8931
VIEWER = f"""
import time, urllib.request
while True:
    try:
        urllib.request.urlopen("http://127.0.0.1:{PORT}/data", timeout=10).read()
    except OSError:
        pass
    time.sleep(1)
"""
NETS = {
    "updates of a fifth of a millisecond": (nn.Sequential((nn.Flatten(), nn.Dense(10))), 32),
    "updates of some milliseconds": (nn.Sequential((nn.Conv2D(32, 3), nn.ReLU(), nn.Flatten(), nn.Dense(10))), 256),
}


class NullCollector(nullcontext[None], Callback):
    """A no-op replacement for the dashboard's collector."""

    def __init__(self, name: str) -> None:
        super().__init__()

    def describe(self, *_: Any) -> None:
        """Ignore the description of the fit."""

    def to_json_or_none(self) -> None:
        """Keep no record of the fit."""


def seconds(net: nn.Layer, batch: int, epochs: int, page: bool) -> float:
    """Return the duration of a fit's updates, excluding setup and teardown."""
    display.Collector = Collector if page else NullCollector  # type: ignore[misc,assignment]
    model = sparkdl.fit(
        "data/digits/train.parquet",
        net,
        DATA,
        optimizer=optim.Adam(0.001),
        training=Training(epochs=epochs, batch_size=batch, dashboard=PORT if page else False),
        callbacks=[Progress(io.StringIO(), quiet=True)],
        workers=1,
    )
    return float(sum(model.history["seconds"]))


def main() -> None:
    """Print the medians and their difference for each net."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--epochs", type=int, default=60)
    args = parser.parse_args()
    viewer = subprocess.Popen([sys.executable, "-c", VIEWER])
    try:
        for name, (net, batch) in NETS.items():
            seconds(net, batch, 5, page=True)  # caches and compilers are warm
            timings: dict[bool, list[float]] = {True: [], False: []}
            for i in range(args.rounds):
                for page in (i % 2 == 0, i % 2 == 1):
                    timings[page].append(seconds(net, batch, args.epochs, page))
                    time.sleep(0.2)
            without, with_page = median(timings[False]), median(timings[True])
            print(
                f"{name}: {without:.3f} s without the page, {with_page:.3f} s with it ({with_page / without - 1:+.1%})"
            )
    finally:
        viewer.kill()


if __name__ == "__main__":
    main()
