"""Compare ResNet-20 accuracy and training time with PyTorch on a subset of CIFAR-10.

python -m bench.deep.cifar [--rows 10000] [--epochs 10] [--seeds 3] [--json FILE]

Both libraries start from the same weights and see the same augmented minibatches (random crops with padding 4, flips).
They use SGD with momentum 0.9, weight decay 1e-4 on weight matrices, linear warm-up and cosine decay. Rounding soon
makes the runs diverge, so means over seeds are compared. Runs alternate, each in its own single-threaded process.
Needs torch.
"""

from __future__ import annotations

import os

for _name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ[_name] = "1"

import multiprocessing
import statistics
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

from bench.data.folder import require_all
from bench.deep._resnet_trainers import Run, ours, rival
from bench.support.report import Row, arguments, report

GOAL = 1.0  # allowed difference in mean accuracy, in points
SIDES = {"ours": ours, "torch": rival}


def train_in_process(side: str, run: Run) -> tuple[float, float]:
    """Train in a separate process and return the accuracy and the seconds."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        accuracy, seconds = process.submit(SIDES[side], run).result()
    print(f"{side}, seed {run.seed}: accuracy {accuracy:.2%} in {seconds:,.0f} s", flush=True)
    return accuracy, seconds


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--rows", type=int, default=10_000, help="number of training rows")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--seeds", type=int, default=3, help="runs per library")
    parser.add_argument("--batch", type=int, default=128)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--warm-up", type=int, default=80, help="number of warm-up updates")
    args = parser.parse_args()
    train_file, _ = require_all("cifar10/train.parquet", "cifar10/test.parquet")
    first = Run(train_file.parent, args.rows, args.epochs, args.batch, args.lr, args.warm_up, 0)
    results = [
        {side: train_in_process(side, replace(first, seed=seed)) for side in SIDES} for seed in range(args.seeds)
    ]
    rows = [
        Row.more_is_better(f"accuracy, seed {seed}", 100 * both["ours"][0], 100 * both["torch"][0], "%")
        for seed, both in enumerate(results)
    ]
    mean, rival_mean = (100 * statistics.mean(both[side][0] for both in results) for side in SIDES)
    seconds = [statistics.mean(both[side][1] for both in results) for side in SIDES]
    rows.append(Row.more_is_better("accuracy, mean", mean, rival_mean, "%"))
    rows.append(Row.less_is_better("training time", *seconds, "s"))
    report(rows, args.json)
    verdict = "met" if abs(mean - rival_mean) <= GOAL else "missed"
    print(f"means {mean - rival_mean:+.2f} points apart; within {GOAL:g}: {verdict}")


if __name__ == "__main__":
    main()
