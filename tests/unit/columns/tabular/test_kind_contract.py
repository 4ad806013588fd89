"""The contract of column kinds, for every registered kind and for one that is defined outside the package."""

from __future__ import annotations

import json
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl._base.inputs import Input
from sparkdl.columns.column_types import KINDS, kind_from_json, kind_to_json
from sparkdl.columns.kinds.base import Feature, Kind
from sparkdl.errors import DataError
from tests.support.pretrained import GOLDEN, make_images
from tests.support.speech import encode, make_sound

pytestmark = pytest.mark.usefixtures("one_core")


@dataclass(frozen=True)
class MinMax(Kind):
    """A number whose training range is mapped to [0, top]."""

    top: float = 1.0

    statistic = "sample"

    def fit(self, column, stats):
        return MinMaxEncoder(column, stats.sample.min(), stats.sample.max())

    def restore(self, column, state):
        return MinMaxEncoder(column, **state)


@dataclass(frozen=True, eq=False)
class MinMaxEncoder(Feature):
    low: float
    high: float

    @property
    def input_spec(self):
        return Input(self.column.name, (1,))

    def encode(self, stored):
        return np.nan_to_num(np.interp(stored, (self.low, self.high), (0, self.column.kind.top)))[:, None]

    def describe(self):
        return f"number from {self.low} to {self.high}"

    def export_fitted_state(self):
        return {"low": self.low, "high": self.high}


# Settings and three distinct values of each kind.
CASES = {
    "number": ({}, [1.5, -2.0, 7.0]),
    "category": ({}, ["a", "b", "c"]),
    "categories": ({"length": 2}, [["a"], ["b", "a", "c"], ["c", "c"]]),
    "words": ({"length": 3}, ["My card", "a wrong fee, again", "why?"]),
    "sequence": ({"length": 2}, [[1.0], [2.0, 3.0, 4.0], [0.5, 0.0]]),
    "events": ({}, [[{"n": 1.0, "c": "a"}], [{"n": 5.0, "c": "b"}, {"n": None, "c": "a"}], [{"n": 3.0, "c": None}]]),
    "time": ({}, ["2024-01-01 10:00:00", "2024-03-05 23:30:00", "2025-07-01 00:00:00"]),
    "text": ({"hash": 64, "dim": 4}, ["my card", "a wrong fee", "why?"]),
    "image": ({"encoder": str(GOLDEN / "resnet")}, make_images()[:3]),
    "audio": ({"encoder": str(GOLDEN / "whisper")}, [encode(make_sound(0.5, seed)) for seed in range(3)]),
    "sparse_vector": ({"size": 3, "dim": 4}, [[1.0, 0.0, 0.0], [0.0, 2.0, 0.0], [0.0, 1.0, 3.0]]),
    "tensor": ({"shape": [2]}, [[1.0, 0.0], [0.0, 2.0], [3.0, 1.0]]),
    "min_max": ({"top": 2.0}, [10.0, 20.0, 50.0]),
}


@pytest.fixture(autouse=True)
def _register_min_max(monkeypatch):
    monkeypatch.setitem(KINDS, "min_max", MinMax)


def make_table(name):
    """Return 16 rows, which repeat the values of a kind and, if it allows that, a missing one."""
    last = [0.0, 0.0] if name == "tensor" else None
    return pa.table({"x": [*CASES[name][1], last] * 4, "other": np.arange(16.0) % 4, "y": [0, 1] * 8})


def fit(name, rows=None, **options):
    columns = {"x": {"kind": name, **CASES[name][0]}}
    spec = sparkdl.DataSpec(["x", "other"], "y", columns=columns, valid_fraction=0.0)
    rows = make_table(name) if rows is None else rows
    return sparkdl.fit(rows, {"name": "mlp", "hidden": [8]}, spec, training={"epochs": 1}, workers=1, **options)


