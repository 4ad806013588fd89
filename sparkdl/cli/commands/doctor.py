"""Check that a cluster is ready for training. Prints one line per check, with a fix for each problem.

With a configuration file, the checks use its worker count and network options.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING

from sparkdl.cli.command import add_config_options, add_master_option, create_parser, start_session
from sparkdl.config import load
from sparkdl.doctor import CheckResult, Diagnosis
from sparkdl.doctor.installation import check_pyspark_installation

if TYPE_CHECKING:  # PySpark is imported only after its installation has been checked
    from pyspark.sql import SparkSession

START_TIMEOUT_S = 90.0
MIN_JAVA = 17


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl doctor`."""
    parser = create_parser(__doc__, prog="sparkdl doctor")
    parser.add_argument("conf", nargs="?", help="TOML configuration file")
    parser.add_argument("--workers", type=int, default=0, help="worker count (default: training.workers, or all slots)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Run the cluster checks and print their results. Return exit code 1 if training cannot start, otherwise 0."""
    diagnosis = _check_client() or _check_cluster(args)
    print(json.dumps(diagnosis.to_json(), indent=1) if args.json else str(diagnosis))
    return 0 if diagnosis.is_ready_for_training else 1


def _check_client() -> Diagnosis | None:
    """Return the diagnosis of a PySpark that is broken or only a Spark Connect client, and otherwise None."""
    installation = Diagnosis(tuple(check_pyspark_installation()))
    if not installation.is_ready_for_training:
        return installation
    if [finding.status for finding in installation.findings] == ["ok"]:
        remedy = "run `sparkdl submit doctor` on the cluster"
        unchecked = CheckResult("Spark", "warning", "a Spark Connect client cannot check the cluster", remedy)
        return Diagnosis((*installation.findings, unchecked))
    return None


def _check_cluster(args: argparse.Namespace) -> Diagnosis:
    from sparkdl.doctor import check_cluster_readiness
    from sparkdl.spark.errors import SPARK_ENDED

    config = load(args.conf, args.set, args.allow_code) if args.conf else None
    spark = _try_start_spark_session(args.master)
    if isinstance(spark, CheckResult):
        return Diagnosis((spark,))
    workers = args.workers or (config.training.workers if config else 0)
    try:
        return check_cluster_readiness(spark, workers, getattr(config and config.strategy, "network", None))
    except SPARK_ENDED as e:
        return Diagnosis((_describe_spark_failure(e, args.master),))


def _try_start_spark_session(master: str | None) -> SparkSession | CheckResult:
    """Start a Spark session, or return a failed check if it does not start in time."""
    outcome: list[SparkSession | CheckResult] = []

    def start_or_record_failure() -> None:
        try:
            outcome.append(start_session("sparkdl doctor", master))
        except Exception as e:
            outcome.append(_check_java() or _describe_spark_failure(e, master))

    thread = threading.Thread(target=start_or_record_failure, name="sparkdl-start", daemon=True)
    thread.start()
    thread.join(START_TIMEOUT_S)
    if outcome:
        return outcome[0]
    return _describe_spark_failure(TimeoutError(f"did not start within {START_TIMEOUT_S:.0f} s"), master)


def _describe_spark_failure(error: Exception, master: str | None) -> CheckResult:
    from sparkdl.spark.errors import summarize_error

    remedy = f"check that {master or 'spark.master'} is correct, running and reachable from this machine"
    return CheckResult("Spark", "error", " ".join(summarize_error(error).split()), remedy)


def _check_java() -> CheckResult | None:
    """Return a failed check if Java is missing or too old, otherwise None."""
    home = os.environ.get("JAVA_HOME")
    remedy = f"install Java {MIN_JAVA} and set JAVA_HOME"
    try:
        java = "java" if home is None else f"{home}/bin/java"
        process = subprocess.run([java, "-version"], capture_output=True, text=True, timeout=START_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as e:
        return CheckResult("Java", "error", str(e), remedy)
    version = re.search(r'version "(?:1\.)?(\d+)', process.stderr)
    if version is not None and int(version[1]) >= MIN_JAVA:
        return None
    return CheckResult("Java", "error", process.stderr.partition("\n")[0] or "java failed to run", remedy)
