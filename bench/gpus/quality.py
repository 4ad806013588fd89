"""The test error of default fits on a GPU, against the same fits on CPUs.

python -m bench.gpus.quality [--cases NAME ...] [--sides SIDE ...] [--seeds 3]

The fits run in parallel processes of one thread, which share the GPU, so their times are only a guide. All models
score on the CPU. The error is the log loss, except for bike (RMSE), cardio (1 - AUC), lastfm (1 - NDCG@10) and
tourism (mean absolute error relative to the series' mean). The target is a difference within the spread of seeds.

`--cases flights` adds a table of three million rows. Its fits have one seed, and each has the machine to itself.
"""

from __future__ import annotations

import argparse
import logging
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from bench.data.folder import require_data
from bench.gpus._runner import CORES, Worker, build_fit_options, build_parser, print_table

SIDES = ("device", "cpu")
LARGE = "flights"
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS"), "1")
TINY_ROWS = 2000

Fit = tuple[str, str, int]  # case, side and seed


def score_metric(name: str, model: Any, train: Any, test: Any) -> float:
    """Return a metric of `evaluate`."""
    return float(model.evaluate(test, workers=1)[name])


def score_rmse(model: Any, train: Any, test: Any) -> float:
    """Return the root mean squared error."""
    return float(score_metric("mse", model, train, test) ** 0.5)


def score_anomalies(model: Any, train: Any, test: Any) -> float:
    """Return 1 - AUC."""
    from sklearn.metrics import roc_auc_score

    return 1 - float(roc_auc_score(test["anomaly"], model.predict(test.drop(columns="anomaly"))))


def score_ranking(model: Any, train: Any, test: Any) -> float:
    """Return 1 - NDCG@10."""
    return 1 - float(model.evaluate_recommendations(train, test)["ndcg_at_10"])


def score_forecast(model: Any, train: Any, test: Any) -> float:
    """Return the mean absolute error relative to the mean of each series."""
    rows = test.merge(model.forecast(train), on=["unique_id", "ds"], validate="1:1")
    return float(((rows["y"] - rows["prediction"]).abs() / rows.groupby("unique_id")["y"].transform("mean")).mean())


class Case(NamedTuple):
    """A data set, a function from the package `sparkdl` to the arguments of `fit`, and the error."""

    file: str
    describe: Callable[[Any], dict[str, Any]]
    score: Callable[[Any, Any, Any], float] = partial(score_metric, "loss")
    test_file: str | None = None


def describe_arrays(net: str, shape: tuple[int, ...]) -> dict[str, Any]:
    """Return the arguments for a network of the zoo."""
    return {"net": net, "spec": {"features": ["x"], "label": "y", "shape": shape}}


# The slowest fits come first.
CASES = {
    "letter": Case("tables/letter", lambda _: {"label": "letter"}),
    "bank": Case("tables/bank", lambda _: {"label": "deposit"}),
    "bike": Case("tables/bike", lambda _: {"label": "cnt", "exclude": "instant"}, score_rmse),
    "lastfm": Case(
        "events/lastfm",
        lambda api: {"net": "recommender", "spec": api.Interactions("user", "item", time="time")},
        score_ranking,
    ),
    "tourism": Case(
        "series/tourism-monthly",
        lambda api: {"net": "forecaster", "spec": api.TimeSeries("unique_id", "ds", "y", horizon=24)},
        score_forecast,
    ),
    "banking77": Case("banking77/train", lambda _: {"label": "label"}, test_file="banking77/test"),
    "speech": Case("deep/speech", lambda _: describe_arrays("lstm_classifier", (32, 32))),
    "digits": Case("deep/digits", lambda _: describe_arrays("lenet5", (28, 28, 1))),
    "cardio": Case(
        "anomalies/cardio",
        lambda api: {"net": "anomaly", "spec": api.DataSpec([f"x{i}" for i in range(21)])},
        score_anomalies,
    ),
    LARGE: Case("large/flights", lambda _: {"label": "y"}),
}


