"""The varied networks of a small table, and `effort`."""

import os
import signal
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.apps.tabular import bagging, networks
from sparkdl.apps.tabular import best as selection
from sparkdl.apps.tabular.best import select_greedily
from sparkdl.apps.tabular.variants import BEST_VARIANTS, Variant
from sparkdl.errors import ConfigError, Interrupted
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_training
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.ml import NeuralNetworkClassifier
from sparkdl.nn.bags import count_bags
from sparkdl.tuning import GridSearch, search
from tests.support.commands import require_success

SPEC = sparkdl.DataSpec(["a", "b"], "y")
SMALL = {"name": "tabular", "hidden": 8}
SHORT = {"epochs": 3, "dashboard": False}


def make_rows(count, seed=0):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.normal(size=(count, 2)), columns=["a", "b"])
    return rows.assign(y=np.where(rows.a + 0.3 * rng.normal(size=count) > 0, "high", "low"))


ROWS = make_rows(500)


def fit(rows=ROWS, net=SMALL, spec=SPEC, **arguments):
    return sparkdl.fit(rows, net, spec, **{"training": SHORT, "workers": 1, "effort": "best"} | arguments)


def plan(rows=ROWS, net="tabular", spec=SPEC, **settings):
    request = resolve_arguments(rows, spec, FitSettings(net, **settings))
    with read_data(request) as dataset:
        return plan_training(request, dataset)


def count(model):
    return count_bags(model.model.layout.shapes())


@pytest.fixture
def jobs(monkeypatch):
    """The jobs that are trained in this process."""
    seen = []
    train = networks.train_network
    monkeypatch.setattr(networks, "train_network", lambda work, job: seen.append(job) or train(work, job))
    return seen


@pytest.fixture
def two_variants(monkeypatch):
    """Let the best effort compare 8 networks instead of 32."""
    monkeypatch.setattr(bagging, "BEST_VARIANTS", BEST_VARIANTS[:2])


@pytest.fixture(scope="module")
def best():
    return fit()


@pytest.mark.parametrize(("effort", "bags"), [("fast", 1), ("default", 5), ("best", 12)])
def test_the_effort_sets_the_number_of_networks(effort, bags):
    planned = plan(training={"effort": effort})
    assert planned.finisher.networks == bags
    assert not planned.departures


@pytest.mark.parametrize(
    ("net", "effort", "message"),
    [
        ("mlp", "best", "needs the default model; got mlp"),
        (SMALL | {"bags": 1}, "best", "gives several networks; got model.bags = 1"),
        (SMALL | {"bags": 3}, "fast", "gives one network; got model.bags = 3"),
        (SMALL, "most", "effort must be one of"),
    ],
)
def test_an_effort_that_the_network_cannot_follow_is_refused(net, effort, message):
    with pytest.raises((ConfigError, ValueError), match=message):
        fit(net=net, effort=effort)


def test_the_best_effort_refuses_a_strategy_without_minibatches():
    with pytest.raises(ConfigError, match='effort "best" trains on minibatches; got the strategy L'):
        fit(net=SMALL | {"dropout": 0.0}, strategy="lbfgs")


def test_the_best_effort_without_validation_rows_is_refused():
    with pytest.raises(ConfigError, match=r'needs validation rows.*effort="default"'):
        plan(spec=replace(SPEC, valid_fraction=0.0), training={"effort": "best", "epochs": 1})


def test_variants_keep_the_users_values():
    net = {"name": "tabular", "dropout": 0.4, "frequency_scale": 1.0}
    training = {"effort": "best", "epochs": 2}
    assert set(plan(net=net, optimizer={"lr": 0.1}, training=training).finisher.variants) == {Variant()}
    assert plan(training={"effort": "best"}).finisher.variants == list(BEST_VARIANTS)


