"""Medians and quantiles are learned although some labels are orders of magnitude larger than the rest."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tuning import ensemble
from tests.support.defaults import read_with

pytestmark = pytest.mark.usefixtures("one_core")

RNG = np.random.default_rng(0)
X = RNG.uniform(0, 10, 600)
NOISE = RNG.normal(size=600)
PROBES = {"x": [1.0, 5.0, 9.0]}
NET = [nn.Dense(16), nn.ReLU()]


def make_rows(wild=9_999_999.0, count=1, offset=0.0):
    y = offset + 10 * X + NOISE
    y[:count] = wild
    return pa.table({"x": X, "y": y, "other": -X})


def train(rows, loss="mae", label="y", spec=None, epochs=2, batch_size=600, **options):
    spec = DataSpec(["x"], label, standardize=True, **(spec or {}))
    options = {"optimizer": {"name": "adam", "lr": 0.03}, "schedule": "cosine", "workers": 1} | options
    training = {"epochs": epochs, "batch_size": batch_size}
    return sparkdl.fit(
        rows, lambda _, n: nn.Sequential((*NET, nn.Dense(n))), spec, loss=loss, training=training, **options
    )


@pytest.mark.parametrize(
    ("wild", "count", "offset"), [(9_999_999.0, 1, 0.0), (-1e15, 3, 0.0), (999_999.0, 30, 0.0), (0.0, 1, 1.7e9)]
)
@pytest.mark.quick_sample
def test_median_ignores_wild_labels(wild, count, offset):
    predicted = train(make_rows(wild, count, offset), epochs=12, batch_size=50).predict(PROBES).ravel()
    np.testing.assert_allclose(predicted - offset, [10, 50, 90], atol=5)


def test_each_of_several_targets_gets_its_own_transform():
    predicted = train(make_rows(), label=["y", "other"], epochs=20, batch_size=50).predict(PROBES)
    np.testing.assert_allclose(predicted / [10, -1], [[1, 1], [5, 5], [9, 9]], atol=0.6)


@pytest.mark.long
def test_quantiles_of_groups_that_differ_by_orders_of_magnitude():
    rng = np.random.default_rng(0)
    big = rng.integers(0, 2, 3000)
    rows = pa.table({"group": np.where(big, "big", "small"), "y": rng.lognormal(0, 0.5, 3000) * np.where(big, 1e4, 10)})
    model = sparkdl.fit(rows, {"name": "tabular", "bags": 1}, DataSpec(["group"], "y"), loss="quantile", workers=1)
    expected = np.outer([10, 1e4], np.exp(0.5 * np.array([-1.2816, 0, 1.2816])))
    np.testing.assert_allclose(model.predict({"group": ["small", "big"]}), expected, rtol=0.3)
    assert all(unwrap_loss(model.model.loss).offsets)


@pytest.mark.parametrize(
    "y",
    [
        10 * X + NOISE,
        np.exp(NOISE),
        np.where(X > 9, np.exp(NOISE), 0.0),
        np.rint(X / 2.5),
        np.where(X > 9.95, 1e6, 0.0),
    ],
    ids=["normal", "lognormal", "mostly zeros", "ratings", "two values"],
)
@pytest.mark.quick_sample
def test_ordinary_targets_are_only_standardized(y, caplog):
    for loss in ("mae", "mse"):
        model = train(pa.table({"x": X, "y": y}), loss, epochs=1)
        assert isinstance(model.model.loss, nn.Standardized), loss
    assert "extreme" not in caplog.text


@pytest.mark.parametrize("loss", ["mse", "huber"])
def test_a_mean_is_not_transformed_but_gives_a_warning(loss, caplog):
    assert isinstance(train(make_rows(), loss, epochs=1).model.loss, nn.Standardized)
    assert "label 'y': a few extreme values" in caplog.text


def test_earlier_defaults_keep_plain_standardization():
    with read_with(transforms_targets=False):
        assert isinstance(train(make_rows(), epochs=1).model.loss, nn.Standardized)


def test_transform_does_not_depend_on_the_workers():
    rows = pa.concat_tables([make_rows(offset=offset) for offset in (0.0, 0.1, 0.2)])  # more rows than the sample
    assert train(rows, epochs=1).model.loss == train(rows, epochs=1, workers=3, strategy="allreduce").model.loss


@pytest.mark.parametrize("loss", ["mae", "quantile"])
@pytest.mark.long
def test_transform_survives_saving_resuming_fine_tuning_and_ensembling(loss, tmp_path):
    options = {"schedule": None, "loss": loss}
    model = train(make_rows(), epochs=2, **options)
    train(make_rows(), epochs=1, checkpoints=tmp_path / "steps", **options)
    resumed = train(make_rows(), epochs=2, checkpoints=tmp_path / "steps", **options)
    model.save(tmp_path / "model")
    clean = train(
        make_rows(count=0), epochs=1, weights=tmp_path / "model", optimizer={"name": "sgd", "lr": 1e-12}, **options
    )
    for same in (sparkdl.load(tmp_path / "model"), resumed, clean, ensemble([model, resumed])):
        np.testing.assert_allclose(same.predict(PROBES), model.predict(PROBES), rtol=1e-5)


@pytest.mark.parametrize("loss", ["mae", "quantile"])
@pytest.mark.quick_sample
def test_onnx_export_inverts_the_transform(loss, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    model = sparkdl.fit(make_rows(), "tabular", DataSpec(["x"], "y"), loss=loss, training={"epochs": 1}, workers=1)
    assert isinstance(model.model.loss.loss, nn.AsinhScaled)
    model.save_onnx(tmp_path / "model.onnx")
    inputs = {"x": np.array(PROBES["x"], np.float32)[:, None]}
    (exported,) = runtime.InferenceSession(tmp_path / "model.onnx").run(None, inputs)
    np.testing.assert_allclose(exported, model.predict(PROBES), rtol=1e-4)
