"""Steady training steps on one GPU: the eleven networks of docs/speed.md, and five imported modules.

python -m bench.gpus.steps [--cases NAME ...] [--sides SIDE ...]

sparkdl   `sparkdl.fit` on random rows. The time is that of the median epoch after the first.
eager     PyTorch with bfloat16 autocast, a fused optimizer, channels_last and a DataLoader, in sparkdl's process.
compiled  The same under torch.compile, with resident data. One CUDA graph holds the whole step, with the update.

All cases compile at once, each in its own process. Nothing is timed until they have finished or run out of time.
The targets are geometric means of 3 against eager and of 1 against compiled, with no case below 0.8.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from bench.gpus._runner import CORES, Results, Worker, build_parser, print_ratios

BUILT_IN = "mlp lenet5 vgg11 vgg16bn resnet20 resnet50 mobilenet lstm transformer minilm tabular"
IMPORTED = "torch_mlp torch_lstm torchvision_resnet18 timm_vit transformers_bert"
CASES = (*BUILT_IN.split(), *IMPORTED.split())
SIDES = ("sparkdl", "eager", "compiled")
MIN_COMPILE_THREADS = 4  # the large networks use the cores that the small ones free


def run(function: str, *arguments: Any) -> Any:
    """Call a function of `_step_sides`, which only the workers import."""
    from bench.gpus import _step_sides

    return getattr(_step_sides, function)(*arguments)


def compile_all(args: argparse.Namespace, stack: ExitStack) -> dict[str, Worker]:
    """Return the workers whose case has compiled in time."""
    threads = 1 if args.tiny else max(MIN_COMPILE_THREADS, CORES // len(args.cases))
    environment = {"TORCHINDUCTOR_COMPILE_THREADS": str(threads), "OMP_NUM_THREADS": "1"}
    pending = {name: Worker(environment) for name in args.cases}
    for name, worker in pending.items():
        stack.callback(worker.close, 0)
        worker.submit(run, "compile_step", args, name)
    deadline = time.monotonic() + args.compile_timeout
    ready = {}
    while pending:
        pipes = wait([worker.pipe for worker in pending.values()], max(0, deadline - time.monotonic()))
        for name in [name for name, worker in pending.items() if not pipes or worker.pipe in pipes]:
            worker = pending.pop(name)
            if worker.receive(f"{name} compiling", 0):
                ready[name] = worker
    return ready


def main() -> None:
    """Measure and print."""
    parser = build_parser(__doc__, SIDES, 60)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES, metavar="NAME", help=", ".join(CASES))
    parser.add_argument("--seconds", type=float, default=1.0, help="measurement time per case and side")
    parser.add_argument("--loader-workers", type=int, default=min(4, CORES - 1), help="of the eager side")
    parser.add_argument("--compile-timeout", type=float, default=600, help="seconds in which each case must compile")
    parser.add_argument("--wait-for", type=Path, metavar="FILE", help="after compiling, time nothing until it exists")
    parser.set_defaults(workers=1)
    args = parser.parse_args()
    args.seconds *= not args.tiny
    results: Results = {}
    with ExitStack() as stack:
        shared = stack.enter_context(Worker())
        shared.submit(run, "warm_up", args)
        compiled = compile_all(args, stack) if "compiled" in args.sides else {}
        shared.receive("starting", args.timeout)
        while args.wait_for and not args.wait_for.exists():
            time.sleep(0.1)
        for name in args.cases:
            for side in args.sides:
                worker = compiled.get(name) if side == "compiled" else shared
                call = (run, f"time_{side}", args, name)
                results[name, side] = worker.call(f"{name} {side}", args.timeout, *call) if worker else {}
    print_ratios(results, "step_ms", [("sparkdl", "eager"), ("sparkdl", "compiled")])


if __name__ == "__main__":
    main()
