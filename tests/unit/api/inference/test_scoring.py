"""Scoring Arrow batches, arrays and pandas rows without Spark."""

from __future__ import annotations

import math
import subprocess
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyspark.sql import types as T

from sparkdl import DataSpec, TrainedModel, Training, fit
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inference.session_zone import restore_session_time_zone
from sparkdl.api.inference.spark import VECTOR
from sparkdl.errors import DataError
from sparkdl.nn import Dense, GlobalAvgPool, Loss, MemberDense, MemberMean, Members, Sequential
from sparkdl.nn.losses.basic import MSE, BinaryCrossEntropy, SoftmaxCrossEntropy
from sparkdl.tasks import OutputColumns

pytestmark = pytest.mark.usefixtures("one_core")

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


@pytest.mark.long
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


def test_empty_and_all_invalid_batches_give_nulls(trained: TrainedModel) -> None:
    scorer = Scorer(trained.model, trained.params, trained.data)
    for files in ([], [None, b"short"]):
        scored = scorer.score(pa.record_batch({"image": pa.array(files, pa.binary())}))
        for column in scored.flatten():
            assert len(column) == column.null_count == len(files)


def test_error_counts_rows_across_chunks(trained: TrainedModel) -> None:
    strict = replace(trained.data, spec=replace(trained.data.spec, handle_invalid="error"))
    files = [*(f.as_py() for f in images(30)["image"]), b"short"]
    with pytest.raises(DataError, match="row 30, column 'image': 5 bytes"):
        Scorer(trained.model, trained.params, strict).score(pa.record_batch({"image": pa.array(files)}))


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), BinaryCrossEntropy(), MSE()], ids=["classes", "yes", "value"])
def test_a_row_whose_output_is_nan_has_no_prediction(loss: Loss) -> None:
    """With handle_invalid="keep", a null feature reaches the network as NaN."""
    table = pa.table({"a": [0.0, 1.0] * 8, "b": [1.0, 2.0] * 8, "y": [0, 1] * 8})
    spec = DataSpec(("a", "b"), "y", handle_invalid="keep")
    net = Dense(2 if isinstance(loss, SoftmaxCrossEntropy) else 1)
    model = fit(table, net, spec, loss=loss, training=Training(epochs=1), workers=1)
    batch = pa.record_batch({"a": [0.0, None, 1.0, math.nan], "b": [1.0, 1.0, 2.0, None]})
    scorer = Scorer(model.model, model.params, model.data)
    for column in scorer.score(batch).flatten():
        assert column.is_valid().to_pylist() == [True, False, True, False]
    assert scorer.score(batch.slice(3)).field("prediction").to_pylist() == [None]


def create_binary_scorer(labels: list[Any], loss: Loss) -> Scorer:
    """Create a binary scorer with logits (-x, x), or with the single logit x."""
    table = pa.table({"x": [0.0, 1.0] * 4, "y": labels * 4})
    spec = DataSpec(("x",), "y")
    model = fit(
        table, Dense(2 if loss.target == "classes" else 1), spec, loss=loss, training=Training(epochs=1), workers=1
    )
    params = model.params.copy()
    params[:] = [-1, 1, 0, 0] if loss.target == "classes" else [1, 0]
    return Scorer(model.model, params, model.data, OutputColumns(raw="raw"))


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), BinaryCrossEntropy()], ids=["two logits", "one"])
def test_outputs_follow_spark_ml_conventions(loss: Loss) -> None:
    scorer, x = create_binary_scorer([0, 1], loss), np.array([-2.0, 0.5])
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
    scorer, batch = create_binary_scorer(labels, SoftmaxCrossEntropy()), pa.record_batch({"x": [1.0]})
    assert scorer.schema["prediction"].dataType == kind
    assert scorer.score(batch).field("prediction").to_pylist() == [predicted]
    indexed = replace(scorer, outputs=OutputColumns(probability="", indexed=True))
    assert indexed.schema == T.StructType([T.StructField("prediction", T.DoubleType())])
    assert indexed.score(batch).field("prediction").to_pylist() == [1.0]


