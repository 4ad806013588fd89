"""Fixed samples of a finite set of test cases.

SPARKDL_GRID selects another sample. With SPARKDL_GRID=all, every case runs.
"""

import os
import random

GRID = os.environ.get("SPARKDL_GRID") or "0"


def draw_cases(cases, count, salt=""):
    """Return `count` of the cases in their order, or all of them with SPARKDL_GRID=all."""
    if GRID == "all" or count >= len(cases):
        return list(cases)
    return [cases[i] for i in sorted(random.Random(GRID + salt).sample(range(len(cases)), count))]
