"""The whole call of conf/cifar10-fast.toml on one GPU, with imports, decoding and the start of CUDA.

python -m bench.gpus.cifar [--data FILE] [--sides SIDE ...]

sparkdl   `sparkdl.fit` with the sections of the configuration.
eager     The same recipe in PyTorch with bfloat16 autocast, and torchvision's augmentation in a DataLoader.
resident  Eager PyTorch too, but the images stay on the device and are augmented there.

Each side runs in a fresh process. The total ends with the last step, before the test rows are scored.
The target is a ratio of 3 against eager, at the same accuracy.
"""

from __future__ import annotations

import argparse
import time
import tomllib
from pathlib import Path
from typing import Any

from bench.data.folder import require_data
from bench.gpus._runner import (
    CORES,
    Results,
    build_fit_options,
    build_parser,
    call_in_fresh_process,
    move_to_device,
    print_ratios,
)

CONFIG = Path(__file__).resolve().parents[2] / "conf" / "cifar10-fast.toml"
SIDES = ("sparkdl", "eager", "resident")
TINY_ROWS = 256


def read_config(args: argparse.Namespace) -> dict[str, Any]:
    """Return the recipe."""
    config = tomllib.loads(CONFIG.read_text(encoding="utf-8"))
    config["training"]["epochs"] = args.epochs or config["training"]["epochs"]
    if args.tiny:
        config["model"]["filters"] = [8, 8, 8]
        config["training"] |= {"epochs": 2, "batch_size": 64}
    return config


def read_split(args: argparse.Namespace) -> tuple[Any, Any]:
    """Return the training rows and the test rows."""
    import pandas as pd

    rows = pd.read_parquet(args.data)
    rows = rows.sample(TINY_ROWS, random_state=0) if args.tiny else rows
    is_test = rows.pop("_test")
    return rows[~is_test], rows[is_test]


def run_sparkdl(args: argparse.Namespace, started: float) -> dict[str, float]:
    """Train and score with sparkdl."""
    import sparkdl

    config = read_config(args)
    train, test = read_split(args)
    spec = {key: value for key, value in config["data"].items() if key not in ("train", "test")}
    options = {key: config[key] for key in ("loss", "optimizer", "schedule", "strategy")}
    model = sparkdl.fit(train, config["model"], spec, **options, **build_fit_options(args, **config["training"]))
    ended = time.time()
    accuracy = (move_to_device(model, args.device).predict_labels(test) == test["y"].to_numpy()).mean()
    epochs = model.history["seconds"]
    figures = {"total_s": ended - started, "training_s": sum(epochs), "last_epoch_s": epochs[-1]}
    return figures | {"accuracy": float(accuracy), "scoring_s": time.time() - ended}


def run_torch(args: argparse.Namespace, started: float, is_resident: bool) -> dict[str, float]:
    """Train and score with PyTorch."""
    train, test = read_split(args)
    before = time.time()
    import bench.deep._fast_cnn_rival  # noqa: F401

    # The shared network and its Muon import sparkdl, which a user of PyTorch would not.
    started += time.time() - before
    from bench.gpus._cifar_rival import train_and_score

    return train_and_score(args, read_config(args), train, test, started, is_resident=is_resident)


def main() -> None:
    """Measure and print."""
    parser = build_parser(__doc__, SIDES, 600)
    parser.add_argument("--data", type=Path, metavar="FILE", help="Parquet file with the columns x, y and _test")
    parser.add_argument("--epochs", type=int, help="instead of those of the configuration")
    parser.add_argument("--loader-workers", type=int, default=max(1, CORES - 2), help="of PyTorch's DataLoader")
    args = parser.parse_args()
    args.data = args.data or require_data("deep/cifar.parquet")
    results: Results = {}
    for side in args.sides:
        call = (run_sparkdl,) if side == "sparkdl" else (run_torch, side == "resident")
        results["cifar", side] = call_in_fresh_process(f"cifar {side}", args, *call)
    for figure in ("training_s", "total_s"):
        print_ratios(results, figure, [("sparkdl", "eager"), ("sparkdl", "resident")])


if __name__ == "__main__":
    main()
