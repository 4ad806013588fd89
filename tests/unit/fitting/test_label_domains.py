"""A label that the loss cannot take, or an unusable weight, makes its row invalid."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.errors import DataError

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 24
JOINT = nn.Joint([nn.Poisson(), nn.SoftmaxCrossEntropy(), nn.MSE()], [(1,), (2,), (1,)])
# The loss, the number of network outputs, a valid label and an invalid one.
CASES = {
    "poisson": (nn.Poisson(), 1, 0.0, -1.0),
    "poisson, integers": (nn.Poisson(), 1, 2, -1),
    "poisson, strings": (nn.Poisson(), 1, "2", "-1"),
    "poisson, lists": (nn.Poisson(), 2, [1.0, 2.0], [1.0, -2.0]),
    "tweedie": (nn.Tweedie(1.5), 1, 0.0, -0.5),
    "gamma": (nn.Tweedie(2), 1, 1.0, 0.0),
    "gamma, zero in float32": (nn.Tweedie(2), 1, 1.0, 1e-60),
    "binary cross-entropy": (nn.BinaryCrossEntropy(), 1, 0.5, 2.0),
    "binary hinge": (nn.BinaryHinge(), 1, 1.0, 0.5),
    "divergence": (nn.KLDivergence(), 2, [0.5, 0.5], [0.5, 0.7]),
    "joint, count": (JOINT, 4, [1.0, 1.0, -1.0], [-1.0, 1.0, -1.0]),
    "joint, class": (JOINT, 4, [1.0, 1.0, -1.0], [1.0, 2.0, -1.0]),
}


def make_rows(valid: Any, invalid: Any) -> pa.Table:
    return pa.table({"x": np.linspace(-1, 1, ROWS), "y": [valid] * (ROWS - 1) + [invalid]})


def fit(rows: Any, loss: Any, outputs: int = 1, label: Any = "y", **spec: Any) -> sparkdl.TrainedModel:
    training = {"epochs": 1, "dashboard": False}
    return sparkdl.fit(rows, [nn.Dense(outputs)], DataSpec("x", label, **spec), loss=loss, training=training, workers=1)


@pytest.mark.parametrize(("loss", "outputs", "valid", "invalid"), CASES.values(), ids=CASES)
@pytest.mark.quick_sample
def test_label_outside_the_domain_is_refused_or_skipped(loss: nn.Loss, outputs: int, valid: Any, invalid: Any) -> None:
    rows = make_rows(valid, invalid)
    with pytest.raises(DataError, match=rf"'y': out of range .{type(loss).__name__} .* row {ROWS - 1},.*skip"):
        fit(rows, loss, outputs)
    model = fit(rows, loss, outputs, handle_invalid="skip")
    np.testing.assert_array_equal(model.params, fit(rows[:-1], loss, outputs).params)


def test_one_of_several_label_columns_is_checked() -> None:
    rows = make_rows(1.0, -1.0).append_column("z", pa.array(np.arange(ROWS)))
    assert fit(rows, "poisson", 2, ["z", "y"], handle_invalid="skip").data.train_rows == ROWS - 1


def test_loaded_model_skips_such_labels_in_evaluation(tmp_path: Path) -> None:
    rows = make_rows(2.0, -1.0)
    fit(rows, "poisson", handle_invalid="skip").save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.evaluate(rows, workers=1) == model.evaluate(rows[:-1], workers=1)


def test_spec_of_a_model_does_not_restrict_another_loss() -> None:
    rows = make_rows(2.0, -1.0)
    spec = fit(rows, "poisson", handle_invalid="skip").data.spec
    assert sparkdl.fit(rows, "mlp", spec, loss="mse", training={"epochs": 1}, workers=1).data.train_rows == ROWS


def test_subclass_may_take_further_labels() -> None:
    @dataclass(frozen=True)
    class Signed(nn.BinaryHinge):
        def compute_losses_and_grads(self, z: Any, y: Any) -> Any:
            return super().compute_losses_and_grads(z, (y + 1) / 2)

    assert fit(make_rows(1.0, -1.0), Signed()).data.train_rows == ROWS


@pytest.mark.parametrize("weight", [-1.0, np.nan, np.inf, None, 1e300])
@pytest.mark.quick_sample
def test_unusable_weight_is_refused_or_skipped(weight: float | None) -> None:
    rows = make_rows(1.0, 2.0).append_column("w", pa.array([1.0] * (ROWS - 1) + [weight]))
    with pytest.raises(DataError, match="column 'w'"):
        fit(rows, "mse", weight="w")
    assert fit(rows, "mse", weight="w", handle_invalid="skip").data.train_rows == ROWS - 1


def test_spark_refuses_and_skips_the_same_rows(spark: SparkSession) -> None:
    rows = make_rows(2.0, -1.0)
    frame = spark.createDataFrame(rows.to_pandas()).coalesce(1)
    with pytest.raises(DataError, match="Poisson needs targets >= 0"):
        fit(frame, "poisson")
    model = fit(frame, "poisson", handle_invalid="skip")
    assert model.data.train_rows == ROWS - 1
    assert model.evaluate(frame, workers=1) == pytest.approx(model.evaluate(rows[:-1], workers=1))
