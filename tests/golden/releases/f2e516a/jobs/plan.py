"""Say which mode to train in, on how many workers, and what an epoch would take there.

spark-submit jobs/plan.py conf/digits.toml [--plot scaling.png] [--json]
"""

from __future__ import annotations

import argparse
import sys

from sparkdl.cli.command import parser, run_job
from sparkdl.cli.planning import plan_options, plan_text


def main(args: argparse.Namespace) -> int:
    """Plan and print."""
    print(plan_text(args))
    return 0


if __name__ == "__main__":
    arguments = parser(__doc__ or "")
    plan_options(arguments)
    sys.exit(run_job(main, arguments.parse_args()))
