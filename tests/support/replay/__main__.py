"""Run the fits of tests/support/replay/fits.py at the last release and at the work tree, and list those that differ.

A difference must be declared in .ci/replay.toml, and then runs the quality programs of its fit. No result is stored,
because processors round differently.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

from sparkdl.compiled.cache import PACKAGE_ROOT
from sparkdl.compiled.fingerprint import cpu_features, list_portable_settings
from tests.support.history import extract_commit, find_commit
from tests.support.quality import UNRELEASED_PROGRAMS
from tests.support.replay.fits import FITS, select_fits
from tests.support.spark_processes import ROOT, environment

SETTINGS = ".ci/replay.toml"
TIMEOUT_S = 1800
QUALITY_TEST = "tests/quality/test_released_quality.py::test_program_is_no_worse_than_in_any_release"
UNRELEASED_TEST = "tests/unit/compat/test_quality_records.py::test_unreleased_programs_keep_their_limits"


def choose_target():
    """Return the settings that compile the kernels for generic AVX2, unless NUMBA_CPU_NAME names another target.

    LLVM orders the terms of a sum as suits the target. Without one target, the list would depend on the processor.
    """
    if "NUMBA_CPU_NAME" in os.environ or not cpu_features() >= {"avx2", "fma"}:
        return {}
    return list_portable_settings()[0]


def run_fits(checkouts, patterns, scratch):
    """Run the fits with each checkout's package, concurrently. Return each checkout's results by fit."""
    # A kernel's cache file is named after its source, so both sides can share the work tree's cache.
    shared = {"NUMBA_CACHE_DIR": os.environ.get("NUMBA_CACHE_DIR", str(PACKAGE_ROOT))}
    shared |= dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    shared |= choose_target()
    shared["SPARKDL_COMPILED"] = os.environ.get("SPARKDL_COMPILED", "1")  # the fits are small enough for NumPy
    command = [sys.executable, "-m", "tests.support.replay.fits", "results.json", *patterns]
    processes = {}
    try:
        for number, checkout in enumerate(checkouts):
            folder = scratch / f"run-{number}"
            folder.mkdir()
            env = environment(PYTHONPATH=str(checkout), **shared)
            processes[folder] = subprocess.Popen(command, cwd=folder, env=env)
            _pin_to_core(processes[folder].pid, number)
        for checkout, process in zip(checkouts, processes.values(), strict=True):
            if process.wait(TIMEOUT_S):
                sys.exit(f"The fits of {checkout} could not be run; see the error above.")
    finally:
        for process in processes.values():
            process.kill()
            process.wait()
    return [json.loads((folder / "results.json").read_text()) for folder in processes]


def _pin_to_core(pid, number):
    """Give a process one core. The threads of a tiny fit mostly pass the interpreter lock, which is cheaper there."""
    if hasattr(os, "sched_setaffinity"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(pid, [cores[number % len(cores)]])


def compare(before, after, declared):
    """Return the lines of a report, the names of the fits that differ as `declared`, and the number of faults."""
    lines = []
    changed = []
    faults = 0
    for name, result in after.items():
        old = before[name]
        if "error" in result:
            lines.append(f"FAILED      {name}\n{result['error']}")
            faults += 1
        elif old != result:
            if "error" in old:
                difference = f"fails at the base with {old['error'].splitlines()[-1][:150]}"
            else:
                difference = "other " + " and ".join(part for part in result if result[part] != old[part])
            reason = next((reason for pattern, reason in declared.items() if fnmatchcase(name, pattern)), None)
            if reason is None:
                lines.append(f"UNDECLARED  {name}: {difference}")
                faults += 1
            else:
                lines.append(f"declared    {name}: {difference} ({reason})")
                changed.append(name)
    return lines, changed, faults


def check_declarations(declared):
    for pattern, reason in declared.items():
        if not select_fits([pattern]) or not isinstance(reason, str) or not reason.strip():
            sys.exit(
                f"An entry of [changed_fits] in {SETTINGS} must match a fit and give a reason; got {pattern!r} = "
                f'{reason!r}. Write "strategy/gossip*" = "why the results change".'
            )


def run_quality_programs(fits):
    programs = sorted({program for name in fits for program in FITS[name].programs})
    if not programs:
        return 0
    print(f"Running the quality programs of the declared fits: {', '.join(programs)}", flush=True)
    tests = sorted({UNRELEASED_TEST if each in UNRELEASED_PROGRAMS else f"{QUALITY_TEST}[{each}]" for each in programs})
    command = [sys.executable, "-m", "pytest", "-n", str(min(2, len(tests))), "--dist", "load", *tests]
    return subprocess.run(command, cwd=ROOT, check=False).returncode


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.support.replay", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="PATTERN", default=["*"], help="such as 'strategy/gossip*'")
    parser.add_argument("--base", help=f"the commit to compare with (default: the release in {SETTINGS})")
    parser.add_argument("--no-quality", action="store_true", help="do not run the quality programs")
    args = parser.parse_args()
    if unmatched := [pattern for pattern in args.patterns if not select_fits([pattern])]:
        parser.error(f"a pattern must match a fit; got {unmatched[0]}. The fits are {', '.join(FITS)}")
    return args


def main():
    args = parse_arguments()
    settings = tomllib.loads((ROOT / SETTINGS).read_text(encoding="utf-8"))
    check_declarations(settings["changed_fits"])
    name = args.base or settings["release"]
    if not (base := find_commit(ROOT, name)):
        sys.exit(f"The replay needs the commit {name}, which this checkout lacks. Run `git fetch --unshallow`.")
    # The declarations describe the differences from the release.
    declared = settings["changed_fits"] if base == find_commit(ROOT, settings["release"]) else {}
    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(temporary)
        after, before = run_fits([ROOT, extract_commit(ROOT, base, scratch / "base")], args.patterns, scratch)
    lines, changed, faults = compare(before, after, declared)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    lines.append(
        f"Replayed {len(after)} fits against {base[:8]} in {usage.ru_utime + usage.ru_stime:.0f} CPU seconds: "
        f"{len(changed)} differ as declared, and {faults} fail or differ without a declaration."
    )
    if faults:
        lines.append(f"If a difference is intended, add the fit and the reason to [changed_fits] in {SETTINGS}.")
    print(*lines, sep="\n", flush=True)
    if faults:
        return 1
    return 0 if args.no_quality else run_quality_programs(changed)


if __name__ == "__main__":
    sys.exit(main())
