"""Sparse vectors from Spark: numbers assembled with words, MLlib's `layers`, and LIBSVM files."""

import numpy as np
import pandas as pd
import pytest
from pyspark.ml.feature import HashingTF, VectorAssembler
from pyspark.ml.linalg import Vectors
from sklearn.datasets import dump_svmlight_file

import sparkdl
from sparkdl.data import SparseVector
from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor
from sparkdl.ml._perceptron import to_sparse_form
from sparkdl.nn import Dense, Flatten, Sigmoid

pytestmark = pytest.mark.long

WORDS = 1 << 14
SPEC = sparkdl.DataSpec("features", "label")
YEARS = pd.DataFrame({"features": Vectors.sparse(WORDS, {0: 1990 + i, 1 + i: 1}), "label": i % 2} for i in range(40))
QUICK = {"training": {"epochs": 1}, "workers": 1}


@pytest.fixture(scope="module")
def assembled(spark):
    """Hashed words, a year that decides the label, and a rare number that is sometimes missing."""
    rng = np.random.default_rng(0)
    rows = [
        (list(map(str, rng.integers(0, 50, 5))), year, [1.0, None, 0.0, 0.0][i % 4], float(year > 2007))
        for i, year in enumerate(rng.integers(1990, 2025, 600).tolist())
    ]
    words = spark.createDataFrame(rows, ["words", "year", "claims", "label"]).coalesce(1)
    hashed = HashingTF(inputCol="words", outputCol="counts", numFeatures=WORDS).transform(words)
    assembler = VectorAssembler(inputCols=["year", "counts", "claims"], outputCol="features", handleInvalid="keep")
    return assembler.transform(hashed).localCheckpoint()


def test_numbers_beside_hashed_words_are_learned(assembled, tmp_path):
    stage = NeuralNetworkClassifier(numWorkers=1).fit(assembled)
    kinds = {"features": SparseVector(WORDS + 2, numbers=(0, WORDS + 1))}
    assert stage.trained.data.preprocess.column_kinds == kinds
    scored = pd.DataFrame([row.asDict() for row in stage.transform(assembled).collect()])
    assert (scored.prediction == scored.label).mean() > 0.95
    assert stage.predict(scored.features[0]) == scored.prediction[0]
    explained = stage.setAttributionsCol("why").transform(assembled.limit(1)).first()
    assert list(explained.why) == ["features"]
    stage.trained.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_allclose(loaded.predict(scored), list(scored.probability), atol=1e-5)
    assert np.isfinite(loaded.predict({"features": [None]})).all()
    tuned = sparkdl.fit(scored, "tabular", SPEC, weights=tmp_path / "model", **QUICK)
    assert tuned.data.preprocess.column_kinds == kinds


def test_numbers_are_found():
    spec = sparkdl.DataSpec("features", "label")
    model = sparkdl.fit(YEARS, "mlp", spec, **QUICK)
    assert model.data.preprocess.column_kinds["features"].numbers == (0,)


@pytest.mark.parametrize("loss", [None, "mse"])
def test_network_of_a_model_with_numbers_trains_again(loss):
    model = sparkdl.fit(YEARS, "tabular", SPEC, loss=loss, **QUICK)
    tuned = sparkdl.fit(YEARS, model.model.net, SPEC, loss=loss, weights=model, optimizer={"lr": 1e-9}, **QUICK)
    np.testing.assert_allclose(tuned.predict(YEARS), model.predict(YEARS), atol=1e-4)


def test_declarations_and_networks_that_skip_detection_get_a_warning(caplog):
    declared = sparkdl.DataSpec("features", "label", columns={"features": SparseVector(WORDS)})
    sparkdl.fit(YEARS, "mlp", declared, **QUICK)
    assert "numbers=[0]" in caplog.text
    sparkdl.fit(YEARS, [Dense(2)], SPEC, **QUICK)
    assert f"its size to {WORDS}" in caplog.text


