"""Forecasting and recommendation."""

from __future__ import annotations

from functools import cache
from typing import Any

import lightgbm
import numpy as np
import pandas as pd
import torch

import sparkdl
from bench.data.folder import require_data
from bench.sweep._timing import (
    Times,
    fit,
    race,
    row,
)


@row
def forecast() -> Times:
    series = pd.read_parquet(require_data("series/m4-hourly.parquet")).query("not _test")[["unique_id", "ds", "y"]]
    few = series[series.unique_id.isin(series.unique_id.unique()[:10])]
    model = fit(few, "forecaster", sparkdl.TimeSeries("unique_id", "ds", "y", horizon=48), epochs=1)
    windows = np.lib.stride_tricks.sliding_window_view(few.y.to_numpy(), 49)[:3000]
    booster = lightgbm.LGBMRegressor(n_jobs=1, verbose=-1).fit(windows[:, :-1], windows[:, -1]).booster_

    def rival() -> None:
        values = series.sort_values(["unique_id", "ds"]).groupby("unique_id").tail(48).y.to_numpy().reshape(-1, 48)
        for _ in range(48):
            values = np.column_stack([values, booster.predict(values[:, -48:], num_threads=1)])

    return race(lambda: model.forecast(series), {"recursive LightGBM on 48 lags": rival}, turns=1)


@cache
def recommender() -> Any:
    events = pd.read_parquet(require_data("events/beauty.parquet"))[["user", "item", "time"]]
    spec = sparkdl.Interactions("user", "item", time="time")
    return events, fit(events, "recommender", spec, training={"epochs": 1, "steps_per_epoch": 2})


def race_recommending(users: int, calls: int) -> Times:
    """The rival is the top k of a factorization of the same width, which has no transformer to run."""
    events, model = recommender()
    items = pd.Index(events.item.unique())
    events = events[events.user.isin(events.user.unique()[:users])]
    item_vectors, user_vectors = torch.randn(len(items), 64), torch.randn(users, 64)

    def rival() -> None:
        owners, seen = pd.factorize(events.user)[0], items.get_indexer(events.item)
        for start in range(0, users, 256):
            scores, own = user_vectors[start : start + 256] @ item_vectors.T, owners // 256 == start // 256
            scores[owners[own] - start, seen[own]] = -np.inf
            items.to_numpy()[scores.topk(10).indices.numpy()]

    return race(lambda: model.recommend(events, k=10), {"factors with torch.topk": rival}, 1, calls)


@row
def recommend_10k_users() -> Times:
    return race_recommending(10_000, calls=1)


@row
def recommend_hundred_users() -> Times:
    return race_recommending(100, calls=3)
