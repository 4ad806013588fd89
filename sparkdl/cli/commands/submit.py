"""Run a sparkdl command on a cluster with spark-submit, shipping the package and the configuration file.

  sparkdl submit --master spark://host:7077 train config.toml
  sparkdl submit --master yarn --deploy-mode cluster --environment env.tar.gz train config.toml

Options before COMMAND that are not listed here are passed to spark-submit. In every deploy mode, the output and the
exit code are those of COMMAND.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.security import parse_security
from sparkdl._base.stopping import handle_signal
from sparkdl._base.text import format_suggestion
from sparkdl.cli._encoders import stage_encoders
from sparkdl.cli._submit import driver
from sparkdl.cli._submit.outcome import ClusterLog, build_logging_env_vars
from sparkdl.cli._submit.shipping import ENVIRONMENT, locate_environment, merge_shipped_files, zip_package
from sparkdl.cli.command import add_key_value_option, build_quiet_jvm_env_vars, create_parser
from sparkdl.cli.spark_install import check_spark_submit, find_spark_submit, read_spark_defaults
from sparkdl.config import load
from sparkdl.config.load import find_relative_paths
from sparkdl.errors import ConfigError
from sparkdl.read.tables.opening import is_table_name

SPARK_COMMANDS = (
    "train",
    "evaluate",
    "predict",
    "tune",
    "retrain",
    "replay",
    "monitor",
    "erase",
    "doctor",
    "plan",
    "report",
)
SWITCHES = ("-h", "--help", "-v", "--verbose", "--supervise", "--load-spark-defaults", "--dry-run", "--no-package")
PATH_ARGUMENTS = ("model", "data", "out", "registry", "lake", "json", "plot", "links")
TABLE_ARGUMENTS = ("data", "data.train", "data.valid", "data.test")
LAUNCHER = 'from sparkdl.__main__ import main\n\nif __name__ == "__main__":\n    raise SystemExit(main())\n'
SHIPPED_CONFIG = "sparkdl-config.toml"


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Split the arguments of `sparkdl submit` into its own options, those of spark-submit, and the command."""
    parser = create_parser(__doc__, prog="sparkdl submit")
    parser.usage = "%(prog)s [OPTIONS] COMMAND [ARGS ...]"
    parser.allow_abbrev = False
    parser.add_argument("--master", metavar="URL", help="Spark master, such as yarn or spark://host:7077")
    parser.add_argument("--deploy-mode", choices=("client", "cluster"), help="where the driver runs")
    parser.add_argument("--environment", metavar="ARCHIVE", help="Python environment from `sparkdl pack` or conda-pack")
    parser.add_argument("--no-package", action="store_true", help="use the sparkdl that is installed on the cluster")
    parser.add_argument("--dry-run", action="store_true", help="stage the files and print the spark-submit command")
    parser.add_argument("--properties-file", metavar="FILE", help="Spark properties (default: spark-defaults.conf)")
    parser.add_argument("--extra-properties-file", action="append", default=[], help=argparse.SUPPRESS)
    add_key_value_option(parser, "--conf", "Spark property")
    for name in ("--py-files", "--files", "--archives"):
        parser.add_argument(name, metavar="A,B", help="additional files to ship, as in spark-submit")
    start = 0
    while start < len(argv) and argv[start].startswith("-"):
        start += 1 if argv[start] in SWITCHES or "=" in argv[start] else 2
    args, passthrough = parser.parse_known_args(["--conf" if word == "-c" else word for word in argv[:start]])
    name = argv[start] if start < len(argv) else ""
    if name not in SPARK_COMMANDS:
        parser.error(
            f"expected a command to submit; got {name!r}. {format_suggestion(name, SPARK_COMMANDS, noun='commands')}"
        )
    args.passthrough = passthrough
    args.command = list(argv[start:])
    args.job = importlib.import_module(f"sparkdl.cli.commands.{name}").parse_args(argv[start + 1 :])
    if args.job.master is not None:
        parser.error(f"--master must come before {name!r}")
    return args


