"""Compare training throughput (forward, backward and update) with PyTorch's fastest mode on the same CPU.

python -m bench.kernels.ops [NET ...] [--threads 1] [--seconds 8] [--quick] [--eager] [--imported] [--as-set]
    [--default-allocator] [--precision bfloat16] [--json FILE]

Both libraries train the same networks on the same batches in separate processes, alternating every few steps. sparkdl
retains freed memory as a worker does, and uses compiled kernels if they are ready (SPARKDL_COMPILED=0 selects NumPy).
PyTorch uses fused optimizers and the fastest of its modes: eager in either memory format, torch.compile, and bfloat16
autocast if the CPU has bfloat16 instructions. Compiling takes minutes, so the result is cached in out/torch-compile.
Each mode retains freed memory as sparkdl does, and eager mode also runs with the allocator's default settings.
Memory is the peak above the level after both libraries are imported, compared with PyTorch's most frugal mode.
The share of the peak rate counts six operations per multiply-add of a direct forward pass. The peak rate is timed in
turns with each network.

--imported instead compares PyTorch modules, imported with `nn.from_torch`, with their native versions.

OPENBLAS_CORETYPE can force kernels for another processor, so it is ignored unless --as-set is given.
"""

from __future__ import annotations

import os
import sys

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = sys.argv[sys.argv.index("--threads") + 1] if "--threads" in sys.argv else "1"

if "--as-set" not in sys.argv:
    for _name in ("OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE"):
        os.environ.pop(_name, None)

os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", os.path.abspath("out/torch-compile"))

import math
import statistics
import time
from collections.abc import Callable

import numpy as np
from threadpoolctl import threadpool_info

from bench.kernels._framework_processes import Side
from bench.support.paired_models import SUITE
from bench.support.report import Row, arguments, report
from sparkdl.compiled.fingerprint import cpu_features

IMPORTED = ("mlp", "resnet20", "lstm", "transformer")
# Warm-up seconds per turn. The idle threads of OpenBLAS spin for about 0.1 s, and take a core from the next side.
SETTLING = 0.02 if os.environ["OMP_NUM_THREADS"] == "1" else 0.15
SQUARE, PRODUCT = np.ones((2, 1024, 1024), np.float32)


def medians(sides: list[Callable[[], float]], seconds: float, turn: int = 4) -> list[float]:
    """Alternate self-timing step functions for `seconds`, at least twice, and return each median time.

    The first steps of each turn are discarded: caches are cold and the other library's threads may still be spinning.
    """
    times: list[list[float]] = [[] for _ in sides]
    end = time.perf_counter() + seconds
    while time.perf_counter() < end or len(times[-1]) < 2 * turn:
        for side, samples in zip(sides, times, strict=True):
            settled = 0.0
            while settled < SETTLING:
                settled += side()
            samples.extend(side() for _ in range(turn))
    return [statistics.median(samples) for samples in times]


def time_large_product() -> float:
    """Time a matrix product in NumPy's BLAS that is large enough to reach the processor's peak rate."""
    started = time.perf_counter()
    np.matmul(SQUARE, SQUARE, out=PRODUCT)
    return time.perf_counter() - started


def describe_blas() -> str:
    """Describe NumPy's BLAS library and its target architecture."""
    blas = next((lib for lib in threadpool_info() if lib["user_api"] == "blas"), None)
    if blas is None:
        return "an unknown BLAS"
    set_by_hand = " as OPENBLAS_CORETYPE says" if "OPENBLAS_CORETYPE" in os.environ else ""
    return f"{blas['internal_api']} {blas['version']} for {blas.get('architecture', 'any processor')}{set_by_hand}"


def list_torch_modes(images: bool, eager_only: bool, default_allocator: bool) -> list[str]:
    """List the PyTorch modes that can be the fastest on this CPU."""
    modes = ["eager"] if eager_only else ["eager", "compile"]
    if not eager_only and cpu_features() & {"avx512bf16", "amx-bf16", "bf16"}:
        modes += [f"{mode}+bfloat16" for mode in modes]
    if images:
        modes = ["eager", *(f"{mode}+channels_last" for mode in modes)]
    return modes if default_allocator else ["eager", *(f"{mode}+retain" for mode in modes)]


