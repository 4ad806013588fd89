"""Rows whose label says whether the latest order in the row's own shop was returned."""

import functools
from datetime import datetime, timedelta

import numpy as np
import pyarrow as pa

import sparkdl

NOW = datetime(2024, 6, 1)
SHOPS = ["north", "south", "east", "west"]
COLUMNS = {"orders": {"kind": "events", "time": "now"}}


def make_order(days, store, returned=False, amount=1.5):
    return {"at": NOW - timedelta(days=days), "store": store, "amount": amount, "returned": returned}


def make_rows(count, seed=0):
    rng = np.random.default_rng(seed)
    rows = []
    for shop in rng.choice(SHOPS, count).tolist():
        ages = np.sort(rng.uniform(1, 60, rng.integers(7)))[::-1]
        orders = [make_order(age, str(rng.choice(SHOPS)), bool(rng.integers(2)), rng.lognormal()) for age in ages]
        own = [order["returned"] for order in orders if order["store"] == shop]
        rows.append({"now": NOW + timedelta(hours=rng.random()), "shop": shop, "orders": orders, "y": any(own[-1:])})
    return rows


@functools.cache
def train_model():
    rows = pa.Table.from_pylist(make_rows(1000))
    quiet = [sparkdl.Progress(quiet=True)]
    return sparkdl.fit(rows, label="y", spec={"columns": COLUMNS}, epochs=10, workers=1, callbacks=quiet)
