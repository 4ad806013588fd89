"""An ONNX file that sparkdl cannot import exactly runs on ONNX Runtime, as an ordinary model."""

import pickle
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.api.inspection.error_analysis import analyze_errors
from sparkdl.errors import ConfigError, DataError, MissingDependencyError
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from sparkdl.tracking.mlflow_model import package_model

onnx = pytest.importorskip("onnx")
onnxruntime = pytest.importorskip("onnxruntime")
node = onnx.helper.make_node
FLOAT, INT32, INT64, STRING, DOUBLE = 1, 6, 7, 8, 11
ML = {"domain": "ai.onnx.ml"}
X = np.random.default_rng(0).normal(size=(7, 3)).astype(np.float32)
PEOPLE = pd.DataFrame({"age": [20.0, None, 70.0], "city": ["Rome", "Oslo", "Rome"], "label": ["no", "yes", "no"]})


def save(folder, nodes, inputs, outputs, **weights):
    """Save a graph with external weights. `inputs` and `outputs` map names to pairs of a type and a shape."""
    helper = onnx.helper
    scores = helper.make_sequence_type_proto(helper.make_map_type_proto(STRING, helper.make_tensor_type_proto(1, [])))
    values = [
        [helper.make_tensor_value_info(k, *v) if v else helper.make_value_info(k, scores) for k, v in each.items()]
        for each in (inputs, outputs)
    ]
    tensors = [onnx.numpy_helper.from_array(np.asarray(x), name) for name, x in weights.items()]
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.ml", 1)]
    model = helper.make_model(helper.make_graph(nodes, "g", *values, tensors), opset_imports=opsets, ir_version=8)
    onnx.save(model, folder / "model.onnx", save_as_external_data=True, location="weights", size_threshold=64)
    return folder / "model.onnx"


def save_pipeline(folder, post_transform="SOFTMAX"):
    """Save an imputer, a one-hot encoder, a classifier and a ZipMap. The logit of "yes" is age / 10 - 4 * rome - 2."""
    labels = {"classlabels_strings": ["no", "yes"], **ML}
    weights = {"coefficients": [0.0, 0.0, 0.0, 0.1, -4.0, 0.0], "intercepts": [0.0, -2.0]}
    nodes = [
        node("Imputer", ["Age"], ["age"], imputed_value_floats=[40.0], replaced_value_float=np.nan, **ML),
        node("OneHotEncoder", ["City"], ["hot"], cats_strings=["Rome", "Oslo"], zeros=0, **ML),
        node("Flatten", ["hot"], ["city"]),
        node("Concat", ["age", "city"], ["x"], axis=1),
        node("LinearClassifier", ["x"], ["label", "p"], post_transform=post_transform, **weights, **labels),
        node("ZipMap", ["p"], ["scores"], **labels),
    ]
    inputs = {"Age": (FLOAT, ["n", 1]), "City": (STRING, ["n", 1])}
    return save(folder, nodes, inputs, {"label": (STRING, ["n"]), "scores": None})


YES = 1 / (1 + np.exp(-np.array([-4.0, 2.0, 1.0])))


def test_a_pipeline_is_an_ordinary_classifier(tmp_path):
    sparkdl.from_pretrained(save_pipeline(tmp_path), ["city", "age"]).save(tmp_path / "saved")
    (tmp_path / "model.onnx").unlink()
    model = pickle.loads(pickle.dumps(sparkdl.load(tmp_path / "saved")))
    np.testing.assert_allclose(model.predict(PEOPLE)[:, 1], YES, atol=1e-6)
    assert model.predict_labels(PEOPLE).tolist() == ["no", "yes", "yes"]
    assert model.evaluate(PEOPLE, workers=1)["accuracy"] == pytest.approx(2 / 3)
    served = load_version("1", model)
    served.warm_up()
    assert served.predict(Query([{"age": 70, "city": "Rome"}], {})).tolist() == ["yes"]
    others = PEOPLE.assign(city=["Rome", "Bern", None])
    assert model.with_invalid_rows_allowed().predict_labels(others).tolist() == ["no", None, None]
    assert model.with_invalid_rows_allowed().evaluate(others, workers=1)["accuracy"] == 1
    with pytest.raises(ConfigError, match="cannot be trained"):
        sparkdl.fit(PEOPLE, weights=model)


