"""ROC AUC of the network "anomaly" and of scikit-learn's IsolationForest, both with default settings, on one thread.

    python -m bench.tasks.anomalies [FILE ...] [--held-out] [--mixed]

A Parquet file has numeric features, `anomaly` and `_test`. An ADBench file (.npz) is cut to 12,000 random rows, of
which half the normal ones are for training. With `--mixed`, a random half of all rows is for training instead.
"""

from __future__ import annotations

import argparse
import logging
import time
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.ensemble import IsolationForest
from sklearn.metrics import roc_auc_score
from threadpoolctl import threadpool_limits

import sparkdl
from bench.data.catalog import select_datasets
from bench.data.folder import require_all

MAX_ROWS = 12_000
TARGET_GAIN = 0.02
MIXED_TARGET_GAIN = 0.0


def read_rows(file: Path, is_mixed: bool) -> pd.DataFrame:
    """Read the features, `anomaly` and `_test`."""
    rng = np.random.default_rng(0)
    if file.suffix == ".npz":
        arrays = np.load(file, allow_pickle=False)
        rows = pd.DataFrame(arrays["X"].astype(float)).add_prefix("x").assign(anomaly=arrays["y"] > 0)
        rows = rows.iloc[rng.permutation(len(rows))[:MAX_ROWS]]
        rows = rows.assign(_test=rows.anomaly | (rng.random(len(rows)) < 0.5))
    else:
        rows = pd.read_parquet(file)
    return rows.assign(_test=rng.random(len(rows)) < 0.5) if is_mixed else rows


def measure(file: Path, args: argparse.Namespace) -> tuple[float, float]:
    """Print and return the AUC of the network and of the forest."""
    rows = read_rows(file, args.mixed)
    features = rows.drop(columns=["anomaly", "_test"])
    train = features[~rows._test]
    test = features[rows._test]
    spec = sparkdl.DataSpec(list(train))
    start = time.process_time()
    training = {"seed": args.seed, "dashboard": False}
    model = sparkdl.fit(train, "anomaly", spec, training=training, workers=1)
    cpu_s = time.process_time() - start
    forest = IsolationForest(random_state=args.seed).fit(train)
    ours = roc_auc_score(rows.anomaly[rows._test], model.predict(test))
    theirs = roc_auc_score(rows.anomaly[rows._test], -forest.score_samples(test))
    print(f"{file.stem:18} {len(train):7,} x {train.shape[1]:<4} {ours:8.3f} {theirs:7.3f} {cpu_s:6.1f}", flush=True)
    return ours, theirs


def main() -> None:
    """Compare the two on each file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path)
    parser.add_argument("--held-out", action="store_true", help="use 24 ADBench sets that no default was tuned on")
    parser.add_argument("--mixed", action="store_true", help="leave the anomalies among the training rows")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    datasets = select_datasets(["adbench" if args.held_out else "anomalies"])
    files = args.files or require_all(*(dataset.path for dataset in datasets))
    logging.getLogger("sparkdl").setLevel(logging.ERROR)
    print(f"{'data':18} {'training rows':14} {'sparkdl':>8} {'forest':>7} {'CPU s':>6}")
    with threadpool_limits(1):
        ours, theirs = np.array([measure(file, args) for file in files]).T
    target = MIXED_TARGET_GAIN if args.mixed else TARGET_GAIN
    print(f"mean AUC {ours.mean():.3f} against {theirs.mean():.3f}: {np.mean(ours - theirs):+.3f} (target {target:+})")
    print(f"better on {(ours > theirs).sum()} of {len(ours)} sets")


if __name__ == "__main__":
    main()
