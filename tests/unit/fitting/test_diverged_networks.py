"""Bagged models in which some networks diverge."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.apps.tabular import bagging, networks
from sparkdl.apps.tabular.variants import Variant
from sparkdl.nn.bags import count_bags, name_bag_parameter

pytestmark = pytest.mark.usefixtures("one_core")

NOT_FINITE = Variant(lr=1e30)
FINITE = Variant(lr=3e3, weight_decay=0)


def make_rows(seed, scale=1.0):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.normal(size=(500, 2)), columns=["a", "b"])
    return rows.assign(y=scale * (rows.a + 0.1 * rng.normal(size=500)))


def fit(scale=1.0, **arguments):
    spec = sparkdl.DataSpec(["a", "b"], "y", task="regression")
    net = {"name": "tabular", "members": 1, "hidden": 8, "bags": 4}
    training = {"epochs": 2, "dashboard": False}
    return sparkdl.fit(make_rows(0, scale), net, spec, training=training, workers=1, **arguments)


def assert_is_whole_and_accurate(model, scale=1.0):
    rows = make_rows(1, scale)
    assert count_bags(model.model.layout.shapes()) == 4
    assert np.mean((model.predict(rows).ravel() - rows.y) ** 2) < 0.5 * rows.y.var()


def count_distinct_networks(model):
    views = model.model.layout.view_by_name(model.params)
    prefixes = [name_bag_parameter(bag, "") for bag in range(4)]
    return len({b"".join(views[name].tobytes() for name in views if name.startswith(each)) for each in prefixes})


class SpoilWeights(sparkdl.Callback):
    """Gives the first network, which alone has the user's callbacks, a huge but finite loss."""

    def step_end(self, run, logs):
        run.params[:] = 3.0


@pytest.mark.parametrize(
    ("variant", "scale"), [(NOT_FINITE, 1.0), (FINITE, 1e-9), (FINITE, 1e9)], ids=["not finite", "tiny", "huge"]
)
@pytest.mark.quick_sample
def test_bagging_replaces_a_diverged_network(variant, scale, monkeypatch, caplog):
    monkeypatch.setattr(bagging, "DEFAULT_VARIANTS", (Variant(), variant, Variant()))
    model = fit(scale)
    assert_is_whole_and_accurate(model, scale)
    assert count_distinct_networks(model) == 3
    assert "1 of 3 further networks diverged" in caplog.text


def test_bagging_replaces_a_diverged_first_network(caplog):
    model = fit(callbacks=[SpoilWeights()])
    assert_is_whole_and_accurate(model)
    assert count_distinct_networks(model) == 3
    assert "The first network diverged" in caplog.text
    assert "The first network diverged" in model.verdict.warnings[-1]
    assert str(model.verdict).startswith("a trial network")


@pytest.mark.parametrize("variants", [(NOT_FINITE, Variant()), (NOT_FINITE,)], ids=["one variant", "all variants"])
@pytest.mark.long
def test_the_best_effort_selects_no_diverged_variant(variants, monkeypatch, caplog):
    monkeypatch.setattr(bagging, "BEST_VARIANTS", variants)
    model = fit(effort="best")
    assert_is_whole_and_accurate(model)
    assert f"4 of {4 * len(variants)} further networks diverged" in caplog.text
    has_only_the_first = len(variants) == 1
    assert ("only copies of the first network" in caplog.text) == has_only_the_first
    assert str(model.verdict).startswith("the first of" if has_only_the_first else "a trial network")


def test_the_best_effort_keeps_the_sound_folds_if_no_variant_is_stable(monkeypatch):
    train = networks.train_network
    monkeypatch.setattr(bagging, "BEST_VARIANTS", (Variant(),))
    monkeypatch.setattr(
        networks, "train_network", lambda work, job: train(work, job if job.fold else job._replace(variant=NOT_FINITE))
    )
    model = fit(effort="best")
    assert_is_whole_and_accurate(model)
    assert count_distinct_networks(model) == 3
    assert model.verdict.is_selected


def test_a_repeated_call_remembers_the_diverged_networks(monkeypatch, tmp_path):
    monkeypatch.setattr(bagging, "BEST_VARIANTS", (NOT_FINITE, Variant()))
    first = fit(effort="best", checkpoints=tmp_path)
    monkeypatch.setattr(networks, "train_network", lambda work, job: pytest.fail(f"{job} was trained again"))
    np.testing.assert_array_equal(fit(effort="best", checkpoints=tmp_path).params, first.params)


def test_sound_networks_give_no_warning(caplog):
    assert_is_whole_and_accurate(fit())
    assert "diverged" not in caplog.text