def test_scores_that_are_no_probabilities_leave_the_label(tmp_path):
    path = save_pipeline(tmp_path, "NONE")
    assert sparkdl.from_pretrained(path).predict_labels(PEOPLE).tolist() == ["no", "yes", "yes"]
    np.testing.assert_allclose(sparkdl.from_pretrained(path, output=1).predict(PEOPLE)[:, 1], [-4, 2, 1], atol=1e-6)
    with pytest.raises(ConfigError, match="file's order"):
        sparkdl.from_pretrained(path, classes=["yes", "no"])


def test_the_runtime_has_the_threads_of_the_task_or_is_named_as_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    path = save_pipeline(tmp_path)
    assert sparkdl.from_pretrained(path).model.net._session.get_session_options().intra_op_num_threads == 3
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(MissingDependencyError, match="pip install onnxruntime"):
        sparkdl.from_pretrained(path)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_spark_and_mlflow_score_a_pipeline(spark, tmp_path, monkeypatch):
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    model = sparkdl.from_pretrained(save_pipeline(tmp_path))
    df = spark.createDataFrame([(20, "Rome"), (None, "Oslo"), (70, "Rome")], "age int, city string").coalesce(1)
    spark.udf.register("accepts", model.predict_udf())
    scored = model.transform(df, output_types="plain").selectExpr("probability[1]", "accepts(age, city)").collect()
    assert [tuple(row) for row in scored] == list(zip(map(pytest.approx, YES), ["no", "yes", "yes"], strict=True))
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    folder = package_model(model, tmp_path / "packaged")
    assert "onnxruntime==" in (folder / "requirements.txt").read_text()
    rows = PEOPLE.rename(columns=str.title)[["Age", "City"]]
    assert pyfunc.load_model(str(folder)).predict(rows).tolist() == ["no", "yes", "yes"]


@pytest.mark.parametrize(("element", "step"), [(INT32, 1), (INT64, 1), (DOUBLE, 0.25)])
@pytest.mark.parametrize("batch", ["n", 1, 2])
def test_wide_types_are_exact_at_any_batch_size(element, step, batch, tmp_path):
    kind = (element, [batch])
    path = save(tmp_path, [node("Sub", ["end", "start"], ["y"])], {"start": kind, "end": kind}, {"y": kind})
    gaps = 900_000_001 + step * np.arange(3)
    rows = pd.DataFrame({"END": 1_000_000_000 + gaps, "START": 1_000_000_000})
    assert sparkdl.from_pretrained(path, ["END", "START"]).predict(rows).ravel().tolist() == gaps.tolist()


@pytest.mark.parametrize("first", [0, 900_000_001])
def test_an_id_outside_a_table_is_an_invalid_row(first, tmp_path):
    nodes = [node("Sub", ["id", "first"], ["index"]), node("Gather", ["table", "index"], ["y"])]
    path = save(tmp_path, nodes, {"id": (INT64, ["n"])}, {"y": (FLOAT, ["n", 3])}, first=first, table=X)
    model = sparkdl.from_pretrained(path)
    rows = {"id": [first + 2, first + 7, first]}
    np.testing.assert_array_equal(model.with_invalid_rows_allowed().predict(rows), [X[2], [np.nan] * 3, X[0]])
    with pytest.raises(DataError, match="with_invalid_rows_allowed"):
        model.predict(rows)


def test_a_keras_embedding_needs_no_runtime_and_random_layers_are_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    folder = Path(__file__).parents[3] / "golden/keras"
    for name in ("embedding", "mask_zero"):
        assert sparkdl.from_pretrained(folder / f"{name}.onnx").params.size
    with pytest.raises(ConfigError, match="random numbers"):
        sparkdl.from_pretrained(folder / "random_flip.onnx")


def test_no_row_depends_on_another(tmp_path):
    nodes = [node("DynamicQuantizeLinear", ["x"], [*"qsz"]), node("DequantizeLinear", [*"qsz"], ["y"])]
    kind = (FLOAT, ["n", 3])
    model = sparkdl.from_pretrained(save(tmp_path, nodes, {"x": kind}, {"y": kind}))
    np.testing.assert_array_equal(model.predict(np.vstack([X, 100 * X]))[0], model.predict(X[:1])[0])
    with pytest.raises(ConfigError, match="independent of other rows"):
        sparkdl.from_pretrained(save(tmp_path, [node("Softmax", ["x"], ["y"], axis=0)], {"x": kind}, {"y": kind}))


