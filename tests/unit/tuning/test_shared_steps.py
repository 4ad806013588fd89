"""What searches and distillation can do because they take the steps of `fit`."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import tuning
from sparkdl.config import from_dict, to_dict
from sparkdl.errors import ConfigError, DataError
from tests.support.task_cases import CASES, ENCODER, make_pairs

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

CLASSES = CASES["classification"]
SPEC = CLASSES.spec | {"valid_fraction": 0.2}
NUMBERS = SPEC | {"features": ["x", "z"]}
QUIETLY = {"slots": 1, "on_trial": lambda _: None}
BRIEFLY = {"training": {"epochs": 4, "batch_size": 32}, "optimizer": {"lr": 0.02}}


def search(rows, net, spec, space, **options):
    return tuning.search(rows, net, spec, space, **{"sampler": "grid"} | QUIETLY | options)


def measure_accuracy(model, rows):
    return np.mean(model.predict_labels(rows) == np.array(rows["y"].to_pylist()))


def test_a_search_trains_with_lbfgs():
    result = search(CLASSES.make_rows(200, 0), "mlp", NUMBERS, {"strategy.l2": [100.0, 0.0]}, strategy="lbfgs")
    assert result.settings["strategy"]["l2"] == 0
    assert result.records[0].score < 0.8 * result.records[1].score


def test_a_search_takes_one_callback():
    stopper = sparkdl.EarlyStopping(patience=1, min_delta=100.0)
    result = search(CLASSES.make_rows(200, 0), "mlp", NUMBERS, {"training.seed": [0]}, callbacks=stopper)
    assert len(result.model.history) == 2


def test_a_stored_configuration_trains_the_same_model():
    config = from_dict({"data": {"train": "rows.csv", "features": ["x", "z"], "label": "y"}})
    stored = from_dict(json.loads(json.dumps(to_dict(config))))
    rows = CLASSES.make_rows(200, 0)
    first, second = (sparkdl.fit(rows, "tabular", each.data.spec, workers=1, **BRIEFLY) for each in (config, stored))
    assert first.data.spec == second.data.spec
    np.testing.assert_array_equal(first.params, second.params)


def test_architectures_evolve_on_raw_columns_and_the_winner_can_be_trained_again():
    rows = CLASSES.make_rows(300, 0)
    result = search(rows, "tabular", SPEC, {}, sampler={"name": "evolution", "trials": 4}, **BRIEFLY)
    assert [record.error for record in result.records] == [None] * 4
    assert len({str(record.trial.values) for record in result.records}) > 1
    assert measure_accuracy(result.model, CLASSES.make_rows(200, 1)) > 0.75
    again = sparkdl.fit(rows, result.settings["model"], SPEC | result.settings.get("data", {}), workers=1, **BRIEFLY)
    assert again.model == result.model.model


@pytest.mark.parametrize(
    ("name", "key"), [("forecasting", "timeseries.window"), ("recommendation", "interactions.width")]
)
def test_the_sizes_of_a_task_are_searched(name, key):
    case = CASES[name]
    result = search(case.make_rows(400, 0), "tabular", case.spec, {key: [8, 16]}, training={"epochs": 1})
    section, _, field = key.partition(".")
    assert getattr(result.model.bound_task.source, field) == result.settings[section][field]
    assert result.records[0].score != result.records[1].score
    with pytest.raises(ConfigError, match="can be searched"):
        search(case.make_rows(400, 0), "tabular", case.spec, {f"{section}.time": ["t"]})


@pytest.mark.parametrize(("name", "key"), [("anomaly", "hidden"), ("autoencoder", "dim")])
def test_the_default_model_stands_for_the_network_of_a_task(name, key):
    case = CASES[name]
    result = search(case.make_rows(100, 0), "tabular", case.spec, {f"model.{key}": [2]}, training={"epochs": 1})
    assert result.settings["model"] == {"name": name, key: 2}
    assert getattr(result.model.model.net, key) == 2


def test_an_mlp_that_reconstructs_its_input_is_searched():
    spec = {"features": ["x", "z"], "task": "autoencoder", "valid_fraction": 0.2}
    result = search(CLASSES.make_rows(100, 0), "mlp", spec, {"model.hidden": [[1], [8]]}, **BRIEFLY)
    assert result.settings["model"]["hidden"] == [8]


@pytest.fixture(scope="module")
def teacher():
    return sparkdl.fit(CLASSES.make_rows(400, 0), "tabular", SPEC, workers=1, **BRIEFLY)


@pytest.mark.parametrize("has_column", [False, True])
def test_a_student_learns_from_rows_without_labels(teacher, has_column):
    rows = CLASSES.make_rows(600, 1)
    labels = pa.array(rows["y"].to_numpy(), mask=np.arange(600) > 5)
    rows = rows.drop_columns("y").append_column("y", labels) if has_column else rows.drop_columns("y")
    valid = CLASSES.make_rows(200, 2)
    result = tuning.distill(teacher, rows, "mlp", valid=valid, workers=1, **BRIEFLY)
    assert result.student["accuracy"] == pytest.approx(measure_accuracy(result.model, valid))
    assert result.student["accuracy"] > result.teacher["accuracy"] - 0.05


def test_a_teacher_is_not_scored_on_its_own_labels(teacher):
    result = tuning.distill(teacher, CLASSES.make_rows(300, 1).drop_columns("y"), "mlp", workers=1, **BRIEFLY)
    assert (result.teacher, result.model.verdict.split) == ({}, "train")
    assert "depends on the teacher" in repr(result)


def test_a_student_of_several_targets_learns_from_a_file_without_labels(tmp_path):
    rows = CLASSES.make_rows(300, 0).to_pandas().assign(a=lambda d: 2 * d.x, b=lambda d: 50 - d.z)
    rows.to_csv(tmp_path / "labelled.csv", sep=";", decimal=",", index=False)
    rows[["x", "z"]].to_csv(tmp_path / "new.csv", sep=";", decimal=",", index=False)
    spec = {"features": ["x", "z"], "label": ["a", "b"], "standardize_target": True}
    teacher = sparkdl.fit(tmp_path / "labelled.csv", "mlp", spec, loss="mse", workers=1, **BRIEFLY)
    # The teacher's rounding decides the order of the rows, so the student must converge in any order.
    converging = BRIEFLY | {"schedule": "cosine", "training": {"epochs": 16, "batch_size": 32}}
    student = tuning.distill(teacher, tmp_path / "new.csv", "mlp", soft=0.5, workers=1, **converging).model
    assert np.abs(student.predict(rows) - rows[["a", "b"]]).mean(axis=None) < 0.3
    (tmp_path / "large.csv").write_text("x;z\n1.250;2.500\n")  # ambiguous without the format of the training files
    np.testing.assert_allclose(student.predict(tmp_path / "large.csv"), student.predict({"x": 1250, "z": 2500}), 1e-5)


def make_texts(count, seed):
    texts = make_pairs(count, seed)["question"]
    return pa.table(
        {"text": texts, "y": ["bank" if {"my", "card"} & {*t.split()} else "other" for t in texts.to_pylist()]}
    )


@pytest.fixture(scope="module")
def text_teacher():
    spec = {"features": ["text"], "label": "y", "columns": {"text": ENCODER}}
    return sparkdl.fit(make_texts(400, 0), "tabular", spec, workers=1, training={"epochs": 10}, optimizer={"lr": 0.01})


def check_text_student(teacher, result, folder):
    valid = make_texts(100, 2)
    result.model.save(folder / "student")
    student = sparkdl.load(folder / "student")
    assert not student.data.encoders
    assert np.mean(student.predict_labels(valid) == teacher.predict_labels(valid)) > 0.9
    assert student.evaluate(valid, 1)["accuracy"] == pytest.approx(result.student["accuracy"])
    assert result.student["accuracy"] > 0.85


def test_an_encoder_is_distilled_into_n_grams(text_teacher, tmp_path):
    rows = make_texts(400, 1).drop_columns("y")
    result = tuning.distill(text_teacher, rows, "tabular", valid=make_texts(100, 2), workers=1)
    check_text_student(text_teacher, result, tmp_path)


def test_the_student_of_an_encoder_refuses_unusable_rows_before_training(text_teacher):
    rows = make_texts(20, 1)
    misspelled = rows.set_column(1, "y", pa.array(["bank"] * 19 + ["bnak"]))
    for data, valid, message in [
        (misspelled, None, "bnak"),
        (rows, rows.drop_columns("y"), "Pass only labelled rows"),
        (rows[:0], None, "no rows"),
    ]:
        with pytest.raises(DataError, match=message):
            tuning.distill(text_teacher, data, "tabular", valid=valid, workers=1)


def test_an_encoder_with_several_targets_is_distilled():
    rows = make_texts(60, 0).to_pandas().assign(a=1.0, b=lambda d: 50.0 + (d.y == "bank"))
    spec = {"features": ["text"], "label": ["a", "b"], "columns": {"text": ENCODER}}
    options = {"workers": 1, "training": {"epochs": 1}}
    teacher = sparkdl.fit(rows, "tabular", spec, loss="mse", **options)
    student = tuning.distill(teacher, rows[["text"]], "tabular", **options).model
    np.testing.assert_allclose(student.predict(rows).mean(axis=0), teacher.predict(rows).mean(axis=0), atol=0.5)


def test_an_encoder_is_distilled_on_spark(text_teacher, spark, tmp_path):
    rows, valid = (spark.createDataFrame(make_texts(count, seed).to_pylist()) for count, seed in ((400, 1), (100, 2)))
    result = tuning.distill(text_teacher, rows.drop("y"), "tabular", valid=valid, workers=1)
    check_text_student(text_teacher, result, tmp_path)
