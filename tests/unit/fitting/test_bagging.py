"""The bagged default for small tables."""

import os
import signal
from itertools import pairwise

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, EarlyStopping, nn
from sparkdl.apps.tabular import networks
from sparkdl.apps.tabular.folds import select_fold
from sparkdl.errors import ConfigError, Interrupted
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_training
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.nn.bags import count_bags
from sparkdl.train import TimeBudget
from sparkdl.tuning import GridSearch, distill, search
from tests.support.scoring import predict_with_onnx

pytestmark = pytest.mark.long

SPEC = sparkdl.DataSpec(["a", "b", "city"], "y")
SMALL = {"name": "tabular", "bags": 3, "hidden": 8, "members": 2}
SHORT = {"epochs": 3, "dashboard": False}


def make_rows(count=240, seed=0, cities="pqr"):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame({"a": rng.normal(size=count), "b": rng.normal(size=count)})
    rows["city"] = rng.choice(list(cities), count)
    rows["value"] = 100 + 10 * rows["a"] + 5 * (rows["city"] == "p") + rng.normal(size=count)
    rows["y"] = np.where(rows["value"] + 3 * rng.normal(size=count) > 102, "high", "low")
    return rows


ROWS = make_rows()


def fit(rows=ROWS, net=SMALL, spec=SPEC, **arguments):
    return sparkdl.fit(rows, net, spec, **{"training": SHORT, "workers": 1} | arguments)


def plan_bags(rows, net="tabular", spec=SPEC, training=None, **settings):
    request = resolve_arguments(rows, spec, FitSettings(net, training=training, **settings))
    with read_data(request) as dataset:
        return plan_training(request, dataset).finisher.networks


def count(model):
    return count_bags(model.model.layout.shapes())


def split_into_bags(model):
    views = model.model.layout.view_by_name(model.params)
    prefixes = [f"concat_0/sequential_{bag}/" for bag in range(count(model))]
    return [np.concatenate([v.ravel() for name, v in views.items() if name.startswith(p)]) for p in prefixes]


@pytest.fixture(scope="module")
def bagged():
    return fit()


def test_the_default_has_five_networks_and_keeps_them_when_resumed_with_more_epochs(tmp_path):
    rows = make_rows(500)
    model = fit(rows, "tabular", training={"dashboard": False}, checkpoints=tmp_path)
    assert count(model) == 5
    assert model.evaluate(make_rows(1000, seed=1))["accuracy"] > 0.87
    impatient = EarlyStopping(patience=1, min_delta=100.0)
    assert (
        count(fit(rows, "tabular", training=SHORT | {"epochs": 31}, checkpoints=tmp_path, callbacks=[impatient])) == 5
    )
    assert "the first of the model's 5 networks beats the baseline" in str(model.verdict)


@pytest.mark.parametrize(
    "arguments",
    [
        {"training": {"epochs": 1}},
        {"net": {"name": "tabular", "bags": 1}},
        {"callbacks": [TimeBudget(60)]},
    ],
    ids=str,
)
def test_a_fit_with_a_budget_has_one_network(arguments):
    assert plan_bags(make_rows(500), **arguments) == 1


@pytest.mark.parametrize(("rows", "bags"), [(499, 1), (500, 5)])
def test_bagging_starts_at_500_rows(rows, bags):
    assert plan_bags(make_rows(rows), training={"seed": 3}) == bags


def test_the_prediction_is_the_mean_of_distinct_networks(bagged):
    net = bagged.model.net.layers[0].branches[0]
    single = nn.Model(net, bagged.model.loss, bagged.model.in_shape)
    predictions = [sparkdl.TrainedModel(single, p, bagged.data).predict(ROWS) for p in split_into_bags(bagged)]
    np.testing.assert_allclose(bagged.predict(ROWS), np.mean(predictions, axis=0), atol=1e-6)
    assert all(np.abs(a - b).max() > 1e-3 for a, b in pairwise(predictions))


