"""The releases' errors on the quality programs, and the comparison of today's errors with those records."""

from __future__ import annotations

import json
import statistics

from tests.support import quality
from tests.support.releases import GOLDEN

# Halfway to the 10 % more error that must be detected. Another processor or other random numbers change the error as
# another seed does, which is by much less.
TOLERANCE = 0.05
# If the seeds' standard deviation exceeds this share of the error, a program runs with all of them instead of one.
MAX_SPREAD = 0.01
FILES = [json.loads(path.read_text()) for path in GOLDEN.glob("*/quality.json")]
FILES.sort(key=lambda file: tuple(map(int, file["version"].split("."))))
RECORDS = {file["version"]: file["programs"] for file in FILES}
LATEST = FILES[-1]["programs"]


def compute_spread(name):
    errors = LATEST[name]["errors"]
    return statistics.stdev(errors) / statistics.fmean(errors)


def choose_seeds(name):
    return quality.MORE_SEEDS.get(name, quality.SEEDS) if compute_spread(name) > MAX_SPREAD else quality.SEEDS[:1]


def run_program(name):
    """Return the program's mean error, and the outcome of its first seed."""
    outcomes = [quality.PROGRAMS[name](seed=seed) for seed in choose_seeds(name)]
    return statistics.fmean(outcome.error for outcome in outcomes), outcomes[0]


def list_better_releases(name, error):
    records = {version: programs[name]["errors"] for version, programs in RECORDS.items() if name in programs}
    return [version for version, errors in records.items() if error > (1 + TOLERANCE) * statistics.fmean(errors)]
