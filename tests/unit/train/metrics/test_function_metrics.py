"""Functions as metrics give the value that scikit-learn computes from the model's predictions."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn import metrics as sk

import sparkdl
from sparkdl import nn, strategies, tuning
from sparkdl.config.settings import RunOptions
from sparkdl.errors import ConfigError
from sparkdl.fitting.shards import sample
from sparkdl.lake.monitoring.reference import create_label_scorer
from sparkdl.storage.upgrade import upgrade, upgrade_evaluation, upgrade_metrics, upgrade_run_settings
from sparkdl.train.metrics import function
from sparkdl.train.metrics.regression import RowAveragedMetric
from tests.support.defaults import patch_options

pytestmark = pytest.mark.usefixtures("one_core")

RNG = np.random.default_rng(0)
X = RNG.normal(size=(90, 3))
AMOUNT = 500 + 100 * X[:, 0] + 50 * RNG.normal(size=90)
ROWS = pd.DataFrame(
    {
        "x": list(X),
        "amount": AMOUNT,
        "other": X[:, 1],
        "high": (AMOUNT > 520).astype(int),
        "left": (X[:, 1] > 0).astype(int),
        "answer": np.where(AMOUNT > 520, "yes", "no"),
        "size": np.array(["small", "medium", "large"])[np.digitize(AMOUNT, [450, 550])],
        "w": RNG.uniform(0.2, 3, 90),
    }
)
TRAIN, VALID = ROWS[:50], ROWS[50:]


def fit(label, outputs, metrics, *, valid=VALID, spec=None, callbacks=(), training=None, **options):
    net = nn.Sequential((nn.Dense(4), nn.Tanh(), nn.Dense(outputs)))
    task = "regression" if "amount" in label else "multilabel" if isinstance(label, tuple) else "classification"
    spec = {"features": ["x"], "label": label, "task": task} | (spec or {})
    options = {"epochs": 2, "lr": 0.05, "batch_size": 16, "workers": 1} | options
    training = {"dashboard": False} | (training or {})
    callbacks = [sparkdl.Progress(quiet=True), *callbacks]
    return sparkdl.fit(
        TRAIN, net, spec, valid=valid, metrics=metrics, callbacks=callbacks, training=training, **options
    )


def assert_scores(model, expected):
    """Check the history, the verdict, and an evaluation on several shards."""
    history = {name.removeprefix("val_"): value for name, value in model.history[-1].items()}
    for scores in (history, model.verdict.metrics, model.evaluate(VALID, 3)):
        assert {name: scores[name] for name in expected} == pytest.approx(expected, rel=1e-4)


def test_two_classes_give_labels_or_the_positive_probability():
    by_label = [partial(sk.f1_score, pos_label="yes"), sk.matthews_corrcoef, sk.balanced_accuracy_score]
    rarely_asked = partial(sk.average_precision_score, pos_label="no")
    by_chance = [sk.roc_auc_score, sk.log_loss, partial(sk.brier_score_loss, pos_label="yes")]
    model = fit("answer", 2, [*by_label, *by_chance, rarely_asked], classes=["yes", "no"])
    yes, no = model.predict(VALID).T
    expected = {getattr(f, "func", f).__name__: f(VALID.answer, model.predict_labels(VALID)) for f in by_label}
    expected |= {getattr(f, "func", f).__name__: f(VALID.answer, yes) for f in by_chance}
    assert_scores(model, expected | {"average_precision_score": rarely_asked(VALID.answer, no)})


def test_probabilities_of_many_classes_are_sorted_by_label():
    metrics = [partial(sk.roc_auc_score, multi_class="ovr"), sk.log_loss, "log_loss", sk.confusion_matrix]
    model = fit("size", 3, metrics, classes=["small", "medium", "large"])
    assert_scores(model, {"roc_auc_score": metrics[0](VALID["size"], model.predict(VALID)[:, ::-1])})
    scores = model.evaluate(VALID[VALID["size"] != "large"], metrics=[sk.log_loss, "log_loss"])
    assert scores["log_loss_2"] == pytest.approx(scores["log_loss"], rel=1e-5)
    expected = sk.confusion_matrix(VALID["size"], model.predict_labels(VALID)).tolist()
    assert model.history[-1]["val_confusion_matrix"] == expected


def test_rows_of_classes_that_the_model_lacks_count_as_errors():
    model = fit("size", 3, ["accuracy"], epochs=1)
    rows = pd.concat([VALID, TRAIN[:7].assign(size="huge"), TRAIN[7:10].assign(size="tiny")])
    y, predicted = rows["size"], model.predict_labels(rows)
    expected = {
        "accuracy": sk.accuracy_score(y, predicted),
        "f1": sk.f1_score(y, predicted, average="macro"),
        "recall_micro": sk.recall_score(y, predicted, average="micro"),
    }
    others = [sk.accuracy_score, {"name": "top_k", "k": 1}, "log_loss", "confusion_matrix"]
    scores = model.evaluate(rows, 3, metrics=[*expected, *others])
    assert {name: scores[name] for name in expected} == pytest.approx(expected)
    assert [scores["accuracy_score"], scores["top_1"]] == pytest.approx([expected["accuracy"]] * 2)
    assert (scores["unseen_label_rows"], np.sum(scores["confusion_matrix"])) == (10, len(rows))
    assert [scores["loss"], scores["log_loss"]] == pytest.approx([model.evaluate(VALID)["loss"]] * 2, rel=1e-5)
    compared = sparkdl.compare([model, model], rows).metrics["model 1"]
    assert [compared["accuracy"], compared["f1"]] == pytest.approx([expected["accuracy"], expected["f1"]])
    assert model.importance(rows, metric="accuracy").score == pytest.approx(expected["accuracy"])
    summary = model.bound_task.analyze_errors(model.predict(rows), y.to_numpy(), model.data).summary
    assert summary["accuracy"] == pytest.approx(expected["accuracy"])
    monitor = create_label_scorer(model, SimpleNamespace(evaluation=SimpleNamespace(metric=model.metrics[0])))
    targets = monitor.labels.read(pa.table({"size": y.tolist()}))
    measured = monitor.measure(monitor.add_up_realized(model.predict(rows), targets, np.random.default_rng(0)))
    assert measured["realized"] == pytest.approx(expected["accuracy"])
    validated = fit("size", 4, ["accuracy"], valid=rows[:-3], epochs=1)
    assert validated.history[-1]["val_accuracy"] == pytest.approx(
        np.mean(validated.predict_labels(rows)[:-3] == y[:-3])
    )


def test_a_third_class_is_negative_for_a_binary_model():
    model = fit("high", 2, ["f1", "accuracy", "auc"])
    rows = pd.concat([VALID, TRAIN[:9].assign(high=2)])
    y, predicted = rows["high"], model.predict_labels(rows)
    scores = model.evaluate(rows)
    assert scores["accuracy"] == pytest.approx(np.mean(y == predicted))
    assert scores["f1"] == pytest.approx(sk.f1_score(y == 1, predicted == 1))
    assert scores["auc"] == pytest.approx(sk.roc_auc_score(y == 1, model.predict(rows)[:, -1]), abs=0.01)
    assert model.evaluate(rows, metrics=[sk.f1_score])["f1_score"] == pytest.approx(scores["f1"])


def test_tags_and_several_targets_are_matrices():
    model = fit(("high", "left"), 2, [partial(sk.f1_score, average="macro"), sk.roc_auc_score])
    y, p = VALID[["high", "left"]], model.predict(VALID)
    assert_scores(
        model, {"f1_score": sk.f1_score(y, p > 0.5, average="macro"), "roc_auc_score": sk.roc_auc_score(y, p)}
    )
    model = fit(("amount", "other"), 2, sk.median_absolute_error, spec={"standardize_target": True})
    expected = sk.median_absolute_error(VALID[["amount", "other"]], model.predict(VALID))
    assert_scores(model, {"median_absolute_error": expected})


def test_weights_are_used_or_said_to_be_ignored(caplog):
    metrics = [sk.r2_score, lambda a, b: np.abs(a - b), sk.max_error]
    model = fit("amount", 1, metrics, spec={"weight": "w"})
    assert "max_error ignores data.weight" in caplog.text
    assert "r2_score" not in caplog.text
    y, p = VALID.amount, model.predict(VALID).ravel()
    weighted = {"r2_score": sk.r2_score, "lambda": sk.mean_absolute_error}
    expected = {name: f(y, p, sample_weight=VALID.w) for name, f in weighted.items()}
    assert_scores(model, expected | {"max_error": sk.max_error(y, p)})


def test_pixels_count_as_rows():
    images = RNG.normal(size=(12, 4, 4, 1)).astype(np.float32)
    masks = (images[..., 0] > 0.3).astype(int)
    net = nn.Sequential((nn.Conv2D(2, 1),))
    model = sparkdl.fit(
        (images, masks), net, spec={"task": "segmentation"}, metrics=[sk.accuracy_score, "accuracy"], lr=0.1, epochs=1
    )
    scores = model.evaluate((images, masks), 3)
    assert scores["accuracy_score"] == pytest.approx(scores["accuracy"])


STRATEGIES = {
    "tree": {"strategy": "tree_aggregate"},
    "ring": {"strategy": "allreduce"},
    "virtual": {"strategy": "allreduce", "training": {"virtual_workers": 4}},
    "averaging": {"strategy": "model_averaging"},
    "gossip": {"strategy": "gossip"},
    "server": {"strategy": "parameter_server"},
    "pipeline": {"strategy": strategies.ModelParallel(pipeline=2), "workers": 4},
    "pool": {
        "strategy": strategies.ParameterServer(consistency="bsp", redundant=True),
        "training": {"virtual_workers": 6},
    },
    "elastic": {"strategy": strategies.ParameterServer(consistency="async", elastic=True)},
    "dedicated": {"strategy": strategies.ParameterServer(servers=1, dedicated=True)},
    "distbelief": {"strategy": "distbelief", "workers": 4},
    "hogwild": {"strategy": "hogwild"},
    "sites": {"strategy": "multi_site", "workers": 4},
    "lbfgs": {"strategy": "lbfgs", "lr": None, "batch_size": None},
    "tensor": {"strategy": strategies.ModelParallel(pipeline=1, tensor=2), "workers": 4},
}


@pytest.mark.quick_sample
@pytest.mark.parametrize("valid", [VALID, pytest.param(None, marks=pytest.mark.long)], ids=["valid", "train"])
@pytest.mark.parametrize("options", STRATEGIES.values(), ids=STRATEGIES)
def test_every_strategy_passes_each_row_once(options, valid):
    metrics = [sk.median_absolute_error, lambda y, _: y.sum()]
    model = fit("amount", 1, metrics, valid=valid, **({"workers": 3} | options))
    rows, prefix = (TRAIN, "") if valid is None else (VALID, "val_")
    record = model.history[-1]
    assert record[f"{prefix}lambda"] == pytest.approx(rows.amount.sum())
    expected = sk.median_absolute_error(rows.amount, model.predict(rows))
    assert record[f"{prefix}median_absolute_error"] == pytest.approx(expected, rel=1e-5)


def f1_loss(y_true, y_pred):
    return 1 - sk.f1_score(y_true, y_pred)


def test_direction_is_not_guessed_from_a_prefix(tmp_path):
    with pytest.raises(ConfigError, match="direction of 'val_f1_loss'"):
        fit("high", 2, [f1_loss], callbacks=[sparkdl.EarlyStopping("val_f1_loss")])
    with pytest.raises(ConfigError, match="direction of 'val_f1_loss'"):
        fit("high", 2, [f1_loss], checkpoints={"folder": str(tmp_path), "keep_best": "val_f1_loss"})
    for best in (sparkdl.BestModel("val_f1_loss", "min"), sparkdl.BestModel("val_f1_score")):
        model = fit("high", 2, [f1_loss, sk.f1_score], callbacks=[best], epochs=5)
        assert model.saved_epoch == 1 + np.argmin(model.history["val_f1_loss"])


def test_search_ranks_by_a_function(tmp_path):
    spec = sparkdl.DataSpec(["x"], "high")
    space = {"training.batch_size": [8, 32]}
    options = {"valid": VALID, "metrics": [f1_loss], "monitor": "val_f1_loss", "training": {"epochs": 2}}
    with pytest.raises(ConfigError, match="direction"):
        tuning.search(TRAIN, "mlp", spec, space, **options)
    found = tuning.search(TRAIN, "mlp", spec, space, mode="min", folder=tmp_path, **options)
    assert found.model.evaluate(VALID)["f1_loss"] == pytest.approx(found.results.val_f1_loss.min())


def test_a_function_is_refused_for_too_many_rows(monkeypatch):
    monkeypatch.setattr(function, "MAX_VALUES", 3 * 39)
    with pytest.raises(ConfigError, match="at most 39 rows of this model; got 40"):
        fit("high", 2, [f1_loss])
    model = fit("high", 2, [f1_loss], valid=VALID[:39])
    assert "f1_loss" in model.evaluate(VALID[:39])
    with pytest.raises(ConfigError, match="got 90"):
        model.evaluate(ROWS)


def test_verdict_never_computes_a_function_on_a_sample(monkeypatch):
    monkeypatch.setattr(sample, "MIN_SPREAD_WORK", 0)
    monkeypatch.setattr(sample, "BYTE_WORK", 0)
    count = partial(fit, "high", 2, [lambda y, _: len(y)], valid=None, workers=3)
    assert count().verdict.metrics["lambda"] == len(TRAIN)
    monkeypatch.setattr(sample, "MAX_SCORED_ROWS", 20)
    assert count().saved_record["lambda"] == len(TRAIN)


def test_model_resumes_saves_and_compares_without_the_function(tmp_path):
    fit("high", 2, [f1_loss], checkpoints=tmp_path / "run", epochs=1)
    model = fit("high", 2, [f1_loss], checkpoints=tmp_path / "run")
    plain = fit("high", 2, ["accuracy"])
    np.testing.assert_array_equal(model.params, plain.params)
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    assert loaded.evaluate(VALID, metrics=[f1_loss])["f1_loss"] == model.history[-1]["val_f1_loss"]
    assert "f1_loss is left out" in str(sparkdl.compare([model, model], VALID))
    assert "f1_loss" in model.report(VALID).html


def test_mistakes_in_a_function_are_named(caplog):
    def precision(pred, target):
        return sk.precision_score(target, pred, zero_division=0)

    fit("high", 2, [precision], epochs=1)
    assert "reported as precision_2" in caplog.text
    with pytest.raises(ConfigError, match=r"f1_score failed .*average"):
        fit("size", 3, [sk.f1_score])
    with pytest.raises(ConfigError, match="must return numbers"):
        fit("high", 2, [lambda a, b: None])
    with pytest.raises(TypeError, match="y_true, y_pred"):
        fit("high", 2, [sk.make_scorer(sk.f1_score)])


def test_worker_processes_name_a_function_that_cannot_be_pickled():
    with pytest.raises(ConfigError, match="Replace lambdas"):
        fit("high", 2, [lambda y, _: len(y)], strategy="allreduce", workers=2, backend="processes")


def test_functions_are_refused_where_they_cannot_be_computed():
    def auc(y_true, y_score):
        return 0.5

    with pytest.raises(ConfigError, match="got <function"):
        fit("high", 2, (), epochs=1).importance(VALID, metric=f1_loss)
    rows = pd.DataFrame(
        {"id": np.arange(90) % 3, "time": np.arange(90) // 3, "amount": AMOUNT, "item": np.arange(90) % 7}
    )
    for spec in (
        sparkdl.DataSpec(["amount", "time"], task="anomaly"),
        sparkdl.TimeSeries("id", "time", "amount", horizon=1),
        sparkdl.Interactions("time", "item"),
    ):
        options = {"spec": spec, "epochs": 1, "workers": 1, "training": {"dashboard": False}}
        with pytest.raises(ConfigError, match="metric"):
            sparkdl.fit(rows, metrics=[auc], **options)
        model = sparkdl.fit(rows, **options)
        with pytest.raises(ConfigError, match="metric"):
            model.evaluate(rows, metrics=[auc])


def test_two_classes_are_scored_by_the_positive_one():
    model = fit("answer", 2, ["f1", "precision", "recall", "f1_binary", "f1_macro"])
    y, predicted = VALID.answer, model.predict_labels(VALID)
    precision, recall, f1, _ = sk.precision_recall_fscore_support(y, predicted, pos_label="yes", average="binary")
    macro = sk.f1_score(y, predicted, average="macro")
    assert f1 != pytest.approx(macro)
    assert_scores(model, {"f1": f1, "precision": precision, "recall": recall, "f1_binary": f1, "f1_macro": macro})


def test_a_stored_fit_that_averaged_two_classes_keeps_that_meaning(tmp_path, monkeypatch):
    options = {"callbacks": [sparkdl.BestModel("val_f1")], "checkpoints": tmp_path / "run"}
    with monkeypatch.context() as patch:
        patch_options(patch, RunOptions, scores_positive_class=False)
        fit("answer", 2, ["f1"], epochs=1, **options)
    resumed = fit("answer", 2, ["f1"], **options)
    resumed.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    expected = fit("answer", 2, ["f1_macro"]).history["val_f1_macro"]
    assert resumed.history["val_f1"] == model.history["val_f1_macro"] == expected
    assert model.evaluate(VALID)["f1_macro"] == model.verdict.metrics["f1_macro"] == pytest.approx(max(expected))


def test_stored_macro_averages_are_migrated():
    stored = {"metrics": [{"kind": "f1", "average": "macro"}]}
    assert upgrade_metrics(stored, [{"f1": 0.5}], 2) == (stored, [{"f1_macro": 0.5}])
    assert upgrade_metrics(stored, [{"f1": 0.5}], 3) == (
        {"metrics": [{"kind": "f1", "average": "auto"}]},
        [{"f1": 0.5}],
    )
    assert upgrade_metrics(stored, [{"f1_macro": 0.5}], 3) == (stored, [{"f1_macro": 0.5}])
    for name, today in (("f1", "f1_macro"), ("f1_binary", "f1_binary")):
        assert upgrade_evaluation({"evaluation": {"metric": name}}) == {"evaluation": {"metric": today}}
    training = {"metrics": [{"name": "f1", "average": "macro"}], "early_stopping": {"monitor": "val_f1"}}
    config = upgrade("config", {"training": training, "data": {"features": ["f1"]}})
    assert config == {
        "training": training | {"early_stopping": {"monitor": "val_f1_macro"}},
        "data": {"features": ["f1"]},
    }
    before, now = ({"lake": {}, "training": {"metrics": [{"name": "f1", "average": a}]}} for a in ("macro", "auto"))
    upgrade_run_settings(before, now)
    assert before == now
    assert not upgrade("journal", {})["run"]["scores_positive_class"]


def test_averages_of_tags_are_those_of_scikit_learn():
    model = fit(("high", "left"), 2, ["f1", "f1_macro", "recall_micro"])
    y, predicted = VALID[["high", "left"]], model.predict(VALID) > 0.5
    expected = {
        "f1": sk.f1_score(y, predicted, average="micro"),
        "f1_macro": sk.f1_score(y, predicted, average="macro"),
    }
    assert_scores(model, expected | {"recall_micro": sk.recall_score(y, predicted, average="micro")})
    assert model.evaluate(VALID)["f1_macro/left"] == pytest.approx(sk.f1_score(y["left"], predicted[:, 1]))


def test_the_names_of_the_parameters_give_their_order():
    model = fit("amount", 1, (), epochs=1)
    functions = [
        lambda pred, target: np.mean(pred - target),
        lambda outputs, y: np.mean(outputs - y),
        lambda y_true, y_pred: np.mean(y_pred - y_true),
        lambda scores, estimates: np.mean(estimates - scores),
        lambda true_output, output: np.mean(output - true_output),
    ]
    rows = VALID.assign(amount=VALID.amount + 500)
    _, *found = model.evaluate(rows, metrics=functions).values()
    assert found == pytest.approx([np.mean(model.predict(rows).ravel() - rows.amount)] * 5, rel=1e-4)


def test_a_function_for_scores_never_gets_labels():
    model = fit("high", 2, (), epochs=1)
    with pytest.raises(ConfigError, match="y_proba for probabilities, or predicted_labels"):
        model.evaluate(VALID, metrics=[lambda y_true, y_pred: sk.roc_auc_score(y_true, y_pred)])
    functions = [
        lambda y_proba, y_true: sk.roc_auc_score(y_true, y_proba),
        lambda y_true, predicted_labels: sk.roc_auc_score(y_true, predicted_labels),
        lambda y_true, y_pred: np.bincount(y_pred).argmax(),
    ]
    labels = model.predict_labels(VALID)
    expected = [sk.roc_auc_score(VALID.high, p) for p in (model.predict(VALID)[:, 1], labels)]
    _, *found = model.evaluate(VALID, metrics=functions).values()
    assert found == pytest.approx([*expected, np.bincount(labels).argmax()])


def test_the_log_loss_of_rates_is_their_cross_entropy():
    metrics = sparkdl.train.MetricSet(nn.BinaryCrossEntropy(), (sparkdl.train.metrics.LogLoss(),), (1,))
    sums = metrics.create_accumulator()
    metrics.update(sums, np.log([[0.25]]), np.array([[0.1]]), None)  # the odds of a probability of 0.2
    assert metrics.results(sums)["log_loss"] == pytest.approx(-0.1 * np.log(0.2) - 0.9 * np.log(0.8))


class Bias(RowAveragedMetric):
    name = "bias"

    def update(self, acc, z, pred, y, w):
        acc += w @ (pred.ravel() - y.ravel()), w.sum()


@pytest.mark.long
def test_estimator_takes_functions_and_saves_in_a_pipeline(spark, tmp_path):
    from pyspark.ml import Pipeline, PipelineModel

    from sparkdl.ml import NeuralNetworkRegressor

    ROWS.to_parquet(tmp_path / "rows.parquet")
    df = spark.read.parquet(str(tmp_path / "rows.parquet"))
    training = {"metrics": ["mae", Bias(), lambda y, p: np.median(np.abs(y - p))], "dashboard": False}
    stage = NeuralNetworkRegressor(featuresCol="x", labelCol="amount", network="mlp", maxIter=1, training=training)
    pipeline = Pipeline(stages=[stage.setNumWorkers(2)])
    fitted = pipeline.fit(df)
    (model,) = fitted.stages
    assert {"lambda", "bias"} <= {name.removeprefix("val_") for name in model.summary.metrics}
    expected = sk.median_absolute_error(ROWS.amount, model.trained.predict(ROWS))
    assert model.evaluate(df)["lambda"] == pytest.approx(expected, rel=1e-4)
    for name, saved, cls in (("estimator", pipeline, Pipeline), ("model", fitted, PipelineModel)):
        saved.save(str(tmp_path / name))
        loaded = cls.load(str(tmp_path / name))
        (own,) = loaded.getStages() if cls is Pipeline else loaded.stages
        assert own.getOrDefault("training") == {"metrics": [{"name": "mae"}], "dashboard": False}