@pytest.mark.parametrize(
    ("estimator", "sizes"), [(NeuralNetworkClassifier, [3, 2]), (NeuralNetworkRegressor, [1])], ids=["hidden", "linear"]
)
def test_layers_compute_the_perceptron_on_sparse_rows(assembled, estimator, sizes, tmp_path):
    stage = estimator(featuresCol="counts", layers=[WORDS, *sizes], maxIter=3, numWorkers=1).fit(assembled)
    model = stage.trained
    assert to_sparse_form(model).data.preprocess.column_kinds == {"counts": SparseVector(WORDS, scale="none")}
    assert stage.numFeatures == WORDS
    x = np.array([row.counts.toArray() for row in assembled.take(5)])
    W, b, *output = model.model.layout.view_by_name(model.params).values()
    if output:
        scores = np.exp(1 / (1 + np.exp(-(x @ W + b))) @ output[0] + output[1])
        expected = scores / scores.sum(axis=1, keepdims=True)
    else:
        mean, std = model.data.target_scale
        expected = (x @ W + b) * std + mean
    np.testing.assert_allclose(model.predict(x).ravel(), expected.ravel(), atol=1e-5)
    scored = [row.probability if output else row.prediction for row in stage.transform(assembled).take(5)]
    np.testing.assert_allclose(np.ravel(scored), expected.ravel(), atol=1e-5)
    onnxruntime = pytest.importorskip("onnxruntime")
    model.save_onnx(tmp_path / "model.onnx")
    (exported,) = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, {"counts": x.astype(np.float32)})
    np.testing.assert_allclose(exported.ravel(), expected.ravel(), atol=1e-5)


def test_layers_on_sparse_rows_give_the_weights_of_dense_layers(assembled, tmp_path):
    rows = assembled.limit(40)
    estimator = NeuralNetworkClassifier(featuresCol="counts", layers=[WORDS, 64, 2], maxIter=1, numWorkers=1)
    model = estimator.fit(rows).trained
    assert model.model.net.layers == (Flatten(), Dense(64), Sigmoid(), Dense(2))
    assert model.quantized().params.size < WORDS
    model.save(tmp_path / "model")
    tuned = estimator.setParams(initialModel=sparkdl.load(tmp_path / "model")).fit(rows).trained
    assert to_sparse_form(tuned).data.shape.parts[0].sparse
    from_file = estimator.setParams(initialModel=str(tmp_path / "model" / "weights.safetensors")).fit(rows).trained
    np.testing.assert_allclose(from_file.params, tuned.params, atol=1e-4)


def test_narrower_sparse_vectors_are_told_their_kind_once(spark, caplog):
    rows = [(Vectors.sparse(1025, {i: 1, 1024: 1990 + i}), float(i % 2)) for i in range(40)]
    df = spark.createDataFrame(rows, ["features", "label"]).coalesce(1).localCheckpoint()
    columns = {"features": {"kind": "sparse_vector", "size": 1025, "numbers": [1024]}}
    for data in ({}, {"columns": columns}, {"shape": [1025]}):
        NeuralNetworkClassifier(data=data, maxIter=1, numWorkers=1).fit(df)
        assert caplog.text.count(str(columns)) == 1


@pytest.mark.parametrize(("net", "size"), [({"name": "tabular", "bags": 1}, 4), ("mlp", 4), ("tabular", WORDS)])
def test_libsvm_files_may_differ_in_their_highest_index(spark, tmp_path, caplog, net, size):
    x = np.zeros((40, size + 1))
    x[:, [0, -3, -2, -1]] = np.random.default_rng(0).uniform(1, 2, (40, 4))
    frames = []
    for width in (size - 1, size, size + 1):
        dump_svmlight_file(x[:, :width], [-1, 1] * 20, str(tmp_path / str(width)), zero_based=False)
        frames.append(spark.read.format("libsvm").load(str(tmp_path / str(width))))
    shorter, train, longer = frames
    model = sparkdl.fit(train, net, SPEC, valid=shorter, **QUICK)
    assert model.evaluate(longer, workers=1) == pytest.approx(model.evaluate(train, workers=1))
    assert f"above {size}" in caplog.text
    scored = model.transform(shorter)
    assert scored.columns == ["label", "features", "prediction", "probability"]
    rows = scored.collect()
    assert len(rows[0].features) == size - 1
    x[:, -2] = 0
    np.testing.assert_allclose([row.probability for row in rows], model.predict(x[:, :size]), atol=1e-5)


def test_bagged_model_with_a_sparse_vector_is_fine_tuned():
    rows = pd.DataFrame({"words": Vectors.sparse(64, {i % 64: 1}), "x": i / 7, "z": i % 9 / 7} for i in range(500))
    rows["label"] = rows.x > 30
    spec = sparkdl.DataSpec(["x", "words", "z"], "label", columns={"words": SparseVector(64)})
    model = sparkdl.fit(rows, {"name": "tabular", "hidden": 8, "members": 2}, spec, workers=1)
    assert model.settings["model.bags"].value == 5
    tuned = sparkdl.fit(rows, "tabular", spec, weights=model, optimizer={"lr": 1e-9}, **QUICK)
    assert tuned.model.layout.shapes() == model.model.layout.shapes()
    np.testing.assert_allclose(tuned.predict(rows), model.predict(rows), atol=1e-5)
