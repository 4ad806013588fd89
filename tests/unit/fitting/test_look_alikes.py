"""What a look-alike of a guess trains, at each entry point. test_guess_rules.py has the choices for many more."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.guesses.probes import probe_readings
from sparkdl.ml import NeuralNetworkRegressor
from tests.support.earlier_checkpoints import forget_inference
from tests.support.guesses.choices import describe_choices
from tests.support.guesses.rules import INPUTS
from tests.support.layouts import write_files

pytestmark = pytest.mark.usefixtures("one_core")

AMOUNTS = "padded token ids: monthly amounts"
SERVICES = "prices: services"
PAIRS = "tags between spaces: ordered pairs"
BASKETS = "tagging: departments of item ids"


def make_rows(name):
    return INPUTS[name].make(np.random.default_rng(0))[0]


def fit(rows, **options):
    return sparkdl.fit(rows, **{"label": "y", "epochs": 1, "workers": 1, "effort": "fast"} | options)


def summarize(model):
    spec = model.data.spec
    return spec.task_name, len(model.classes), len(spec.tags), type(spec.columns.get("x")).__name__ == "Categories"


def test_padded_amounts_explain_their_sum():
    rows = make_rows(AMOUNTS)
    model = sparkdl.fit(rows[:240], label="y", epochs=20, workers=1)
    assert model.evaluate(rows[240:])["mse"] < 0.2 * np.var(rows["y"].to_numpy())


def test_lists_without_evidence_need_a_setting():
    rows = make_rows("padded token ids: amounts without a link to the label")
    with pytest.raises(sparkdl.errors.DataError, match=r'data.shape to \[12\].*"length": 12, "padding": 0'):
        fit(rows)
    assert fit(rows, spec={"shape": [12]}).data.shape == (12,)


def test_the_validation_split_of_a_folder_is_not_its_test_split(tmp_path, monkeypatch):
    assert describe_choices("splits: three").endswith("rows 12+6")
    monkeypatch.setattr("sparkdl.cli._engine.get_active_session", lambda: None)
    folder = write_files(tmp_path / "pets", "{train,val,test}/{a,b}/#.png")
    assert main(["init", f"--data={folder}", f"--output={tmp_path}/pets.toml"]) == 0
    data = sparkdl.config.load(tmp_path / "pets.toml").data
    assert (data.valid, data.test) == (f"{folder}/val", f"{folder}/test")


def test_copies_of_rows_and_the_lengths_of_lists_are_no_evidence():
    rng = np.random.default_rng(0)
    rows = [rng.integers(1, 500, n).tolist() for n in rng.integers(3, 12, 100)]
    for labels in (rng.integers(0, 2, 100).tolist(), [len(row) > 7 for row in rows]):
        as_ids, as_amounts, count = probe_readings(rows * 5, [pa.chunked_array([labels * 5])])
        assert (max(as_ids, as_amounts) < 0.15, count) == (True, 100)


def test_spark_and_the_estimators_check_the_guesses(spark):
    amounts, services = (spark.createDataFrame(make_rows(name).to_pylist()) for name in (AMOUNTS, SERVICES))
    assert len(fit(services).classes) == 25
    estimator = NeuralNetworkRegressor(featuresCol="x", labelCol="y", maxIter=1)
    assert not estimator.fit(amounts).trained.data.spec.columns


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "guess"),
    [
        (AMOUNTS, {"spec": {"columns": {"x": {"kind": "categories", "length": 12, "padding": 0}}}}),
        (SERVICES, {"task": "regression"}),
        (PAIRS, {"task": "multilabel"}),
        (BASKETS, {"task": "tagging"}),
    ],
)
def test_a_run_and_a_model_keep_a_guess_that_was_not_reviewed(name, guess, tmp_path):
    rows = make_rows(name)
    earlier = fit(rows, checkpoints=tmp_path / "steps", **guess)
    earlier.save(tmp_path / "earlier")
    forget_inference(tmp_path / "steps")
    assert summarize(earlier) != summarize(fit(rows))
    resumed = fit(rows, epochs=2, checkpoints=tmp_path / "steps")
    assert (summarize(resumed), len(resumed.history)) == (summarize(earlier), 2)

    pq.write_table(rows, tmp_path / "rows.parquet")
    command = ["train", f"--data={tmp_path}/rows.parquet", "--label=y", "--set=training.epochs=1"]
    command += [f"--output={tmp_path}/model", "--set=training.backend=threads"]
    assert main([*command, f"--set=model.weights={tmp_path}/earlier"]) == 0
    assert summarize(sparkdl.load(tmp_path / "model")) == summarize(earlier)
