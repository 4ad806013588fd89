"""Add, list, inspect, compare, roll back and pin the model versions in a registry."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from sparkdl.cli.registry import add_registry_commands, run_registry_command


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl registry`."""
    return add_registry_commands(argparse.ArgumentParser("sparkdl").add_subparsers()).parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Run the registry subcommand and print its output."""
    print(run_registry_command(args))
    return 0