def test_a_variant_scales_the_hyperparameters_and_keeps_the_parameters():
    task = plan().fit_spec
    varied = Variant(2, 3, 4, 5, 6, 7).apply(task)
    bins = "table_embedding_*/numbers/w"

    def list_values(each):
        optimizer = each.optimizer
        embedding, _, _, _, dropout, *_ = each.model.net.layers
        rates = optimizer.lr, optimizer.weight_decay, optimizer.rates[bins]
        return np.array([*rates, embedding.frequency_scale, dropout.rate, each.training.epochs])

    np.testing.assert_allclose(list_values(varied) / list_values(task), [2, 3, 4, 5, 6, 7])
    assert varied.model.layout.shapes() == task.model.layout.shapes()


def test_greedy_selection_combines_opposite_errors_and_skips_a_diverged_candidate():
    errors = np.array([np.nan, 1.0, -2.0, 1.5])
    assert select_greedily(lambda picks: abs(errors[picks].mean()), 4, 3) == [1, 2, 1]


@pytest.mark.long
def test_two_default_networks_train_on_all_rows_until_the_best_epoch_of_the_first(jobs):
    model = fit(effort="default", training={"dashboard": False})
    assert [job.fold for job in jobs] == [1, None, 3, None]
    assert [job.epochs for job in jobs[1::2]] == [model.saved_epoch] * 2
    assert len({job.variant for job in jobs}) == 4


@pytest.mark.long
def test_a_variant_that_learns_nothing_is_not_selected(jobs, monkeypatch):
    monkeypatch.setattr(bagging, "BEST_VARIANTS", (Variant(lr=1e-6), Variant()))
    model = fit(net=SMALL | {"bags": 5})
    assert count(model) == 5
    assert [(job.variant, job.fold) for job in jobs[8:]] == [(Variant(), None)] * 2
    assert model.evaluate(make_rows(1000, seed=1))["accuracy"] > 0.87


@pytest.mark.long
def test_a_loss_without_a_metric_still_selects_an_ensemble(monkeypatch):
    scorers = []
    build = selection._build_scorer
    monkeypatch.setattr(selection, "_build_scorer", lambda *a: scorers.append(build(*a)) or scorers[0])
    fit(ROWS.assign(y=ROWS.a * ROWS.b), loss="huber")
    (measure,) = scorers
    assert measure([0, 3]) < 0.995 * (measure([0]) + measure([3])) / 2


@pytest.mark.long
@pytest.mark.usefixtures("two_variants")
def test_the_winner_of_a_search_gets_the_effort():
    options = {"training": SHORT, "sampler": GridSearch()}
    assert count(search(ROWS, SMALL, SPEC, {"model.dim": [2]}, effort="best", **options).model) == 12
    with pytest.raises(TypeError, match="takes no argument 'efort'"):
        search(ROWS, SMALL, SPEC, {"model.dim": [2]}, efort="best", **options)