def measure(name: str, seconds: float, threads: int, modes: list[str], precision: str) -> tuple[Row, Row, float]:
    """Measure both libraries' throughput and peak memory on one network, and meanwhile the peak FLOP/s."""
    entry = SUITE[name]
    compiler = Side(f"ours+{precision}", name, threads)  # fills the kernel cache, or compiling would count as memory
    compiler.wait_until_ready()
    compiler.close()
    sides = [Side(kind, name, threads) for kind in (f"ours+{precision}", *modes)]
    for side in sides:
        side.wait_until_ready()
    product_s, *step_s = medians([time_large_product, *(side.step for side in sides)], seconds)
    ours, *theirs = (entry.batch / s for s in step_s)
    our_mb, *their_mb = (side.close() for side in sides)
    best, mode = max(zip(theirs, modes, strict=True))
    rate = Row.more_is_better(f"{name} ({mode})", ours, best, "samples/s")
    return rate, Row.less_is_better(f"{name} memory", our_mb, min(their_mb), "MB"), 2 * len(SQUARE) ** 3 / product_s


def measure_imported(name: str, seconds: float, threads: int) -> Row:
    """Measure the throughput of an imported PyTorch module and of its native version."""
    sides = [Side(kind, name, threads) for kind in ("imported", "ours")]
    for side in sides:
        side.wait_until_ready()
    imported, native = (SUITE[name].batch / s for s in medians([side.step for side in sides], seconds))
    for side in sides:
        side.close()
    return Row.more_is_better(f"{name}, imported against native", imported, native, "samples/s")


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("nets", nargs="*", metavar="NET", help=f"of {', '.join(SUITE)}; all if none is named")
    parser.add_argument("--threads", type=int, default=1, help="threads per library")
    parser.add_argument("--seconds", type=float, default=8, help="measurement time per network")
    parser.add_argument("--as-set", action="store_true", help="leave OPENBLAS_CORETYPE as the environment has it")
    parser.add_argument("--quick", action="store_true", help="one second for each net")
    parser.add_argument("--eager", action="store_true", help="compare with eager float32 PyTorch only")
    parser.add_argument("--default-allocator", action="store_true", help="do not make PyTorch retain freed memory")
    parser.add_argument("--imported", action="store_true", help="compare imported modules with native networks")
    parser.add_argument("--precision", choices=("float32", "bfloat16"), default="float32", help="of sparkdl")
    args = parser.parse_args()
    if unknown := set(args.nets) - set(SUITE):
        parser.error(f"unknown nets {', '.join(sorted(unknown))}; there are {', '.join(SUITE)}")
    seconds = 1 if args.quick else args.seconds
    if args.imported:
        report([measure_imported(name, seconds, args.threads) for name in args.nets or IMPORTED], args.json)
        return
    rows = []
    memory = []
    print(f"NumPy multiplies with {describe_blas()}")
    for name in args.nets or SUITE:
        entry = SUITE[name]
        modes = list_torch_modes(len(entry.in_shape) == 3, args.eager, args.default_allocator)
        row, mb, peak = measure(name, seconds, args.threads, modes, args.precision)
        # A multiply-add is two operations, and the backward pass makes two for each of the forward pass.
        work = 6 * entry.ours().count_multiply_adds(entry.in_shape)
        print(
            f"{name}: {row.ours * work / peak:.0%} of its {peak / 1e9:.0f} GFLOP/s, ratio {row.ratio:.2f}", flush=True
        )
        rows.append(row)
        memory.append(mb)
    report(rows + memory, args.json)
    print(f"geometric mean {math.exp(statistics.mean(math.log(row.ratio) for row in rows)):.2f}")


if __name__ == "__main__":
    main()
