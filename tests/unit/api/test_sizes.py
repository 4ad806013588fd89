"""Huge, zero and negative sizes either work or are refused by name, before they are allocated."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, tuning
from sparkdl._base import limits
from sparkdl.compiled import use_compiled_kernels
from sparkdl.config.sections import SimulateConfig
from sparkdl.data import Cutout, RandomCrop
from sparkdl.errors import ConfigError, DataError
from sparkdl.ops.attention import biased_attention
from sparkdl.strategies import LBFGS
from sparkdl.train.metrics import AUC

pytestmark = pytest.mark.usefixtures("one_core")

QUICK: dict[str, Any] = {"training": {"epochs": 1, "dashboard": False}, "workers": 1}
FEATURES = [f"x{i}" for i in range(13)]
ROWS = pa.table({name: np.sin(np.arange(24) + i) for i, name in enumerate(FEATURES)} | {"y": np.arange(24) % 2})
SPEC = sparkdl.DataSpec(FEATURES, "y")
EVENTS = pa.table({"user": np.arange(60) // 6, "item": np.arange(60) * 7 % 20, "time": np.arange(60) % 6})
HUGE = 10**30


@pytest.fixture(autouse=True)
def _small_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "available_memory", lambda: 300_000_000)


def make_series(count: int = 4, length: int = 40) -> pa.Table:
    times = np.tile(np.arange(length), count)
    return pa.table({"s": np.arange(count).repeat(length), "t": times, "v": np.sin(times)})


def fit(net: Any = "mlp", **options: Any) -> sparkdl.TrainedModel:
    return sparkdl.fit(ROWS, net, SPEC, **QUICK | options)


@cache
def fit_once() -> sparkdl.TrainedModel:
    return fit()


def fit_forecaster(rows: pa.Table | None = None, horizon: int = 2, **sizes: Any) -> sparkdl.TrainedModel:
    return sparkdl.fit(
        rows or make_series(), "forecaster", sparkdl.TimeSeries("s", "t", "v", horizon, **sizes), **QUICK
    )


def backtest(horizon: int = 2, **sizes: int) -> Any:
    return sparkdl.backtest(make_series(), sparkdl.TimeSeries("s", "t", "v", horizon), **sizes, **QUICK)


@cache
def fit_recommender(**sizes: int) -> sparkdl.TrainedModel:
    return sparkdl.fit(EVENTS, "recommender", sparkdl.Interactions(time="time", **sizes), **QUICK)


def apply_to_image(layer: nn.Layer) -> Any:
    model = nn.Model(nn.Sequential([layer, nn.GlobalAvgPool()]), nn.MSE(), (4, 4, 1))
    return model.predict_raw(model.init(np.random.default_rng(0)), np.ones((1, 4, 4, 1), np.float32))


def attend_to_list(length: int) -> Any:
    rows = ROWS[:2].append_column("list", pa.array([["a", "b"] * (length // 2)] * 2))
    spec = sparkdl.DataSpec("list", "y", columns={"list": {"kind": "categories", "length": length}})
    return sparkdl.fit(rows, "list_transformer", spec, **QUICK)


def move_last_row(rows: pa.Table, time: int) -> pa.Table:
    return rows.set_column(1, "t", pa.array([*rows["t"].to_pylist()[:-1], time]))


# The setting that the error must name, its values, and the call.
REFUSED: list[tuple[str, list[int], Callable[[Any], Any]]] = [
    ("horizon", [10**4, 10**6, HUGE], lambda n: fit_forecaster(horizon=n)),
    ("season", [10**6, HUGE], lambda n: fit_forecaster(season=n)),
    ("window", [10**6, HUGE], lambda n: fit_forecaster(window=n)),
    ("window", [50_000], lambda n: fit_forecaster(make_series(count=300), window=n)),
    ("frequency", [10**12], lambda n: fit_forecaster(frequency=f"{n}h")),
    ("cutoffs", [0, -1, 10**9, HUGE], lambda n: backtest(cutoffs=n)),
    ("step", [0, HUGE], lambda n: backtest(step=n)),
    ("horizon", [10**9], backtest),
    ("width", [0, 10**4, 10**9], lambda n: fit_recommender(width=n)),
    ("window", [0], lambda n: fit_recommender(window=n)),
    ("k", [0, -1], lambda n: fit_recommender().recommend(EVENTS, k=n)),
    ("k", [20], lambda n: fit_recommender().similar_items(pa.table({"item": np.arange(2_000_000)}), k=n)),
    ("workers", [-1, 10**6, HUGE], lambda n: fit(workers=n)),
    ("workers", [-1, 10**9], lambda n: fit_once().evaluate(ROWS, workers=n)),
    ("batch_size", [0, HUGE], lambda n: fit(training={"batch_size": n})),
    ("bags", [0, 10**6], lambda n: fit({"name": "tabular", "bags": n})),
    ("history", [10**6], lambda n: fit(strategy=LBFGS(history=n))),
    ("quantiles", [5000], lambda n: fit(loss=nn.Quantile(np.linspace(0.01, 0.99, n)), valid=ROWS)),
    ("bins", [10**9], AUC),
    ("repeats", [0, 10**9], lambda n: fit_once().importance(ROWS, repeats=n)),
    ("repeats", [10**4], lambda n: fit_once().importance(ROWS, metric="auc", repeats=n)),
    ("permutations", [0, 10**9, HUGE], lambda n: fit_once().explain(ROWS, permutations=n)),
    ("num_bins", [0, -1], lambda n: fit_once().calibration(ROWS, workers=1).curve(n)),
    ("members", [0, 10**9], lambda n: tuning.fit_ensemble(ROWS, "mlp", SPEC, members=n)),
    ("slots", [-1], lambda n: tuning.search(ROWS, "mlp", SPEC, {"training.seed": [0]}, slots=n)),
    ("ensemble", [0], lambda n: tuning.search(ROWS, "mlp", SPEC, {"training.seed": [0]}, ensemble=n)),
    ("dilation", [10**6, HUGE], lambda n: apply_to_image(nn.Conv2D(1, 3, padding="same", dilation=n))),
    ("length", [10_000], attend_to_list),
    ("steps", [10**9], lambda n: SimulateConfig(steps=n)),
    ("gap", [10**15], lambda n: fit_forecaster(move_last_row(make_series(count=1, length=8), 6 + n))),
    ("size", [10**9], lambda n: apply_to_image(nn.AdaptiveAvgPool2D(n))),
]


@pytest.mark.parametrize(
    ("setting", "value", "call"),
    [pytest.param(name, n, call, id=f"{name}={n:g}") for name, values, call in REFUSED for n in values],
)
def test_error_names_the_setting_and_the_value(setting: str, value: int, call: Callable[[int], Any]) -> None:
    with pytest.raises((ConfigError, DataError), match=rf"\b{setting}\b") as error:
        call(value)
    assert str(value) in str(error.value).replace(",", "")


def test_attention_checks_its_memory_without_compiled_kernels() -> None:
    with use_compiled_kernels(False), pytest.raises(ConfigError, match=r"10000, 10000.*\blength\b"):
        attend_to_list(10_000)


def test_attention_with_a_position_bias_checks_its_memory() -> None:
    q = np.broadcast_to(np.float32(0), (64, 16, 10_000, 1))
    with pytest.raises(ConfigError, match="10000, 10000"):
        biased_attention(q, q, q, np.broadcast_to(np.float32(0), (16, 10_000, 10_000)), q)


def test_horizon_may_exceed_the_series() -> None:
    assert len(fit_forecaster(horizon=100).forecast(make_series())) == 400


@pytest.mark.parametrize("time", [10**15, -(10**4)])
def test_a_stray_time_counts_as_missing(time: int, caplog: pytest.LogCaptureFixture) -> None:
    rows = move_last_row(make_series(), time)
    assert fit_forecaster(rows).forecast(rows).equals(fit_forecaster(rows[:-1]).forecast(rows[:-1]))
    assert f"such as {time} in 3" in caplog.text


def test_a_series_may_resume_after_a_long_pause() -> None:
    assert fit_forecaster().forecast(move_last_row(make_series(), 1000))["t"].to_pylist()[-2:] == [1001, 1002]


@pytest.mark.parametrize("k", [10**9, sys.maxsize, HUGE])
def test_huge_k_lists_the_whole_catalog(k: int) -> None:
    model = fit_recommender()
    users = [0, 999]  # the second gets the popular items
    assert model.recommend(EVENTS, k=k, users=users) == model.recommend(EVENTS, k=20, users=users)
    assert model.evaluate_recommendations(EVENTS[:4], EVENTS[4:6], k=k)[f"baseline_recall_at_{k}"] == 1


@pytest.mark.parametrize("window", [100_000, HUGE])
@pytest.mark.quick_sample
def test_huge_recommender_window_stands_for_all_events(window: int, tmp_path: Any) -> None:
    model = fit_recommender(window=window, width=8)
    np.testing.assert_array_equal(model.params, fit_recommender(window=5000, width=8).params)
    model.save(tmp_path / "model")
    assert sparkdl.load(tmp_path / "model").recommend(EVENTS) == model.recommend(EVENTS)


def test_calibration_curve_counts_each_row_once() -> None:
    assert sum(point[2] for point in fit_once().calibration(ROWS, workers=1).curve(HUGE)) == len(ROWS)


def test_augmentations_larger_than_the_image() -> None:
    image = np.arange(16.0).reshape(1, 4, 4, 1)
    draws = np.array([[0.3, 0.6]])
    assert not RandomCrop(10**9)(image.copy(), draws).any()
    np.testing.assert_array_equal(RandomCrop(10**9)(image.copy(), np.full((1, 2), 0.5)), image)
    assert (Cutout(HUGE)(image.copy(), draws) == 7.5).all()
