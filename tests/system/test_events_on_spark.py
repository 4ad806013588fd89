"""A model with a column of events in Spark's interfaces, and in monitoring."""

from datetime import timedelta

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config import from_dict
from sparkdl.lake import Registry, ServedModel, monitor, retrain, score_partition
from sparkdl.ml import NeuralNetworkClassifier
from tests.support.event_rows import COLUMNS, make_rows, train_model

pytestmark = pytest.mark.long


def write(folder, rows):
    folder.mkdir(parents=True)
    pq.write_table(pa.Table.from_pylist(rows), folder / "rows.parquet")
    return str(folder)


def test_attributions_functions_streams_and_estimators_read_events(spark, tmp_path):
    model, rows = train_model(), make_rows(60, seed=1)
    df = spark.read.parquet(path := write(tmp_path / "rows", rows))
    expected = model.predict_labels(rows).tolist()
    found = [row.why["orders"] for row in model.transform(df, attributions="why").collect()]
    np.testing.assert_allclose(found, model.explain(rows).values[:, 2], atol=1e-4)
    assert [row[0] for row in df.select(model.predict_udf()("now", "shop", "orders")).collect()] == expected
    stream = model.transform(spark.readStream.schema(df.schema).parquet(path)).writeStream
    stream.format("memory").queryName("scored_events").trigger(availableNow=True).start().awaitTermination()
    assert [row.prediction for row in spark.table("scored_events").collect()] == expected
    estimator = NeuralNetworkClassifier(featuresCol=["now", "shop", "orders"], labelCol="y", training={"epochs": 1})
    assert estimator.fit(df).transform(df).where("prediction is not null").count() == len(rows)


def test_events_drift_only_if_they_change(spark, tmp_path):
    changes = {4: lambda order: {"amount": 100 * order["amount"], "store": "north"}}
    changes[5] = lambda order: {"at": order["at"] - timedelta(days=60)}
    for day in range(6):
        rows = make_rows(400, seed=day)
        for i, order in enumerate(order for row in rows for order in row["orders"]):
            order |= {"reference": f"{day}-{i}"} | (changes[day](order) if day in changes else {})
        write(tmp_path / f"lake/day={day}", rows)
    sections = {
        "data": {"features": ["now", "shop", "orders"], "label": "y", "columns": COLUMNS},
        "training": {"epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    retrain(config, "2", spark=spark)
    for day in "345":
        score_partition(
            ServedModel(Registry.at(tmp_path / "registry", "m")), day, str(tmp_path / "scored"), spark=spark
        )
    steady, changed, late = (
        {alert.column for alert in each.alerts} & {*each.drift}
        for each in monitor(config, "5", spark=spark).observations
    )
    assert (steady, changed) == (set(), {"orders (latest amount)", "orders (latest store)"})
    assert late == {"orders (age of the latest)"}
