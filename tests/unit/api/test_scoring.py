"""Predictions from Arrow batches, as executors make them: no JVM takes part."""

from __future__ import annotations

import math
import tracemalloc
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import types as T

from sparkdl.api import TrainedModel, fit
from sparkdl.api.inference.scoring import VECTOR, Outputs, Scorer
from sparkdl.data import DataSpec
from sparkdl.errors import DataError
from sparkdl.nn import Dense, GlobalAvgPool, Loss, MemberDense, MemberMean, Members, Sequential
from sparkdl.nn.losses.basic import MSE, BinaryCrossEntropy, SoftmaxCrossEntropy
from sparkdl.train import Training

SHAPE = (512, 512, 3)  # 0.75 MiB as stored, 3 MiB for the network


def images(rows: int) -> pa.Table:
    pixels = np.zeros((rows, *SHAPE), np.uint8)
    pixels[:, 0, 0, 0] = np.arange(rows)
    return pa.table(
        {"image": [p.tobytes() for p in pixels], "label": ["odd" if i % 2 else "even" for i in range(rows)]}
    )


@pytest.fixture(scope="module")
def trained() -> TrainedModel:
    spec = DataSpec(("image",), "label", shape=SHAPE, scale=1 / 255, handle_invalid="skip")
    net = Sequential((GlobalAvgPool(), Dense(2)))
    return fit(images(4), net, spec, training=Training(epochs=1), workers=1)


def test_large_images_are_scored_a_few_at_a_time(trained: TrainedModel) -> None:
    table = images(100)
    files: list[bytes | None] = [f.as_py() for f in table["image"]]
    files[60], files[98] = None, b"short"
    batch = pa.record_batch({"image": pa.array(files, pa.binary())})
    scorer = Scorer(trained.model, trained.params, trained.data)
    tracemalloc.start()
    scored = scorer.score(batch)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 150 << 20, f"{peak >> 20} MiB, of 300 for all"
    prediction, probability = scored.field("prediction"), scored.field("probability").to_pylist()
    usable = [i for i, f in enumerate(files) if f is not None and len(f) > 5]
    assert [i for i in range(100) if prediction[i].is_valid] == usable
    x = np.stack([np.frombuffer(files[i] or b"", np.uint8) for i in usable])
    expected = trained.predict(x)
    np.testing.assert_allclose(np.stack([p for p in probability if p is not None]), expected, rtol=1e-5)
    assert prediction.drop_null().to_pylist() == [trained.classes[k] for k in expected.argmax(axis=1)]


def test_no_rows_and_none_that_can_be_used(trained: TrainedModel) -> None:
    scorer = Scorer(trained.model, trained.params, trained.data)
    for files in ([], [None, b"short"]):
        scored = scorer.score(pa.record_batch({"image": pa.array(files, pa.binary())}))
        for column in scored.flatten():
            assert len(column) == column.null_count == len(files)


def test_a_row_is_named_by_its_place_in_the_batch(trained: TrainedModel) -> None:
    strict = replace(trained.data, spec=replace(trained.data.spec, handle_invalid="error"))
    files = [*(f.as_py() for f in images(70)["image"]), b"short"]
    with pytest.raises(DataError, match="row 70, column 'image': 5 bytes"):
        Scorer(trained.model, trained.params, strict).score(pa.record_batch({"image": pa.array(files)}))


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), BinaryCrossEntropy(), MSE()], ids=["classes", "yes", "value"])
def test_a_row_whose_output_is_nan_has_no_prediction(loss: Loss) -> None:
    """A null feature that is kept is NaN to the network, which can make nothing of it."""
    table = pa.table({"a": [0.0, 1.0] * 8, "b": [1.0, 2.0] * 8, "y": [0, 1] * 8})
    spec = DataSpec(("a", "b"), "y", handle_invalid="keep")
    net = Dense(2 if isinstance(loss, SoftmaxCrossEntropy) else 1)
    model = fit(table, net, spec, loss=loss, training=Training(epochs=1), workers=1)
    batch = pa.record_batch({"a": [0.0, None, 1.0, math.nan], "b": [1.0, 1.0, 2.0, None]})
    scorer = Scorer(model.model, model.params, model.data)
    for column in scorer.score(batch).flatten():
        assert column.is_valid().to_pylist() == [True, False, True, False]
    assert scorer.score(batch.slice(3)).field("prediction").to_pylist() == [None]


