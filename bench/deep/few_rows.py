"""Test log loss of default fits on few rows, beside the best of three simple rivals.

python -m bench.deep.few_rows [NAME ...]

The rivals are the same network with plain training, a logistic regression, and the class frequencies.
"""

from __future__ import annotations

import os

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import logging
import statistics
import time
from typing import Any

import numpy as np
import pandas as pd
from sklearn.dummy import DummyClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import sparkdl
from bench.deep.networks import read_split
from bench.support.report import Row, arguments, report
from sparkdl.columns.vision.views import ImageView

TEST_ROWS = 1000
# The network, the shape of its inputs and the numbers of training rows, by data set.
FITS: dict[str, tuple[str, tuple[int, ...], tuple[int, ...]]] = {
    "noise": ("mlp", (100,), (200, 900, 2400)),
    "census": ("mlp", (6,), (200, 900, 2400)),
    "digits": ("mlp", (784,), (200, 900)),
    "cifar": ("cnn", (32, 32, 3), (200, 900)),
    "speech": ("lstm_classifier", (32, 32), (200,)),
}


def read_rows(name: str, count: int) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return training and test rows with flat features. In `noise`, 5 of 100 features weakly predict the label."""
    if name == "noise":
        rng = np.random.default_rng(0)
        x = rng.normal(size=(TEST_ROWS + count, 100))
        rows = pd.DataFrame({"x": list(x), "y": x[:, :5].sum(axis=1) / 2 > rng.logistic(size=len(x))})
        return rows[TEST_ROWS:], rows[:TEST_ROWS]
    train, test = (part.sample(frac=1, random_state=0) for part in read_split(name, 8000))
    return _flatten(train[:count]), _flatten(test[:TEST_ROWS])


def _flatten(rows: pd.DataFrame) -> pd.DataFrame:
    images = (ImageView((32, 32), 3, "stretch").render(x)[0] if isinstance(x, bytes) else x for x in rows.x)
    return pd.DataFrame({"x": [np.ravel(x).astype(np.float32) for x in images], "y": rows.y.to_numpy()})


def measure(train: pd.DataFrame, test: pd.DataFrame, net: str, spec: dict[str, Any], **training: Any) -> list[float]:
    """Return the test log loss and the CPU seconds of a fit."""
    started = time.process_time()
    options = {"training": training | {"dashboard": False}, "callbacks": sparkdl.Progress(quiet=True)}
    model = sparkdl.fit(train, net, {"features": ["x"], "label": "y", **spec}, workers=1, **options)
    return [log_loss(test.y, model.predict(test[["x"]])), time.process_time() - started]


def compare(name: str, count: int) -> Row:
    """Compare a default fit with the best rival."""
    net, shape, _ = FITS[name]
    train, test = read_rows(name, count)
    ours, seconds = measure(train, test, net, {"shape": shape})
    losses = [measure(train, test, net, {"shape": shape, "standardize": True}, recipe=False)[0]]
    rivals = make_pipeline(StandardScaler(), LogisticRegression(C=0.1, max_iter=500)), DummyClassifier()
    fitted = [rival.fit(np.stack(train.x), train.y) for rival in rivals]
    losses += [log_loss(test.y, rival.predict_proba(np.stack(test.x))) for rival in fitted]
    return Row.less_is_better(f"{net} on {count} rows of {name}, in {seconds:.1f} s", ours, min(losses), "log loss")


def main() -> None:
    """Measure and print."""
    parser = arguments(__doc__ or "")
    parser.add_argument("names", nargs="*", help=", ".join(FITS))
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    rows = [compare(name, count) for name in args.names or FITS for count in FITS[name][2]]
    ours, rival = map(statistics.geometric_mean, zip(*((row.ours, row.rival) for row in rows), strict=True))
    report([*rows, Row.less_is_better("geometric mean", ours, rival, "log loss")], args.json)


if __name__ == "__main__":
    main()
