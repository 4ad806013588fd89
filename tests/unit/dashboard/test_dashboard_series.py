from __future__ import annotations

import itertools
import math

import pytest

from sparkdl.dashboard.series import EpochMetricSeries, StepMetricSeries, round_for_display


def make_series(updates: int, capacity: int = 8) -> StepMetricSeries:
    """Record steps 1..n, each with loss equal to its number, 2 rows and 0.5 seconds."""
    series = StepMetricSeries(capacity)
    for i in range(1, updates + 1):
        series.add(i, 10.0 * i, {"loss": float(i), "grad_norm": 2.0 * i, "lr": i / 8}, 2, 0.5)
    return series


def test_short_series_is_not_downsampled() -> None:
    values = make_series(3).to_json()
    assert values["step"] == [1, 2, 3]
    assert values["loss"] == values["low"] == values["high"] == [1.0, 2.0, 3.0]
    assert values["grad_norm"] == [2.0, 4.0, 6.0]


@pytest.mark.parametrize("updates", [8, 100, 5000])
def test_downsampling_preserves_means_extremes_and_sums(updates: int) -> None:
    series = make_series(updates)
    values = series.to_json()
    assert 4 <= len(series.points) < 8
    for i, last in enumerate(values["step"]):
        first = i * series.stride + 1
        assert last == first + series.stride - 1
        assert values["loss"][i] == pytest.approx((first + last) / 2, rel=1e-4)
        assert (values["low"][i], values["high"][i]) == (first, last)
        assert (values["rows"][i], values["seconds"][i]) == (2 * series.stride, 0.5 * series.stride)
        assert values["time"][i] == 10 * last
        assert values["lr"][i] == pytest.approx(last / 8, rel=1e-4)


def test_a_loss_that_is_nan_leaves_a_gap() -> None:
    series = StepMetricSeries()
    for loss in (1.0, math.nan):
        series.add(1, 0.0, {"loss": loss, "grad_norm": math.inf, "lr": 0.1}, 1, 1.0)
    values = series.to_json()
    assert values["loss"] == [1.0, None]
    assert values["low"] == [1.0, None]
    assert values["grad_norm"] == [None, None]


def test_epochs_are_thinned_evenly_and_the_last_one_stays() -> None:
    series = EpochMetricSeries(capacity=10)
    for epoch in range(1, 1001):
        series.add({"epoch": epoch, "loss": 1 / epoch, "confusion_matrix": [[1]]})
        values = [record["epoch"] for record in series.to_json()]
        assert values[-1] == epoch
        assert len(values) <= 10
        steps = {b - a for a, b in itertools.pairwise(values[:-1])}
        assert len(steps) <= 1
    assert values[0] == 1
    assert set(series.to_json()[0]) == {"epoch", "loss"}


def test_rounding_keeps_integers_and_digits() -> None:
    assert round_for_display(123456789) == 123456789
    assert round_for_display(0.123456789) == 0.12346
    assert round_for_display(math.nan) is None