def test_lists_keep_their_lengths(tmp_path):
    kind = (INT64, ["steps", "batch"])
    path = save(tmp_path, [node("CumSum", ["x", "axis"], ["y"])], {"x": kind}, {"y": kind}, axis=0)
    y = sparkdl.from_pretrained(path).predict({"x": [[1, 2, 3], [4], [5, 6]]})
    np.testing.assert_array_equal(y, [[1, 3, 6], [4, np.nan, np.nan], [5, 11, np.nan]])


def test_a_selected_probability_gets_no_second_sigmoid(tmp_path):
    nodes = [node("Softmax", ["x"], ["p"]), node("Gather", ["p", "last"], ["y"], axis=1)]
    path = save(tmp_path, nodes, {"x": (FLOAT, ["n", 3])}, {"y": (FLOAT, ["n"])}, last=2)
    y = sparkdl.from_pretrained(path, classes=[0, 1]).predict(X)
    np.testing.assert_allclose(y.ravel(), np.exp(X[:, 2]) / np.exp(X).sum(axis=1), atol=1e-6)


def test_an_estimator_keeps_the_weights_of_imported_layers(tmp_path):
    from sparkdl.ml.objects import make_param_converter
    from sparkdl.nn.onnx import from_onnx

    path = save(tmp_path, [node("MatMul", ["x", "W"], ["y"])], {"x": (1, ["n", 7])}, {"y": (1, ["n", 3])}, W=X)
    net = make_param_converter("network")(from_onnx(path).net)
    params = sparkdl.nn.Model(net, sparkdl.nn.MSE(), (7,)).init(np.random.default_rng(0))
    np.testing.assert_array_equal(params, X.ravel())


def test_an_svm_keeps_its_own_label_beside_its_probabilities(tmp_path):
    svm = {"classlabels_strings": ["no", "yes"], "kernel_type": "LINEAR", "kernel_params": [1.0, 0.0, 1.0], **ML}
    svm |= {"support_vectors": [1.0, -1.0], "vectors_per_class": [1, 1], "coefficients": [0.5, -0.5], "rho": [0.0]}
    nodes = [node("SVMClassifier", ["x"], ["label", "p"], prob_a=[-1.0], prob_b=[1.0], **svm)]
    path = save(tmp_path, nodes, {"x": (FLOAT, ["n", 1])}, {"label": (STRING, ["n"]), "p": (FLOAT, ["n", 2])})
    x = np.float32([[-2], [0.5], [3]])
    labels, p = onnxruntime.InferenceSession(path).run(None, {"x": x})
    assert labels.tolist() != [["no", "yes"][i] for i in p.argmax(1)]
    sparkdl.from_pretrained(path).save(tmp_path / "saved")
    model = sparkdl.load(tmp_path / "saved")
    rows = pd.DataFrame({"x": x[:, 0], "label": labels})
    np.testing.assert_allclose(model.predict(rows), p, atol=1e-6)
    assert model.predict_labels(rows).tolist() == model.predict_labels(x).tolist() == labels.tolist()
    assert model.scorer.score(pa.record_batch({"x": x[:, 0]})).field("prediction").to_pylist() == labels.tolist()
    assert load_version("1", model).predict(Query([{"x": 0.5}], {})).tolist() == [labels[1]]
    assert model.evaluate(rows, workers=1)["accuracy"] == 1
    assert analyze_errors(model.scorer, pa.table(rows))["accuracy"] == 1
    served = load_version("1", model)
    logged = served.tabulate_logged([served.predict_for_log(Query(rows[["x"]].to_dict("records"), {}))[1]])
    assert logged["prediction"].to_pylist() == labels.tolist()
    np.testing.assert_allclose(logged["probability"].to_pylist(), p, atol=1e-6)
    skipping = load_version("1", sparkdl.from_pretrained(path, spec={"handle_invalid": "skip"}))
    assert skipping.predict(Query([{"x": "?"}, {"x": 0.5}], {})).tolist() == [None, labels[1]]
