"""The verdict of a fit: the saved model beside the baseline, and the warnings."""

from __future__ import annotations

import io
import json
import os
import signal
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import BestModel, Callback, DataSpec, EarlyStopping, Progress, nn
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.cli import job
from sparkdl.config import load
from sparkdl.errors import Interrupted
from sparkdl.fitting.run import baseline as _baseline
from sparkdl.fitting.shards import sample as _sample
from sparkdl.tasks.classification import Classification
from sparkdl.tuning import GridSearch, distill, search
from tests.support.browser import opened
from tests.support.pretrained import GOLDEN
from tests.support.rating_task import Rating

pytestmark = pytest.mark.usefixtures("one_core")

MARKUP = "<img src=x>"
ONE_STEP = {"epochs": 1, "steps_per_epoch": 1}


def make_rows(count=400, seed=0):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame({"a": rng.normal(size=count), "b": rng.normal(size=count), "w": rng.uniform(0, 2, count)})
    rows["value"] = 50 + 10 * (rows.a + rows.b + rng.normal(size=count))
    rows["kind"] = np.where(rows.value > 58, "high", "low")
    rows["flag"] = (rows.value > 58).astype(float)
    rows["stars"] = np.rint(rows.value / 17).clip(1, 5)
    rows["noise"] = rng.choice(["x", "y"], count, p=[0.8, 0.2])
    rows["id"] = [f"row {seed} {i}" for i in range(count)]
    return rows


TRAIN = make_rows()
VALID = make_rows(200, seed=1)


def train(label="kind", features=("a", "b"), rows=TRAIN, valid=VALID, spec=None, net="mlp", **options):
    options = {"training": {"epochs": 3}, "optimizer": {"lr": 0.01}, "workers": 1} | options
    net = {"name": "mlp", "hidden": [8]} if net == "mlp" else net
    return sparkdl.fit(rows, net, DataSpec(features, label, **(spec or {})), valid=valid, **options)


def compute_log_loss(p, y, w=None):
    return -np.average(np.log(np.where(y, p, 1 - p)), weights=w)


class Worsens(Callback):
    """Makes the second epoch the best one for a callback that maximizes "lr"."""

    def epoch_end(self, run, logs):
        logs["lr"] = float(run.epoch == 2)


def keep_second_epoch(kind=EarlyStopping, **options):
    return [Worsens(), kind("lr", mode="max", **options)]


class StopsWithinEpoch(Callback):
    def step_end(self, run, logs):
        if run.step == 20:
            run.stop("enough")


class HalvesWeights(Callback):
    def end(self, run):
        run.params /= 2


def test_class_baseline_predicts_the_weighted_training_frequencies(caplog):
    verdict = train(spec={"weight": "w"}).verdict
    share = np.average(TRAIN.flag, weights=TRAIN.w)
    accuracy = 1 - np.average(VALID.flag, weights=VALID.w)
    expected = {"loss": compute_log_loss(share, VALID.flag, VALID.w), "accuracy": accuracy}
    assert verdict.baseline == pytest.approx(expected)
    assert (verdict.split, verdict.rows, verdict.beats_baseline) == ("valid", 200, True)
    assert not caplog.records


@pytest.mark.parametrize(
    ("label", "options", "expected"),
    [
        ("value", {"loss": "mse"}, {"loss": np.mean((VALID.value - TRAIN.value.mean()) ** 2)}),
        ("value", {"loss": "mae"}, {"loss": np.mean(abs(VALID.value - np.sort(TRAIN.value)[199]))}),
        ("stars", {"loss": "poisson"}, {"mae": np.mean(abs(VALID.stars - TRAIN.stars.mean()))}),
        ("flag", {"loss": nn.BinaryCrossEntropy()}, {"loss": compute_log_loss(TRAIN.flag.mean(), VALID.flag)}),
        ("stars", {"spec": {"task": Rating.name}}, {"mae": np.mean(abs(VALID.stars - TRAIN.stars.mode()[0]))}),
        (
            "value",
            {"loss": nn.Quantile((0.1, 0.9))},
            {"coverage": VALID.value.between(*np.quantile(TRAIN.value, (0.1, 0.9), method="inverted_cdf")).mean()},
        ),
    ],
)
@pytest.mark.quick_sample
def test_each_task_supplies_its_baseline(label, options, expected):
    spec = options.get("spec", {"task": "regression"})
    verdict = train(label, **options | {"spec": spec}).verdict
    assert {name: verdict.baseline[name] for name in expected} == pytest.approx(expected, rel=1e-5)
    assert verdict.beats_baseline


