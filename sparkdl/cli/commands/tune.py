"""Run the hyperparameter search in the [tune] section of a configuration, and save the best model.

sparkdl tune config.toml
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from sparkdl.cli._driver_files import prepare_to_run_without_spark
from sparkdl.cli._output_files import list_inputs
from sparkdl.cli._tracking import create_trackers, finish_logging, log_results
from sparkdl.cli.command import INTERRUPT_CODE, add_config_options, add_master_option, create_parser, start_session
from sparkdl.cli.saving import check_output_paths
from sparkdl.cli.tuning import run_tuning
from sparkdl.config import load
from sparkdl.tuning.results import format_trial_line


def parse_args(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments of `sparkdl tune`."""
    parser = create_parser(__doc__, prog="sparkdl tune")
    parser.add_argument("conf", help="TOML configuration file")
    parser.add_argument("--overwrite", action="store_true", help="replace an existing model and metrics")
    add_config_options(parser)
    add_master_option(parser)
    return parser.parse_args(argv)


def run(args: argparse.Namespace) -> int:
    """Run the search, printing each trial as it finishes and a summary at the end."""
    overrides = [*(["output.overwrite=true"] if args.overwrite else []), *args.set]
    config = load(args.conf, overrides, args.allow_code)
    spark = None if config.training.backend else start_session("sparkdl tune", args.master)
    if spark is None:
        config = prepare_to_run_without_spark(config, "sparkdl tune")
    if finish_logging(config):
        return 0
    check_output_paths(config.output, inputs=list_inputs(config, args.conf))
    outcome = run_tuning(config, spark, on_trial=lambda record: print(format_trial_line(record), flush=True))
    print(f"\n{outcome.report()}")
    if outcome.job is not None:
        log_results(config, create_trackers(config.tracking), outcome.job.model, outcome.job.metrics)
        return 0
    folder = config.tune.folder
    advice = f"run the same command to resume from {folder}" if folder else "set tune.folder to make a search resumable"
    print(f"\nstopped; {advice}")
    return INTERRUPT_CODE
