"""Shared settings for the Spark processes that tests start."""

from __future__ import annotations

import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# These JVMs spend most of their short lives loading classes. They compile only hot methods, and only with C1; they do
# not verify classes (and do not warn about that); and they do not collect garbage merely because classes were loaded.
PLAIN_JVM = (
    "-XX:TieredStopAtLevel=1 -XX:CompileThresholdScaling=4 -XX:+UseSerialGC -XX:MetaspaceSize=256m"
    " -XX:-PrintWarnings -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
)
# The class archive built by `make test`. The JVM ignores a missing or incompatible archive.
JVM = f'{PLAIN_JVM} -Xlog:disable -XX:SharedArchiveFile="{ROOT}/.venv/spark.jsa"'
# For a JVM that plans queries for many minutes, which repays the optimizing compiler.
LASTING_JVM = f"{JVM} -XX:TieredStopAtLevel=4 -XX:CompileThresholdScaling=1"
# For sessions that run many queries on a few rows, where generating code and describing plans cost more than the work.
SMALL_QUERIES = {
    "spark.sql.artifact.isolation.enabled": "false",  # the class loader of an isolated session asks the driver by RPC
    "spark.sql.codegen.cache.maxEntries": "2000",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.ui.explainMode": "simple",
}
# For sessions that start many Python workers.
FREE_CONNECT_PORT = {"SPARK_TESTING": "1"}  # otherwise, every local Connect server binds port 15002
PRELOADED_WORKERS = {"spark.python.daemon.module": "tests.support.worker_daemon"}


def environment(**extra: str) -> dict[str, str]:
    """Build a subprocess environment that finds Python and sparkdl but not the current Spark session."""
    dropped = ("SPARK", "PYSPARK", "PYTHON", "PYTEST_ADDOPTS")
    kept = {k: v for k, v in os.environ.items() if k == "SPARKDL_COMPILED" or not k.startswith(dropped)}
    own = {"PYSPARK_PYTHON": sys.executable, "PYTHONPATH": str(ROOT), "SPARK_LOCAL_IP": "127.0.0.1"}
    options = {"SPARK_SUBMIT_OPTS": JVM, "SPARK_DAEMON_JAVA_OPTS": JVM, "SPARK_LAUNCHER_OPTS": PLAIN_JVM}
    return kept | own | options | extra
