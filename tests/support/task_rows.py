"""A small table with a target for each kind of task, and a quick fit on it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

import sparkdl

FEATURES = ["x", "size", "shop"]


def make_rows(count: int = 600, seed: int = 0) -> pd.DataFrame:
    """Draw features and targets. `amount` has noise that grows with `size`, and `visits` has the mean `rate`."""
    rng = np.random.default_rng(seed)
    x, size, shop = rng.normal(size=count), rng.integers(1, 6, count), rng.choice(["a", "b", "caf\u00e9"], count)
    rows = pd.DataFrame({"x": x, "size": size, "shop": shop, "rate": 1000 * np.exp(x / 2)})
    tags = [["big"] * int(s > 3) + ["up"] * int(v > 0) + ["a"] * int(c == "a") for v, s, c in rows[FEATURES].to_numpy()]
    amount = 5000 + 100 * x + 20 * size * rng.normal(size=count)
    grade = np.array(["low", "mid", "high"])[np.digitize(x, [-0.5, 0.5])]
    return rows.assign(
        amount=amount, visits=rng.poisson(rows.rate), up=x > 0, big=(size > 3) * 1, tags=tags, grade=grade
    )


def fit_quickly(rows: Any, label: Any, data: dict[str, Any] | None = None, **options: Any) -> sparkdl.TrainedModel:
    """Fit a tiny tabular ensemble, unless `options` names another net."""
    net = {"name": "tabular", "members": 2, "hidden": 16, "dim": 4}
    defaults = {"net": net, "training": {"epochs": 6, "batch_size": 64}, "optimizer": {"lr": 0.02}, "workers": 1}
    return sparkdl.fit(rows, spec={"features": FEATURES, "label": label, **(data or {})}, **defaults | options)
