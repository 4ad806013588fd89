"""Further networks of a model that diverge, although the first network does not."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.apps.tabular import bagging
from sparkdl.apps.tabular.variants import Variant
from sparkdl.nn.bags import count_bags

NOT_FINITE = Variant(lr=1e30)
FINITE = Variant(lr=3e3, weight_decay=0)


def make_rows(seed):
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.normal(size=(500, 2)), columns=["a", "b"])
    return rows.assign(y=rows.a + 0.1 * rng.normal(size=500))


def fit(**arguments):
    spec = sparkdl.DataSpec(["a", "b"], "y", task="regression")
    net = {"name": "tabular", "hidden": 8, "bags": 4}
    return sparkdl.fit(make_rows(0), net, spec, training={"epochs": 4, "dashboard": False}, workers=1, **arguments)


def assert_is_whole_and_accurate(model):
    rows = make_rows(1)
    assert count_bags(model.model.layout.shapes()) == 4
    assert np.mean((model.predict(rows).ravel() - rows.y) ** 2) < 0.5 * rows.y.var()


@pytest.mark.parametrize("variant", [NOT_FINITE, FINITE], ids=["not finite", "finite"])
def test_bagging_replaces_a_diverged_network(variant, monkeypatch, caplog):
    monkeypatch.setattr(bagging, "DEFAULT_VARIANTS", (Variant(), variant, Variant()))
    assert_is_whole_and_accurate(fit())
    assert "1 of 3 further networks diverged" in caplog.text


@pytest.mark.parametrize("variants", [(NOT_FINITE, Variant()), (NOT_FINITE,)], ids=["one variant", "all variants"])
def test_the_best_effort_selects_no_diverged_variant(variants, monkeypatch, caplog):
    monkeypatch.setattr(bagging, "BEST_VARIANTS", variants)
    assert_is_whole_and_accurate(fit(effort="best"))
    assert f"4 of {4 * len(variants)} further networks diverged" in caplog.text


def test_a_repeated_call_remembers_the_diverged_networks(monkeypatch, tmp_path):
    monkeypatch.setattr(bagging, "BEST_VARIANTS", (NOT_FINITE, Variant()))
    first, second = (fit(effort="best", checkpoints=tmp_path) for _ in range(2))
    np.testing.assert_array_equal(first.params, second.params)


def test_sound_networks_give_no_warning(caplog):
    assert_is_whole_and_accurate(fit())
    assert "diverged" not in caplog.text
