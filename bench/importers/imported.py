"""Compare the training throughput of imported modules with that of eager PyTorch, on one core.

python -m bench.importers.imported [MODULE ...] [--seconds 8] [--json FILE]

sparkdl's step is that of `fit` with one worker, and includes reading the minibatch and the metrics. PyTorch gets a
minibatch that is ready, a fused optimizer and, for images, the faster memory format. Both use AdamW, run in separate
processes and take turns. Times are CPU times. Memory is the peak during the steps, above the level after the imports.
The target is a ratio of at least 1.3 for every module.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import multiprocessing
import statistics
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import pyarrow as pa
import torch

import sparkdl
from bench.importers._torch_modules import WORKLOADS
from bench.support.memory import read_megabytes, reset_peak
from bench.support.report import Row, arguments, report
from sparkdl.ops.norm import channel_sum

LR = 1e-4
STEPS_PER_EPOCH = 20
STEPS_PER_TURN = 3


def train_with_sparkdl(name: str, should_continue: Callable[[], bool]) -> None:
    """Fit a module, and call `should_continue` after every step."""

    class Ask(sparkdl.Callback):
        def step_end(self, run: Any, logs: object) -> None:
            if not should_continue():
                raise SystemExit

    rng = np.random.default_rng(0)
    batches = [WORKLOADS[name].draw(rng) for _ in range(STEPS_PER_EPOCH)]
    rows = pa.table({key: to_column(np.concatenate([batch[key] for batch in batches])) for key in batches[0]})
    spec = sparkdl.DataSpec(rows.column_names[:-1], "labels")
    training = {"batch_size": len(batches[0]["labels"]), "epochs": 10_000, "dashboard": False}
    optimizer = sparkdl.optim.AdamW(LR)
    sparkdl.fit(
        rows, WORKLOADS[name].build(), spec, optimizer=optimizer, training=training, callbacks=[Ask()], workers=1
    )


def to_column(values: Any) -> pa.Array:
    """Convert an array to nested lists."""
    column = pa.array(values.ravel())
    for size in reversed(values.shape[1:]):
        column = pa.FixedSizeListArray.from_arrays(column, size)
    return column


def train_with_torch(name: str, should_continue: Callable[[], bool], is_channels_last: bool) -> None:
    """Train a module in eager mode, and call `should_continue` after every step."""
    module = WORKLOADS[name].build()
    batch = {key: torch.tensor(values) for key, values in WORKLOADS[name].draw(np.random.default_rng(0)).items()}
    if is_channels_last:
        module = module.to(memory_format=torch.channels_last)
        batch["x"] = batch["x"].contiguous(memory_format=torch.channels_last)
    *inputs, labels = batch.values()
    optimizer = torch.optim.AdamW(module.parameters(), LR, fused=True)
    while True:
        optimizer.zero_grad()
        loss = module(**batch).loss if labels.ndim > 1 else torch.nn.functional.cross_entropy(module(*inputs), labels)
        loss.backward()
        optimizer.step()
        if not should_continue():
            return


def serve(pipe: Connection, name: str, mode: str) -> None:
    """Train, and after each step send its CPU time and its peak memory, and wait."""
    torch.manual_seed(0)
    WORKLOADS[name].build()  # imports its classes
    channel_sum(np.ones((2, 2), np.float32))  # loads what compiled kernels need, as torch's are loaded
    before_mb = read_megabytes("VmRSS")
    started = time.process_time()

    def should_continue() -> bool:
        nonlocal started
        pipe.send((time.process_time() - started, read_megabytes("VmHWM") - before_mb))
        answer: bool = pipe.recv()
        reset_peak()
        started = time.process_time()
        return answer

    if mode == "sparkdl":
        train_with_sparkdl(name, should_continue)
    else:
        train_with_torch(name, should_continue, mode == "channels_last")


def measure(name: str, seconds: float) -> list[Row]:
    """Alternate between the libraries, and return their median rates and their peak memory."""
    batch = WORKLOADS[name].draw(np.random.default_rng(0))
    context = multiprocessing.get_context("spawn")
    pipes = []
    for mode in ("sparkdl", "eager", *["channels_last"] * ("x" in batch)):
        ours, theirs = context.Pipe()
        context.Process(target=serve, args=(theirs, name, mode), daemon=True).start()
        theirs.close()
        pipes.append(ours)
    for pipe in pipes:
        pipe.recv()  # the first step includes importing and compiling
    steps: list[list[tuple[float, float]]] = [[] for _ in pipes]
    end = time.monotonic() + seconds
    while time.monotonic() < end or len(steps[0]) < 2 * STEPS_PER_TURN:
        for pipe, own in zip(pipes, steps, strict=True):
            own += [pipe.send(True) or pipe.recv() for _ in range(STEPS_PER_TURN + 1)][1:]
    for pipe in pipes:
        pipe.send(False)
    rate, *rates = (len(batch["labels"]) / statistics.median(step_s for step_s, _ in own) for own in steps)
    peak, *peaks = (max(mb for _, mb in own) for own in steps)
    return [
        Row.more_is_better(name, rate, max(rates), "samples/s"),
        Row.less_is_better(f"{name} memory", peak, min(peaks), "MB"),
    ]


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("modules", nargs="*", metavar="MODULE", help=f"of {', '.join(WORKLOADS)}; all by default")
    parser.add_argument("--seconds", type=float, default=8, help="measurement time per module")
    args = parser.parse_args()
    if unknown := set(args.modules) - set(WORKLOADS):
        parser.error(f"unknown modules {', '.join(sorted(unknown))}; there are {', '.join(WORKLOADS)}")
    report([row for name in args.modules or WORKLOADS for row in measure(name, args.seconds)], args.json)


if __name__ == "__main__":
    main()
