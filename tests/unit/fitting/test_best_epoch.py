"""The tabular preset selects the best epoch by the ensemble's prediction, for any requested metrics."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.train.metrics import AUC

pytestmark = pytest.mark.usefixtures("one_core")


@pytest.mark.parametrize(("loss", "figure"), [(None, "log_loss"), (nn.MSE(), "mse")], ids=["classes", "values"])
@pytest.mark.quick_sample
def test_best_epoch_is_selected_by_ensemble_prediction(loss: nn.Loss | None, figure: str) -> None:
    """Half of the labels are noise, so the members overfit quickly."""
    rng = np.random.default_rng(0)
    x, z = rng.standard_normal((2, 400))
    y = np.where(rng.random(400) < 0.5, x > 0, rng.random(400) < 0.5).astype(np.int64)
    data = pa.table({"x": x, "z": z, "y": y if loss is None else y.astype(np.float64)})
    train, valid = data.slice(0, 250), data.slice(250)
    model = sparkdl.fit(
        train,
        "tabular",
        sparkdl.DataSpec(("x", "z"), "y"),
        valid=valid,
        loss=loss,
        metrics=(AUC(),) if loss is None else (),
        training=sparkdl.Training(epochs=12, batch_size=32),
        workers=1,
    )
    result = model.history[f"val_{figure}"]
    assert min(result) < result[-1]
    assert model.evaluate(valid, workers=1)[figure] == pytest.approx(min(result), rel=1e-4)
