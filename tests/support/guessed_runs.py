"""Searches and fits on columns that release 0.10.0 read in another way than today.

That release wrote tests/golden/guessed-0.10.0, with `PYTHONPATH=RELEASE python tests/support/guessed_runs.py FOLDER`.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from pathlib import Path

import pandas as pd

import sparkdl
from sparkdl.compiled import use_compiled_kernels
from sparkdl.tuning import search

ROWS = 1100  # more than the guesses sample
NOW = pd.Timestamp("2024-03-01 12:00")
WORDS = ("the", "quick", "brown", "fox", "jumps", "over", "a", "lazy", "dog", "and", "runs", "far", "away")
NET = {"name": "tabular", "bags": 1, "hidden": 2}
TRAINING = {"batch_size": 256, "dtype": "float64"}


def make_events(i):
    times = (NOW - pd.Timedelta(hours=1 + i * k % 50) for k in (3, 7))
    return [{"time": time, "shop": ("Aa", "Bb", "Cc")[i % 3], "price": f"${i % 29}.50"} for time in times]


COLUMNS = {
    "x": lambda i: i * 37 % 101 / 101,
    "y": lambda i: int(i * 37 % 101 > 50),
    "title": lambda i: f"{('Acme', 'Zed', 'Bolt')[i % 3]} {('red', 'blue')[i % 2]} hat {i}",
    "late": lambda i: None if i < 1000 else " ".join(WORDS[(i // 13 * k + i + k * k) % 13] for k in range(12)),
    "weight": lambda i: f"{i % 47}.5 {'kg' if i % 5 else 'Kg'}",
    "now": lambda i: NOW.tz_localize("America/New_York"),
    "day": lambda i: NOW + pd.Timedelta(days=i),
    "events": make_events,
    "state": lambda i: "calm" if i % 7 else "alarm",
    "count": lambda i: i % 4,
}
ZONED = {"features": ["x", "now", "events"], "columns": {"events": {"kind": "events", "time": "now"}}}
DECLARED = {"features": ["x", "weight"], "lenient": ["weight"], "columns": {"weight": {"kind": "number", "unit": "kg"}}}
SPECS = {
    "search/strings": {"features": ["x", "title", "late", "weight"]},
    "search/refit": {"features": ["x", "title", "weight", "day"], "valid_time": "day"},
    "search/events": ZONED,
    "search/labels": {"features": ["x"], "label": ["y", "state", "count"]},
    "search/units": DECLARED,
    "fit/events": ZONED,
    "fit/units": DECLARED,
}


def make_rows(case):
    spec = SPECS[case]
    names = [*spec["features"], *spec.get("label", "y")]
    return pd.DataFrame({name: map(COLUMNS[name], range(ROWS)) for name in names})


def run(case, folder, length, on_trial=lambda record: None):
    """Run or resume a search of `length` trials, or a fit of that many epochs."""
    rows, spec = make_rows(case), {"label": "y", "valid_fraction": 0.2} | SPECS[case]
    with use_compiled_kernels(False):
        if case.startswith("fit"):
            return sparkdl.fit(rows, NET, spec, training=TRAINING | {"epochs": length}, checkpoints=str(folder))
        options = {"sampler": {"name": "random", "trials": length}, "training": TRAINING | {"epochs": 1}}
        space = {"optimizer.lr": [0.01, 0.02, 0.03]}
        return search(rows, NET, spec, space, slots=1, folder=str(folder), on_trial=on_trial, **options).model


def predict(case, model):
    """Score rows whose unit has its usual spelling, because scoring now reads the others too."""
    return model.predict(make_rows(case).iloc[[1, 2, 1003, 1004]]).tolist()


def record(folder):
    predictions = {}
    for case in SPECS:
        run(case, folder / case, 1)
        with tempfile.TemporaryDirectory() as scratch:
            predictions[case] = predict(case, run(case, shutil.copytree(folder / case, Path(scratch, "run")), 2))
    (folder / "predictions.json").write_text(json.dumps(predictions) + "\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
