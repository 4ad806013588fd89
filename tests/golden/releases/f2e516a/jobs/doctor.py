"""Say whether this cluster is fit to train, and what to change: a line for each check.

spark-submit jobs/doctor.py [conf/digits-allreduce.toml] [--workers 8] [--json]
"""

from __future__ import annotations

import argparse
import sys

from sparkdl.cli.command import parser, run_job
from sparkdl.cli.doctor import diagnose, doctor_options


def main(args: argparse.Namespace) -> int:
    """Examine and print."""
    text, code = diagnose(args)
    print(text)
    return code


if __name__ == "__main__":
    arguments = parser(__doc__ or "")
    doctor_options(arguments)
    sys.exit(run_job(main, arguments.parse_args()))
