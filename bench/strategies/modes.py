"""Compare the speed and accuracy of all strategies on MNIST, with the same number of samples.

python -m bench.strategies.modes [--setting a|b|ab] [--modes NAME ...] [--rows N] [--epochs N]
    [--workers P] [--json FILE] [--plot FILE.png]

Setting (a) has equal workers on loopback links. Setting (b) has 100 Mbit/s links between network namespaces (needs root
and `ip`) and one straggler that is three times slower. It omits strategies that use the driver or shared memory.

Compute time is emulated: sleeping pads each gradient to --pace seconds (3 times that for the straggler, P times for
serial training), half before the pass and half after it. Results therefore do not depend on the core count or machine
load, provided that the real passes are shorter. Communication, compression and updates take their real time.

All strategies train a 784-256-128-10 MLP (235,000 parameters, 0.94 MB in float32) with a global batch size of 512, SGD
with momentum 0.9 and learning rate 0.2, 40 warm-up updates and cosine decay. Strategies that trained poorly were tuned
with a few trials each; see the lr and momentum columns. Hogwild uses a quarter of the rate because every worker takes
full steps. Asynchronous servers make P times as many updates and need less momentum, as does 1-bit compression. DGC
applies its own momentum. Outer momentum is 0.5 because there are few rounds.

Columns:
  seconds    from the first reported update to the end of the last epoch, including validation and per-epoch state
             transfer to the driver, excluding process startup
  to target  time until the validation accuracy, interpolated between epochs, reaches --target
  MB         mean data sent per worker
  apart      mean and maximum staleness in updates, or the largest consensus distance of any epoch
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"


def arguments() -> argparse.Namespace:
    """Define the command-line options."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--setting", choices=["a", "b", "ab"], default="ab")
    parser.add_argument("--modes", nargs="*", metavar="NAME", help="select strategies by substring")
    parser.add_argument("--rows", type=int, default=56_000, help="number of training rows")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--pace", type=float, default=0.03, help="emulated seconds per gradient")
    parser.add_argument("--target", type=float, default=0.965, help="validation accuracy")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results there")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="a PNG of setting (b); needs the extra plot")
    parser.add_argument("--from-json", type=Path, nargs="+", metavar="FILE", help="only report saved results")
    return parser.parse_args()


if __name__ == "__main__":
    # Imported here because every worker process re-imports this file and does not need these modules.
    from bench.strategies._strategy_comparison import run

    sys.exit(run(arguments()))
