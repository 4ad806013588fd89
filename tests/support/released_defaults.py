"""Fits without settings, which a release leaves unfinished and today's code continues.

The other recorded checkpoints set most hyperparameters, so they do not depend on the defaults of their release.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl import nn
from tests.support import releases

NETWORKS = {"layers": nn.Sequential((nn.Dense(8), nn.Tanh(), nn.Dense(2)))}
if not releases.IS_FIRST_RELEASE:
    NETWORKS |= {"mlp": {"name": "mlp"}, "tabular": "tabular"}
EVERY_STEPS = 5


def make_rows():
    """Return 1,200 rows whose label follows a linear rule, except in every eleventh row."""
    index = np.arange(1200)
    a, b = np.sin(index * 1.7).round(6), np.cos(index * 2.3).round(6)
    return pa.table({"a": a, "b": b, "label": np.where((a > b) ^ (index % 11 == 0), "yes", "no")})


def train(name, folder):
    plan = releases.plan_checkpoints(folder, every_steps=EVERY_STEPS, keep_last=1000)
    return sparkdl.fit(make_rows(), NETWORKS[name], sparkdl.DataSpec(("a", "b"), "label"), checkpoints=plan, workers=1)


def score(model):
    rows = make_rows().slice(0, 6)
    return model.predict(np.column_stack([rows["a"], rows["b"]]) if releases.IS_FIRST_RELEASE else rows).tolist()


def record_checkpoint(target, name):
    """Store what a killed fit would have left, and return the predictions of the uninterrupted fit."""
    folder = Path("defaults", name)
    model = train(name, folder)
    steps = sorted(folder.glob("step-*"))
    assert len(steps) > 2, steps
    kept = steps[len(steps) // 2]
    shutil.copytree(kept, target / kept, ignore=shutil.ignore_patterns(".*", "*.html"))
    return score(model)


def record(folder):
    releases.add_records(folder / "defaults.json", NETWORKS, partial(record_checkpoint, folder))
