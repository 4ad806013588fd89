"""Measure how default fits use many task slots, and simulate them on 16 hosts of 16 cores.

python -m bench.scaling.workers [PART ...] [--models NAME ...] [--layout HOSTS RANKS_PER_HOST] [--data DIR]
    [--json FILE] [--plot FILE]

income      CPU time of `sparkdl train conf/income.toml` on 32 slots against 2. Needs an idle machine and psutil.
ranks       Up to 64 real ranks with paced compute under `ulimit -n 256`, and the simulator's error for them.
statistics  Bytes that reach the driver when 256 shards are written.
retail      Accuracy of the large-batch defaults against batches of 256 rows, on the retail data.
clicks      The same on 10 million click rows. It takes most of an hour, so it runs only if named.
cluster     Planned fits of two large tables, click rows and ResNet-20, simulated from measured step times.
hosts       The error of that simulation on 4 to 16 network namespaces. It needs root, so it runs only if named.

Results are merged into the --json file, from which --plot draws the parts `ranks` and `cluster`.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"  # as in a Spark task with one core

import argparse
import json
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from bench.scaling._cluster import LARGE_TABLES, MODELS, load_problem, open_simulation
from bench.scaling._driver_bytes import measure_driver_bytes
from bench.scaling._fits import Problem, load_clicks, load_retail, measure_accuracy, measure_income_cpu_s
from bench.scaling._hosts import LAYOUTS, check_hosts, preload_in_ranks
from bench.scaling._ranks import measure_rank_scaling
from bench.support.throttled_hosts import can_throttle

Row = dict[str, Any]
Rows = list[Row]
NAMED_ONLY = ("clicks", "hosts")
CHECKED_MODELS = ("flights", "clicks")  # with small and with large messages
CHECKED_ROWS = 100_000  # all ranks share this machine's memory, and each holds the target statistics
SMALL_BATCH_SIZE = 256
SLOTS = (1, 4, 16, 64, 256)
SMALLER_ROWS = (1_000, 30_000)  # data sizes at which more slots must not slow a fit


def measure_income(_: argparse.Namespace) -> Rows:
    """Measure the small fit on both slot counts, after a run that fills the caches."""
    measure_income_cpu_s(2)
    seconds = {slots: measure_income_cpu_s(slots) for slots in (2, 32)}
    return [{"slots": slots, "CPU s": cpu_s, "ratio": cpu_s / seconds[2]} for slots, cpu_s in seconds.items()]


def measure_ranks(_: argparse.Namespace) -> Rows:
    """Measure the paced ranks, with the relative error of the simulated step time."""
    results = measure_rank_scaling()
    return [each._asdict() | {"simulator error": each.simulated_step_s / each.step_s - 1} for each in results]


def compare_batch_sizes(problem: Problem) -> Iterator[Row]:
    """Train with the default batch size, and with a small one."""
    yield measure_accuracy(problem)
    yield measure_accuracy(problem, batch_size=SMALL_BATCH_SIZE)


def simulate_cluster(args: argparse.Namespace) -> Iterator[Row]:
    """Simulate each model at its full size on every slot count, and samples at smaller sizes on the most slots."""
    for name in args.models or MODELS:
        problem, size = load_problem(name, args.data)
        cases = [(size, slots) for slots in SLOTS]
        if name not in LARGE_TABLES:
            cases += [(smaller, SLOTS[-1]) for smaller in SMALLER_ROWS]
        with open_simulation(problem) as simulation:
            for case in cases:
                yield {"model": name} | simulation.simulate(*case)._asdict()


def check_simulation(args: argparse.Namespace) -> Iterator[Row]:
    """Compare real and simulated steps of each model on each layout of hosts."""
    if not can_throttle():
        sys.exit("the part `hosts` needs root, `ip` and `tc`")
    preload_in_ranks()
    for name in args.models or CHECKED_MODELS:
        problem, size = load_problem(name, args.data, CHECKED_ROWS)
        with open_simulation(problem) as simulation:
            for hosts, per_host in args.layouts or LAYOUTS:
                yield {"model": name} | check_hosts(simulation, size, hosts, per_host)._asdict()


PARTS: dict[str, Callable[[argparse.Namespace], Iterable[Row]]] = {
    "income": measure_income,
    "ranks": measure_ranks,
    "statistics": lambda _: [{"shards": 256, "driver MiB": measure_driver_bytes(256) / 2**20}],
    "retail": lambda _: compare_batch_sizes(load_retail()),
    "clicks": lambda args: compare_batch_sizes(load_clicks(args.data, 10_000_000)),
    "cluster": simulate_cluster,
    "hosts": check_simulation,
}


def plot(results: dict[str, Rows], path: Path) -> None:
    """Plot the speedup over one core: measured for the paced ranks, and simulated for the models."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.5), layout="constrained")
    axes = figure.subplots()
    axes.plot(SLOTS, SLOTS, color="0.75", linewidth=1, label="linear")
    points = [row for row in results.get("cluster", []) if row["rows"] not in SMALLER_ROWS]
    for name in dict.fromkeys(row["model"] for row in points):
        own = [row for row in points if row["model"] == name]
        label = f"simulated: {name}, {own[0]['rows']:,} rows"
        axes.plot([row["slots"] for row in own], [row["speedup"] for row in own], "o--", fillstyle="none", label=label)
    if ranks := results.get("ranks"):
        speedups = [row["ranks"] * row["efficiency"] for row in ranks]
        axes.plot([row["ranks"] for row in ranks], speedups, "ks-", label="measured: real ranks with paced compute")
    axes.set(xscale="log", yscale="log", xlabel="task slots", ylabel="speedup over one core")
    axes.set_xticks(SLOTS, map(str, SLOTS))
    axes.set_yticks(SLOTS, map(str, SLOTS))
    axes.minorticks_off()
    axes.legend()
    figure.savefig(path, dpi=100)


def main() -> None:
    """Run the parts, and print one line for each result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=[name for name in PARTS if name not in NAMED_ONLY])
    parser.add_argument("--models", nargs="+", choices=MODELS, help="models of the parts `cluster` and `hosts`")
    parser.add_argument(
        "--layout", dest="layouts", action="append", type=int, nargs=2, metavar=("HOSTS", "RANKS_PER_HOST")
    )
    parser.add_argument("--data", type=Path, help="folder for the generated click rows; a temporary one if absent")
    parser.add_argument("--json", type=Path, help="file of results")
    parser.add_argument("--plot", type=Path, help="PNG file")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"PART must be one of {', '.join(PARTS)}; got {', '.join(sorted(unknown))}")
    results = json.loads(args.json.read_text()) if args.json and args.json.exists() else {}
    with tempfile.TemporaryDirectory() as temporary:
        args.data = args.data or Path(temporary)
        for part in args.parts:
            results[part] = []
            for row in PARTS[part](args):
                results[part].append(row)
                cells = (
                    f"{key} {value:.4g}" if isinstance(value, float) else f"{key} {value}" for key, value in row.items()
                )
                print(f"{part}: {', '.join(cells)}", flush=True)
            if args.json:
                args.json.write_text(json.dumps(results, indent=1))
    if args.plot:
        plot(results, args.plot)


if __name__ == "__main__":
    main()
