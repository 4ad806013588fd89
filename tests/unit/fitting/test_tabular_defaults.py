"""The defaults of the "tabular" preset give calibrated answers, and stored models keep their own defaults."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.errors import ConfigError, DataError
from tests.support import releases
from tests.support.defaults import read_with

pytestmark = pytest.mark.usefixtures("one_core")

SMALL = {"name": "tabular", "hidden": 32, "members": 2}
ONE_EPOCH = {"epochs": 1}


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def fit(columns, spec=None, net=SMALL, workers=1, **arguments):
    spec = {"features": [name for name in columns if name != "y"], "label": "y", **(spec or {})}
    return sparkdl.fit(pd.DataFrame(columns), net, spec, workers=workers, **arguments)


def plan(columns, spec=None, **arguments):
    """Return the description of a fit without training."""

    class PlannedError(Exception):
        pass

    def stop(task):
        raise PlannedError(task)

    with pytest.raises(PlannedError) as raised:
        fit(columns, spec, on_start=stop, **arguments)
    return raised.value.args[0]


@pytest.mark.parametrize("shops", [1000, 100])
@pytest.mark.long
def test_unseen_category_gets_the_base_rate(shops, rng):
    shop = rng.integers(shops, size=3000)
    model = fit({"shop": [f"s{i}" for i in shop], "y": shop % 20 == 0})
    new, positive = model.predict(pd.DataFrame({"shop": ["new", "s0"]}))[:, 1]
    assert 0.03 < new < 0.08
    assert shops > 100 or positive > 0.9


def test_category_dropout_is_the_same_for_any_number_of_workers(rng):
    rows = pd.DataFrame({"shop": rng.choice(list("abcdefghij"), 200), "y": rng.normal(size=200)})
    options = {"loss": "mse", "strategy": "tree_aggregate", "training": {"epochs": 2, "dtype": "float64"}}
    one, two = (fit(rows, workers=workers, **options).params for workers in (1, 2))
    np.testing.assert_allclose(one, two, atol=1e-9)
    assert not np.allclose(one, fit(rows, {"category_dropout": 0.0}, **options).params)


@pytest.mark.long
def test_dates_keep_their_year(rng, tmp_path):
    day = rng.integers(3650, size=1000)
    rows = pd.DataFrame({"date": np.datetime64("2010-01-01") + day, "y": day})
    fit(rows[:800], loss="mse").save(str(tmp_path / "model"))
    predicted = sparkdl.load(str(tmp_path / "model")).predict(rows[800:]).ravel()
    assert np.mean((predicted - day[800:]) ** 2) < 0.01 * day.var()


@pytest.mark.long
def test_rare_class_is_predicted_at_its_frequency(rng):
    rows = pd.DataFrame({"x": rng.integers(2, size=2000), "y": ["rare"] * 10 + ["a", "b"] * 995})
    assert 0.002 < fit(rows).predict(rows)[:, 2].mean() < 0.01


@dataclass(frozen=True)
class UpperQuantile(nn.Loss):
    target = "values"

    def __call__(self, z, y, w):
        error = z - y.reshape(z.shape)
        slope = np.where(error > 0, 0.1, -0.9)
        return float((slope * error).sum()), float(len(z)), slope.astype(z.dtype)

    def to_predictions(self, z):
        return z

    def check_shapes(self, out_shape, classes=None, target_shape=None):
        assert out_shape == (1,)


@pytest.mark.long
def test_early_stopping_follows_a_custom_quantile_loss(rng):
    x = rng.normal(size=8000)
    rows = pd.DataFrame({"x": x, "y": x + 3 * rng.normal(size=8000)})
    predicted = fit(rows[:3000], loss=UpperQuantile()).predict(rows[3000:]).ravel()
    assert 0.88 <= np.mean(rows["y"][3000:] <= predicted) <= 0.92


def test_fractional_label_with_72_values_is_not_taken_for_classes():
    with pytest.raises(DataError, match=r"72 different values.*regression"):
        plan({"x": np.arange(72), "y": np.arange(72) / 10})


def test_whole_labels_need_a_task_unless_they_are_class_indices():
    plan({"x": np.arange(72), "y": np.arange(72.0)})
    with pytest.raises(DataError, match="each would be a class"):
        plan({"x": np.arange(72), "y": 18 + np.arange(72.0)})


def test_integer_identifiers_and_pandas_categories_are_categories():
    n = np.arange(60) % 6
    columns = dict.fromkeys(("shop_id", "userId", "paid", "declared_id", "y"), n)
    columns |= {"zip": pd.Categorical(n), "grade": pd.Categorical(n, ordered=True)}
    model = fit(columns, {"columns": {"declared_id": "number"}}, training=ONE_EPOCH)
    assert [part.name for part in model.data.shape.parts if part.size] == ["shop_id", "userId", "zip"]
    rows = pd.DataFrame(columns)
    np.testing.assert_array_equal(model.predict(rows), model.predict(rows.astype(int)))


def test_declared_identifier_is_not_memorized(rng):
    columns = {"user": rng.integers(1000, size=2000), "y": rng.integers(2, size=2000)}
    history = fit(columns, {"columns": {"user": "category"}}, training={"epochs": 8}).history
    assert history[-1]["val_log_loss"] < 1.2 * history[-1]["log_loss"]


@pytest.mark.parametrize(("fraction", "valid_rows"), [(0.001, 5), (0.999, 75)])
def test_grouped_split_has_a_whole_group_on_each_side(fraction, valid_rows):
    n = np.arange(80)
    info = plan({"group": n // 5, "y": n % 2}, {"key": ["group"], "valid_fraction": fraction}).info
    assert (info.train_rows, info.valid_rows) == (80 - valid_rows, valid_rows)


def test_only_columns_with_repeated_values_get_fine_bins(rng):
    task = plan({"amount": rng.normal(size=9000), "age": rng.integers(61, size=9000), "y": rng.integers(2, size=9000)})
    assert [part.bins for part in task.info.shape.parts] == [32, 60]


def test_mid_sized_regression_gets_enough_updates(rng):
    assert plan({"x": rng.normal(size=14_000), "y": rng.normal(size=14_000)}, loss="mse").total_steps > 1100


@pytest.mark.parametrize(("rows", "last"), [(258, 128), (356, 100), (2, 2)])
def test_tiny_last_minibatch_is_skipped(rows, last):
    n = np.arange(rows)
    task = plan({"x": n, "y": n % 2}, {"valid_fraction": 0.0}, training={"batch_size": 128})
    assert task.count_rows_in_step(task.steps_per_epoch - 1) == last


def test_full_batch_training_skips_no_rows():
    n = np.arange(66)
    assert plan({"x": n, "y": n}, {"valid_fraction": 0.0}, loss="mse", strategy="lbfgs").count_rows_in_step(0) == 66


def test_fine_tuning_a_released_model_keeps_only_its_encodings():
    rows, weights = releases.make_rows().to_pandas(), releases.GOLDEN / "f2e516a/tabular/model"
    spec = {"features": ["a", "b", "color"], "label": "label"}
    task = plan(rows, spec, net="tabular", weights=weights)
    assert (task.optimizer.lr, task.training.epochs, task.training.batch_size) == (0.015, 30, 32)
    assert (task.info.spec.resolved_category_dropout, task.info.spec.resolved_min_category_count) == (0, 1)
    assert plan(rows, spec | {"category_dropout": 5.0}, net="tabular", weights=weights).info.spec.category_dropout == 5


@pytest.mark.long
def test_search_resumes_with_the_defaults_that_it_began_with(tmp_path):
    def search(**options):
        spec = sparkdl.DataSpec(["a", "b", "color"], "label", **options)
        space, folder = {"optimizer.lr": [0.01]}, str(tmp_path)
        return sparkdl.tuning.search(
            releases.make_rows(), "tabular", spec, space, sampler="grid", training=ONE_EPOCH, folder=folder
        )

    with read_with(adapts_encodings=False, stratifies_split=False):
        earlier = search()
    np.testing.assert_array_equal(earlier.model.params, search().model.params)


@pytest.mark.parametrize("name", ["min_category_count", "category_dropout"])
def test_negative_options_are_rejected(name):
    with pytest.raises(ConfigError, match=name):
        sparkdl.DataSpec(["x"], "y", **{name: -1})
