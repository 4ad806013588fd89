"""Compare successive halving with random search on the UCI Adult data set.

python bench/tuning.py [--rows 4000] [--trials 64] [--epochs 8] [--seeds 1] [--data DIR] [--json FILE]

Both try the same MLP hyperparameters from a deliberately wide space. Random search trains every trial to completion,
and halving only the best. They train on a sample of Adult's training set and are evaluated on its test set. The report
gives the best trial's quality and the total epochs; a resumed trial counts only its additional epochs. "for the same
epochs" is the best of the random trials that fit into halving's epoch budget.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import pyarrow as pa
from _table_data import TARGET, adult
from report import DATA, Row, arguments, report

import sparkdl
from sparkdl import nn
from sparkdl.optim import AdamW, Cosine
from sparkdl.tuning import LogIntegers, LogUniform, RandomSearch, SearchResult, SuccessiveHalving, Uniform, search

__all__ = ["main"]

SPACE = {
    "optimizer.lr": LogUniform(1e-5, 1.0),
    "optimizer.weight_decay": LogUniform(1e-5, 1.0),
    "training.batch_size": [32, 128, 512],
    "model.units": LogIntegers(8, 256),
    "model.depth": [1, 2, 3],
    "model.dropout": Uniform(0.0, 0.8),
}


def network(in_shape: nn.Shape, classes: int, units: int, depth: int, dropout: float) -> nn.Layer:
    """Build the MLP to tune."""
    hidden = [layer for _ in range(depth) for layer in (nn.Dense(units), nn.ReLU(), nn.Dropout(dropout))]
    return nn.Sequential((*hidden, nn.Dense(classes)))


def compare_samplers(
    train: pa.Table, test: pa.Table, trials: int, epochs: int, seed: int
) -> Mapping[str, tuple[float, float]]:
    """Run successive halving and random search, and return their metrics."""
    features = tuple(name for name in train.column_names if name != TARGET)
    spec = sparkdl.DataSpec(features, TARGET, valid_fraction=0.25)
    common: dict[str, Any] = {"backend": "processes", "training": sparkdl.Training(epochs=epochs, seed=seed)}
    common |= {"optimizer": AdamW(), "schedule": Cosine()}
    samplers = SuccessiveHalving(trials), RandomSearch(trials)
    halving, chance = (search(train, network, spec, SPACE, sampler=sampler, **common) for sampler in samplers)
    paid = sum(record.epochs for record in halving.records)
    afforded, spent = [], 0
    for record in sorted(chance.records, key=lambda record: record.trial.number):
        if record.score is not None and spent < paid:
            afforded.append(record.score)
            spent += record.epochs
    figures = [result.model.evaluate(test) for result in (halving, chance)]
    return {
        "validation loss": (_best(halving), _best(chance)),
        "for the same epochs": (_best(halving), min(afforded)),
        "test loss": (figures[0]["loss"], figures[1]["loss"]),
        "test error": (1 - figures[0]["accuracy"], 1 - figures[1]["accuracy"]),
        "epochs of training": (paid, sum(record.epochs for record in chance.records)),
    }


def _best(found: SearchResult) -> float:
    assert found.best.score is not None
    return found.best.score


def main() -> None:
    """Search, test and print."""
    parser: argparse.ArgumentParser = arguments(__doc__ or "")
    parser.add_argument("--data", type=Path, default=DATA, help="folder with tabular/")
    parser.add_argument("--rows", type=int, default=4000, help="number of training and validation rows")
    parser.add_argument("--trials", type=int, default=64)
    parser.add_argument("--epochs", type=int, default=8, help="epochs of a full trial")
    parser.add_argument("--seeds", type=int, default=1, help="number of searches to average per sampler")
    args = parser.parse_args()
    try:
        split = adult(args.data, 0)
    except FileNotFoundError as e:
        sys.exit(f"The data are not there: {e}")
    results: dict[str, list[tuple[float, float]]] = {}
    for seed in range(args.seeds):
        rows = split.train.sample(args.rows, random_state=seed)
        tables = (pa.Table.from_pandas(part, preserve_index=False) for part in (rows, split.test))
        for name, pair in compare_samplers(*tables, args.trials, args.epochs, seed).items():
            results.setdefault(name, []).append(pair)
            print(f"seed {seed}  {name}  {pair[0]:.4f}  {pair[1]:.4f}", flush=True)
    means = {name: [fmean(side) for side in zip(*pairs, strict=True)] for name, pairs in results.items()}
    report([Row.less_is_better(name, ours, rival, "") for name, (ours, rival) in means.items()], args.json)


if __name__ == "__main__":
    main()
