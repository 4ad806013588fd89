"""The options, processes and tables that the GPU benchmarks share. Imports neither NumPy nor PyTorch."""

from __future__ import annotations

import argparse
import dataclasses
import json
import math
import multiprocessing
import os
import statistics
import sys
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

CORES = len(os.sched_getaffinity(0))
EXIT_S = 3

Results = dict[tuple[str, str], dict[str, float]]  # by case and side


def build_parser(description: str | None, sides: Collection[str], timeout_s: float) -> argparse.ArgumentParser:
    """Create a parser with the options of every script."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=("cuda", "torch:cpu"), default="cuda")
    parser.add_argument("--sides", nargs="+", choices=sides, default=list(sides))
    parser.add_argument("--tiny", action="store_true", help="only check that the script runs; the times mean nothing")
    parser.add_argument("--timeout", type=float, default=timeout_s, help="seconds after which a measurement fails")
    parser.add_argument("--workers", type=int, default=0, help="of sparkdl's fits; 0 leaves the choice to them")
    parser.add_argument("--training", type=json.loads, default={}, metavar="JSON", help="more training options")
    return parser


def build_fit_options(args: argparse.Namespace, **training: Any) -> dict[str, Any]:
    """Return the arguments of a quiet `sparkdl.fit` on the device."""
    import sparkdl

    training = {"dashboard": False, "device": args.device, **training, **args.training}
    return {"training": training, "workers": args.workers, "callbacks": [sparkdl.Progress(quiet=True)]}


def move_to_device(model: Any, device: str) -> Any:
    """Return a trained model that scores on the device."""
    return dataclasses.replace(model, model=dataclasses.replace(model.model, device=device))


def get_torch_device(args: argparse.Namespace) -> str:
    """Return PyTorch's name of the device."""
    return str(args.device).removeprefix("torch:")


def wait_for_device() -> float:
    """Wait for the queued kernels, and return the wall time, which all processes share."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return time.time()


class Worker:
    """A process that runs functions in turn. It starts on demand, and again after a crash or a timeout."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        self._environment = dict(environment or {})
        self._process: Any = None

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self.close(EXIT_S)

    def submit(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Start a call."""
        if self._process is None:
            context = multiprocessing.get_context("spawn")
            self.pipe, theirs = context.Pipe()
            self._process = context.Process(target=_serve, args=(theirs, self._environment))
            self._process.start()
            theirs.close()
        self.pipe.send((function, arguments))

    def receive(self, title: str, timeout_s: float) -> dict[str, float]:
        """Print and return the figures of the call. If it fails, print the reason and return no figures."""
        try:
            if self.pipe.poll(max(timeout_s, 0)):
                figures, error, is_usable = self.pipe.recv()
            else:
                figures, error, is_usable = {}, "it ran out of time", False
        except EOFError, OSError:
            figures, error, is_usable = {}, "its process has ended", False
        if not is_usable:
            self.close(0)
        text = f"FAILED: {error}" if error else ", ".join(f"{name} {value:.4g}" for name, value in figures.items())
        print(f"{title}: {text}\n", end="", flush=True)  # one write, because threads print too
        return dict(figures)

    def call(self, title: str, timeout_s: float, function: Callable[..., Any], *arguments: Any) -> dict[str, float]:
        """Submit a call and receive its figures."""
        self.submit(function, *arguments)
        return self.receive(title, timeout_s)

    def close(self, grace_s: float) -> None:
        """End the process."""
        if self._process is not None:
            self.pipe.close()
            self._process.join(grace_s)
            self._process.kill()
            self._process = None


def _serve(pipe: Connection, environment: Mapping[str, str]) -> None:
    os.environ.update(environment)
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        try:
            pipe.send((function(*arguments), None, True))
        except Exception, SystemExit:
            pipe.send(({}, traceback.format_exc(), _is_cuda_usable()))


def _is_cuda_usable() -> bool:
    """A failed kernel ends the CUDA context, and a failed graph capture can block the random generator."""
    torch = sys.modules.get("torch")
    try:
        if torch is not None and torch.cuda.is_initialized():
            torch.rand(1, device="cuda").item()
    except RuntimeError:
        return False
    return True


def call_in_fresh_process(
    title: str, args: argparse.Namespace, function: Callable[..., Any], *arguments: Any
) -> dict[str, float]:
    """Return the figures of `function(args, started, *arguments)`. `started` is the time before its process starts."""
    with Worker() as worker:
        return worker.call(title, args.timeout, function, args, time.time(), *arguments)


def print_ratios(results: Results, figure: str, pairs: Sequence[tuple[str, str]]) -> None:
    """Print a time by case and side, and for each pair of our side and a rival the ratios and their geometric mean."""
    cases = list(dict.fromkeys(case for case, _ in results))
    sides = list(dict.fromkeys(side for _, side in results))
    columns = {side: [results.get((case, side), {}).get(figure, math.nan) for case in cases] for side in sides}
    for ours, rival in pairs:
        if ours in sides and rival in sides:
            columns[f"{rival}/{ours}"] = [b / a for a, b in zip(columns[ours], columns[rival], strict=True)]
    lines = [[figure, *columns]]
    lines += [[case, *(f"{values[i]:.3g}" for values in columns.values())] for i, case in enumerate(cases)]
    if len(cases) > 1:
        lines.append(["geometric mean", *("" if name in sides else _format_mean(columns[name]) for name in columns)])
    print_table(lines)


def _format_mean(ratios: list[float]) -> str:
    known = [ratio for ratio in ratios if ratio > 0]
    return f"{statistics.geometric_mean(known):.3g} (of {len(known)})" if known else "nan"


def print_table(lines: Sequence[Sequence[str]]) -> None:
    """Print aligned columns after an empty line."""
    first, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
    print()
    for name, *cells in lines:
        print(name.ljust(first), *map(str.rjust, cells, widths), sep="  ", flush=True)
