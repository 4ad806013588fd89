"""Several labels of different kinds on Spark, in a lake, in MLflow and in PyTorch."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from sparkdl._base.versions import create_dataframe
from sparkdl.config import from_dict
from sparkdl.lake import Registry, ServedModel, monitor, retrain, score_partition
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
    assert served.load_production_model()[1].targets == (*TARGETS, "plan_trial")


def test_a_module_learns_labels_of_different_scales():
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    rows = ROWS.assign(seconds=ROWS.seconds / 100 - 30)
    model = fit_quickly(rows, torch.nn.Linear(3, 5), label=LABELS, epochs=10, lr=0.1, batch_size=32)
    assert max(model.evaluate(rows)[f"loss_ratio/{name}"] for name in LABELS) < 0.5


def test_padding_stays_out_of_a_listwise_loss():
    torch = pytest.importorskip("torch")

    def listwise(scores, grades):
        return -(grades.softmax(1) * scores.squeeze(-1).log_softmax(1)).sum(1).mean()

    rng = np.random.default_rng(0)
    items = [rng.normal(size=(n, 2)).astype("float32") for n in rng.integers(1, 12, 64)]
    rows = pa.table({"items": [x.tolist() for x in items], "grades": [x[:, 0].tolist() for x in items]})
    model = fit_quickly(rows, torch.nn.Linear(2, 1), features="items", label="grades", loss=listwise)
    module = model.to_torch()
    expected = np.mean([listwise(module(torch.tensor(x)[None]), torch.tensor(x)[None, :, 0]).item() for x in items])
    assert model.evaluate(rows)["loss"] == pytest.approx(expected, rel=1e-4)
