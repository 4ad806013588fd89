"""Retraining and monitoring with the folder of a pretrained model as the network."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config import from_dict
from sparkdl.lake import Registry, ServedModel, monitor, retrain, score_partition
from sparkdl.ml import NeuralNetworkClassifier
from tests.support.task_cases import ENCODER, make_tagged_words

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


def make_rows(task):
    """Return four days of rows. The last day brings the class B-NEW."""
    rows = make_tagged_words(600, 0).to_pandas()
    for i in rows.index[rows.day == 3][::2]:
        rows.at[i, "words"] = ["wrong", "wrong"]
        rows.at[i, "y"] = ["B-NEW", "B-NEW"]
    if task == "classification":
        rows = rows.assign(words=rows.words.map(" ".join), y=rows.y.map(min))
    return pa.Table.from_pandas(rows.assign(id=rows.index), preserve_index=False)


@pytest.mark.parametrize("task", ["tagging", "classification"])
def test_a_named_model_is_updated_monitored_and_learns_a_new_class(task, spark, tmp_path):
    rows = make_rows(task)
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    sections = {
        "data": {"features": ["words"], "label": "y", "key": ["id"]},
        "model": {"name": ENCODER["encoder"]},
        "optimizer": {"lr": 0.01},
        "training": {"epochs": 4, "workers": 1},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    assert retrain(config, "2", spark=spark).decision == "promoted"
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))
    first = served.load_production_model()[1]
    assert first.bound_task.name == task
    score_partition(served, "2", str(tmp_path / "scored"), spark=spark)
    (observation,) = monitor(config, "3", spark=spark).observations
    expected = first.evaluate(rows.filter(rows["day"].to_numpy() == 2))
    metric = "entity_f1" if task == "tagging" else "loss"
    assert observation.realized == pytest.approx(expected[metric], rel=1e-3, abs=1e-5)

    assert retrain(config, "3", spark=spark).decision == "promoted"
    updated = ServedModel(served.registry).load_production_model()[1]
    assert updated.classes == (*first.classes, "B-NEW")
    assert updated.evaluate(rows)["accuracy"] > 0.9


def test_the_classifier_trains_a_tagger(spark):
    df = spark.createDataFrame(make_tagged_words(64, 0).to_pylist())
    options = {"featuresCol": "words", "labelCol": "y", "maxIter": 12, "optimizer": {"lr": 0.01}, "numWorkers": 1}
    scored = NeuralNetworkClassifier(network=ENCODER["encoder"], **options).fit(df).transform(df).collect()
    assert [row.prediction for row in scored] == [row.y for row in scored]
