"""Shared fixtures: one small Spark session, the data sets and single-threaded numerics."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

from tests.support.draws import GRID
from tests.support.one_core import one_core as one_core
from tests.support.spark_processes import JVM, LASTING_JVM, PRELOADED_WORKERS, ROOT, SMALL_QUERIES
from tests.support.tiers import DIVIDED_TESTS

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"  # set before NumPy is imported, for deterministic results
os.environ.setdefault("SPARKDL_COMPILED", "1")  # tiny fits would otherwise leave the kernels untested
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > 86_400:  # a timeout of weeks overflows in the reference libraries
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "86400"

# Full garbage collections are rare, because each one visits all collected tests and all cached syntax trees.
gc.set_threshold(*gc.get_threshold()[:2], 200)

TESTS = ROOT / "tests"

# The seed of random test data. It is fixed even with `.ci/run --all`, because no run could check every seed.
DRAW = int(os.environ.get("SPARKDL_DRAW", "202652"))

settings.register_profile("sparkdl", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("sparkdl")


def pytest_collection_finish(session: pytest.Session) -> None:
    for item in session.items:
        if " at 0x" in item.nodeid:  # xdist workers must agree on the test ids
            raise pytest.UsageError(f"A test's name must not hold an address: {item.nodeid}. Give its parameter an id.")
    # Keep the collected tests out of the garbage collections that some tests trigger.
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Restore the format of `caplog.text`. A PySpark logger makes every handler that is added to it write JSON."""
    plugin = item.config.pluginmanager.get_plugin("logging-plugin")
    plugin.caplog_handler.setFormatter(plugin.formatter)


def python_path() -> str:
    """Build the executors' PYTHONPATH, including the test modules whose functions they unpickle."""
    folders = [ROOT, TESTS, *sorted({path.parent for path in TESTS.rglob("test_*.py")})]
    return os.pathsep.join(map(str, folders))


@pytest.fixture(scope="session", autouse=True)
def _no_dashboard() -> Iterator[None]:
    """Disable the dashboard server, whose thread and socket would look like leaks."""
    from sparkdl.dashboard.board import board

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(board, "serve", lambda *_: ("", False))
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_failed_kernels() -> Iterator[None]:
    """Fail if a kernel did not compile, because the later tests would pass on NumPy."""
    from sparkdl.compiled import dispatch

    yield
    if dispatch._failures:
        raise dispatch._failures[0]


@pytest.fixture(scope="session")
def spark_settings() -> dict[str, str]:
    """Further settings of the shared Spark session, which a folder of tests may override."""
    return {}


@pytest.fixture(scope="session")
def spark(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, spark_settings: dict[str, str]
) -> Iterator[SparkSession]:
    """The shared Spark session: two local task slots, two attempts per task, no files in the project."""
    from pyspark.sql import SparkSession

    os.environ.pop("SPARK_HOME", None)  # another Spark's jars must not be mixed with this pyspark
    os.environ.update(PYSPARK_PYTHON=sys.executable, PYSPARK_DRIVER_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    scratch = tmp_path_factory.mktemp("spark")
    is_lasting = GRID == "all" and any(DIVIDED_TESTS in item.nodeid for item in request.session.items)
    settings = {
        "spark.driver.extraJavaOptions": LASTING_JVM if is_lasting else JVM,
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.host": "127.0.0.1",
        "spark.executorEnv.PYTHONPATH": python_path(),
        "spark.local.dir": scratch / "local",
        "spark.log.level": "OFF",
        "spark.sql.shuffle.partitions": 3,
        "spark.sql.warehouse.dir": scratch / "warehouse",
        "spark.ui.enabled": False,
        "spark.ui.showConsoleProgress": False,
    }
    builder = SparkSession.builder.master("local[2,2]").appName("sparkdl tests")
    for key, value in (settings | SMALL_QUERIES | PRELOADED_WORKERS | spark_settings).items():
        builder = builder.config(key, str(value).lower() if isinstance(value, bool) else str(value))
    session = builder.getOrCreate()
    yield session
    session.stop()


@pytest.fixture(scope="session")
def find_data():
    """A function that returns the path of an optional larger data set, or skips the test."""

    def find(name):
        path = Path(os.environ.get("SPARKDL_DATA", ROOT / "datasets")) / name
        if not path.exists():
            pytest.skip(f"the optional data sets lack {name}; set SPARKDL_DATA")
        return path

    return find


@pytest.fixture(scope="session")
def digits_folder() -> Path:
    """The handwritten digits shipped with the project: `train.parquet` and `test.parquet`."""
    return ROOT / "data" / "digits"


@pytest.fixture(scope="session")
def digits(spark: SparkSession, digits_folder: Path) -> tuple[DataFrame, DataFrame]:
    """(train, test): columns `pixels` array<tinyint> of 64, and `label` int."""
    return tuple(spark.read.parquet(str(digits_folder / f"{part}.parquet")) for part in ("train", "test"))


@pytest.fixture(autouse=True)
def _forget_secrets() -> None:
    """Keep one test's passwords from being masked in the messages of the next."""
    from sparkdl._base import credentials

    credentials._known_secrets.clear()
