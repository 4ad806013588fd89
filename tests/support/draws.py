"""Samples of a finite set of test cases, which vary with the commit.

SPARKDL_GRID repeats the draw that a run has printed. With SPARKDL_GRID=all, every case runs.
"""

import os
import random

from tests.support.history import find_head
from tests.support.spark_processes import ROOT

# Test processes inherit the variable, so they agree even if a commit is made while they start.
GRID = os.environ["SPARKDL_GRID"] = os.environ.get("SPARKDL_GRID") or find_head(ROOT)[:8] or "0"


def draw_cases(cases, count, salt=""):
    """Return `count` of the cases in their order, or all of them with SPARKDL_GRID=all."""
    if GRID == "all" or count >= len(cases):
        return list(cases)
    return [cases[i] for i in sorted(random.Random(GRID + salt).sample(range(len(cases)), count))]
