"""Measure how retraining would have done on past partitions, without changing the registry.

sparkdl replay config.toml --from 2013-02-01 --to 2013-02-20 --plot replay.png
"""

from __future__ import annotations

import argparse
import posixpath
from collections.abc import Sequence

from sparkdl._base.plotting import create_subplots
from sparkdl.cli._output_files import check_output_file, list_inputs
from sparkdl.cli.command import (
    add_config_options,
    add_master_option,
    add_overwrite_option,
    create_parser,
    start_session,
)
from sparkdl.cli.commands.retrain import check_json_option, open_output_filesystem
from sparkdl.config import load
from sparkdl.errors import ConfigError
from sparkdl.lake import replay
from sparkdl.storage.figures import is_plot, render_figure

PLOT_FORMATS = ("png", "svg", "pdf")


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl replay`."""
    parser = create_parser(__doc__, prog="sparkdl replay")
    parser.add_argument("conf", help="TOML configuration file with a [lake] section")
    parser.add_argument("--from", dest="first", metavar="PARTITION", required=True, help="partition of the first run")
    parser.add_argument("--to", dest="last", metavar="PARTITION", required=True, help="last partition")
    parser.add_argument("--plot", metavar="FILE", help="also plot the result into this .png, .svg or .pdf file")
    parser.add_argument("--json", metavar="FILE", help="also write the result to this JSON file")
    add_overwrite_option(parser)
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Print the metric of each partition, and write the requested files."""
    config = load(args.conf, args.set, args.allow_code)
    if args.plot is not None:
        _check_plot_format(args.plot)
    spark = start_session("sparkdl replay", args.master)
    inputs = list_inputs(config, args.conf)
    write_result = check_json_option(args, [*inputs, args.plot], "metric", "means", "steps")
    if args.plot is not None:
        files = open_output_filesystem(args.plot)
        write_plot = check_output_file(files, "--plot", args.plot, is_plot, overwrite=args.overwrite, inputs=inputs)
    result = replay(config, args.first, args.last, spark=spark)
    print(result)
    write_result(result.to_json())
    if args.plot is not None:
        write_plot(render_figure(result.plot(), args.plot))
        print(f"plot: {args.plot}")
    return 0


def _check_plot_format(path: str) -> None:
    """Raise before the long replay if the format is unknown or matplotlib is missing."""
    if posixpath.splitext(path)[1].lower().removeprefix(".") not in PLOT_FORMATS:
        raise ConfigError(f"--plot must end in .png, .svg or .pdf; got {path!r}. Change the file name.")
    create_subplots()
