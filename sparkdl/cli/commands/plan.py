"""Recommend a strategy and a worker count for a configuration, and estimate the time per epoch.

Short Spark jobs measure the compute and network speed of the executors. With --links, a [simulate] section or
training.backend, the plan is for a hypothetical cluster, and the step time is measured on this machine.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence

from sparkdl.cli._driver_files import prepare_to_run_without_spark
from sparkdl.cli._output_files import check_output_file, list_inputs
from sparkdl.cli.command import (
    add_config_options,
    add_master_option,
    add_overwrite_option,
    create_parser,
    parse_worker_counts,
    start_session,
)
from sparkdl.cli.job import open_splits
from sparkdl.config import load
from sparkdl.planner.planning import plan
from sparkdl.storage.figures import complete_plot_path, is_plot
from sparkdl.storage.files import LocalFiles
from sparkdl.train.callbacks.progress import Progress


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl plan`."""
    parser = create_parser(__doc__, prog="sparkdl plan")
    parser.add_argument("conf", help="TOML configuration file")
    parser.add_argument(
        "--workers", type=parse_worker_counts, default=(), metavar="N,N", help="worker counts: 8,64 or 1..512"
    )
    parser.add_argument("--links", metavar="FILE", help="network speeds to assume (sets simulate.link_file)")
    parser.add_argument("--plot", metavar="FILE", help="plot throughput and efficiency to a .png, .svg or .pdf file")
    parser.add_argument("--json", action="store_true", help="print the plan as JSON")
    add_overwrite_option(parser)
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Print the predicted epoch times and the recommended strategy and worker count. Plot them if requested."""
    overrides = [*args.set, *([f"simulate.link_file={args.links}"] if args.links else [])]
    config = load(args.conf, overrides, args.allow_code)
    if args.plot is not None:
        path = complete_plot_path(args.plot)
        inputs = list_inputs(config, args.conf)
        check_output_file(LocalFiles(), "--plot", path, is_plot, overwrite=args.overwrite, inputs=inputs)
    hypothetical = config.training.backend or any(key.startswith("simulate") for key in config.given)
    spark = None if hypothetical else start_session("sparkdl plan", args.master)
    if spark is None:
        config = prepare_to_run_without_spark(config, "sparkdl plan")
    with Progress() as progress:
        progress.start_phase("planning; the measurements may take a minute")
        train, valid, _ = (None, None, None) if spark is None else open_splits(config.data, spark)
        result = plan(config, train, workers=args.workers, valid=valid)
    if args.plot is not None:
        result.plot(args.plot, overwrite=args.overwrite)
    print(json.dumps(result.to_json(), indent=1) if args.json else str(result))
    return 0
