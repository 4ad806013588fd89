"""Rows with a Boolean, a numeric and a string label, of which the last two are often missing."""

from __future__ import annotations

import numpy as np
import pandas as pd

import sparkdl

FEATURES = ["a", "b", "c"]
LABELS = ["clicked", "seconds", "plan"]
TARGETS = ("clicked", "seconds", "plan_basic", "plan_pro", "plan_team")
SMALL = {"name": "tabular", "hidden": 16, "members": 2, "bags": 1}


def draw_rows(count=600, seed=0):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.normal(size=(count, 3)), columns=FEATURES)
    rows["clicked"] = rows.a + 0.3 * rng.normal(size=count) > 0.5
    rows["seconds"] = (3000 + 500 * rows.b + 50 * rng.normal(size=count)).where(rng.random(count) < 0.5)
    plans = np.array(["basic", "pro", "team"], object)[np.digitize(rows.c, [-0.5, 0.5])]
    rows["plan"] = np.where(rng.random(count) < 0.7, plans, None)
    return rows


def fit_quickly(rows, net=SMALL, spec=None, **options):
    defaults = {"epochs": 1, "workers": 1, "callbacks": [sparkdl.Progress(quiet=True)]}
    return sparkdl.fit(rows, net, spec, **(defaults | options))
