"""Calls of `fit` that omit the network or the spec, abbreviate a setting, or use the words of other frameworks."""

import re
import signal
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import sparkdl
from sparkdl import DataSpec, nn, optim
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError, Interrupted, SparkdlError, TrainingError
from sparkdl.tasks.registry import describe_histories
from sparkdl.train import interrupt
from tests.support.commands import require_success

pytestmark = pytest.mark.usefixtures("one_core")

COUNT = 36
RNG = np.random.default_rng(0)
X = RNG.normal(size=(COUNT, 3))
Y = (X.sum(1) > 0) * 1
IMAGES = RNG.integers(0, 256, (COUNT, 8, 8), np.uint8)
ROWS = pd.DataFrame({"a": X[:, 0], "city": RNG.choice(list("xyz"), COUNT), "price": X.sum(1), "churn": Y})
SPEC = DataSpec(["a", "city"], "churn")


def fit(*arguments, **options):
    return sparkdl.fit(*arguments, **{"epochs": 1, "workers": 1, "effort": "fast"} | options)


@pytest.mark.parametrize("label", ["churn", "price"])
@pytest.mark.quick_sample
def test_the_label_alone_trains_the_model_of_the_command_line(label, tmp_path, capsys):
    path = tmp_path / "rows.csv"
    ROWS.assign(zip=RNG.integers(10_000, 10_400, COUNT)).to_csv(path)
    options = ("--effort", "fast", "--set", "training.epochs=1", "--set", "training.workers=1")
    require_success("train", "--data", path, "--label", label, "--output", tmp_path / "model", *options)
    model = fit(path, label=label)
    np.testing.assert_array_equal(model.params, sparkdl.load(tmp_path / "model").params)
    task, other = ("classification", "price") if label == "churn" else ("regression", "churn")
    report = f"task: {task} of {label!r}\nfeatures: a, city, {other}, zip\nnot used: _c0\nnetwork: tabular\n"
    assert report in capsys.readouterr().err
    assert model.settings["data.features"].source == "inferred from the data"
    assert model.settings["data.label"].source == "user"
    np.testing.assert_array_equal(sparkdl.fit(path, **model.settings.to_arguments()).params, model.params)


def test_keywords_and_names_in_any_case_equal_the_long_form():
    long = {"optimizer": optim.AdamW(0.02), "training": {"epochs": 2, "batch_size": 16}, "schedule": "cosine"}
    expected = sparkdl.fit(ROWS, "mlp", SPEC, workers=1, **long)
    names = {"optimizer": "AdamW", "loss": "Cross_Entropy", "schedule": {"name": "Cosine"}, "metrics": ["AUC"]}
    model = fit(ROWS, "MLP", label="churn", features=ROWS.columns[:2], epochs=2, batch_size=16, lr=0.02, **names)
    np.testing.assert_array_equal(model.params, expected.params)


def test_names_in_a_configuration_ignore_the_case():
    def load(change):
        names = {"model": "mlp", "optimizer": "adamw", "strategy": "allreduce", "loss": "mse"}
        sections = {section: {"name": change(name)} for section, name in names.items()}
        return from_dict(sections | {"data": {"train": "rows.csv", "features": ["a"], "label": "y"}})

    assert load(str.upper) == load(str)


def test_the_rate_that_a_fit_has_chosen_changes_nothing_else():
    model = fit(ROWS, "mlp", label="churn")
    again = fit(ROWS, "mlp", label="churn", lr=model.settings["optimizer.lr"].value)
    np.testing.assert_array_equal(again.params, model.params)


