"""A pytest plugin that compares each test file's duration with `.ci/durations`, and with --record-durations updates it.

The quick and the long tests have one record each. A duration never fails a test, because the machine may be busy.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from pathlib import Path

import pytest

TIERS = {"not long": "quick", "long": "long"}  # by marker expression
FOLDERS = ("tests/system", "tests/contract", "tests/unit")
HEADER = "# Written by `make durations`. Columns: file, seconds (0 without tests in this tier).\n"
# A file is reported if it takes this many times its recorded duration, and this many seconds more.
SLOWER_FACTOR = 1.5
SLOWER_S = {"quick": 5.0, "long": 30.0}  # the first long file of a process also warms up Spark and imports PyTorch
# The machine's speed is estimated from at least this many files of at least this duration.
MIN_REFERENCE_FILES = 5
MIN_REFERENCE_S = 2.0
FINISHED = (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)


def list_test_files(root, paths):
    """List the test files in these files and folders, relative to the root."""
    files = [file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])]
    return sorted({file.resolve().relative_to(root.resolve()).as_posix() for file in files})


def list_all_files(root):
    return list_test_files(root, [root / folder for folder in FOLDERS if (root / folder).exists()])


def locate_record(root, tier):
    return root / ".ci" / "durations" / f"{tier}.tsv"


def read_record(root, tier):
    """Return the seconds of each file that still exists."""
    path = locate_record(root, tier)
    lines = path.read_text().splitlines() if path.exists() else []
    rows = [line.split("\t") for line in lines if not line.startswith("#")]
    return {file: float(seconds) for file, seconds in rows if (root / file).exists()}


def write_record(root, tier, record):
    path = locate_record(root, tier)
    path.parent.mkdir(parents=True, exist_ok=True)
    rows = (f"{file}\t{seconds:.1f}\n" for file, seconds in sorted(record.items()))
    path.write_text(HEADER + "".join(rows))


def find_slower_files(record, seconds, margin_s):
    """Return the expected duration on this machine of each file that took much longer. A new file is expected at 0."""
    recorded = {file: record.get(file, 0.0) for file in seconds}
    ratios = [seconds[file] / before for file, before in recorded.items() if before >= MIN_REFERENCE_S]
    slowdown = statistics.median(ratios) if len(ratios) >= MIN_REFERENCE_FILES else 1.0
    expected = {file: slowdown * before for file, before in recorded.items()}
    return {
        file: usual for file, usual in expected.items() if seconds[file] > max(SLOWER_FACTOR * usual, usual + margin_s)
    }


class SessionFixtureTimer:
    """Notes in a test's report how long its session fixtures took to start, since other files use them too."""

    def __init__(self):
        self.seconds = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        start = time.perf_counter()
        try:
            return (yield)
        finally:
            if fixturedef.scope == "session":
                self.seconds += time.perf_counter() - start

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.session_fixture_s = self.seconds
        self.seconds = 0.0
        return report


class DurationRecorder:
    """Sums the durations by file, in the process that receives all reports."""

    def __init__(self, config, tier):
        self.root = config.rootpath
        self.tier = tier
        self.is_recording = config.getoption("--record-durations")
        self.record = read_record(self.root, tier)
        paths = [Path(config.invocation_params.dir, argument) for argument in config.args if "::" not in argument]
        if missing := [path for path in paths if not path.exists()]:
            raise pytest.UsageError(f"Test files and folders must exist; got {missing[0]}. Check the spelling.")
        self.files = set(list_test_files(self.root, paths))
        self.seconds = Counter()
        self.failed = set()
        self.failed_to_collect = set()

    def pytest_runtest_logreport(self, report):
        file = report.nodeid.partition("::")[0]
        self.seconds[file] += max(0.0, report.duration - getattr(report, "session_fixture_s", 0.0))
        if report.failed:
            self.failed.add(file)

    def pytest_collectreport(self, report):
        if not report.passed:  # a skipped module would seem to have no tests
            self.failed_to_collect.add(report.nodeid.partition("::")[0])

    def pytest_terminal_summary(self, terminalreporter, exitstatus):
        failed = self.failed | self.failed_to_collect
        passed = self.files - failed
        seconds = {file: max(self.seconds[file], 0.1) for file in passed if file in self.seconds}
        slower = find_slower_files(self.record, seconds, SLOWER_S[self.tier])
        path = locate_record(Path(), self.tier)
        if slower:
            terminalreporter.section(f"files that took much longer than in {path}", yellow=True)
        for file, usual in sorted(slower.items()):
            terminalreporter.line(f"{file}: {seconds[file]:.0f} s instead of {usual:.0f} s")
        # A failure outside the files, such as processes that collect different tests, means that they did not run.
        has_finished = exitstatus in FINISHED and self.failed_to_collect <= self.files
        if self.is_recording and has_finished:
            write_record(self.root, self.tier, self.record | dict.fromkeys(passed, 0.0) | seconds)
            terminalreporter.line(f"Recorded {len(passed)} files that passed in {path}.")


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help="update .ci/durations for the files that pass")


def runs_whole_files(option):
    filters = ("keyword", "deselect", "ignore", "ignore_glob", "maxfail", "lf", "stepwise", "collectonly", "setuponly")
    return not any(getattr(option, name, None) for name in filters)


def pytest_configure(config):
    config.pluginmanager.register(SessionFixtureTimer())
    if hasattr(config, "workerinput"):
        return
    tier = TIERS.get(config.option.markexpr)
    if tier is not None and runs_whole_files(config.option):
        config.pluginmanager.register(DurationRecorder(config, tier))
    elif config.getoption("--record-durations"):
        raise pytest.UsageError(
            "--record-durations must run whole files of one tier; got options that select other tests. "
            'Pass -m long or -m "not long", and remove -k, -x, --lf, --deselect and --ignore.'
        )
