"""Check stored predictions for drift, and for a worse metric once their labels have arrived.

sparkdl monitor config.toml --as-of 2013-02-01

The exit code is 4 if the inputs or the predictions have changed or the metric is worse than at promotion, 5 if the
metric is worse than usual, and 6 if scoring or retraining has fallen behind.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from sparkdl.cli._output_files import list_inputs
from sparkdl.cli.command import (
    add_config_options,
    add_master_option,
    add_overwrite_option,
    create_parser,
    start_session,
)
from sparkdl.cli.commands.retrain import check_json_option
from sparkdl.config import load
from sparkdl.lake import monitor


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl monitor`."""
    parser = create_parser(__doc__, prog="sparkdl monitor")
    parser.add_argument("conf", help="TOML configuration file with [lake], [registry] and [monitor] sections")
    parser.add_argument("--as-of", required=True, metavar="PARTITION", help="latest partition to consider")
    parser.add_argument("--json", metavar="FILE", help="also write the result to this JSON file")
    add_overwrite_option(parser)
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Print the latest measurements and the current alerts, and return the exit code for those alerts."""
    config = load(args.conf, args.set, args.allow_code)
    spark = start_session("sparkdl monitor", args.master)
    write = check_json_option(args, list_inputs(config, args.conf), "as_of", "observations", "alerts", "exit_code")
    result = monitor(config, args.as_of, spark=spark)
    print(result)
    write(result.to_json())
    return result.exit_code
