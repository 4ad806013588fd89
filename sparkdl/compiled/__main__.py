"""Compile all kernels ahead of time, such as in a container image. Jobs otherwise compile on first use."""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from sparkdl._base.resources import available_cpus
from sparkdl.compiled.cache import LOCK_TIMEOUT_S, find_writable_folder, hold_compile_lock
from sparkdl.compiled.dispatch import diagnose_numba
from sparkdl.compiled.fingerprint import cpu_name, list_kernel_modules, list_portable_settings
from sparkdl.compiled.kernels import KERNEL_DTYPES, KERNELS, Kernel

MAX_PROCESSES = 8  # each takes 300 MB, and more would only wait for the slowest module
SLOWEST = ("winograd", "products", "matmul", "recurrent")  # compiled first, so that all processes finish together


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `python -m sparkdl.compiled` and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m sparkdl.compiled", description=__doc__)
    parser.add_argument("--only", choices=KERNEL_DTYPES, help="compile one dtype only; training defaults to float32")
    parser.add_argument("--portable", action="store_true", help="compile for all CPUs with AVX2 or AVX-512")
    parser.add_argument("--quiet", action="store_true", help="print nothing if all kernels are already compiled")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--export", type=Path, help=argparse.SUPPRESS)  # the cache root of a packed environment
    args = parser.parse_args(arguments)
    dtypes = (args.only,) if args.only else KERNEL_DTYPES
    if problem := diagnose_numba():
        print(f"Cannot compile the kernels: {problem}", file=sys.stderr)
        return 1
    if args.worker:
        compile_modules(dtypes)
        return 0
    if args.portable and (levels := list_portable_settings()):
        # numba reads its target once, so each level needs a process.
        command = _build_command(args, *["--quiet"] * args.quiet, *(("--export", args.export) if args.export else ()))
        environment = dict(os.environ)
        if args.export and (folder := find_writable_folder()):
            # Executors would prefer portable code from this host's cache, which would change the rounding of its jobs.
            environment["NUMBA_CACHE_DIR"] = str(folder.parent / "packed")
        return int(any(subprocess.run(command, env=environment | level, check=False).returncode for level in levels))
    code = _compile_in_processes(args, dtypes)
    if args.export and not code:
        for kernel in KERNELS:
            for dtype in set(dtypes).intersection(kernel.dtypes):
                if kernel.cache is not None:
                    kernel.cache.export(kernel.signature(dtype), args.export)
    return code


def _compile_in_processes(args: argparse.Namespace, dtypes: Sequence[str]) -> int:
    if _are_all_kernels_cached(dtypes):
        if not args.quiet:
            print("All kernels are already compiled.")
        return 0
    if (folder := find_writable_folder(prefer_package=not args.export)) is None:
        print("No kernel cache folder is writable. Set NUMBA_CACHE_DIR to a writable folder.", file=sys.stderr)
        return 1
    print(f"Compiling the kernels for {cpu_name()} into {folder} ...", flush=True)
    command = _build_command(args, "--worker")
    environment = os.environ | {"NUMBA_CACHE_DIR": str(folder.parent)}
    for process in [subprocess.Popen(command, env=environment) for _ in range(min(available_cpus(), MAX_PROCESSES))]:
        process.wait()
    return 0 if _are_all_kernels_cached(dtypes) else 1


def _build_command(args: argparse.Namespace, *options: str | Path) -> list[str | Path]:
    python = [sys.executable, "-I"] if sys.flags.isolated else [sys.executable]
    return [*python, "-m", "sparkdl.compiled", *(("--only", args.only) if args.only else ()), *options]


def compile_modules(dtypes: Sequence[str]) -> None:
    """Compile all missing kernels, sharing the work with other processes that do the same.

    The first pass skips modules that another process has locked. The second pass waits for those modules and compiles
    anything that a failed process left out.
    """
    modules = sorted(list_kernel_modules(), key=lambda name: not name.endswith(SLOWEST))
    for timeout_s in (0.0, LOCK_TIMEOUT_S):
        for dtype in dtypes:
            for module in modules:
                with hold_compile_lock(f"{module}-{dtype}", timeout_s) as acquired:
                    if acquired or timeout_s:
                        for kernel in _find_missing_kernels(module, dtype):
                            kernel.load_or_compile(dtype)


def _find_missing_kernels(module: str, dtype: str) -> list[Kernel]:
    importlib.import_module(module)
    kernels = [k for k in KERNELS if k.function.__module__ == module and dtype in k.dtypes]
    return [k for k in kernels if k.cache is not None and k.cache.read(k.signature(dtype)) is None]


def _are_all_kernels_cached(dtypes: Sequence[str]) -> bool:
    return not any(_find_missing_kernels(module, dtype) for module in list_kernel_modules() for dtype in dtypes)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends all processes without a traceback
    sys.exit(main())
