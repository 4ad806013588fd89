"""A pytest plugin that divides the tests between `make test`, `make test-fixed` and the nightly run.

A test is long if it is marked `long`, or if it uses Spark and is not marked `smoke`. Of the cases of a test that is
marked `quick_sample`, a third is drawn for the quick tier, and the others are long. A long test is marked
`nightly` if .ci/nightly lists it. The slowest files start first, so that no process finishes long after the others.
"""

import functools
import math
import re
from collections import defaultdict

import pytest

from tests.support.draws import draw_cases

QUICK_ONLY = "not long"
LONG_MODULE = re.compile(r"^pytestmark = .*pytest\.mark\.long", re.MULTILINE)
# test_stores.py must also be the first file of its processes, to set their class path.
FIRST_FILES = ("test_yarn.py", "test_stores.py", "test_stopped_commands.py")
# Each of these tests takes minutes and shares nothing expensive, so the processes divide them one by one.
DIVIDED_TESTS = "test_stopped_command"


def pytest_configure(config):
    config.addinivalue_line("markers", "quick_sample: a fixed third of the cases is quick")


def pytest_ignore_collect(collection_path, config):
    """Do not import modules of long tests in a quick run, because their packages may be missing."""
    is_test_module = collection_path.name.startswith("test_") and collection_path.suffix == ".py"
    if is_test_module and config.option.markexpr == QUICK_ONLY:
        return True if LONG_MODULE.search(collection_path.read_text(encoding="utf-8")) else None
    return None


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config, items):
    for item in items:
        if "spark" in item.fixturenames and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.long)
    sampled = defaultdict(list)
    for item in items:
        if item.get_closest_marker("quick_sample") and not item.get_closest_marker("long"):
            sampled[item.nodeid.partition("[")[0]].append(item)
    for test, cases in sampled.items():
        for item in {*cases} - {*draw_cases(cases, math.ceil(len(cases) / 3), salt=test)}:
            item.add_marker(pytest.mark.long)
    items.sort(key=lambda item: FIRST_FILES.index(name) if (name := item.path.name) in FIRST_FILES else math.inf)
    listed = read_nightly_list(config.rootpath)
    if "not nightly" in config.option.markexpr:
        require_kept_cases(listed, {item.nodeid for item in items})
    for item in items:
        names = {item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0]}
        if item.get_closest_marker("long") and names & listed and not any(f"!{name}" in listed for name in names):
            item.add_marker(pytest.mark.nightly)


def require_kept_cases(listed, collected):
    """Fail if a case that the list keeps in every run has another id now, which would make it nightly in silence."""
    tests = {name.partition("[")[0] for name in collected}
    for name in (line[1:] for line in listed if line.startswith("!") and "[" in line):
        if name not in collected and name.partition("[")[0] in tests:
            raise pytest.UsageError(f"A line of .ci/nightly must name an existing case; got {name}. Correct its id.")


def read_nightly_list(root):
    path = root / ".ci/nightly"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {line for line in lines if line and not line.startswith("#")}


@functools.cache
def has_smoke_tests(path):
    return "mark.smoke" in path.read_text(encoding="utf-8")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item, nextitem):
    """Stop Spark after the smoke tests of a quick run. The commands of later tests would use a running session."""
    result = yield
    is_last = nextitem is not None and has_smoke_tests(item.path) and not has_smoke_tests(nextitem.path)
    is_grouped = "loadfile" in getattr(item.config, "workerinput", {}).get("mainargv", ())
    if is_last and is_grouped and item.config.option.markexpr == QUICK_ONLY:
        from pyspark.sql import SparkSession

        if (session := SparkSession.getActiveSession()) is not None:
            session.stop()
    return result


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    """Group the tests by file, except the divided ones. A quick run starts Spark once, for all `smoke` tests."""
    if config.option.dist != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        def _split_scope(self, nodeid):
            file = super()._split_scope(nodeid)
            if config.option.markexpr == QUICK_ONLY and has_smoke_tests(config.rootpath / file):
                return "spark"
            return nodeid if DIVIDED_TESTS in nodeid else file

    return Scheduling(config, log)
