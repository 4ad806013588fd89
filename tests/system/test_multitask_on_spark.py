"""Several labels of different kinds on Spark, in a lake, in MLflow and in PyTorch."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from sparkdl._base.versions import create_dataframe
from sparkdl.config import from_dict
from sparkdl.lake import Registry, ServedModel, monitor, retrain, score_partition
from sparkdl.lake.monitoring.alerts import VersionFacts, assess
from sparkdl.lake.monitoring.measuring import VALUES, measure_rows
from sparkdl.lake.monitoring.reference import VersionReference, create_label_scorer
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.serving import VERSION
from sparkdl.ml import NeuralNetworkRegressor
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.mixed_labels import FEATURES, LABELS, SMALL, TARGETS, draw_rows, fit_quickly

pytestmark = pytest.mark.long

ROWS = draw_rows()


def test_transform_sql_estimators_and_mlflow_agree_with_predict(spark, tmp_path):
    df = create_dataframe(spark, pa.Table.from_pandas(ROWS)).coalesce(1)
    model = fit_quickly(df, label=LABELS, workers=2)
    expected = model.predict(ROWS)
    scored = model.transform(df).toPandas()
    assert scored.prediction_plan.tolist() == model.predict_labels(ROWS)[:, 2].tolist()
    np.testing.assert_allclose(scored[["probability_clicked", "prediction_seconds"]], expected[:, :2], rtol=1e-4)
    chances = df.select(model.predict_udf("probability_clicked")(*FEATURES)).toPandas()
    np.testing.assert_allclose(chances, expected[:, :1], rtol=1e-4)
    assert model.evaluate(df) == pytest.approx(model.evaluate(ROWS), rel=1e-4)
    named = MlflowModel(model).predict(ROWS, {"named": True})
    assert named.prediction_clicked.tolist() == scored.prediction_clicked.tolist()

    params = {"featuresCol": FEATURES, "labelCol": LABELS, "maxIter": 1, "numWorkers": 1, "network": SMALL}
    stage = NeuralNetworkRegressor(data={"task": "multitask"}, predictionCol="p", **params).fit(df)
    stage.save(str(tmp_path / "stage"))
    row = type(stage).load(str(tmp_path / "stage")).transform(df).first()
    assert (len(row.p), row.p_seconds, row.probability_clicked) == (len(TARGETS), row.p[1], row.p[0])


def test_a_lake_is_retrained_scored_and_monitored(spark, tmp_path):
    days = {day: draw_rows(400, day).assign(id=range(400)) for day in range(1, 9)}
    days[8].loc[:99, "plan"] = "trial"
    for day, rows in days.items():
        (folder := tmp_path / "lake" / f"day={day}").mkdir(parents=True)
        rows.to_parquet(folder / "part-0.parquet")
    sections = {
        "data": {"features": FEATURES, "label": LABELS},
        "model": SMALL,
        "training": {"workers": 1, "epochs": 8},
        "lake": {"path": "lake", "partition": "day", "type": "int", "label_delay": 1},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored", "key": ["id"]},
    }
    config = from_dict(sections, folder=str(tmp_path))
    assert retrain(config, "6", spark=spark).decision == "promoted"
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))
    score_partition(served, "6", str(tmp_path / "scored"), spark=spark)
    (observed,) = monitor(config, "7", spark=spark).observations
    assert (observed.metric, observed.labeled) == ("loss_ratio", 400)
    assert observed.realized == pytest.approx(served.load_production_model()[1].evaluate(days[6])["loss_ratio"], 1e-3)
    assert retrain(config, "8", spark=spark).decision == "promoted"
    assert retrain(config, "9", spark=spark).decision == "promoted"
    assert Registry.at(tmp_path / "registry", "m").require_production_version().about["evaluation"]["score"]["champion"]
    assert served.load_production_model()[1].targets == (*TARGETS, "plan_trial")


def test_a_probability_drifts_beside_a_large_number(spark):
    model = fit_quickly(ROWS, label=LABELS)
    config = from_dict({"data": {"train": "rows", "features": FEATURES, "label": LABELS}, "monitor": {"path": "p"}})
    reference = VersionReference({}, create_label_scorer(model, config), False, None, None)
    values = np.tile(model.predict(ROWS).astype(np.float64), (9, 1))
    values[-len(ROWS) :, 0] = 0.999
    days = np.arange(9).repeat(len(ROWS)).astype(str)
    rows = pa.table({PARTITION: days, VERSION: ["1"] * len(days), VALUES: values.tolist()})
    measured = measure_rows(create_dataframe(spark, rows).repartition(2), {"1": reference}, (), ())
    measured.sort(key=lambda each: each.partition)
    observed = assess([], measured, {"1": VersionFacts("4", None, {}, [])}, config, int)
    assert [[alert.kind for alert in each.alerts] for each in observed[-2:]] == [[], ["prediction"]]


def test_a_null_label_in_a_late_row_is_masked(spark):
    rows = pa.Table.from_pandas(draw_rows(1500)[FEATURES].assign(b=lambda rows: rows.b.where(rows.index < 1400)))
    data = fit_quickly(create_dataframe(spark, rows).coalesce(1), label=["b", "c"]).data
    assert data.train_rows + data.valid_rows == 1500


def test_a_module_learns_labels_of_different_scales():
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    rows = ROWS.assign(seconds=ROWS.seconds / 100 - 30)
    model = fit_quickly(rows, torch.nn.Linear(3, 5), label=LABELS, epochs=10, lr=0.1, batch_size=32)
    assert max(model.evaluate(rows)[f"loss_ratio/{name}"] for name in LABELS) < 0.5


def rank_softly(scores, grades):
    return -(grades.softmax(1) * scores.squeeze(-1).log_softmax(1)).sum(1).mean()


def sum_relative_errors(scores, grades):
    return ((scores.squeeze(-1) - grades) / grades).abs().sum(1).mean()


@pytest.mark.parametrize("listwise", [rank_softly, sum_relative_errors])
def test_padding_stays_out_of_a_listwise_loss(listwise):
    torch = pytest.importorskip("torch")
    rng = np.random.default_rng(0)
    items = [rng.normal(size=(n, 2)).astype("float32") for n in rng.integers(1, 12, 64)]
    rows = pa.table({"items": [x.tolist() for x in items], "grades": [x[:, 0].tolist() for x in items]})
    model = fit_quickly(rows, torch.nn.Linear(2, 1), features="items", label="grades", loss=listwise)
    module = model.to_torch()
    expected = np.mean([listwise(module(torch.tensor(x)[None]), torch.tensor(x)[None, :, 0]).item() for x in items])
    assert model.evaluate(rows)["loss"] == pytest.approx(expected, rel=1e-4)
