"""Calibration treats both tails alike, although 1 - q is inexact in floating point."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks._quantile import compute_weighted_quantiles


@pytest.mark.parametrize(("rows", "high"), [(50, 0.8), (100, 0.9), (1000, np.float32(0.99))])
@pytest.mark.quick_sample
def test_ten_rows_beyond_a_quantile_suffice_on_both_sides(rows: int, high: float) -> None:
    train = pd.DataFrame(np.random.default_rng(0).normal(size=(rows, 2)), columns=["x", "y"])
    valid = train * [1, 5]

    def fit(valid: pd.DataFrame) -> sparkdl.TrainedModel:
        loss = sparkdl.nn.Quantile([10 / rows, high])
        spec = sparkdl.DataSpec("x", "y")
        training = {"epochs": 1, "batch_size": rows}
        return sparkdl.fit(train, "mlp", spec, valid=valid, loss=loss, training=training, workers=1)

    below = (valid[["y"]].to_numpy() <= fit(valid).predict(valid)).sum(axis=0)
    np.testing.assert_allclose(below, [10, rows - 10], atol=2)
    assert not any(unwrap_loss(fit(valid[1:]).model.loss).offsets)


def test_weighted_quantiles_are_exact_at_whole_percents() -> None:
    percents = np.arange(1, 100)
    found = compute_weighted_quantiles(np.arange(1, 101), np.ones(100), (percents / 100).tolist())
    np.testing.assert_array_equal(found, percents)
