"""Fine-tuning extends a model's ranges and classes, and inherits its threshold and its positive class."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.columns.kinds import numeric
from sparkdl.data import DataInfo, Number
from sparkdl.lake.run.threshold import ThresholdHeir
from tests.support.lakes import Nights
from tests.support.mixed_labels import LABELS, SMALL, draw_rows, fit_quickly

UNMOVED = {"lr": 1e-12, "epochs": 1}


def draw_sizes(low, high, count=400):
    rng = np.random.default_rng(0)
    size = rng.uniform(low, high, count)
    other = np.where(rng.random(count) < 0.1, np.nan, rng.normal(size=count))
    return pd.DataFrame({"size": size, "other": other, "price": 3 * size + rng.normal(size=count)})


def draw_states(share, names=("left", "remained")):
    is_first = np.arange(300) < share * 300
    x = 3 * is_first + np.random.default_rng(0).normal(size=300)
    return pd.DataFrame({"x": x, "state": np.where(is_first, *names)})


def get_knots(model):
    return model.data.preprocess.features[0].knots


@pytest.fixture(scope="module")
def sized():
    return fit_quickly(draw_sizes(20, 60), label="price", epochs=5)


@pytest.mark.parametrize("ends", [(20, 120), (-50, 60), (-1e4, 1e6)], ids=str)
def test_further_bins_start_from_the_parents_function(sized, ends):
    tuned = fit_quickly(draw_sizes(*ends), None, weights=sized, **UNMOVED)
    rows = draw_sizes(0, 80)
    assert {*get_knots(sized)} < {*get_knots(tuned)}
    np.testing.assert_allclose(tuned.predict(rows), sized.predict(rows), rtol=1e-4)


def test_the_same_range_adds_no_bin(sized):
    np.testing.assert_array_equal(get_knots(fit_quickly(draw_sizes(21, 59), None, weights=sized)), get_knots(sized))


def test_further_bins_reveal_no_row(sized):
    rows = draw_sizes(20, 120)
    rows.loc[0, "size"] = 187_345.0
    assert not {*get_knots(fit_quickly(rows, None, weights=sized))} & {*rows["size"]}


def test_bins_merge_beyond_their_limit(monkeypatch):
    monkeypatch.setattr(numeric, "MAX_EXTENDED_BINS", 8)
    model = fit_quickly(draw_sizes(0, 10), None, {"columns": {"size": Number(scale="bins", bins=4)}}, label="price")
    for high in (20, 30, 40):
        model = fit_quickly(draw_sizes(high - 10, high), None, weights=model)
    assert len(get_knots(model)) < 64
    np.testing.assert_allclose(get_knots(model)[[0, -1]], [0, 40], atol=0.5)


@pytest.mark.long
@pytest.mark.parametrize("ends", [(20, 120), (-60, 60), (200, 600)], ids=str)
@pytest.mark.parametrize("scale", ["bins", "quantile"])
def test_a_wider_range_is_learned(ends, scale):
    spec = {"columns": {"size": Number(scale=scale)}} if scale == "quantile" else None
    net = {"name": "tabular", "bags": 1}
    first = fit_quickly(draw_sizes(20, 60), net, spec, label="price", epochs=15)
    rows = draw_sizes(*ends)
    errors = fit_quickly(rows, None, weights=first, epochs=40).predict(rows).ravel() - rows.price
    assert errors.std() < 0.2 * rows.price.std()


def test_an_own_network_gains_bins():
    spec = sparkdl.DataSpec(["size"], "price", columns={"size": Number(scale="bins", bins=8)})
    first = fit_quickly(draw_sizes(20, 60), [nn.Dense(4), nn.ReLU(), nn.Dense(1)], spec, loss="mse")
    rows = draw_sizes(-20, 120)
    for net in (None, first.model.net):
        tuned = fit_quickly(rows, net, weights=first, **UNMOVED)
        np.testing.assert_allclose(tuned.predict(rows), first.predict(rows), rtol=1e-4)


@pytest.mark.parametrize("known", [["pro", "team"], ["pro", "team", "free"]], ids=["two classes", "three"])
def test_one_of_several_labels_gains_a_class(known):
    rows = draw_rows()
    rows.loc[rows.c > 1.5, "plan"] = "free"
    first = fit_quickly(rows.assign(plan=rows.plan.where(rows.plan.isin(known))), label=LABELS[::-1], epochs=3)
    start = fit_quickly(rows, None, weights=first, **UNMOVED)
    assert start.data.spec.label_classes["plan"][: len(known)] == tuple(sorted(known))
    np.testing.assert_allclose(start.predict(rows)[:, -2:], first.predict(rows)[:, -2:], rtol=1e-4)
    labels = fit_quickly(rows, None, weights=first, epochs=15).predict_labels(rows)[:, 0]
    assert (labels == rows.plan)[rows.plan == "basic"].mean() > 0.7


def test_two_classes_keep_their_odds_beside_a_third():
    rows = draw_rows()
    net = SMALL | {"members": 1}
    first = fit_quickly(rows.assign(plan=rows.plan.where(rows.plan != "basic")), net, label=LABELS)
    pro, team, _ = fit_quickly(rows, None, weights=first, **UNMOVED).predict(rows)[:, 2:].T
    np.testing.assert_allclose(team / (pro + team), first.predict(rows)[:, 2], rtol=1e-4)


def test_the_threshold_and_the_positive_class_are_inherited(tmp_path):
    first = fit_quickly(draw_states(0.1), label="state")
    record = json.loads(json.dumps(first.data.to_json()))
    del record["positive"]  # as in release 0.10.0, whose positive class was the rarer one
    first = replace(first, data=DataInfo.from_json(record))
    first.with_threshold(0.2, positive="left").save(tmp_path / "model")
    rows = draw_states(0.9)
    tuned = fit_quickly(rows, None, weights=tmp_path / "model")
    np.testing.assert_array_equal(tuned.predict_labels(rows) == "left", tuned.predict(rows)[:, 0] >= 0.2)
    assert (tuned.threshold, tuned.with_threshold(0.3).data.positive) == (0.2, 0)
    fit_quickly(rows, None, weights=first).save(tmp_path / "plain")
    assert sparkdl.load(tmp_path / "plain").data.positive == 0
    assert ThresholdHeir(first).apply(fit_quickly(rows, label="state"), None).data.positive == 0
    assert fit_quickly(rows.rename(columns={"state": "y"}), None, label="y", weights=tuned).threshold is None


def test_a_model_that_stores_no_positive_class_keeps_that_of_its_counts():
    info = fit_quickly(draw_states(0.9, ("churned", "stayed")), label="state").data
    record = json.loads(json.dumps(info.to_json()))
    assert record.pop("positive") == 0
    assert DataInfo.from_json(record).positive == 1


@pytest.mark.parametrize(("share", "names"), [(0.1, ("left", "stayed")), (0.5, ("churned", "stayed"))])
def test_explanations_describe_the_positive_class(share, names):
    model = fit_quickly(draw_states(share, names), label="state", epochs=5)
    other = model.with_threshold(0.5, positive=names[1])
    for index, own in enumerate((model, other)):
        found = own.explain({"x": 4.0}).describe()
        assert (found["target"], found["prediction"]) == (
            names[index],
            pytest.approx(own.predict({"x": 4.0})[0, index]),
        )


def test_either_class_of_a_single_output_is_explained():
    rows = draw_states(0.5, (0.0, 1.0))
    model = fit_quickly(rows, [nn.Dense(1)], sparkdl.DataSpec(["x"], "state"), loss="binary_cross_entropy")
    first = model.with_threshold(0.5, positive=0).explain({"x": 4.0})
    assert first.describe()["target"] == 0
    np.testing.assert_allclose(first.values, -model.explain({"x": 4.0}).values, atol=1e-6)


@pytest.mark.long
def test_retraining_follows_a_range_that_grows(tmp_path):
    def draw(day):
        x, z = np.random.default_rng(day).uniform(-1 - 0.3 * day, 1 + 0.3 * day, (2, 500))
        return pa.table({"x": x, "z": z, "y": 3 * x + z})

    nights = Nights(tmp_path, {day: draw(day) for day in range(1, 8)})
    for day in (3, 5, 7):
        nights.run(day)
    assert get_knots(nights.production)[-1] > 2.7
    assert nights.measure(draw(6)) < 0.5