@pytest.mark.parametrize("features", [("a",), ("a", "b")])
@pytest.mark.quick_sample
def test_a_fit_without_validation_rows_says_so(features):
    model = train(features=features, valid=None)
    assert model.verdict.metrics["loss"] == pytest.approx(model.evaluate(TRAIN)["loss"], rel=1e-5)
    assert model.verdict.baseline["loss"] == pytest.approx(compute_log_loss(TRAIN.flag.mean(), TRAIN.flag))
    assert "400 training rows; there are no validation rows" in str(model.verdict)


@pytest.mark.parametrize(
    ("options", "epoch"),
    [
        ({"callbacks": keep_second_epoch(patience=1)}, 2),
        ({"callbacks": keep_second_epoch(restore_best=False)}, 3),
        ({"callbacks": keep_second_epoch(BestModel), "training": {"epochs": 3, "ema_decay": 0.9}}, 2),
        ({"callbacks": keep_second_epoch(BestModel), "training": {"epochs": 3, "validate_every": 3}}, 2),
        ({"callbacks": keep_second_epoch(BestModel), "workers": 2, "strategy": "allreduce"}, 2),
        ({"callbacks": [StopsWithinEpoch()]}, None),
        ({"callbacks": [HalvesWeights()]}, 3),
        ({"label": "value", "loss": nn.Quantile((0.2, 0.8)), "spec": {"task": "regression"}}, 3),
    ],
)
@pytest.mark.quick_sample
def test_metrics_are_those_of_the_returned_model(options, epoch):
    model = train(**options)
    measured = model.evaluate(VALID, workers=1)
    assert model.saved_epoch == epoch
    assert model.verdict.metrics == pytest.approx({name: measured[name] for name in model.verdict.metrics}, rel=1e-4)
    shown = "accuracy" if model.classes else "pinball"
    assert f"val_{shown} {model.verdict.metrics[shown]:.4g} (baseline" in repr(model)


def test_a_resumed_fit_remembers_the_saved_epoch(tmp_path):
    first, again = (train(callbacks=keep_second_epoch(BestModel), checkpoints=tmp_path) for _ in range(2))
    assert (again.updates, again.saved_epoch, again.verdict) == (0, 2, first.verdict)


def test_the_sample_is_bounded_and_independent_of_the_worker_count(monkeypatch):
    monkeypatch.setattr(_sample, "MAX_LABEL_ROWS", 50)
    one, three = (train(workers=workers, training=ONE_STEP).verdict for workers in (1, 3))
    assert one.sample_rows == 50
    assert one.baseline == three.baseline


def test_a_gain_must_exceed_chance_on_the_sampled_rows(monkeypatch):
    monkeypatch.setattr(_sample, "MAX_SCORED_ROWS", 50)
    rows = make_rows(2000).assign(weak=lambda rows: 0.3 * rows.a + rows.b)
    verdict = train("weak", ("a",), rows, valid=None, spec={"task": "regression"}, loss="mse").verdict
    assert 0.92 < verdict.metrics["loss"] / verdict.baseline["loss"] < 0.99
    assert verdict.beats_baseline is False
    assert "chance explains on 50 rows" in verdict.warnings[0]


def test_many_outputs_are_scored_on_fewer_rows(monkeypatch):
    monkeypatch.setattr(_baseline, "MAX_SCORED_OUTPUTS", 100)
    verdict = train("value", loss="mse", spec={"task": "regression"}, training=ONE_STEP).verdict
    assert "200 validation rows (100 sampled)" in str(verdict)


@pytest.mark.parametrize("loss", [None, nn.SoftmaxCrossEntropy(class_weights="balanced")])
@pytest.mark.quick_sample
def test_random_labels_give_a_warning(loss, caplog):
    verdict = train("noise", loss=loss, callbacks=[BestModel()]).verdict
    assert verdict.beats_baseline is False
    assert "no better than a baseline" in verdict.warnings[0]
    assert verdict.warnings[0] in caplog.messages


@pytest.mark.parametrize(
    ("label", "derive", "has_valid"),
    [
        ("kind", lambda rows: rows.kind.str.upper(), True),
        ("kind", lambda rows: rows.kind.str.upper(), False),
        ("kind", lambda rows: rows.value, True),
        ("kind", lambda rows: rows.a.where(rows.kind == "high"), True),
        ("value", lambda rows: np.exp(rows.value / 5), False),
    ],
)
@pytest.mark.quick_sample
def test_a_column_that_reveals_the_label_is_named_and_an_id_is_not(label, derive, has_valid, caplog):
    rows, valid = (part.assign(outcome=derive(part)) for part in (TRAIN, VALID))
    spec = {"task": "regression"} if label == "value" else {}
    options = {"spec": spec, "training": ONE_STEP, "loss": "mse" if spec else None}
    model = train(label, ("a", "id", "outcome"), rows, valid if has_valid else None, **options)
    assert model.verdict.leaks == ("outcome",)
    assert "column 'outcome' alone nearly determines" in caplog.text