@pytest.mark.long
@pytest.mark.usefixtures("two_variants")
def test_no_network_trains_on_the_users_validation_rows(jobs):
    valid = make_rows(100, seed=1)
    model = fit(valid=valid)
    assert {job.fold for job in jobs} == {0}
    assert model.verdict.metrics == pytest.approx(model.evaluate(valid), rel=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("backend", ["threads", "processes", "spark"])
def test_the_best_model_is_the_same_on_any_workers(backend, best, request):
    if backend == "spark":
        model = fit(request.getfixturevalue("spark").createDataFrame(ROWS), workers=2)
    else:
        model = fit(workers=3, backend=backend, strategy="allreduce")
    assert count(model) == 12
    np.testing.assert_array_equal(model.params, best.params)


@pytest.mark.long
def test_a_resumed_fit_trains_only_the_missing_and_damaged_networks(best, jobs, monkeypatch, tmp_path):
    train = networks.train_network

    def interrupt(work, job):
        if job.number == 10:
            os.kill(os.getpid(), signal.SIGINT)
        return train(work, job)

    with monkeypatch.context() as patch, pytest.raises(Interrupted) as caught:
        patch.setattr(networks, "train_network", interrupt)
        fit(checkpoints=tmp_path)
    assert count(caught.value.result) == 1
    damaged = tmp_path / "networks/03.safetensors"
    data = damaged.read_bytes()
    damaged.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    jobs.clear()
    np.testing.assert_array_equal(fit(checkpoints=tmp_path).params, best.params)
    assert [job.number for job in jobs[:3]] == [3, 9, 10]
    jobs.clear()
    fit(checkpoints=tmp_path, training=SHORT | {"epochs": 4})
    assert [job.number for job in jobs[:32]] == list(range(1, 33))


@pytest.mark.long
def test_the_best_model_is_saved_and_fine_tuned(best, tmp_path):
    best.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_array_equal(loaded.predict(ROWS), best.predict(ROWS))
    assert "a trial network for the model's 12 selected networks" in str(loaded.verdict)
    tuned = fit(make_rows(100, seed=1), "tabular", weights=tmp_path / "model", optimizer={"lr": 1e-5})
    np.testing.assert_allclose(tuned.predict(ROWS), best.predict(ROWS), atol=0.02)


@pytest.mark.long
@pytest.mark.parametrize("weights", ["model", "model/weights.safetensors"])
@pytest.mark.parametrize(("scale", "rows"), [(0.0, 500), (None, 100), (None, 500)])
def test_fine_tuning_has_periodic_embeddings_if_the_weights_do(scale, rows, weights, tmp_path):
    net = SMALL | ({} if scale is None else {"frequency_scale": scale})
    model = fit(make_rows(rows), net=net, effort="fast")
    model.save(tmp_path / "model")
    tasks = []
    tuned = fit(
        make_rows(100 if (scale, rows) == (None, 500) else 600),
        weights=tmp_path / weights,
        effort="default",
        on_start=tasks.append,
    )
    assert ("table_embedding_*/numbers/f" in tasks[0].optimizer.exclude) == ((scale, rows) == (None, 500))
    expected = dict(model.model.layout.shapes())
    if (rows, weights) == (100, "model"):  # the new rows extend the range by a bin at each end
        columns, bins, dim = expected["table_embedding_0/numbers/w"]
        expected["table_embedding_0/numbers/w"] = (columns, bins + 2, dim)
    assert tuned.model.layout.shapes() == expected
    assert ("table_embedding_0/numbers/f" in tuned.model.layout.shapes()) == ((scale, rows) == (None, 500))


@pytest.mark.long
@pytest.mark.usefixtures("two_variants")
def test_the_estimator_and_the_command_take_the_effort(spark, tmp_path):
    classifier = NeuralNetworkClassifier(featuresCol=["a", "b"], labelCol="y", network=SMALL, maxIter=1, effort="best")
    classifier.save(str(tmp_path / "stage"))
    loaded = NeuralNetworkClassifier.load(str(tmp_path / "stage"))
    assert count(loaded.fit(spark.createDataFrame(ROWS)).trained) == 12
    with pytest.raises(ValueError, match="effort must be"):
        classifier.setEffort("most")
    ROWS.to_csv(tmp_path / "rows.csv", index=False)
    options = "--data", tmp_path / "rows.csv", "--label", "y", "--set", "model.hidden=8"
    require_success("train", *options, "--effort", "fast", "--output", tmp_path / "model")
    assert count(sparkdl.load(tmp_path / "model")) == 1


@pytest.mark.long
def test_the_plan_leaves_the_workers_of_the_best_effort_automatic(tmp_path):
    ROWS.to_csv(tmp_path / "rows.csv", index=False)
    data = f'[data]\ntrain = "{tmp_path / "rows.csv"}"\nfeatures = ["a", "b"]\nlabel = "y"\n'
    (tmp_path / "job.toml").write_text(data + '[training]\neffort = "best"\nbackend = "threads"\n')
    assert "workers = 0  # automatic, for 32" in require_success("plan", tmp_path / "job.toml", "--workers", "1,2")


def test_a_negative_frequency_scale_is_refused():
    with pytest.raises(ValueError, match="finite and at least 0"):
        nn.TableEmbedding([nn.Input("a", (2,), bins=4)], frequency_scale=-1)