def test_options_beside_the_label_apply():
    rows = ROWS.assign(w=1.0, held=X[:, 1] > 1, mixed=[1, "a"] * (COUNT // 2))
    model = fit(rows, spec={"weight": "w", "valid_column": "held"}, label="churn", exclude=["mixed", "price"])
    assert model.data.spec.features == ("a", "city")
    assert model.data.valid_rows == rows.held.sum()


def test_the_fields_of_structs_are_features_except_the_label():
    users = [{"age": a, "churn": y, "home": {"city": "ab"[y], "id": 1}} for a, y in zip(X[:, 0], Y, strict=True)]
    model = fit(pd.DataFrame({"user": users}), label="user.Churn", exclude="user.home.id")
    assert model.data.spec.features == ("user.age", "user.home.city")


@pytest.mark.long
def test_many_integer_labels_are_classes_if_any_argument_says_so():
    rows = pd.concat([ROWS] * 3).assign(churn=np.arange(3 * COUNT) % 30)
    arguments = {"net": "mlp", "label": "churn", "optimizer": "adam"}
    assert not fit(rows, **arguments).classes
    assert len(fit(rows.astype({"churn": "category"}), **arguments).classes) == 30
    for options in ({"task": "Classification"}, {"loss": "cross_entropy"}, {"classes": range(30)}, {"spec": SPEC}):
        assert len(fit(rows, **arguments, **options).classes) == 30


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"epochs": 2, "training": {"epochs": 10}}, "epochs=2, and 10 in training"),
        ({"batch_size": 8, "training": sparkdl.Training(batch_size=32)}, "batch_size=8, and 32"),
        ({"lr": 0.1, "optimizer": {"lr": 0.2}}, "lr=0.1, and 0.2"),
        ({"lr": 0.1, "optimizer": optim.SGD()}, "lr=0.1"),
        ({"spec": SPEC, "label": "price"}, "label=['price'], and ['churn'] in spec"),
        ({"spec": SPEC, "features": "a"}, "features=['a']"),
        ({"task": "classification", "loss": "mse"}, "task='classification'; got MSE"),
        ({"label": None}, "label=..., with one of a, city, price, churn"),
        ({"label": None, "net": "churn"}, "label='churn'"),
        ({"label": ROWS.churn}, "fit((x, y))"),
        ({"label": "chrun"}, "Did you mean 'churn'"),
        ({"label": "Churn", "features": ROWS.columns}, "'churn' is the label"),
        ({"valid": 0.2}, '"valid_fraction": 0.2'),
        ({"net": "net.onnx"}, "from_onnx"),
        ({"learning_rate": 0.1}, "Write lr="),
        ({"maxIter": 3}, "Write epochs="),
        ({"target": "y"}, "Write label="),
        ({"validation_data": ROWS}, "Write valid="),
        ({"validation_split": 0.1}, '"valid_fraction"'),
        ({"random_state": 1}, "Training(seed="),
        ({"optimizer": {"name": "sgd", "learning_rate": 1}}, "optimizer.lr?"),
        ({"loss": "categorical_crossentropy"}, "Did you mean 'softmax_cross_entropy'"),
        ({"loss": "mean_squared_error"}, "Did you mean 'mse'"),
        ({"metrics": ["roc_auc"]}, "Did you mean 'auc'"),
        ({"net": "LSTM"}, "Did you mean 'lstm_classifier'"),
    ],
)
def test_a_conflict_or_a_foreign_word_names_the_fix(options, message):
    with pytest.raises(SparkdlError, match=re.escape(message)):
        fit(ROWS, **{"label": "churn"} | options)


def test_attributes_of_other_frameworks_name_their_equivalent():
    with pytest.raises(AttributeError, match="Use 'load'"):
        sparkdl.load_model  # type: ignore[attr-defined]  # noqa: B018


def test_habits_of_keras_in_other_calls_name_the_fix():
    with pytest.raises(TypeError, match="Write maxIter="):
        sparkdl.ml.NeuralNetworkClassifier(epochs=2)
    with pytest.raises(ConfigError, match=re.escape("evaluate((x, y))")):
        fit(X, Y).evaluate(X, Y)


@pytest.mark.long
def test_a_number_among_few_hashed_words_is_learned():
    years = np.random.default_rng(0).integers(1990, 2025, (900, 1))
    x = scipy.sparse.hstack([scipy.sparse.random(900, 1024, 0.005, random_state=0).ceil(), years]).tocsr()
    y = years > 2007
    assert fit(x[:600], y[:600], epochs=5).evaluate((x[600:], y[600:]))["accuracy"] > 0.9


def test_completion_lists_what_exists():
    assert {"nn", "optim", "ml", "fit"} <= {name for name in dir(sparkdl) if getattr(sparkdl, name)}


@pytest.mark.parametrize(
    ("x", "y", "network", "outputs"),
    [
        (np.where(X > 1, np.nan, X), Y.tolist(), "tabular", 2),
        (np.asfortranarray(X), X[:, :1], "tabular", 1),
        (ROWS.city, X, "tabular", 3),
        (ROWS[["a", "city"]][::-1], ROWS.churn, "tabular", 2),
        (IMAGES, Y.astype(str), "cnn", 2),
        (IMAGES[:, :, :3], Y > 0, "mlp", 2),
        (scipy.sparse.coo_matrix(X * (X > 0)), Y, "tabular", 2),
    ],
    ids=["missing values", "label column", "several targets", "frame", "images", "sequences", "sparse"],
)
@pytest.mark.quick_sample
def test_arrays_are_trained_on_and_scored(x, y, network, outputs):
    model = fit(x, y, valid=(x, y))
    assert model.settings["model.name"].value == network
    assert model.data.train_rows == model.data.valid_rows == COUNT
    assert model.predict(x).shape == (COUNT, outputs)
    if model.classes:
        assert model.evaluate((x, y))["accuracy"] == pytest.approx(np.mean(model.predict_labels(x) == np.asarray(y)))
    else:
        assert model.evaluate((x, y))["mse"] == pytest.approx(np.mean((model.predict(x) - y) ** 2), rel=1e-4)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (((X, Y[:5]),), f"got {COUNT} and 5"),
        ((ROWS, ROWS.churn), "must not contain the label"),
        ((ROWS.to_numpy(), Y), "Pass a DataFrame"),
        ((X, Y, "cnn"), '"shape"'),
        ((IMAGES[:, None], Y, "cnn"), "channels to the last axis"),
    ],
)
def test_unsuitable_arrays_are_rejected(arguments, message):
    with pytest.raises((ConfigError, DataError), match=message):
        fit(*arguments)


