"""The `sparkdl` command, also available as `python -m sparkdl`."""

from __future__ import annotations

import argparse
import importlib
import sys
from collections.abc import Sequence

from sparkdl import __version__
from sparkdl._base.text import format_suggestion, format_table
from sparkdl.cli.commands import COMMANDS

ANNOUNCED = ("train", "predict", "evaluate", "report")  # these print a line before their slow imports
EXAMPLES = """examples:
  sparkdl train --data train.csv --label income --output model
  sparkdl predict model new.csv predictions.csv

Run `sparkdl COMMAND --help` for the options of a command."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run a sparkdl command.

    Args:
        argv: Command name followed by its arguments. Defaults to `sys.argv[1:]`.

    Returns:
        The exit code: 0 on success, 2 for an invalid configuration, 3 for invalid data, 130 after Ctrl-C, otherwise 1.

    Raises:
        SystemExit: After printing the help, the version or a usage error.
    """
    is_program = argv is None
    argv = sys.argv[1:] if argv is None else argv
    listing = format_table((("", *entry) for entry in COMMANDS.items()), align="<")
    parser = argparse.ArgumentParser(
        "sparkdl",
        usage="%(prog)s COMMAND [ARGS ...]",
        description=f"Train deep neural networks on Apache Spark.\n\ncommands:\n{listing}",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("command", metavar="COMMAND", help=argparse.SUPPRESS)
    parser.add_argument("--version", action="version", version=f"sparkdl {__version__}")
    if not argv:
        parser.exit(2, parser.format_help())
    name = parser.parse_args(argv[:1]).command
    if name not in COMMANDS:
        parser.error(f"unknown command {name!r}. {format_suggestion(name, COMMANDS, noun='commands')}")

    if is_program and name in ANNOUNCED and argv[1:] and {"-h", "--help"}.isdisjoint(argv):
        print(f"sparkdl {__version__}: starting {name}", file=sys.stderr, flush=True)

    from sparkdl.cli.command import run_command_reporting_errors  # --help and --version do not wait for imports

    command = importlib.import_module(f"sparkdl.cli.commands.{name}")
    return run_command_reporting_errors(command.run, command.parse_args(argv[1:]))


if __name__ == "__main__":
    sys.exit(main())