@pytest.mark.parametrize(
    ("thresholds", "predicted"), [((0.5, 0.5), 1.0), ((0.1, 0.9), 0.0), ((1.0, 0.0), 1.0)], ids=str
)
def test_thresholds_divide_the_probabilities(thresholds: tuple[float, ...], predicted: float) -> None:
    """x = 0.5: probabilities 0.27 and 0.73."""
    scorer = replace(create_binary_scorer([0, 1], SoftmaxCrossEntropy()), outputs=OutputColumns(thresholds=thresholds))
    assert scorer.score(pa.record_batch({"x": [0.5]})).field("prediction").to_pylist() == [predicted]


@pytest.mark.parametrize("loss", [SoftmaxCrossEntropy(), MemberMean(SoftmaxCrossEntropy())], ids=["one", "members"])
def test_raw_predictions_are_centered_logits(loss: Loss) -> None:
    """Spark's evaluators and OneVsRest rank rows by one entry, so logits must not have an arbitrary shift."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(40, 3))
    table = pa.table({"x": pa.FixedSizeListArray.from_arrays(x.ravel(), 3), "y": [i % 3 for i in range(40)]})
    net = Dense(3) if isinstance(loss, SoftmaxCrossEntropy) else Sequential((Members(2), MemberDense(3)))
    model = fit(table, net, DataSpec(("x",), "y"), loss=loss, training=Training(epochs=1), workers=1)
    (batch,) = table.to_batches()
    scored = Scorer(model.model, model.params, model.data, OutputColumns(raw="raw")).score(batch)
    raw, probability = (np.array(scored.field(name).to_pylist()) for name in ("raw", "probability"))
    np.testing.assert_allclose(np.exp(raw) / np.exp(raw).sum(axis=1, keepdims=True), probability, rtol=1e-5)
    np.testing.assert_allclose(raw.sum(axis=1), 0, atol=1e-5)


def fit_briefly(table: pa.Table, net: Any, **options: Any) -> TrainedModel:
    spec = DataSpec(tuple(table.column_names[:-1]), table.column_names[-1], **options)
    return fit(table, net, spec, training=Training(epochs=1), workers=1)


@pytest.fixture(scope="module")
def cities() -> TrainedModel:
    return fit_briefly(pa.table({"x": [0.0, 1.0] * 4, "city": ["Ulm", "Kiel"] * 4, "y": ["a", "b"] * 4}), Dense(2))


def test_array_layout_is_checked() -> None:
    x = np.random.default_rng(0).normal(size=(6, 4, 4, 3))
    table = pa.table({"x": x.reshape(6, -1).tolist(), "y": [0, 1] * 3})
    model = fit_briefly(table, "mlp", shape=(4, 4, 3))
    for accepted in (x, x.reshape(6, 48), x[:, None], x.tolist()):
        np.testing.assert_allclose(model.predict(accepted), model.predict(table), rtol=1e-5)
    assert model.predict([]).shape == (0, 2)
    for wrong, hint in (
        (x.transpose(0, 3, 1, 2), "Channels must come last"),
        (x[0], "batch axis"),
        (x[:, :2], "Reshape"),
    ):
        with pytest.raises(DataError, match=rf"shape \(N, 4, 4, 3\); got .*{hint}"):
            model.predict(wrong)
    with pytest.raises(DataError, match="rows of equal length"):
        model.predict([[1.0], [1.0, 2.0]])


def test_unseen_categories_are_reported(cities: TrainedModel, caplog: pytest.LogCaptureFixture) -> None:
    rows = pa.table({"x": [0.0] * 4, "city": ["Ulm", "Bonn", None, "Kiel"], "y": ["a"] * 4})
    assert cities.measure_unseen_categories(rows) == {"city": 0.25}
    for call in (cities.predict, cities.evaluate):
        caplog.clear()
        call(rows.slice(2))
        assert "vocabulary" not in caplog.text
        call(rows)
        assert "Share of 4 rows: 'city' 25.0%" in caplog.text


def test_evaluate_counts_unseen_labels_as_errors(cities: TrainedModel, caplog: pytest.LogCaptureFixture) -> None:
    rows = pa.table({"x": [0.0, 1.0, 2.0], "city": ["Ulm"] * 3, "y": ["a", "b", "A"]})
    known = cities.evaluate(rows.slice(0, 2))
    assert cities.evaluate(rows) == pytest.approx(
        known | {"accuracy": known["accuracy"] * 2 / 3, "unseen_label_rows": 1}
    )
    assert "1 of 3 rows have a label, such as 'A'" in caplog.text
    assert cities.calibration(rows).counts[:2].sum() == 2
    with pytest.raises(DataError, match="must be spelled as in the training data"):
        cities.evaluate(rows.slice(2))


def test_tabular_model_accepts_a_batch_of_only_invalid_rows(cities: TrainedModel) -> None:
    assert cities.with_invalid_rows_allowed().predict_labels({"x": math.inf, "city": "Ulm"}).tolist() == [None]


def test_nan_in_a_text_column_is_a_missing_value(cities: TrainedModel) -> None:
    expected = cities.predict(pa.table({"x": [1.0], "city": pa.array([None], pa.string())}))
    np.testing.assert_array_equal(cities.predict(pd.DataFrame({"x": [1], "city": [math.nan]})), expected)


def test_output_batches_are_bounded_by_bytes() -> None:
    spec, table = DataSpec(("x",), "y"), pa.table({"x": [0.0, 1.0], "y": [0, 1]})
    model = fit(table, Dense(5000), spec, classes=range(5000), training=Training(epochs=1), workers=1)
    chunks = Scorer(model.model, model.params, model.data).score_batches([pa.record_batch({"x": np.zeros(600)})])
    rows, sizes = zip(*((len(chunk), chunk.nbytes) for chunk in chunks), strict=True)
    assert sum(rows) == 600
    assert max(sizes) < 20e6  # all rows together take 24 MB


@pytest.mark.long
def test_loading_and_predicting_do_not_import_spark(tmp_path: Path) -> None:
    rows = pd.DataFrame({"x": [0.5, 1.0] * 4, "city": ["Ulm", "Kiel"] * 4, "y": ["a", "b"] * 4})
    model = fit_briefly(pa.table(rows), "tabular")
    model.save(tmp_path / "model")
    rows.to_csv(tmp_path / "rows.csv", index=False)
    script = (
        "import sys, sparkdl; model = sparkdl.load(sys.argv[1]); "
        "print(model.predict(dict(x=0.5, city='Ulm'))[0, 0], model.predict(sys.argv[2])[0, 0]); "
        "assert not {'pyspark', 'py4j'} & sys.modules.keys()"
    )
    output = subprocess.check_output(
        [sys.executable, "-c", script, tmp_path / "model", tmp_path / "rows.csv"], timeout=300
    )
    assert list(map(float, output.split())) == pytest.approx([model.predict(rows)[0, 0]] * 2, rel=1e-5)


def test_session_zone_is_restored_around_a_clock_change() -> None:
    instants = pd.date_range("2024-03-09", "2024-03-11", freq="30min", tz="America/New_York")
    batch = restore_session_time_zone(
        pa.record_batch({"t": pa.array(instants.tz_localize(None))}), {"t": "UTC"}, "America/New_York"
    )
    assert batch["t"].to_pylist() == list(instants)


def test_a_repeated_local_time_is_refused_unless_the_model_has_the_sessions_zone() -> None:
    batch = pa.record_batch({"t": pa.array(pd.to_datetime(["2024-11-03 01:30"]))})
    with pytest.raises(DataError, match="SET TIME ZONE 'Asia/Tokyo'"):
        restore_session_time_zone(batch, {"t": "Asia/Tokyo"}, "America/New_York")
    assert restore_session_time_zone(batch, {"t": "America/New_York"}, "America/New_York") == batch
