"""Test errors of named networks with their defaults.

python -m bench.deep.networks [NAME ...]        beside a fixed recipe, on at most 8,000 training rows of five data sets
python -m bench.deep.networks --zoo [NAME ...]  each image and sequence network, on a few handwritten or spoken digits

The fixed recipe standardizes the inputs, and trains for 10 epochs with Muon and a cosine. It flips and shifts photos.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import statistics
import time
from typing import Any

import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data
from bench.support.report import Row, arguments, report
from sparkdl.columns.vision.views import ImageView
from sparkdl.nn.zoo import ZOO
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS, get_image_side

PHOTOS = {"shape": (32, 32, 3), "image": "encoded", "resize": "crop"}
SETS: dict[str, tuple[str, dict[str, Any]]] = {
    "census": ("mlp", {"shape": (6,)}),
    "digits": ("lenet5", {"shape": (28, 28, 1)}),
    "speech": ("lstm_classifier", {"shape": (32, 32)}),
    "cifar": ("cnn", PHOTOS),
    "flowers": ("resnet20", PHOTOS),
}
Split = tuple[pd.DataFrame, pd.DataFrame]


def read_split(name: str, train_rows: int, test_rows: int | None = None) -> Split:
    """Return the first training and test rows of a data set."""
    rows = pd.read_parquet(require_data(f"deep/{name}.parquet"))
    return rows[~rows["_test"]][:train_rows], rows[rows["_test"]][:test_rows]


def measure(
    split: Split, net: str, spec: dict[str, Any], training: dict[str, Any], **rules: Any
) -> tuple[float, float]:
    """Return the test error and the CPU seconds of a fit."""
    started = time.process_time()
    options = {"training": training | {"dashboard": False}, "callbacks": sparkdl.Progress(quiet=True), **rules}
    model = sparkdl.fit(split[0], net, {"features": ["x"], "label": "y", **spec}, workers=1, **options)
    seconds = time.process_time() - started
    return 1 - model.evaluate(split[1], workers=1)["accuracy"], seconds


def measure_fixed_recipe(split: Split, net: str, spec: dict[str, Any]) -> tuple[float, float]:
    """Measure what a practitioner would try first."""
    is_photo = spec is PHOTOS
    sample = [ImageView((32, 32), 3, "stretch").render(x)[0] if is_photo else x for x in split[0].x[:1000]]
    values = np.reshape(sample, (-1, spec["shape"][-1])).astype(float)
    scaled = spec | {"mean": values.mean(axis=0).tolist(), "std": (values.std(axis=0) + 1e-3).tolist()}
    augment = ["flip", {"name": "random_crop", "padding": 2, "mode": "reflect"}] if is_photo else []
    training = {"epochs": 10, "batch_size": 64, "augment": augment, "recipe": False}
    muon = {"name": "muon", "lr": 0.01, "weight_decay": 0.2, "beta2": 0.95}
    return measure(split, net, scaled, training, optimizer=muon, schedule={"name": "cosine", "warmup_epochs": 0.5})


def compare(names: list[str], train_rows: int) -> list[Row]:
    """Compare the defaults with the fixed recipe."""
    rows = []
    for name in names:
        split = read_split(name, train_rows)
        results = zip(measure(split, *SETS[name], {}), measure_fixed_recipe(split, *SETS[name]), strict=True)
        rows += [Row.less_is_better(name, *pair, unit) for pair, unit in zip(results, ("error", "s"), strict=True)]
    for unit in ("error", "s"):
        sides = zip(*((row.ours, row.rival) for row in rows if row.unit == unit), strict=True)
        ours, rival = map(statistics.geometric_mean, sides)
        rows.append(Row.less_is_better("geometric mean", ours, rival, unit))
    return rows


def try_network(net: str, train_rows: int, epochs: int) -> Row:
    """Compare a short fit with guessing the most frequent class."""
    name = "speech" if net in SEQUENCE_NETWORKS else "digits"
    split = read_split(name, train_rows, test_rows=200)
    error, seconds = measure(split, net, SETS[name][1], {"epochs": epochs})
    print(f"{net}: accuracy {1 - error:.3f} in {seconds:.0f} s", flush=True)
    return Row.more_is_better(net, 1 - error, split[1].y.value_counts(normalize=True).max(), "accuracy")


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("names", nargs="*", help="data sets, or networks with --zoo")
    parser.add_argument("--zoo", action="store_true")
    parser.add_argument("--rows", type=int, help="number of training rows")
    parser.add_argument("--epochs", type=int, default=2, help="with --zoo")
    args = parser.parse_args()
    if args.zoo:
        names = args.names or [name for name in ZOO if get_image_side(name) or name in SEQUENCE_NETWORKS]
        report([try_network(name, args.rows or 320, args.epochs) for name in names], args.json)
    else:
        report(compare(args.names or list(SETS), args.rows or 8000), args.json)


if __name__ == "__main__":
    main()
