"""Estimate throughput and gradient staleness for clusters of different sizes.

Each strategy is simulated message by message, with the network and compute speeds in the [simulate] section.
With simulate.compute_s = 0, the step time is measured on this machine.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from sparkdl.cli._output_files import check_output_file
from sparkdl.cli.command import add_config_options, add_overwrite_option, create_parser, parse_worker_counts
from sparkdl.config import load
from sparkdl.planner.scaling import format_scaling_table, simulate_scaling
from sparkdl.storage.figures import complete_plot_path, is_plot
from sparkdl.storage.files import LocalFiles


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl simulate`."""
    parser = create_parser(__doc__, prog="sparkdl simulate")
    parser.add_argument("conf", nargs="+", help="TOML configuration files to compare")
    parser.add_argument(
        "--workers", type=parse_worker_counts, default="1..512", metavar="N,N", help="worker counts: 8,64 or 1..512"
    )
    parser.add_argument("--plot", metavar="FILE", help="plot throughput and efficiency to a .png, .svg or .pdf file")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    add_overwrite_option(parser)
    add_config_options(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Print the simulated throughput for each configuration and worker count, and plot it if requested."""
    stems = [Path(conf).stem for conf in args.conf]
    names = [stem if stems.count(stem) == 1 else conf for stem, conf in zip(stems, args.conf, strict=True)]
    configs = [load(conf, args.set, args.allow_code) for conf in args.conf]  # validate all before simulating any
    if args.plot is not None:
        path = complete_plot_path(args.plot)
        check_output_file(LocalFiles(), "--plot", path, is_plot, overwrite=args.overwrite, inputs=args.conf)
    rows = [
        row for name, config in zip(names, configs, strict=True) for row in simulate_scaling(name, config, args.workers)
    ]
    print(json.dumps([row._asdict() for row in rows], indent=1) if args.json else format_scaling_table(rows))
    if args.plot is not None:
        from sparkdl.planner.plot import plot

        plot(rows, args.plot, overwrite=args.overwrite)
        if not args.json:
            print(f"plot: {args.plot}")
    return 0