def run(args: argparse.Namespace) -> int:
    """Write the files to ship to a temporary folder, run spark-submit and return the command's exit code."""
    check_spark_submit()
    properties = _read_spark_properties(args)
    parse_security(properties)  # applies the site's redaction patterns
    redact(args.conf, "options")  # registers the values that they match, so that messages mask them
    staging = Path(tempfile.mkdtemp(prefix="sparkdl-submit-"))
    keep = False
    try:
        command = build_command(args, staging)
        if args.dry_run or args.verbose:
            print(_format_command(command, len(args.command) if _is_cluster_mode(properties) else 0), flush=True)
        keep = args.dry_run
        if args.dry_run:
            return 0
        env = {name: value for name, value in os.environ.items() if not name.startswith("PYSPARK_DRIVER_PYTHON")}
        if not _is_cluster_mode(properties):
            return _run_spark_submit(command, env | build_quiet_jvm_env_vars())[0]
        env |= build_logging_env_vars(staging, verbose=args.verbose)
        log = ClusterLog(properties, staging, env)
        code, stopped = _run_spark_submit(command, env, log.read)
        return log.conclude(code, stopped=stopped)
    finally:
        if not keep:
            shutil.rmtree(staging, ignore_errors=True)


def build_command(args: argparse.Namespace, staging_dir: Path) -> list[str]:
    """Validate the job, write the files to ship into `staging_dir`, and return the spark-submit command line."""
    properties = _read_spark_properties(args)
    command = list(args.command)
    cluster_mode = _is_cluster_mode(properties)
    if cluster_mode and properties["spark.master"].startswith("spark:"):
        raise ConfigError(
            "Spark runs Python in cluster deploy mode only on YARN and Kubernetes; got the master "
            f"{properties['spark.master']}. Pass --deploy-mode client."
        )
    config = getattr(args.job, "conf", None)
    if config and not args.job.allow_code:  # custom code may be importable only on the cluster
        load(config, args.job.set)
    own: dict[str, list[str]] = {"--py-files": [], "--files": [], "--archives": []}
    if not args.no_package:
        own["--py-files"].append(zip_package(staging_dir).as_uri())
    if args.environment:
        own["--archives"].append(locate_environment(args.environment, args.archives, properties, staging_dir))
    if cluster_mode:
        _reject_relative_paths(args.job)
        if config:  # YARN and Kubernetes place --files in the driver's working directory
            own["--files"].append(shutil.copyfile(config, staging_dir / SHIPPED_CONFIG).as_uri())
            command[command.index(config, 1)] = SHIPPED_CONFIG
        if encoders := stage_encoders(args.job, staging_dir):
            own["--files"].append(encoders)
    launcher = staging_dir / f"sparkdl_{command[0]}.py"
    launcher.write_text(_build_cluster_launcher(command[0]) if cluster_mode else LAUNCHER)
    given = {"--py-files": args.py_files, "--files": args.files, "--archives": args.archives}
    shipped, overrides = merge_shipped_files(own, given, properties)
    conf = {"spark.ui.showConsoleProgress": "false"} | _choose_python_interpreters(args, properties) | args.conf
    flags = [
        ("--master", args.master),
        ("--deploy-mode", args.deploy_mode),
        ("--properties-file", args.properties_file),
    ]
    flags += [("--extra-properties-file", path) for path in args.extra_properties_file]
    flags += shipped.items()
    flags += [("--conf", f"{key}={value}") for key, value in (conf | overrides).items()]
    words = [word for flag, value in flags if value for word in (flag, value)]
    arguments = map(driver.encode_argument, command) if cluster_mode else command
    return [str(find_spark_submit()), *words, *args.passthrough, str(launcher), *arguments]


def _format_command(command: list[str], num_encoded: int) -> str:
    """Quote a command for a shell and mask its credentials. Its last `num_encoded` words are percent-encoded."""
    start = len(command) - num_encoded
    masked = (redact_text(driver.decode_argument(word)) for word in command[start:])
    return shlex.join([*map(redact_text, command[:start]), *map(driver.encode_argument, masked)])


