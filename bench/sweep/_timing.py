"""Timing of a use against its rivals, and the registry of the uses."""

from __future__ import annotations

import contextlib
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

import sparkdl

SCRATCH = tempfile.TemporaryDirectory()
QUIET = [sparkdl.Progress(quiet=True)]
ROWS: dict[str, Callable[[], Times]] = {}
CPU_BY_PROCESS: dict[int, float] = {}


class Times(NamedTuple):
    ours: float
    rival: float
    first: float | None = None
    note: str = ""


def row(function: Callable[..., Any]) -> Callable[..., Any]:
    ROWS[function.__name__] = function
    return function


def measure(function: Callable[..., Any], calls: int = 1, clock: Callable[[], float] = time.process_time) -> float:
    start = clock()
    for _ in range(calls):
        function()
    return (clock() - start) / calls


def race(
    ours: Callable[..., Any],
    rivals: dict[str, Callable[..., Any]],
    turns: int = 2,
    calls: int = 1,
    clock: Callable[[], float] = time.process_time,
) -> Times:
    """Time `ours` against the fastest of the named `rivals`."""
    sides = {"sparkdl": ours, **rivals}
    first = {name: measure(side, 1, clock) for name, side in sides.items()}
    best = dict(first)
    for _ in range(turns):
        for name, side in sides.items():
            best[name] = min(best[name], measure(side, calls, clock))
    own = best.pop("sparkdl")
    note = ", ".join(f"{name} {format_seconds(seconds)}" for name, seconds in best.items())
    return Times(own, min(best.values()), first["sparkdl"], note)


def format_seconds(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"


def count_finished_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def count_process_tree() -> float:
    """Return the CPU seconds of this process and its descendants. One that has ended keeps its last reading."""
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        with contextlib.suppress(psutil.Error):
            CPU_BY_PROCESS[process.pid] = sum(process.cpu_times()[:2])
    return sum(CPU_BY_PROCESS.values())


def python(*arguments: Any, **environment: str) -> Callable[..., Any]:
    """Return a function that runs Python in a new process."""
    command = [sys.executable, *map(str, arguments)]
    return lambda: subprocess.run(command, env=os.environ | environment, check=True, capture_output=True)


def scratch(name: str) -> str:
    return str(Path(SCRATCH.name, name))


def fit(*arguments: Any, callbacks: Any = (), training: Any = (), **options: Any) -> sparkdl.TrainedModel:
    training = {"dashboard": False, **dict(training)}
    return sparkdl.fit(*arguments, callbacks=[*QUIET, *callbacks], training=training, workers=1, **options)
