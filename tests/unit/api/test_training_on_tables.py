"""Default hyperparameters, fine-tuning and resumption of the tabular model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import CheckpointPlan, DataSpec, Training
from sparkdl.apps.tabular.preset import TabularModelPreset
from sparkdl.columns.encoder import TableEncoder
from sparkdl.data import Category, Number
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn import MSE, SoftmaxCrossEntropy
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import SGD, WarmUp
from sparkdl.strategies import AllReduce

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = DataSpec(("age", "job", "since"), "y")
SMALL = TabularModelPreset({"hidden": 8, "members": 2, "dim": 4})
SHORT: dict[str, Any] = {"training": Training(epochs=1, batch_size=128), "workers": 2, "strategy": AllReduce()}


def people(rows: int = 400, jobs: str = "abc", seed: int = 0, rare: float = 0.5) -> pa.Table:
    """Create rows with missing values, whose label depends on age and job."""
    rng = np.random.default_rng(seed)
    age, job = rng.integers(18, 80, rows), rng.choice([*jobs], rows)
    label = (age > 80 * rare) | (job == "a")
    return pa.table(
        {
            "age": pa.array(age, mask=rng.random(rows) < 0.1),
            "job": pa.array(
                [None if gap else j for j, gap in zip(job, rng.random(rows) < 0.1, strict=True)], pa.string()
            ),
            "since": pa.array(rng.integers(0, 10**9, rows) * 10**6).cast(pa.timestamp("us")),
            "y": pa.array(np.where(label, "yes", "no")),
        }
    )


def vectors(model: sparkdl.TrainedModel, name: str = "job") -> Any:
    """Return the learned embedding of each category value."""
    return model.model.layout.view_by_name(model.params)[f"table_embedding_0/{name}/E"]


@pytest.mark.long
def test_a_table_trains_scores_and_is_saved(tmp_path: Path) -> None:
    recipe = TabularModelPreset({"hidden": 32, "members": 2, "dropout": 0.0})
    model = sparkdl.fit(people(), recipe, SPEC, **{**SHORT, "training": Training(epochs=8, batch_size=32)})
    test = people(100, seed=1)
    p = model.predict(test)
    np.testing.assert_allclose(p.sum(axis=1), 1, rtol=1e-5)
    assert model.evaluate(test)["accuracy"] > 0.8
    accuracy = np.mean(np.array(model.classes)[p.argmax(axis=1)] == test["y"].to_numpy())
    assert model.evaluate(test)["accuracy"] == pytest.approx(accuracy)
    model.save(str(tmp_path / "model"))
    again = sparkdl.load(str(tmp_path / "model"))
    np.testing.assert_array_equal(again.predict(test), p)
    assert again.evaluate(test) == model.evaluate(test)
    assert again.predict(test.slice(0, 0)).shape == (0, 2)
    with pytest.raises(DataError, match=r"'job' .*whole numbers.* strings"):
        again.predict(test.set_column(1, "job", pa.array(range(100))))
    with pytest.raises(DataError, match="column 'age' is not in the data"):
        again.evaluate(test.drop(["age"]))


def test_regression_predicts_in_original_units() -> None:
    table = people(600)
    ages = np.array([age if age is not None else 40 for age in table["age"].to_pylist()])
    price = 5000.0 + 100 * ages
    model = sparkdl.fit(table.set_column(3, "y", pa.array(price)), SMALL, SPEC, loss=MSE(), **SHORT)
    assert abs(model.predict(table).mean() - price.mean()) < price.std()  # from the first epochs on


def test_config_keys_override_the_preset() -> None:
    def task(**settings: Any) -> Any:
        actual: list[Any] = []
        sparkdl.fit(people(), SMALL, SPEC, workers=1, on_start=actual.append, training=Training(epochs=1), **settings)
        return actual[0]

    usual, other = task(), task(optimizer={"lr": 0.25}, schedule={"warmup_steps": 3})
    assert other.optimizer == replace(usual.optimizer, lr=0.25)
    assert other.schedule == WarmUp(steps=3, then=usual.schedule.then)
    with pytest.raises(ConfigError, match=r"^fit: unknown key optimizer.lrr; did you mean optimizer.lr"):
        task(optimizer={"lrr": 0.25})


def test_balanced_classes_weigh_the_same() -> None:
    table = people(rare=0.9)
    actual: list[Any] = []
    balanced = SoftmaxCrossEntropy(class_weights="balanced")
    sparkdl.fit(table, SMALL, SPEC, loss=balanced, on_start=actual.append, **SHORT)
    (task,) = actual
    counts = np.array(task.info.class_counts)
    assert counts.sum() == task.info.train_rows
    assert counts.min() < counts.max()
    assert task.model.loss.loss.class_weights == pytest.approx(counts.sum() / (2 * counts))


def test_any_network_accepts_tabular_features(tmp_path: Path) -> None:
    model = sparkdl.fit(people(), "mlp", SPEC, **SHORT)
    assert model.model.layout.shapes()["table_embedding_0/job/E"] == (5, 16)
    assert model.data.preprocess.column_kinds["age"] == Number()  # type: ignore[union-attr]
    plain = sparkdl.fit(people().drop_null(), "mlp", replace(SPEC, features=("age",)), **SHORT)
    plain.save(str(tmp_path / "plain"))
    with pytest.raises(DataError, match=r"arrays of numbers.* tabular"):
        sparkdl.fit(people(), "mlp", SPEC, **SHORT, weights=str(tmp_path / "plain"))
    with pytest.raises(ConfigError, match=r"There is no network 'tabula' in the model zoo. Did you mean 'tabular'"):
        sparkdl.fit(people(), "tabula", SPEC)
    arrays = pa.table({"x": [[1.0, 2.0]] * 4, "y": [0, 1, 0, 1]})
    assert sparkdl.fit(arrays, "tabular", DataSpec(("x",), "y"), **SHORT).data.spec.features == ("x[0]", "x[1]")
    arrays = pa.table({"x": [[1.0] * 513] * 4, "y": [0, 1, 0, 1]})
    with pytest.raises(DataError, match=r"column 'x' has type list.* one column per feature"):
        sparkdl.fit(arrays, "tabular", DataSpec(("x",), "y"), workers=1)
    with pytest.raises(ValueError, match="needs tabular columns"):
        ZOO["tabular"]((4,), 2)


@pytest.mark.long
def test_fine_tuning_indexes_new_categories(tmp_path: Path) -> None:
    first = sparkdl.fit(people(), SMALL, SPEC, **SHORT)
    first.save(str(tmp_path / "first"))
    old = first.data.preprocess
    assert isinstance(old, TableEncoder)

    still: dict[str, Any] = {**SHORT, "weights": str(tmp_path / "first"), "optimizer": SGD(1e-12)}
    later = people(jobs="xcxa", seed=1).set_column(0, "age", pa.array(np.arange(400.0)))
    then = sparkdl.fit(later, SMALL, SPEC, **still)
    new = then.data.preprocess
    assert isinstance(new, TableEncoder)
    values = [encoder.features[1].vocabulary.values.to_pylist() for encoder in (old, new)]  # type: ignore[attr-defined]
    assert sorted(values[0]) == ["a", "b", "c"]
    assert values[1] == [*values[0], "x"]
    assert vectors(then).shape[0] == vectors(first).shape[0] + 1
    np.testing.assert_allclose(vectors(then)[:-1], vectors(first), atol=1e-6)
    assert vectors(then)[-1].any()
    before, after = (encoder.features[0].export_fitted_state() for encoder in (old, new))
    assert {*after.pop("knots")} > {*before.pop("knots")}  # the range grows
    assert after == before  # scaling stays
    known = people(50, seed=2)
    np.testing.assert_allclose(then.predict(known), first.predict(known), atol=1e-5)

    rarer = replace(SPEC, columns={"job": Category(min_count=10**6)})
    assert vectors(sparkdl.fit(later, SMALL, rarer, **still)).shape == vectors(first).shape
    with pytest.raises(ConfigError, match=r"declares 'age' as .*Number.*remove it from data.columns"):
        sparkdl.fit(later, SMALL, replace(SPEC, columns={"age": Number(scale="none")}), **still)
    with pytest.raises(ConfigError, match=r"trained on age, job, since. Name the same columns"):
        sparkdl.fit(later, SMALL, replace(SPEC, features=("age", "job")), **still)


def test_resumed_training_is_bitwise_identical(tmp_path: Path) -> None:
    def run(folder: str, epochs: int) -> sparkdl.TrainedModel:
        plan = CheckpointPlan(str(tmp_path / folder))
        settings: dict[str, Any] = {**SHORT, "training": Training(epochs=epochs, batch_size=128), "optimizer": SGD(0.1)}
        return sparkdl.fit(people(), SMALL, SPEC, checkpoints=plan, schedule=sparkdl.optim.ConstantRate(), **settings)

    whole, half = run("whole", 2), run("parts", 1)
    rest = run("parts", 2)
    assert 0 < rest.updates < whole.updates
    assert half.updates + rest.updates == whole.updates
    np.testing.assert_array_equal(rest.params, whole.params)


def test_result_is_independent_of_worker_count() -> None:
    def learn_encoding(table: pa.Table, workers: int) -> Any:
        options = {**SHORT, "workers": workers, "training": Training(epochs=1, batch_size=400)}
        return sparkdl.fit(table, SMALL, SPEC, **options).data.preprocess.to_json()

    shuffled = people().take(np.random.default_rng(1).permutation(400))
    assert learn_encoding(shuffled, 1) == learn_encoding(people(), 2) == learn_encoding(shuffled, 3)