def _build_cluster_launcher(name: str) -> str:
    module = f"{__package__}.{name}"
    return f'{inspect.getsource(driver)}\n\nif __name__ == "__main__":\n    sys.exit(run_driver({module!r}))\n'


def _read_spark_properties(args: argparse.Namespace) -> dict[str, str]:
    """Return the properties that spark-submit will use, always including the master and the deploy mode."""
    properties = {
        "spark.master": os.environ.get("MASTER", "local"),
        "spark.submit.deployMode": os.environ.get("DEPLOY_MODE", "client"),
    }
    if "--load-spark-defaults" in args.passthrough:
        properties |= read_spark_defaults()
    for path in (args.properties_file, *args.extra_properties_file):
        properties |= read_spark_defaults(path)
    flags = {"spark.master": args.master, "spark.submit.deployMode": args.deploy_mode}
    properties |= args.conf
    return properties | {key: value for key, value in flags.items() if value}


def _is_cluster_mode(properties: Mapping[str, str]) -> bool:
    return properties["spark.submit.deployMode"] == "cluster"


def _choose_python_interpreters(args: argparse.Namespace, properties: dict[str, str]) -> dict[str, str]:
    """Return the Spark properties that select Python for the driver and the executors."""
    local = properties["spark.master"].startswith("local")
    interpreters = {}
    if args.environment and local:
        raise ConfigError("--environment requires a cluster, but the Spark master is local. Pass --master.")
    if args.environment:
        interpreters = dict.fromkeys(
            ("spark.pyspark.python", "spark.pyspark.driver.python"), f"./{ENVIRONMENT}/bin/python"
        )
    elif local:
        interpreters["spark.pyspark.python"] = sys.executable
    if not _is_cluster_mode(properties):
        interpreters["spark.pyspark.driver.python"] = sys.executable
    return interpreters


def _reject_relative_paths(job_args: argparse.Namespace) -> None:
    """Raise ConfigError for relative paths, which cluster deploy mode would resolve in a temporary container."""
    relative = dict(find_relative_paths(job_args.conf, job_args.set)) if hasattr(job_args, "conf") else {}
    for name in PATH_ARGUMENTS:
        path = getattr(job_args, name, None)
        if isinstance(path, str) and not (urlsplit(path).scheme or os.path.isabs(path) or path in relative.values()):
            relative[name] = path
    writes_table = getattr(job_args, "output_format", None) in ("delta", "iceberg")
    for name in (*TABLE_ARGUMENTS, "out") if writes_table else TABLE_ARGUMENTS:
        # a qualified name, such as shop.orders, refers to the catalog
        if "." in relative.get(name, "") and is_table_name(relative[name]) and not os.path.exists(relative[name]):
            del relative[name]
    if relative:
        listing = ", ".join(f"{name} = {path!r}" for name, path in relative.items())
        raise ConfigError(
            "Relative paths cannot be used in cluster deploy mode, because the driver runs in a temporary container; "
            f"got {listing}. Use locations on shared storage, such as hdfs:///data/train or s3a://bucket/model, "
            "and qualify a table's name, as in default.orders."
        )


def _run_spark_submit(
    command: list[str], env: Mapping[str, str], read_line: Callable[[str], None] | None = None
) -> tuple[int, bool]:
    """Run spark-submit until it exits, forwarding SIGINT and SIGTERM so that a scheduler can stop it.

    Its output goes to `read_line`, if given. Return its exit code and whether a signal was forwarded.
    """
    received = []
    stdout = subprocess.PIPE if read_line else None
    stderr = subprocess.STDOUT if read_line else None
    with subprocess.Popen(command, env=env, stdout=stdout, stderr=stderr, text=True, errors="replace") as process:

        def forward(number: int, _: object) -> None:
            received.append(number)
            process.send_signal(number)

        with handle_signal(signal.SIGINT, forward), handle_signal(signal.SIGTERM, forward):
            if read_line and process.stdout:
                for line in process.stdout:
                    read_line(line)
            code = process.wait()
    return code if code >= 0 else 128 - code, bool(received)