@pytest.mark.parametrize("net", [None, {"name": "mlp", "hidden": [5]}, lambda shape, outputs: nn.Dense(outputs)])
@pytest.mark.quick_sample
def test_a_model_as_weights_equals_its_folder_and_supplies_the_rest(net, tmp_path):
    model = fit(ROWS, net, label="price", features=["a", "city"], loss="mae")
    model.save(tmp_path / "model")
    before = model.params.copy()
    spec = DataSpec(["a", "city"], "price")
    expected = fit(ROWS, net or "tabular", spec, loss="mae", optimizer="adam", weights=tmp_path / "model")
    for weights, given in ((model, None), (tmp_path / "model", spec), (replace(model, settings=None), None)):
        np.testing.assert_array_equal(fit(ROWS, spec=given, optimizer="adam", weights=weights).params, expected.params)
    for name, value in (("exclude", "CITY"), ("task", "classification")):
        with pytest.raises(ConfigError, match=name):
            fit(ROWS, weights=model, **{name: value})
    np.testing.assert_array_equal(model.params, before)
    with pytest.raises(ConfigError, match="weights=model"):
        fit(ROWS, model)


def test_a_named_network_keeps_its_validation_rows_and_its_optimizer():
    rows = pd.DataFrame({"a": np.arange(1200.0), "y": np.arange(1200) % 2})
    model = fit(rows, "mlp", label="y")
    continued = fit(rows, weights=model)
    assert continued.settings["optimizer.name"].value == model.settings["optimizer.name"].value
    assert fit(rows, weights=model, optimizer="sgd").data.valid_rows == model.data.valid_rows > 0


def test_an_array_without_labels_validates_and_trains_further():
    model = fit(X, "autoencoder", valid=X[:30], effort=None)
    assert model.data.valid_rows == 30
    assert fit(X, weights=model, effort=None).predict(X).shape == X.shape


def test_the_partial_model_outlives_later_errors_and_fits(caplog):
    class Interrupt(sparkdl.Callback):
        def epoch_end(self, run, logs):
            signal.raise_signal(signal.SIGINT)

    interrupt._latest_result.clear()
    with pytest.raises(TrainingError, match="no partial result"):
        sparkdl.get_partial_result()
    with pytest.raises(Interrupted, match=r"sparkdl\.get_partial_result\(\)") as caught:
        fit(ROWS, label="churn", epochs=5, effort=None, callbacks=Interrupt())
    with pytest.raises(DataError):
        fit(ROWS, label="absent")
    assert fit(ROWS, weights=sparkdl.get_partial_result(), effort=None).verdict is not None
    with pytest.raises(KeyboardInterrupt):
        fit(ROWS, label="churn", callbacks=[Interrupt(), Interrupt()])
    assert "that of an earlier fit" in caplog.text
    assert sparkdl.get_partial_result() is caught.value.result


@pytest.mark.versions
def test_spark_frames_assembled_vectors_and_rdds(spark):
    from pyspark.ml.feature import VectorAssembler

    frame = spark.createDataFrame(ROWS).coalesce(1)
    np.testing.assert_allclose(fit(frame, label="price").params, fit(ROWS, label="price").params, atol=1e-4)
    assembled = VectorAssembler(inputCols=["a", "price"], outputCol="features").transform(frame)
    assert fit(assembled, label="churn").data.spec.required_columns == ("features", "churn")
    assert fit(spark.sparkContext.parallelize(zip(X.tolist(), Y.tolist(), strict=True), 1)).classes == (0, 1)


def test_an_rdd_of_json_has_the_same_types_in_training_and_scoring(spark):
    records = [{"user": {"age": i / 7}, "mass": i or "n/a", "y": i % 2} for i in range(60)]
    rdd = spark.sparkContext.parallelize(records, 1)
    with pytest.raises(DataError, match="'mass' of an RDD must have one type"):
        fit(rdd, label="y")
    model = fit(rdd, label="y", exclude="mass")
    assert model.data.spec.features == ("user.age",)
    assert len(model.transform(rdd).collect()) == 60


@pytest.mark.long
def test_a_module_takes_the_columns_unscaled_and_trains_further():
    torch = pytest.importorskip("torch")
    x = torch.tensor(10 * X, dtype=torch.float32)
    model = fit(x, torch.tensor(Y), torch.nn.Linear(3, 2), loss=torch.nn.CrossEntropyLoss())
    model = fit(x, Y, weights=model)
    np.testing.assert_allclose(model.predict(x), model.to_torch()(x).softmax(1).detach(), atol=1e-5)


@pytest.mark.parametrize(
    "source", [sparkdl.TimeSeries("key", "day", "value", horizon=2), sparkdl.Interactions("key", "value")], ids=type
)
@pytest.mark.parametrize("keywords", [{"label": "value"}, {"exclude": "day"}])
def test_a_spec_of_histories_rejects_column_keywords(source, keywords):
    rows = {"key": [1, 1, 1], "day": [1, 2, 3], "value": [4, 5, 6]}
    for spec in (source, describe_histories(source)):  # a model holds the second form
        with pytest.raises(ConfigError, match=f"{source.task_name} names its own columns"):
            sparkdl.fit(rows, spec=spec, **keywords)
