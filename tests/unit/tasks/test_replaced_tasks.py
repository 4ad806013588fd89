"""A custom task cannot take a built-in name, and stored models of such a task open under another name."""

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError
from sparkdl.tasks import register_task
from sparkdl.tasks.classification import ClassDecoder, Classification
from sparkdl.tasks.registry import TASKS, get_task
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.rating_task import Rating, StarDecoder

NAMES = ["segmentation", "tagging", "generation"]


def make_stored_data(task):
    x = np.random.default_rng(0).normal(size=80)
    rows = pa.table({"x": x, "y": np.rint(3 + x).clip(1, 5)})
    stored = sparkdl.fit(rows, "mlp", label="y", task="rating", epochs=1, workers=1).data.to_json()
    stored["spec"]["task"] = task
    return stored


@pytest.mark.parametrize("name", NAMES)
def test_a_built_in_name_is_refused(name):
    own = type("Own", (Rating,), {"name": name})
    with pytest.raises(ConfigError, match="Give Own another name"):
        register_task(own)
    with pytest.raises(ConfigError, match="Give Own another name"):
        sparkdl.DataSpec(["x"], "y", task=own())


@pytest.mark.parametrize("is_marked", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_a_stored_custom_task_with_a_built_in_name_gets_a_prefix(name, is_marked, monkeypatch):
    stored = make_stored_data(name)
    if is_marked:
        stored["replaces_task"] = True
    elif name == "segmentation":
        del stored["reading"]
    else:
        del stored["reading"]["preserves_images"]
    data = DataInfo.from_json(stored)
    assert (data.spec.has_masks, data.spec.has_steps, data.spec.has_answers) == (False, False, False)
    with pytest.raises(ConfigError, match=f"got 'custom_{name}'"):
        get_task(data)

    monkeypatch.setattr(TASKS, "data", dict(TASKS.data))
    own = register_task(type("Own", (Rating,), {"name": f"custom_{name}"}))
    assert isinstance(get_task(DataInfo.from_json(data.to_json())), own)


def test_a_stored_built_in_task_keeps_its_name():
    assert DataInfo.from_json(make_stored_data("tagging")).spec.has_steps


def test_predict_applies_a_custom_decoder_and_onnx_refuses_it(tmp_path):
    rows = pa.table({"x": [i / 8 for i in range(40)], "y": [1 + i // 8 for i in range(40)]})
    model = sparkdl.fit(rows, "mlp", label="y", task="rating", epochs=1, workers=1)
    stars = model.scorer.score(rows.to_batches()[0]).field("prediction").to_pylist()
    assert model.predict(rows).tolist() == [[each] for each in stars]
    assert model.predict({"x": 0.0}).tolist() == [stars[:1]]
    with pytest.raises(ConfigError, match="decoder of the task 'rating'"):
        model.save_onnx(tmp_path / "model.onnx")


class Words(StarDecoder):
    def get_column_types(self, outputs):
        return {"prediction": pa.string()}

    def decode(self, z, y, outputs):
        return {"prediction": np.full(len(y), "some stars", object)}


class Cautious(ClassDecoder):
    def decode(self, z, y, outputs):
        return super().decode(z, y, outputs) | {"prediction": np.full(len(y), "unsure", object)}


class WordRating(Rating):
    name = "word_rating"

    def create_decoder(self, loss, data, shape):
        return Words(shape)


class Triage(Classification):
    name = "triage"

    def create_decoder(self, loss, data, shape):
        return Cautious(shape, classes=data.classes)


@pytest.mark.parametrize(
    ("task", "labels", "expected"), [(WordRating, [1, 5], "some stars"), (Triage, ["a", "b"], "unsure")]
)
def test_mlflow_applies_a_decoder_of_strings_or_classes(task, labels, expected, monkeypatch):
    monkeypatch.setitem(TASKS, task.name, task())
    rows = pa.table({"x": np.arange(40.0), "y": labels * 20})
    adapter = MlflowModel(sparkdl.fit(rows, "mlp", label="y", task=task.name, epochs=1, workers=1))
    assert adapter.predict(rows.to_pandas()[:2]).tolist() == [expected] * 2
    assert adapter.predict(np.zeros((2, 1))).tolist() == [expected] * 2
