"""Driver of modes.py: loads the data, runs each strategy and reports the results."""

from __future__ import annotations

import argparse
import json
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from bench.data.folder import require_all
from bench.strategies._strategy_fits import RATE, SLOWER, Bench, Result
from bench.strategies._strategy_plots import plot
from bench.strategies._strategy_report import goals, heading, line
from bench.strategies._strategy_settings import MODES, Mode
from bench.support.throttled_hosts import can_throttle, throttled_hosts

__all__ = ["run"]

SETTINGS = {"a": "equal workers, links of loopback", "b": f"links of {RATE}, the last worker {SLOWER} times as slow"}
VALID_ROWS = 4000


def run(args: argparse.Namespace) -> int:
    """Run the selected benchmarks and report them. Return exit status 1 if a strategy failed."""
    if args.from_json is not None:
        results, failed = read(args.from_json), []
    else:
        results, failed = measure_all(args)
    print("\n".join(goals(results)))
    if args.json is not None:
        args.json.write_text(json.dumps([asdict(result) for result in results], indent=1))
    if args.plot is not None:
        plot(results, args.plot, args.target)
    if failed:
        print(f"failed: {', '.join(failed)}")
    return bool(failed)


def read(paths: list[Path]) -> list[Result]:
    """Load and print saved results. Later files override earlier ones."""
    rows = [Result(**row) for path in paths for row in json.loads(path.read_text())]
    results = list({(row.setting, row.mode): row for row in rows}.values())
    for setting in SETTINGS:
        print(f"\n({setting}) {SETTINGS[setting]}\n{heading()}")
        print("\n".join(line(result) for result in results if result.setting == setting))
    return results


def measure_all(args: argparse.Namespace) -> tuple[list[Result], list[str]]:
    """Run all selected strategies and settings. Return the results and the names of the failures."""
    bench = Bench(*load(args.rows), args.epochs, args.workers, args.pace, args.target)
    wanted = [m for m in MODES if not args.modes or any(name in m.name for name in args.modes)]
    print(f"{args.rows} rows, {args.epochs} epochs, {args.workers} workers", end="; ")
    print(f"each gradient is padded to {args.pace * 1e3:g} ms; target: {args.target:.1%} of the validation rows")
    results, failed = list[Result](), list[str]()
    for setting in args.setting:
        if setting == "b" and not can_throttle():
            print("\n(b) failed: network namespaces need root, and the commands ip and tc")
            failed.append("(b)")
            continue
        for outcome in run_strategies(bench, setting, [m for m in wanted if setting in m.settings]):
            if isinstance(outcome, str):
                failed.append(outcome)
            else:
                results.append(outcome)
    return results, failed


def run_strategies(bench: Bench, setting: str, modes: list[Mode]) -> Iterator[Result | str]:
    """Run and print each strategy, yielding its result, or its name if it failed."""
    print(f"\n({setting}) {SETTINGS[setting]}\n{heading()}", flush=True)
    with create_hosts(setting, bench.workers) as hosts:
        for mode in modes:
            try:
                result = bench.run(setting, mode, hosts)
                print(line(result), flush=True)
                yield result
            except Exception:
                print(f"{mode.name} failed:\n{traceback.format_exc()}", flush=True)
                yield f"({setting}) {mode.name}"


def load(rows: int) -> tuple[pa.Table, pa.Table, pa.Table]:
    """Load the training, validation and test sets."""
    files = require_all("mnist/train.parquet", "mnist/test.parquet")
    table, test = (pq.read_table(file) for file in files)
    if not 0 < rows <= len(table) - VALID_ROWS:
        raise SystemExit(
            f"--rows must be in [1, {len(table) - VALID_ROWS}], leaving {VALID_ROWS} for validation; got {rows}"
        )
    order = np.random.default_rng(0).permutation(len(table))
    return table.take(order[:rows]), table.take(order[-VALID_ROWS:]), test


@contextmanager
def create_hosts(setting: str, workers: int) -> Iterator[list[str]]:
    """Create the network namespaces for a setting's workers, if it needs any."""
    if setting == "a":
        yield []
        return
    with throttled_hosts(workers, RATE) as hosts:
        yield hosts