def test_every_registered_kind_has_a_case():
    # Only PyTorch modules take the first; see test_torch_arguments.py. Only taggers take the second; see below.
    # Only language models take the last two; see test_language_models.py and test_chat_conventions.py.
    others = {"padded_tensor", "raw_string", "tagged_text", "chat", "chat_part"}
    assert CASES.keys() == KINDS.keys() - others - {"speech"}  # which only transcribers take; see test_speech.py


@pytest.mark.long
def test_tagged_text_trains_saves_predicts_and_rejects_other_types(tmp_path):
    rows = pa.table({"x": [["my", "card"], ["fee"], ["why", "not", "?"]] * 4, "y": [[0, 1], [1], [0, 0, 1]] * 4})
    options = {"net": str(GOLDEN / "bert"), "spec": sparkdl.DataSpec("x", "y"), "epochs": 1, "workers": 1}
    model = sparkdl.fit(rows, **options)
    kind = model.data.preprocess.column_kinds["x"]
    assert type(kind) is KINDS["tagged_text"]
    assert kind_from_json(json.loads(json.dumps(kind_to_json(kind)))) == kind

    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    expected = model.predict(rows)
    np.testing.assert_array_equal(loaded.predict(rows), expected)
    np.testing.assert_allclose(loaded.predict(rows.to_pylist()[2:3])[0], expected[2], atol=1e-6)
    tuned = sparkdl.fit(rows, **options, weights=tmp_path / "model")
    assert tuned.data.preprocess.to_json() == model.data.preprocess.to_json()
    with pytest.raises(DataError, match="column 'x' has type list"):
        sparkdl.fit(rows.set_column(0, "x", rows["y"]), **options)


@pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.long] * (n in ("image", "audio"))) for n in CASES])
@pytest.mark.quick_sample
def test_a_kind_trains_saves_predicts_and_explains(name, tmp_path):
    table = make_table(name).slice(0, 4)
    model = fit(name)
    kind = model.data.preprocess.column_kinds["x"]
    assert type(kind) is KINDS[name]
    assert kind_from_json(json.loads(json.dumps(kind_to_json(kind)))) == kind

    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    expected = model.predict(table)
    np.testing.assert_array_equal(loaded.predict(table), expected)
    np.testing.assert_allclose([loaded.predict(row)[0] for row in table.to_pylist()], expected, atol=1e-6)

    only_x = table.set_column(1, "other", pa.array([0.0] * 4))
    assert len(np.unique(loaded.predict(only_x), axis=0)) >= 3
    attributions = loaded.explain(table)
    np.testing.assert_allclose(attributions.values.sum(axis=1) + attributions.baseline, expected[:, 1], atol=1e-5)

    tuned = fit(name, weights=tmp_path / "model")
    assert tuned.data.preprocess.to_json() == model.data.preprocess.to_json()


@pytest.mark.parametrize("name", CASES)
def test_a_kind_rejects_an_unsupported_type_and_names_the_column(name):
    rows = make_table(name).set_column(0, "x", pa.array([{"a": 1}] * 16))
    with pytest.raises(DataError, match="column 'x' has type struct"):
        fit(name, rows)


def test_a_new_kind_is_fitted_to_the_training_rows():
    encoder = fit("min_max").data.preprocess.features[0]
    np.testing.assert_allclose(encoder.encode(np.array([10.0, 20.0, 99.0, np.nan])), [[0], [0.5], [2], [0]])


@pytest.mark.long
def test_a_new_kind_is_exported_with_an_input_that_the_caller_encodes(tmp_path):
    from onnx.reference import ReferenceEvaluator

    model = fit("min_max")
    model.save_onnx(tmp_path / "model.onnx")
    assert json.loads((tmp_path / "model.onnx.json").read_text())["inputs"]["x"] == {
        "kind": "minmax",
        "dtype": "float32",
    }
    inputs = {"x": np.float32([[0.5]]), "other": np.float32([[1.0]])}
    (output,) = ReferenceEvaluator(str(tmp_path / "model.onnx")).run(None, inputs)
    np.testing.assert_allclose(output, model.predict({"x": 20.0, "other": 1.0}), atol=1e-6)