@pytest.mark.parametrize(("train_rows", "valid_rows"), [(85, 15), (850, 143), (7, 1), (20, 20)])
def test_folds_are_disjoint_equally_large_and_stratified(train_rows, valid_rows):
    y = np.random.default_rng(0).permutation(train_rows + valid_rows) % 5 // 4
    folds = [select_fold(y, train_rows, fold) for fold in range(min(5, 1 + (train_rows - 1) // valid_rows))]
    assert np.sum(folds, axis=0).max() == 1
    assert [fold.sum() for fold in folds] == [valid_rows] * len(folds)
    for fold in folds[1:]:
        assert abs(y[fold].sum() - y[:train_rows].mean() * valid_rows) <= 1.5


def test_the_only_row_of_a_class_never_validates():
    y = np.array([7, *[0, 1] * 10])
    assert not any(select_fold(y, 17, fold)[0] for fold in range(10))


@pytest.mark.parametrize("split", ["default", "valid", "valid_fraction", "valid_column", "key"])
def test_only_the_default_validation_rows_are_trained_on(split, monkeypatch):
    seen = []
    create = sparkdl.data.ShardReader.from_batches

    def record(info, train, valid):
        seen.append(valid[0].tobytes())
        return create(info, train, valid)

    monkeypatch.setattr(sparkdl.data.ShardReader, "from_batches", record)
    rows = ROWS.assign(held=np.arange(len(ROWS)) < 40, id=np.arange(len(ROWS)) // 2)
    options = {"valid_fraction": 0.15, "valid_column": "held", "key": ["id"]}
    spec = sparkdl.DataSpec(SPEC.features, "y", **({split: options[split]} if split in options else {}))
    model = fit(rows, spec=spec, valid=make_rows(50, 2) if split == "valid" else None)
    assert (len(set(seen)), model.verdict.bags) == ((2, 3) if split == "default" else (1, 1))
    if split == "valid":
        assert model.verdict.metrics == pytest.approx(model.evaluate(make_rows(50, 2)), rel=1e-5)


@pytest.mark.parametrize("backend", ["threads", "processes", "spark"])
def test_the_other_networks_do_not_depend_on_the_workers(backend, bagged, request):
    if backend == "spark":
        model = fit(request.getfixturevalue("spark").createDataFrame(ROWS), workers=2)
    else:
        model = fit(workers=2, backend=backend)
    np.testing.assert_array_equal(split_into_bags(model)[1:], split_into_bags(bagged)[1:])


def test_idle_slots_train_the_other_networks(bagged, monkeypatch):
    parts = []
    train = networks._train_share_of_jobs
    monkeypatch.setattr(networks, "_train_share_of_jobs", lambda *a: parts.append(len(bags := train(*a))) or bags)
    model = fit(workers=0, backend=sparkdl.backends.LocalBackend(2))
    assert parts == [1, 1]
    np.testing.assert_array_equal(model.params, bagged.params)


def test_the_model_is_saved_exported_and_quantized(bagged, tmp_path):
    bagged.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_array_equal(loaded.predict(ROWS), bagged.predict(ROWS))
    assert loaded.verdict == bagged.verdict
    np.testing.assert_allclose(bagged.quantized().predict(ROWS), bagged.predict(ROWS), atol=0.02)
    bagged.save_onnx(tmp_path / "model.onnx")
    exported = predict_with_onnx(tmp_path / "model.onnx", pa.Table.from_pandas(ROWS))
    np.testing.assert_allclose(exported, bagged.predict(ROWS), atol=1e-5)


@pytest.mark.parametrize("weights", ["model", "model/weights.safetensors"])
def test_fine_tuning_trains_every_network(weights, bagged, tmp_path):
    bagged.save(tmp_path / "model")
    net = "tabular" if weights == "model" else {"name": "tabular", "hidden": 8, "members": 2}
    tasks = []
    tuned = fit(net=net, weights=tmp_path / weights, optimizer={"lr": 1e-4}, on_start=tasks.append)
    for before, after in zip(split_into_bags(bagged), split_into_bags(tuned), strict=True):
        assert 0 < np.abs(before - after).max() < 0.05
    rates = {s.name: tasks[0].optimizer.get_lr_multiplier(s) for s in tuned.model.layout.segments}
    assert rates["concat_0/sequential_2/table_embedding_0/numbers/l"] > 1


def test_fine_tuning_adds_classes_and_categories(bagged, tmp_path):
    bagged.save(tmp_path / "model")
    rows = make_rows(cities="pqrs")
    rows.loc[rows["a"] < -1, "y"] = "lowest"
    tuned = fit(rows, "tabular", weights=tmp_path / "model", freeze=["dense_2"])
    assert (count(tuned), tuned.predict(rows).shape) == (3, (len(rows), 3))
    assert tuned.measure_unseen_categories(rows) == {"city": 0.0}


@pytest.mark.parametrize("loss", ["mse", {"name": "quantile", "quantiles": [0.1, 0.5, 0.9]}], ids=["mse", "quantile"])
def test_regression_keeps_its_units_through_fine_tuning(loss, tmp_path):
    spec = sparkdl.DataSpec(SPEC.features, "value")
    model = fit(spec=spec, loss=loss, training=SHORT | {"epochs": 8})
    model.save(tmp_path / "model")
    tuned = fit(net="tabular", spec=spec, loss=loss, weights=tmp_path / "model", training=SHORT | {"epochs": 1})
    for each in (model, tuned):
        predicted = np.median(each.predict(ROWS).reshape(len(ROWS), -1), axis=1)
        assert count(each) == 3
        assert np.abs(predicted - ROWS["value"]).mean() < 3


class StopInEpoch(Callback):
    def epoch_end(self, run, logs):
        if run.epoch == 2:
            run.stop("enough")


def test_a_stopped_fit_has_one_network_and_resumes_to_the_whole_model(bagged, tmp_path):
    class Interrupt(Callback):
        def step_end(self, run, logs):
            if run.step == 9:
                os.kill(os.getpid(), signal.SIGINT)

    assert count(fit(callbacks=[StopInEpoch()])) == 1
    assert count(fit(callbacks=[Interrupt()], checkpoints=tmp_path, on_interrupt="return")) == 1
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, bagged.params)


def test_an_interrupt_among_the_other_networks_returns_the_first(bagged, monkeypatch, tmp_path):
    train = networks.train_network

    def interrupt_once(work, job):
        if job.number == 1:
            os.kill(os.getpid(), signal.SIGINT)
        return train(work, job)

    with monkeypatch.context() as patch, pytest.raises(Interrupted) as caught:
        patch.setattr(networks, "train_network", interrupt_once)
        fit(checkpoints=tmp_path)
    np.testing.assert_array_equal(caught.value.result.params, split_into_bags(bagged)[0])
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, bagged.params)


def test_bags_are_refused_with_n_grams():
    spec = sparkdl.DataSpec(["a", "city"], "y", columns={"city": sparkdl.data.Text()})
    with pytest.raises(ConfigError, match=r"model.bags must be 1 with n-grams.*'city'"):
        fit(spec=spec)


def test_a_search_starts_from_bagged_weights(bagged, tmp_path):
    bagged.save(tmp_path / "model")
    space = {"optimizer.lr": [1e-3]}
    options = {"sampler": GridSearch(), "training": SHORT, "weights": tmp_path / "model"}
    assert count(search(ROWS, "tabular", SPEC, space, **options).model) == 3


def test_a_derived_model_is_scored_by_the_network_that_has_not_seen_the_validation_rows(bagged, tmp_path):
    bagged.save(tmp_path / "model")
    expected = pytest.approx(bagged.verdict.metrics["log_loss"], rel=1e-3)
    model = tmp_path / "model"
    for _ in range(2):
        model = fit(net="tabular", weights=model, optimizer={"lr": 1e-9})
        assert (model.verdict.split, model.verdict.bags, model.verdict.metrics["log_loss"]) == ("valid", 3, expected)
    result = distill(bagged, ROWS, "mlp", training=SHORT, metrics=["log_loss"], workers=1)
    assert (result.model.verdict.split, result.teacher["log_loss"]) == ("train", expected)


def test_rows_that_all_networks_may_have_seen_give_training_scores(bagged):
    larger = sparkdl.DataSpec(SPEC.features, "y", valid_fraction=0.5)
    assert fit(net="tabular", spec=larger, weights=bagged).verdict.split == "train"
    assert fit(net="tabular", weights=bagged, valid=make_rows(seed=1)).verdict.split == "valid"


def test_a_subclass_of_early_stopping_applies_to_every_network():
    class Mine(EarlyStopping):
        pass

    options = {"training": SHORT | {"epochs": 12}, "optimizer": {"lr": 0.2}}
    expected = fit(callbacks=[EarlyStopping(patience=1)], **options)
    np.testing.assert_array_equal(fit(callbacks=[Mine(patience=1)], **options).params, expected.params)


def test_completing_a_model_from_a_finished_checkpoint_counts_as_training(tmp_path, caplog):
    fit(checkpoints=tmp_path)
    assert fit(checkpoints=tmp_path).updates > 0
    assert "nothing was trained" not in caplog.text
