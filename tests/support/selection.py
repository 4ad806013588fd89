"""Print pytest's arguments for a part of the tests, one per line, and explain the selection on stderr."""

from __future__ import annotations

import argparse
import math
import re
import sys
from pathlib import Path

from tests.support import baseline
from tests.support.durations import TIERS, list_all_files, locate_record, read_record
from tests.support.history import list_changed_files, run_git
from tests.support.relevance import Relevance, list_used_modules

CORE_TESTS = ".ci/core_tests"
# Seconds of recorded durations, beside the core tests. Three processes run the largest budget in 11 minutes.
BUDGET_PER_CHANGE_S = 600
MAX_BUDGET_S = 2000
# The core tests read the releases, whose hundreds of files would outweigh the source. CI writes the other records.
RECORDS = ("tests/golden/releases/", ".ci/durations/", ".ci/tiers/", baseline.PATH)
UNMEASURED_S = 20  # assumed for a new file
OVERHEAD_S = 10  # keeps the shortest files from outranking more relevant ones
OWN_WEIGHT = 4  # a changed test file is surely affected, while every other match is a guess
RECENT_FILES = 30  # about this many of the latest changed files have priority


def list_unmeasured_files(root, tier):
    """List the test files that have no duration, or have changed since the durations were committed."""
    record = read_record(root, tier)
    commit = run_git(root, "rev-list", "-1", "HEAD", "--", locate_record(root, tier))
    changed = list_changed_files(root, commit or "HEAD")
    return [file for file in list_all_files(root) if file not in record or file in changed]


def read_core_tests(root):
    lines = [line for line in (root / CORE_TESTS).read_text().splitlines() if line and not line.startswith("#")]
    matches = [path.relative_to(root).as_posix() for line in lines if "*" in line for path in sorted(root.glob(line))]
    return [line for line in lines if "*" not in line] + matches


def sort_longest_first(files, record):
    """Start the long files first, so that the test processes finish together. New files count as the longest."""
    return sorted(files, key=lambda file: (-record.get(file, math.inf), file))


def weigh_changes(root, base):
    """Return a weight for each file that changed since `base`, or for all source if that commit is unknown.

    The latest changes weigh most, because earlier runs have tested the others.
    """
    log = run_git(root, "log", "--format=%x00", "--name-only", "--no-renames", f"{base}..HEAD" if base else "-20", "--")
    steps = [list_changed_files(root, "HEAD"), *(commit.strip().splitlines() for commit in log.split("\0"))]
    source = (path.relative_to(root).as_posix() for path in root.glob("sparkdl/**/*.py"))
    changed = set(list_changed_files(root, base)) if base else set(source).union(*steps)
    changed = {file for file in changed if not file.startswith(RECORDS)}
    weights = {}
    for files in [*steps, changed]:
        new = changed.intersection(files) - weights.keys()
        weights |= {file: 1 + RECENT_FILES / (len(weights) + len(new)) for file in new}
    return weights


def find_affected_tests(root, base, weights, seconds):
    """Return the tests that belong to the changes, in order of priority, each with the changed file that ranks it.

    A test comes early if it is among the best matches of some change, if that change is recent, and if it is short.
    """
    relevance = Relevance(root, [file for file in seconds if seconds[file]])
    candidates = []
    for file, weight in weights.items():
        diff = run_git(root, "diff", "--no-color", "--no-ext-diff", "-U0", base, "--", file) if base else ""
        lines = "\n".join(re.findall(r"^[-+](?![-+]).*", diff, re.MULTILINE))
        for rank, test in enumerate(relevance.rank_tests(file, lines), 1):
            priority = weight * (OWN_WEIGHT if test == file else 1 / rank) / math.sqrt(seconds[test] + OVERHEAD_S)
            candidates.append((-priority, test, file))
    causes = {}
    for _, test, file in sorted(candidates):
        causes.setdefault(test, file)
    return causes


def select_affected(root, max_budget_s=MAX_BUDGET_S):
    """Return the core tests and, as far as the budget lasts, those of the changes; and an explanation."""
    record = read_record(root, "long")
    seconds = {file: record.get(file, UNMEASURED_S) for file in list_all_files(root)}
    base = baseline.read_baseline(root).commit
    weights = weigh_changes(root, base)
    causes = find_affected_tests(root, base, weights, seconds)
    core = read_core_tests(root)
    # A change may have given long tests to a file that had none.
    files = {file for file in seconds if file in core or file not in record or (not record[file] and file in weights)}
    left_s = min(BUDGET_PER_CHANGE_S * len(weights), max_budget_s)
    for file in causes:
        if file not in files and seconds[file] <= left_s:
            files.add(file)
            left_s -= seconds[file]

    unknown = f"This checkout lacks the commit in {baseline.PATH}, so all source counts as changed."
    lines = [f"{len(weights)} files have changed since CI passed at {base[:8]}." if base else unknown]
    sections = {
        "Running for the changes, by priority": [file for file in causes if file in files],
        "Running as core tests, or for lack of a duration": sorted(file for file in files - {*causes} if seconds[file]),
        "Affected, but did not fit": [file for file in causes if file not in files],
    }
    for title, listed in sections.items():
        lines.append(f"{title}: {len(listed)} files, {sum(map(seconds.get, listed)):.0f} s")
        lines += [f"  {seconds[file]:4.0f} s  {file:<60} {causes.get(file, '')}".rstrip() for file in listed]
    lines.append("`make test-long` runs all long tests.")
    single_tests = [test for test in core if test.partition("::")[0] not in files]
    return [*sort_longest_first(files, record), *single_tests], "\n".join(lines)


def select_package(root, package):
    """Return the package's folder of tests, and the files that use the package directly or through `tests.support`."""
    packages = sorted(path.parent.name for path in root.glob("sparkdl/*/__init__.py"))
    if package not in packages:
        sys.exit(f"PACKAGE must be one of {', '.join(packages)}; got {package}.")

    def uses_any(path, modules):
        return any(f"{name}.".startswith(f"{module}.") for name in list_used_modules(path) for module in modules)

    modules = [f"sparkdl.{package}"]
    modules += [f"tests.support.{path.stem}" for path in root.glob("tests/support/*.py") if uses_any(path, modules[:1])]
    folder = f"tests/unit/{package}/"
    files = [file for file in list_all_files(root) if file.startswith(folder) or uses_any(root / file, modules)]
    return sort_longest_first(files, read_record(root, "long"))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    choice = parser.add_mutually_exclusive_group(required=True)
    choice.add_argument("--affected", action="store_true", help="the long tests of one run of .ci/run")
    choice.add_argument("--package", help="the tests that use this package of sparkdl")
    choice.add_argument("--changed", choices=TIERS.values(), help="the files without a current duration in this tier")
    arguments = parser.parse_args()
    root = Path.cwd()
    if arguments.affected:
        tests, explanation = select_affected(root)
        print(explanation, file=sys.stderr)
    elif arguments.package is not None:
        tests = select_package(root, arguments.package)
    else:
        tests = list_unmeasured_files(root, arguments.changed)
    print(*tests, sep="\n")


if __name__ == "__main__":
    main()
