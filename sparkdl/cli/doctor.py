"""python -m sparkdl doctor, and jobs/doctor.py: whether the cluster is fit to train, and what to change."""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import threading
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.cli.command import config_options, options, session
from sparkdl.config import Config, load
from sparkdl.data.spark.errors import SPARK_ENDED, readable
from sparkdl.doctor import CheckResult, Diagnosis, examine

__all__ = ["add_doctor_command", "diagnose", "doctor_options"]

START_S = 90.0  # for Spark to start, or to find its master
JAVA = 17
TOLD = """Says whether a cluster is fit to train: a line for each check, with what to change where all is not well.

With a configuration it looks for as many task slots as that has workers, and connects them as that says.
"""


def doctor_options(found: argparse.ArgumentParser) -> None:
    """Add the arguments of the doctor."""
    found.add_argument("conf", nargs="?", help="the TOML file that is to be trained")
    found.add_argument("--workers", type=int, default=0, help="how many are to train; else training.workers, or all")
    found.add_argument("--json", action="store_true", help="print the findings as JSON")
    config_options(found)


def add_doctor_command(commands: Any) -> argparse.ArgumentParser:
    """Add `doctor` to the subparsers of a program."""
    kind = argparse.RawDescriptionHelpFormatter
    found: argparse.ArgumentParser = commands.add_parser(
        "doctor", help="whether a cluster is fit to train", description=TOLD, formatter_class=kind
    )
    doctor_options(found)
    found.add_argument("--master", help="of the cluster, such as spark://host:7077; else as Spark's settings say")
    options(found)
    return found


def diagnose(args: argparse.Namespace) -> tuple[str, int]:
    """Examine the cluster; returns the text to print, and the exit code. Errors: ConfigError of the configuration."""
    config = load(args.conf, args.set, args.allow_code) if args.conf else None
    master = getattr(args, "master", None)
    spark = _started(master)
    if isinstance(spark, CheckResult):
        found = Diagnosis((spark,))
    else:
        workers, network = args.workers or _workers(config), getattr(config and config.strategy, "network", None)
        try:
            found = examine(spark, workers, network)
        except SPARK_ENDED as e:
            found = Diagnosis((_without_spark(e, master),))
    return json.dumps(found.to_json(), indent=1) if args.json else str(found), 0 if found.fit else 1


def _workers(config: Config | None) -> int:
    return 0 if config is None else config.training.workers


def _started(master: str | None) -> SparkSession | CheckResult:
    """The session; or why there is none, also where Spark looks for its master for ever."""
    outcome: list[SparkSession | CheckResult] = []

    def start() -> None:
        try:
            outcome.append(session("sparkdl doctor", master))
        except Exception as e:
            outcome.append(_java() or _without_spark(e, master))

    thread = threading.Thread(target=start, name="sparkdl-start", daemon=True)
    thread.start()
    thread.join(START_S)
    return outcome[0] if outcome else _without_spark(TimeoutError(f"has not started in {START_S:.0f} s"), master)


def _without_spark(error: Exception, master: str | None) -> CheckResult:
    remedy = f"see whether {master or 'the master in spark.master'} is right, runs, and can be reached from here"
    return CheckResult("Spark", "error", " ".join(readable(error).split()), remedy)


def _java() -> CheckResult | None:
    """What is wrong with Java, if anything."""
    home = os.environ.get("JAVA_HOME")
    remedy = f"install Java {JAVA} or newer, and let JAVA_HOME name it"
    try:
        done = subprocess.run(
            ["java" if home is None else f"{home}/bin/java", "-version"],
            capture_output=True,
            text=True,
            timeout=START_S,
        )
    except (OSError, subprocess.TimeoutExpired) as e:
        return CheckResult("Java", "error", str(e), remedy)
    version = re.search(r'version "(?:1\.)?(\d+)', done.stderr)
    if version is not None and int(version[1]) >= JAVA:
        return None
    return CheckResult("Java", "error", done.stderr.partition("\n")[0] or "it does not run", remedy)