def test_duplicates_and_groups_are_no_leaks():
    repeated = pd.concat([TRAIN[:60]] * 40)
    assert train(rows=repeated, valid=None, training=ONE_STEP).verdict.leaks == ()
    rows, valid = (part.assign(group=part.kind + name) for part, name in ((TRAIN, "1"), (VALID, VALID.id)))
    assert train(features=("a", "group"), rows=rows, valid=valid, training=ONE_STEP).verdict.leaks == ()


@pytest.mark.long
@pytest.mark.parametrize(("label", "members"), [("kind", 2), ("value", 1), ("value", 2)])
def test_the_model_of_a_search_has_a_verdict(label, members):
    spec = DataSpec(["a", "b"], label, task="regression" if label == "value" else None)
    space = {"optimizer.lr": [0.01, 0.02]}
    options = {"valid": VALID, "training": {"epochs": 3}, "ensemble": members, "sampler": GridSearch()}
    model = search(TRAIN, "mlp", spec, space, **options).model
    assert model.verdict.beats_baseline
    assert model.verdict.metrics["loss"] == pytest.approx(model.evaluate(VALID)["loss"], rel=1e-4)
    assert model.verdict.baseline == pytest.approx(train(label, spec={"task": spec.task}).verdict.baseline)


@pytest.mark.long
@pytest.mark.parametrize("valid", [VALID, None], ids=["valid", "train"])
def test_a_student_has_its_own_verdict(valid):
    teacher = train(valid=valid)
    student = distill(teacher, TRAIN, "mlp", valid=valid, training={"epochs": 2}, workers=1).model
    expected = student.evaluate(TRAIN if valid is None else valid)["loss"]
    assert student.verdict.metrics["loss"] == pytest.approx(expected, rel=1e-4)
    assert student.verdict.baseline == pytest.approx(teacher.verdict.baseline)


@pytest.mark.long
def test_a_quantized_model_drops_the_verdict(tmp_path):
    model = train(net={"name": "mlp", "hidden": [64, 64]})
    model.quantized().save(tmp_path / "m")
    assert model.verdict._summary in model.report()._repr_html_()
    for quantized in (model.quantized(), sparkdl.load(tmp_path / "m")):
        assert quantized.verdict is None
        assert model.verdict._summary not in quantized.report()._repr_html_()


def test_a_failing_baseline_loses_no_model(monkeypatch, caplog):
    expected = train(training=ONE_STEP)
    monkeypatch.setattr(Classification, "predict_baseline", lambda *_: 1 / 0)
    model = train(training=ONE_STEP)
    assert model.verdict is None
    assert np.array_equal(model.params, expected.params)
    assert "could not be compared with a baseline: ZeroDivisionError" in caplog.text


def test_an_interrupt_during_the_verdict_loses_no_model(monkeypatch):
    def interrupt(*_):
        os.kill(os.getpid(), signal.SIGINT)
        return np.array([0.5, 0.5])

    monkeypatch.setattr(Classification, "predict_baseline", interrupt)
    with pytest.raises(Interrupted) as error:
        train()
    assert len(error.value.result.history) == 3


def test_console_files_and_report_show_the_saved_epoch(tmp_path):
    out = io.StringIO()
    model = train(callbacks=[*keep_second_epoch(patience=1), Progress(out)])
    loss = model.history[1]["val_loss"]
    config = load(
        None,
        [f"output.model={tmp_path}/model"],
        defaults={"data": {"features": ["a"], "label": "kind", "train": "rows.csv"}},
    )
    printed = job.save_and_test_model(config, model, None).report()
    for text in (out.getvalue(), printed):
        assert "kept the weights of epoch 2 of 3\nthe model beats the baseline on 200 validation rows" in text
        assert f"valid loss {loss:.4f}" in text
    metrics = json.loads((tmp_path / "model/metrics.json").read_text())
    assert (metrics["train.epoch"], metrics["valid.loss"]) == (2, loss)
    assert metrics["baseline.loss"] == model.verdict.baseline["loss"]
    loaded = sparkdl.load(tmp_path / "model")
    assert (loaded.verdict, repr(loaded)) == (model.verdict, repr(model))
    for (page,) in (model.report().fits, loaded.report().fits):
        assert (page["status"], page["saved_epoch"], page["saved"]["val_loss"]) == ("done", 2, loss)


