"""Time ordinary uses through every interface, each beside the tool that a user would pick instead.

    python -m bench.sweep.uses                       # all uses, in about ten CPU minutes
    python -m bench.sweep.uses 'train_*' read_csv    # by name or pattern

Times are CPU seconds on one thread. The two sides take turns, and the fastest warm call of each counts. "first" is
sparkdl's first call, with its import or preparation, and with the kernels on disk. A ratio below 1 favors sparkdl.
To add a use, write a function with the decorator `row` in one of this folder's files.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "RAYON_NUM_THREADS"):
    os.environ[_name] = "1"
os.environ.update(TOKENIZERS_PARALLELISM="false", MLFLOW_DISABLE_TELEMETRY="true", HF_HUB_DISABLE_PROGRESS_BARS="1")

import argparse
import fnmatch
import importlib
import logging
import statistics
import warnings

import torch

from bench.sweep._timing import ROWS, format_seconds

SUBJECTS = ("modules", "tables", "interfaces", "files", "pretrained", "tasks", "decisions", "hosts")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="USE")
    patterns = parser.parse_args().patterns
    for subject in SUBJECTS:
        importlib.import_module(f"bench.sweep._{subject}")
    names = [name for name in ROWS if any(fnmatch.fnmatch(name, pattern) for pattern in patterns)]
    if not names:
        parser.error(f"a pattern must match one of {', '.join(ROWS)}")
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    ratios = {}
    for name in names:
        torch.manual_seed(0)
        ours, rival, first, note = ROWS[name]()
        ratios[name] = ours / rival
        times = f"{format_seconds(ours):>9} against {format_seconds(rival):>9}"
        print(f"{name:26}{ratios[name]:6.2f}  {times}  first {format_seconds(first or ours):>8}  {note}", flush=True)
    worst = max(ratios, key=ratios.__getitem__)
    mean = statistics.geometric_mean(ratios.values())
    print(f"geometric mean {mean:.2f} over {len(ratios)} uses; worst {ratios[worst]:.2f} ({worst})")


if __name__ == "__main__":
    main()
