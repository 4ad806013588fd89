"""Search for good settings as the section [tune] of a configuration says.

spark-submit jobs/tune.py conf/income-tune.toml [--set section.key=value ...] [--allow-code module] [--verbose]
"""

from __future__ import annotations

import argparse
import sys

from sparkdl.cli.command import INTERRUPT_CODE, config_options, parser, run_job, session
from sparkdl.cli.tuning import run_tuning
from sparkdl.config import load
from sparkdl.tuning.results import trial_line


def main(args: argparse.Namespace) -> int:
    """Search, save and test the best model; print a line for each trial, all of them as a table, and the best."""
    config = load(args.conf, args.set, args.allow_code)
    spark = None if config.training.master else session("sparkdl tune")
    outcome = run_tuning(config, spark, on_trial=lambda record: print(trial_line(record), flush=True))
    print(f"\n{outcome.report()}")
    if outcome.job is not None:
        return 0
    where = config.tune.folder
    print(f"\nstopped; the same command {'goes on from ' + where if where else 'begins anew: set tune.folder'}")
    return INTERRUPT_CODE


if __name__ == "__main__":
    arguments = parser(__doc__ or "")
    arguments.add_argument("conf", help="the TOML file")
    config_options(arguments)
    sys.exit(run_job(main, arguments.parse_args()))
