"""Pack sparkdl and its dependencies into a Python environment for a cluster. Spark itself is left out.

  sparkdl pack --spark 4.3.0 --extras cloud,pretrained
  sparkdl submit --master yarn --deploy-mode cluster --environment env.tar.gz train config.toml

Run it on a machine with the nodes' operating system. The archive links to a Python that the nodes must have.
"""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from sparkdl._base.stopping import handle_signal
from sparkdl._base.versions import check_cluster_versions
from sparkdl.cli._output_files import check_output_file
from sparkdl.cli._packing.environment import Environment, inspect_interpreter
from sparkdl.cli._packing.requirements import MATCHED, choose_spark_version, list_requirements, pin_local_versions
from sparkdl.cli.command import create_parser, parse_columns
from sparkdl.compiled.fingerprint import cpu_name, list_portable_settings
from sparkdl.errors import ConfigError
from sparkdl.storage.access import read_local_access, set_local_access
from sparkdl.storage.files import LocalFiles, replace_file
from sparkdl.storage.filesystems import is_remote

SUFFIXES = (".tar.gz", ".tgz")  # Spark and YARN choose how to unpack an archive by its name


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl pack`."""
    parser = create_parser(__doc__, prog="sparkdl pack")
    parser.add_argument("--output", default="env.tar.gz", metavar="FILE", help="default: env.tar.gz")
    parser.add_argument("--overwrite", action="store_true", help="replace an existing archive")
    parser.add_argument("--spark", metavar="VERSION", help="the cluster's Spark (default: that of spark-submit)")
    parser.add_argument(
        "--python", default=sys.executable, metavar="PATH", help="the nodes' Python (default: this one)"
    )
    parser.add_argument(
        "--extras", type=parse_columns, action="extend", default=[], metavar="A,B", help="extras of sparkdl to include"
    )
    parser.add_argument(
        "--package", action="append", default=[], metavar="SPEC", help="another package, as pip install takes it"
    )
    parser.add_argument(
        "-r", "--requirements", action="append", default=[], metavar="FILE", help="a requirements file of pip"
    )
    parser.add_argument("--no-kernels", action="store_true", help="leave out the compiled kernels")
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Build the archive, and print what it contains and what the nodes need."""
    _check_output(args)
    spark = choose_spark_version(args.spark)
    interpreter = inspect_interpreter(args.python)
    check_cluster_versions(spark, interpreter.version)
    requirements = list_requirements(args.extras)
    pip_arguments = _build_pip_arguments(args)
    python = "Python {}.{}".format(*interpreter.version)
    target = Path(args.output)
    destination = target.resolve()  # a symbolic link stays
    destination.parent.mkdir(parents=True, exist_ok=True)
    with (
        # Treat SIGTERM like Ctrl-C, so that pip ends and the temporary folders are removed.
        handle_signal(signal.SIGTERM, signal.default_int_handler),
        tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=destination.parent) as staging,
        tempfile.TemporaryDirectory(prefix="sparkdl-pack-") as build,
    ):
        _announce(f"installing packages for Spark {spark} and {python}")
        environment = Environment(Path(build, "environment"), interpreter)
        environment.install(requirements, pip_arguments, spark)
        environment.compile_bytecode()
        if not args.no_kernels:
            _announce("compiling the kernels that are not cached")
            environment.add_kernels()
        _announce(f"writing {target}")
        draft = os.path.join(staging, target.name)
        environment.write_archive(Path(draft))
        _check_output(args)  # it may have appeared in the meantime
        if destination.exists():
            set_local_access(draft, read_local_access(str(destination)))
        replace_file(draft, str(destination))
        packed = environment.list_versions()
        glibc = environment.find_minimum_glibc()
    system = interpreter.platform + (f" with glibc {glibc} or newer" if glibc else "")
    print(f"environment: {target} ({target.stat().st_size / 1e6:.0f} MB)")
    print("packages:", ", ".join(f"{name} {version}" for name, version in packed.items()))
    local = pin_local_versions()
    if different := [pin for name in MATCHED if (pin := f"{name}=={packed.get(name)}") != local.get(name)]:
        print(f"for client deploy mode, give the driver the same versions: pip install {' '.join(different)}")
    if not args.no_kernels:
        cpus = "all CPUs with AVX2 or AVX-512" if list_portable_settings() else f"this CPU model ({cpu_name()})"
        print(f"kernels: compiled for {cpus}; others compile on first use")
    print(f"the nodes need: {python} at {interpreter.path}, {system}, and Spark {spark}")
    print(f"next: sparkdl submit --master yarn --environment {shlex.quote(str(target))} COMMAND ...")
    return 0


def _announce(step: str) -> None:
    print(f"{step} ...", file=sys.stderr, flush=True)


def _check_output(args: argparse.Namespace) -> None:
    path = args.output
    if is_remote(path) or path.startswith("file:") or not path.endswith(SUFFIXES):
        raise ConfigError(f"--output must be a local path that ends in {' or '.join(SUFFIXES)}; got {path!r}.")
    if os.path.isfile(path) and not args.overwrite:
        raise ConfigError(f"{path} already exists. Choose another --output, or pass --overwrite.")
    inputs = [file for file in (*args.package, *args.requirements) if os.path.isfile(file)]
    check_output_file(LocalFiles(), "--output", path, lambda content: False, overwrite=args.overwrite, inputs=inputs)


def _build_pip_arguments(args: argparse.Namespace) -> list[str]:
    for path in args.requirements:
        if not os.path.isfile(path):
            raise ConfigError(f"--requirements must be a requirements file of pip; {path} is not a file.")
    return [*(f"--requirement={path}" for path in args.requirements), "--", *args.package]
