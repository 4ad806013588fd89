"""A pytest plugin that divides the tests between `make test` and `make test-long`.

A test is long if it is marked `long`, or if it uses Spark and is not marked `smoke`.
"""

import functools
import re

import pytest

QUICK_ONLY = "not long"
LONG_MODULE = re.compile(r"^pytestmark = .*pytest\.mark\.long", re.MULTILINE)


def pytest_ignore_collect(collection_path, config):
    """Do not import modules of long tests in a quick run, because their packages may be missing."""
    is_test_module = collection_path.name.startswith("test_") and collection_path.suffix == ".py"
    if is_test_module and config.option.markexpr == QUICK_ONLY:
        return True if LONG_MODULE.search(collection_path.read_text(encoding="utf-8")) else None
    return None


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items):
    for item in items:
        if "spark" in item.fixturenames and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.long)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    """Send all files with `smoke` tests to one process in a quick run, so that Spark starts only once."""
    if config.option.markexpr != QUICK_ONLY or config.option.dist != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling

    @functools.cache
    def choose_group(file):
        return "spark" if "mark.smoke" in (config.rootpath / file).read_text(encoding="utf-8") else file

    class SparkInOneProcess(LoadFileScheduling):
        def _split_scope(self, nodeid):
            return choose_group(super()._split_scope(nodeid))

    return SparkInOneProcess(config, log)
