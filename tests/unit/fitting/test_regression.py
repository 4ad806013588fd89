"""Regression works for targets of any scale and reports results in the original units."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, Training, nn
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.tuning import distill, ensemble

pytestmark = pytest.mark.usefixtures("one_core")

X = np.random.default_rng(0).normal(size=(300, 3))
ARRAY = DataSpec(("x",), "y", key=("id",))  # which gives the rows the same order, whatever the values
SMALL = TabularModelPreset({"members": 2, "hidden": 16, "dim": 4})
TRAINING = Training(epochs=12, batch_size=20)
BRIEF = Training(epochs=1, batch_size=100)


def table(mean: float = 0.0, std: float = 1.0) -> pa.Table:
    columns = {"x": pa.array(X.tolist()), "a": X[:, 0], "b": X[:, 1], "id": np.arange(len(X))}
    return pa.table(columns | {"y": mean + std * X[:, 0]})


def trained(rows: pa.Table, net: Any = "mlp", **settings: Any) -> sparkdl.TrainedModel:
    spec = DataSpec(("a", "b"), "y", valid_fraction=0.0) if net is SMALL else ARRAY
    options: dict[str, Any] = {"loss": "mse", "training": TRAINING, "workers": 1} | settings
    return sparkdl.fit(rows, net, options.pop("spec", spec), **options)


def compute_r2(model: sparkdl.TrainedModel, rows: pa.Table) -> float:
    """The share of the variance that predictions explain, R^2."""
    y = rows["y"].to_numpy()
    return 1 - float(((model.predict(rows).ravel() - y) ** 2).mean() / y.var())


@pytest.mark.long
@pytest.mark.parametrize(
    ("net", "mean", "std"), [(SMALL, 1000, 50), ("mlp", 0, 1e-6), (SMALL, 0, 1e12), ("mlp", 1.7e9, 1)]
)
def test_targets_of_any_scale_are_learned(net: Any, mean: float, std: float) -> None:
    rows = table(mean, std)
    model = trained(rows, net)
    assert compute_r2(model, rows) > 0.8
    errors = model.predict(rows).ravel() - rows["y"].to_numpy()
    figures = model.evaluate(rows)
    assert figures["mse"] == pytest.approx((errors**2).mean(), rel=1e-6)
    assert figures["mae"] == pytest.approx(np.abs(errors).mean(), rel=1e-6)
    if net == "mlp":
        assert figures["loss"] == pytest.approx(figures["mse"])


@pytest.mark.long
@pytest.mark.parametrize("loss", [nn.MSE(), nn.MAE(), nn.Huber(2.0)], ids=repr)
def test_rescaling_targets_rescales_predictions(loss: nn.Loss) -> None:
    """Powers of two are exact: the same net comes out, and the loss is that of the data's units."""
    wider = nn.Huber(2.0 * 1024) if isinstance(loss, nn.Huber) else loss
    one, other = trained(table(), loss=loss), trained(table(0, 1024), loss=wider)
    np.testing.assert_allclose(1024 * one.predict(table()), other.predict(table()), rtol=1e-3, atol=1)
    unit = 1024 if isinstance(loss, nn.MAE) else 1024**2
    assert other.history[-1]["loss"] == pytest.approx(unit * one.history[-1]["loss"], rel=1e-2)


@pytest.mark.long
def test_each_target_is_standardized_separately() -> None:
    y = np.stack([1e6 + 1e4 * X[:, 0], 0.01 * X[:, 1]], axis=1)
    rows = table().drop(["y"]).append_column("y", pa.array(y.tolist()))
    errors = trained(rows).predict(rows) - y
    assert (errors.var(axis=0) < 0.3 * y.var(axis=0)).all()


def test_standardization_is_optional_and_skips_bounded_outputs() -> None:
    rows = table(3.0, 0.5)
    plain = trained(rows, spec=replace(ARRAY, standardize_target=False), training=BRIEF)
    assert plain.model.loss == nn.MSE()
    assert trained(rows, nn.Dense(1, bias=False), training=BRIEF).model.loss == nn.MSE()  # which is 0 for x = 0
    bounded = trained(rows, [nn.Dense(1), nn.ReLU()], training=BRIEF)
    assert bounded.model.loss == nn.MSE()
    assert bounded.data.target_scale is None
    assert bounded.predict(rows).min() >= 0


def test_target_scale_survives_saving_fine_tuning_and_ensembling(tmp_path: Path) -> None:
    rows, others = table(1000, 50), table(5000, 10)
    first, second = trained(rows, training=BRIEF), trained(others, training=BRIEF)
    first.save(str(tmp_path / "model"))
    loaded = sparkdl.load(str(tmp_path / "model"))
    np.testing.assert_array_equal(loaded.predict(rows), first.predict(rows))
    further = trained(others, weights=str(tmp_path / "model"), training=BRIEF)
    assert further.data.target_scale == first.data.target_scale
    both = ensemble([first, second])
    mean = (first.predict(rows) + second.predict(rows)) / 2
    np.testing.assert_allclose(both.predict(rows), mean, rtol=1e-5)


@pytest.mark.long
def test_distillation_learns_large_targets() -> None:
    rows = table(1000, 50)
    result = distill(trained(rows, SMALL), rows, "mlp", training=TRAINING, strategy="tree_aggregate", workers=1)
    assert compute_r2(result.model, rows) > 0.8


@pytest.mark.parametrize("net", ["mlp", SMALL], ids=["mlp", "tabular"])
def test_onnx_export_preserves_large_targets(net: Any, tmp_path: Path) -> None:
    runtime = pytest.importorskip("onnxruntime")
    rows = table(1e9, 1)
    model = trained(rows, net, training=BRIEF)
    model.save_onnx(str(tmp_path / "model.onnx"))
    session = runtime.InferenceSession(str(tmp_path / "model.onnx"), providers=["CPUExecutionProvider"])
    features = {"x": X} if net == "mlp" else {"a": X[:, :1], "b": X[:, 1:2]}
    (result,) = session.run(None, {name: x.astype(np.float32) for name, x in features.items()})
    np.testing.assert_allclose(result - 1e9, model.predict(rows) - 1e9, atol=1e-3)


@pytest.mark.parametrize("net", ["mlp", SMALL], ids=["mlp", "tabular"])
@pytest.mark.quick_sample
def test_r2_is_precise_for_targets_with_a_large_offset(net: Any) -> None:
    rows = table(1.7e9, 1)
    model = trained(rows, net, metrics=["r2"], valid=rows, training=Training(epochs=1, batch_size=10))
    assert model.evaluate(rows)["r2"] == pytest.approx(compute_r2(model, rows), rel=1e-5)
    assert model.history[-1]["val_r2"] == pytest.approx(compute_r2(model, rows), rel=1e-5)