@pytest.mark.long
def test_the_page_shows_the_verdict_as_text(tmp_path):
    rows, valid = (part.assign(**{MARKUP: part.flag}) for part in (TRAIN, VALID))
    model = train(features=("a", MARKUP), rows=rows, valid=valid, callbacks=keep_second_epoch(patience=1))
    dom = opened(replace(model, record=None).report().html, tmp_path)
    for text in (">finished<", ">2 of 3<", '<line class="saved"', ">epoch</text>", ">Loss</text>", "Column '&lt;img"):
        assert text in dom
    assert "<img" not in dom


@pytest.mark.long
def test_spark_gives_the_local_verdict(spark):
    options = {"features": ("a", "flag"), "callbacks": [HalvesWeights()], "training": {"epochs": 1}}
    frames = {"rows": spark.createDataFrame(TRAIN), "valid": spark.createDataFrame(VALID)}
    verdict = train(workers=2, **frames, **options).verdict
    local = train(**options).verdict
    assert (verdict.baseline, verdict.leaks) == (local.baseline, ("flag",))
    assert verdict.metrics == pytest.approx(local.metrics, rel=1e-4)


@pytest.mark.parametrize(
    ("split", "rows", "metrics", "end"),
    [
        ("valid", 11, {"accuracy": 9 / 11}, "accuracy is 0.52 to 0.95"),
        ("valid", 593, {"accuracy": 0.8567}, "accuracy is 0.83 to 0.88"),
        ("valid", 11, {"accuracy": 0.0}, "accuracy is 0.00 to 0.26"),
        ("valid", 200, {"mse": 1.0}, "mse is 0.822 to 1.22"),
        ("valid", 11, {"accuracy": np.nan}, "only rough metrics"),
        ("valid", 1000, {"accuracy": 0.5}, "validation rows"),
        ("train", 11, {"accuracy": 0.5}, "may score worse"),
    ],
)
def test_a_verdict_on_few_rows_shows_its_uncertainty(split, rows, metrics, end):
    assert str(Verdict(split, rows, rows, metrics, {}, None)).splitlines()[0].endswith(end)


def test_the_card_and_the_report_show_the_uncertainty():
    model = train()
    assert "95 % interval" in model._repr_html_()
    assert "95 % interval" in model.report().html


@pytest.fixture
def scored_rows(monkeypatch):
    """The number of rows in each call that scores the verdict's sample, on the driver or on a worker."""
    counts = []
    score = _sample._score

    def count(*arguments):
        counts.append(len(arguments[-1].y))
        return score(*arguments)

    monkeypatch.setattr(_sample, "_score", count)
    monkeypatch.setattr(_sample, "BYTE_WORK", 0)
    return counts


def test_the_workers_score_a_costly_sample_as_the_driver_scores_a_cheap_one(scored_rows, monkeypatch):
    monkeypatch.setattr(_sample, "MAX_SCORED_ROWS", 150)
    rows = TRAIN.assign(w=TRAIN.w * (TRAIN.a < 1))
    options = {"rows": rows, "valid": None, "spec": {"weight": "w"}, "workers": 3, "freeze": ["dense_1"]}
    cheap = train(**options)
    (total,) = scored_rows
    scored_rows.clear()
    monkeypatch.setattr(_sample, "MIN_SPREAD_WORK", 0)
    costly = train(**options)
    assert (len(scored_rows), sum(scored_rows)) == (3, total)
    assert costly.verdict.metrics == pytest.approx(cheap.verdict.metrics, rel=1e-6)
    assert costly.verdict.baseline == cheap.verdict.baseline


def test_the_driver_scores_a_partitioned_model(scored_rows, monkeypatch):
    monkeypatch.setattr(_sample, "MIN_SPREAD_WORK", 0)
    train(valid=None, workers=4, strategy="model_parallel", training=ONE_STEP)
    assert scored_rows == [len(TRAIN)]


@pytest.mark.parametrize(("words", "calls"), [(1, 1), (28, 2)])
def test_padding_does_not_count_toward_the_cost_of_scoring(scored_rows, monkeypatch, words, calls):
    rows = pd.DataFrame({"text": [f"{'card ' * words}{i}" for i in range(16)], "y": ["a", "b"] * 8})

    def set_limit(fit_spec):
        padded = len(rows) * fit_spec.model.net.estimate_cost(fit_spec.model.in_shape).work
        monkeypatch.setattr(_sample, "MIN_SPREAD_WORK", padded / 2)

    sparkdl.fit(rows, str(GOLDEN / "bert"), label="y", features=["text"], workers=2, epochs=1, on_start=set_limit)
    assert (len(scored_rows), sum(scored_rows)) == (calls, len(rows))