def read_split(args: argparse.Namespace, case: Case) -> tuple[Any, Any]:
    """Return the training rows and the test rows."""
    import pandas as pd

    rows = pd.read_parquet(require_data(f"{case.file}.parquet"))
    if case.test_file:
        test = pd.read_parquet(require_data(f"{case.test_file}.parquet"))
        rows = pd.concat([rows.assign(_test=False), test.assign(_test=True)], ignore_index=True)
    if args.tiny:
        keys = rows.columns.intersection(["unique_id", "user"])
        rows = rows.sort_values(keys[0])[:TINY_ROWS] if len(keys) else rows.sample(frac=1, random_state=0)[:TINY_ROWS]
    is_test = rows.pop("_test")
    return rows[~is_test], rows[is_test]


def measure(args: argparse.Namespace, name: str, side: str, seed: int) -> dict[str, float]:
    """Return the test error and the seconds of a default fit."""
    import sparkdl

    logging.disable(logging.WARNING if side == "cpu" or seed else logging.NOTSET)  # warnings would repeat
    case = CASES[name]
    train, test = read_split(args, case)
    training = {"seed": seed, "device": "cpu" if side == "cpu" else args.device} | ({"epochs": 1} if args.tiny else {})
    options = build_fit_options(args, **training)
    if name != LARGE:
        options["workers"] = 1
    started = time.time()
    model = sparkdl.fit(train, **case.describe(sparkdl), **options)
    seconds = time.time() - started
    return {"error": case.score(model, train, test), "fit_s": seconds}


def run_fits(args: argparse.Namespace, fits: list[Fit], jobs: int, environment: dict[str, str]) -> dict[Fit, Any]:
    """Run the fits in `jobs` processes, and return their figures."""
    pending: SimpleQueue[Fit] = SimpleQueue()
    for fit in fits:
        pending.put(fit)
    results = {}

    def work(_: int) -> None:
        with Worker(environment) as worker, suppress(Empty):
            while fit := pending.get_nowait():
                results[fit] = worker.call("{} {} seed {}".format(*fit), args.timeout, measure, args, *fit)

    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(work, range(jobs)))
    return results


def summarize(name: str, results: dict[Fit, Any]) -> list[str]:
    """Return a case's line of the table."""
    cells = [name]
    errors = []
    for side in SIDES:
        fits = [figures for fit, figures in results.items() if fit[:2] == (name, side) and figures]
        errors.append(own := [figures["error"] for figures in fits])
        if not fits:
            cells += ["-", "-"]
            continue
        cells.append(f"{statistics.mean(own):.4g} ({min(own):.4g} to {max(own):.4g})")
        cells.append(f"{statistics.mean(figures['fit_s'] for figures in fits):.1f}")
    if not all(errors):
        return [*cells, "-", "-"]
    ours, rival = map(statistics.mean, errors)
    spread = max(max(own) - min(own) for own in errors)
    verdict = "-" if not spread else "yes" if abs(ours - rival) <= spread else "better" if ours < rival else "WORSE"
    return [*cells, f"{ours / rival:.3f}" if rival else "-", verdict]


def main() -> None:
    """Measure and print."""
    parser = build_parser(__doc__, SIDES, 600)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[name for name in CASES if name != LARGE])
    parser.add_argument("--data", metavar="FOLDER", help="instead of SPARKDL_DATA")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=CORES, help="concurrent fits")
    args = parser.parse_args()
    if args.data:
        os.environ["SPARKDL_DATA"] = args.data
    small = [name for name in args.cases if name != LARGE]
    fits = [(name, side, seed) for name in small for side in args.sides for seed in range(args.seeds)]
    results = run_fits(args, fits, args.jobs, ONE_THREAD)
    if LARGE in args.cases:
        results |= run_fits(args, [(LARGE, side, 0) for side in args.sides], 1, {})
    header = ["error", "device", "s", "cpu", "s", "device/cpu", "within spread"]
    print_table([header, *(summarize(name, results) for name in args.cases)])


if __name__ == "__main__":
    main()
