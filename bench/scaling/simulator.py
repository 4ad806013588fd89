"""Compare simulated step times with real fits on 2 to 8 processes.

python -m bench.scaling.simulator [--rate 200mbit] [--processes 2 4 8] [--modes NAME ...] [--tcp reno] [--json FILE]

Each process runs in its own network namespace with the given link rate (needs root). Compute is emulated by constant or
random sleeps, so the core count does not matter. The simulator receives those times, the measured links, and the
per-step overhead of a fit without communication. Run one namespace benchmark at a time.

The links use Reno congestion control with deep queues. With `--tcp bbr`, a connection that was idle for about 0.2 s
sends 2 MB a third slower than an active one. The cost model ignores this, so algorithms that change partners
(butterflies, trees) then take longer than simulated.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import secrets
import sys
import tempfile
from pathlib import Path
from statistics import harmonic_mean
from typing import Any

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np
import pyarrow as pa

from bench.scaling._file_rendezvous import make_file_allgather
from bench.scaling._sleeping_layer import Sleeper, laps_in
from bench.support.report import Row, arguments, report
from bench.support.throttled_hosts import CIDR, DRIVER, Enter, can_throttle, throttled_hosts
from sparkdl import DataSpec, Training, fit
from sparkdl.backends import ProcessBackend
from sparkdl.comm import TransportOptions
from sparkdl.comm.measure import measure_latency_and_bandwidth
from sparkdl.comm.rendezvous import connect
from sparkdl.config.load import load_network_speeds
from sparkdl.data.synthetic import synthetic
from sparkdl.nn import Dense, Sequential
from sparkdl.optim import SGD
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel
from sparkdl.simulate.run import simulate
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, ParameterServer, Strategy

SPEC = DataSpec(features=("features",), label="label")
BALLAST = 500_000  # parameters: 2 MB
SLEEP_S = 0.1
ROWS = 16  # of a local step: no process is ever without one
WARM_UP, STEPS = 8, 64
CLOSE = 0.1
QUEUE = "16mb"  # nothing is dropped
TCP: Any = {"network": TransportOptions(shared_memory=False)}

MODES: dict[str, Strategy] = {
    "allreduce": AllReduce(bucket_mb=0, **TCP),
    "allreduce, ring": AllReduce("ring", bucket_mb=0, **TCP),
    "model_averaging": ModelAveraging(period=4, **TCP),
    "gossip": Gossip(**TCP),
    "gossip, asynchronous": Gossip(asynchronous=True, **TCP),
    "parameter_server, bsp": ParameterServer("bsp", **TCP),
    "parameter_server, ssp 2": ParameterServer("ssp", 2, **TCP),
    "parameter_server, 1 server": ParameterServer("bsp", servers=1, **TCP),
}
ALONE = ModelAveraging(period=10**6, **TCP)
TIMES = {"constant": ComputeTimeModel(SLEEP_S), "lognormal": ComputeTimeModel(SLEEP_S, "lognormal", cv=0.5)}


class Replayed:
    """Replays recorded sleep times (steps, processes), plus the per-step overhead."""

    def __init__(self, slept_s: np.ndarray, besides_s: float) -> None:
        self.table, self.at = slept_s + besides_s, 0
        self.seconds = float(self.table.mean())

    def sample_step_times(self, rng: np.random.Generator, workers: int, steps: int) -> np.ndarray:
        """Return the next recorded steps, wrapping around at the end."""
        rows = np.arange(self.at, self.at + steps) % len(self.table)
        self.at += steps
        return self.table[rows]


def measure_fit(
    strategy: Strategy, compute: ComputeTimeModel, backend: ProcessBackend, processes: int, data: pa.Table
) -> tuple[float, np.ndarray]:
    """Run a real fit. Return its seconds per step after warm-up and the recorded sleep times."""
    with tempfile.TemporaryDirectory() as folder:
        net = Sequential([Sleeper(compute, BALLAST, folder), Dense(2)])
        training = Training(epochs=1, batch_size=ROWS * processes, steps_per_epoch=WARM_UP + STEPS + 1)
        fit(
            data,
            net,
            SPEC,
            optimizer=SGD(0.01),
            training=training,
            strategy=strategy,
            workers=processes,
            backend=backend,
        )
        table = [laps[WARM_UP:] for laps in laps_in(folder)]
    step_s = harmonic_mean((laps[-1].start - laps[0].start) / (len(laps) - 1) for laps in table)
    least = min(map(len, table)) - 1
    return step_s, np.array([[lap.slept_s for lap in laps[:least]] for laps in table]).T


def measure(hosts: list[str], folder: Path) -> Path:
    """Measure the links between the hosts and return the file with the results."""
    context = multiprocessing.get_context("spawn")
    path, secret = folder / f"links-{len(hosts)}.toml", secrets.token_bytes(32)
    ranks = [
        context.Process(target=_measure, args=(rank, tuple(hosts), folder, secret, path)) for rank in range(len(hosts))
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    return path


def _measure(rank: int, hosts: tuple[str, ...], folder: Path, secret: bytes, path: Path) -> None:
    Enter(hosts)(rank)
    options = TransportOptions(shared_memory=False, cidr=CIDR)
    allgather = make_file_allgather(folder, rank, len(hosts))
    with connect(rank, len(hosts), allgather, secret, job_id="links", options=options) as t:
        link = measure_latency_and_bandwidth(t, [range(len(hosts))])
    if rank == 0:
        text = f"[between]\nalpha_us = {link.alpha * 1e6}\ngbit_s = {8e-9 / link.beta}\ngamma = {link.gamma}\n"
        path.write_text(text, encoding="utf-8")


def compare_step_times(args: argparse.Namespace, processes: int, data: pa.Table, folder: Path) -> list[Row]:
    """Compare and print real and simulated times for each strategy and compute time distribution."""
    rows = []
    with throttled_hosts(processes, args.rate, QUEUE, args.tcp) as hosts:
        link = load_network_speeds(measure(hosts, folder)).between.link_cost_model
        print(f"{processes} hosts: {1e6 * link.alpha:.0f} us, {8e-9 / link.beta:.3f} Gbit/s,", end=" ", flush=True)
        backend = ProcessBackend(processes, Enter(tuple(hosts)), DRIVER)
        alone_s, _ = measure_fit(ALONE, TIMES["constant"], backend, processes, data)
        print(f"{1e3 * alone_s:.1f} ms of a local step; seconds of a step measured, simulated, ratio")
        for name in args.modes:
            for kind, compute in TIMES.items():
                real, slept = measure_fit(MODES[name], compute, backend, processes, data)
                local: Any = Replayed(slept, alone_s - SLEEP_S)
                mode, nbytes = MODES[name].simulated(processes), 4 * (BALLAST + 18)
                through = simulate(mode, Cluster(processes, link), local, nbytes, steps=len(slept)).throughput
                rows.append(Row(f"{name}, {kind}, {processes}", real, through.step_s, through.step_s / real, "s"))
                print(f"  {rows[-1].name:<36} {real:8.4f} {through.step_s:8.4f} {rows[-1].ratio:6.3f}", flush=True)
    return rows


def main() -> None:
    """Measure, simulate and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--rate", default="200mbit", help="link rate in tc syntax")
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--modes", nargs="+", default=list(MODES), choices=list(MODES), metavar="NAME")
    parser.add_argument("--tcp", default="reno", help="congestion control of the links")
    args = parser.parse_args()
    if not can_throttle():
        sys.exit("throttled links need root, `ip` and `tc`")
    data = pa.Table.from_batches(synthetic(ROWS * max(args.processes) * (WARM_UP + STEPS + 2), (8,), 2, seed=0))
    with tempfile.TemporaryDirectory() as folder:
        rows = [row for processes in args.processes for row in compare_step_times(args, processes, data, Path(folder))]
    print()
    report(rows, args.json)
    worst = max(rows, key=lambda row: abs(row.ratio - 1))
    within = sum(abs(row.ratio - 1) <= CLOSE for row in rows)
    print(f"{within} of {len(rows)} within {CLOSE:.0%}; the farthest is {worst.name}, {worst.ratio:.3f}")


if __name__ == "__main__":
    main()