def two_classes(labels: list[Any], loss: Loss) -> Scorer:
    """Logits (-x, x), or x alone, of one column."""
    table = pa.table({"x": [0.0, 1.0] * 4, "y": labels * 4})
    spec = DataSpec(("x",), "y")
    model = fit(
        table, Dense(2 if loss.target == "classes" else 1), spec, loss=loss, training=Training(epochs=1), workers=1
    )
    params = model.params.copy()
    params[:] = [-1, 1, 0, 0] if loss.target == "classes" else [1, 0]
    return Scorer(model.model, params, model.data, Outputs(raw="raw"))


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), BinaryCrossEntropy()], ids=["two logits", "one"])
def test_columns_are_those_of_spark_ml(loss: Loss) -> None:
    scorer, x = two_classes([0, 1], loss), np.array([-2.0, 0.5])
    assert [f.dataType for f in scorer.schema] == [T.DoubleType(), VECTOR, VECTOR]
    scored = scorer.score(pa.record_batch({"x": x}))
    factor = 2 if loss.target == "classes" else 1
    np.testing.assert_allclose(scored.field("raw").to_pylist(), np.stack([-x, x], axis=1), rtol=1e-6)
    yes = 1 / (1 + np.exp(-factor * x))
    np.testing.assert_allclose(scored.field("probability").to_pylist(), np.stack([1 - yes, yes], axis=1), rtol=1e-5)
    assert scored.field("prediction").to_pylist() == [0.0, 1.0]


@pytest.mark.parametrize(
    ("labels", "kind", "predicted"),
    [
        ([3, 7], T.DoubleType(), 7.0),
        ([0, 2**53 + 1], T.LongType(), 2**53 + 1),
        ([0.5, 1.5], T.DoubleType(), 1.5),
        ([False, True], T.BooleanType(), True),
        (["no", "yes"], T.StringType(), "yes"),
    ],
    ids=str,
)
def test_predictions_have_the_type_of_the_labels(labels: list[Any], kind: T.DataType, predicted: Any) -> None:
    scorer, batch = two_classes(labels, SoftmaxCrossEntropy()), pa.record_batch({"x": [1.0]})
    assert scorer.schema["prediction"].dataType == kind
    assert scorer.score(batch).field("prediction").to_pylist() == [predicted]
    indexed = replace(scorer, outputs=Outputs(probability="", indexed=True))
    assert indexed.schema == T.StructType([T.StructField("prediction", T.DoubleType())])
    assert indexed.score(batch).field("prediction").to_pylist() == [1.0]


@pytest.mark.parametrize(
    ("thresholds", "predicted"), [((0.5, 0.5), 1.0), ((0.1, 0.9), 0.0), ((1.0, 0.0), 1.0)], ids=str
)
def test_thresholds_divide_the_probabilities(thresholds: tuple[float, ...], predicted: float) -> None:
    """x = 0.5: probabilities 0.27 and 0.73."""
    scorer = replace(two_classes([0, 1], SoftmaxCrossEntropy()), outputs=Outputs(thresholds=thresholds))
    assert scorer.score(pa.record_batch({"x": [0.5]})).field("prediction").to_pylist() == [predicted]


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), MemberMean(SoftmaxCrossEntropy())], ids=["one", "members"])
def test_raw_predictions_have_an_entry_a_class_and_rank_rows_by_themselves(loss: Loss) -> None:
    """Spark's evaluators and OneVsRest look at one entry alone, whatever a shift of all logits makes of it."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(40, 3))
    table = pa.table({"x": pa.FixedSizeListArray.from_arrays(x.ravel(), 3), "y": [i % 3 for i in range(40)]})
    net = Dense(3) if isinstance(loss, SoftmaxCrossEntropy) else Sequential((Members(2), MemberDense(3)))
    model = fit(table, net, DataSpec(("x",), "y"), loss=loss, training=Training(epochs=1), workers=1)
    (batch,) = table.to_batches()
    scored = Scorer(model.model, model.params, model.data, Outputs(raw="raw")).score(batch)
    raw, probability = (np.array(scored.field(name).to_pylist()) for name in ("raw", "probability"))
    np.testing.assert_allclose(np.exp(raw) / np.exp(raw).sum(axis=1, keepdims=True), probability, rtol=1e-5)
    np.testing.assert_allclose(raw.sum(axis=1), 0, atol=1e-5)
