"""Conversion and validation of the arguments of `fit`."""

from __future__ import annotations

import json
import subprocess
import sys
import textwrap
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, TrainedModel, Training, nn, optim
from sparkdl._base import limits
from sparkdl.cli import job
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.config import from_dict, load
from sparkdl.data import Category, Number
from sparkdl.errors import ConfigError, DataError
from sparkdl.storage import records
from sparkdl.strategies import AllReduce

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = DataSpec(("c", "x"), "y")


def table(rows: int, values: int = 20, classes: int = 2, shift: float = 0.0) -> pa.Table:
    """A category c, a number x, a label y that follows from c, and a value v."""
    i = np.arange(rows)
    c = i * 7919 % values
    return pa.table({"c": [f"v{j}" for j in c], "x": np.sin(i), "y": c % classes, "v": 10 * np.sin(i) + shift})


def fit(data: Any, net: Any = "mlp", spec: DataSpec = ROWS, epochs: int = 1, **settings: Any) -> TrainedModel:
    training = settings.pop("training", Training(epochs=epochs))
    return sparkdl.fit(data, net, spec, training=training, workers=1, **settings)


@pytest.mark.parametrize("net", ["mlp", "tabular"])
@pytest.mark.quick_sample
def test_rows_with_ignore_index_are_excluded(net: str) -> None:
    """A row whose label is ignore_index belongs to no class, neither in training nor in validation or evaluation."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=600)
    known = rng.random(600) < 0.5
    y = np.where(known, x > 0, -1)
    data = pa.table({"x": x, "y": y})
    loss = nn.SoftmaxCrossEntropy(ignore_index=-1)
    spec = DataSpec(("x",), "y", valid_fraction=0.2)
    model = fit(data, net, spec, loss=loss)
    assert model.classes == (0, 1)
    assert model.data.train_rows + model.data.valid_rows == known.sum()
    alone = fit(data.filter(pa.array(known)), net, spec)
    assert np.array_equal(model.params, alone.params)
    assert model.evaluate(data) == alone.evaluate(data.filter(pa.array(known)))


def test_explicit_default_values_override_the_preset() -> None:
    data = table(36)
    assert len(fit(data, "tabular", epochs=10).history) == 10
    assert len(fit(data, "tabular", training=Training(seed=1)).history) > 10
    assert fit(data, "tabular", DataSpec(("c", "x"), "y", valid_fraction=0.0)).data.valid_rows == 0
    assert fit(data, "tabular").data.valid_rows > 0


def test_mixup_rejects_tabular_features() -> None:
    with pytest.raises(ConfigError, match="mixup does not support tabular features"):
        fit(table(100), training=Training(epochs=1, mixup=0.5))


def test_history_records_the_rate_used_in_each_epoch() -> None:
    steps = optim.StepDecay(every=1, gamma=0.1)
    model = fit(table(64), epochs=3, optimizer=optim.SGD(1.0), schedule=steps)
    assert model.history["lr"] == pytest.approx([1.0, 0.1, 0.01])


def test_steps_per_epoch_counts_accumulated_updates() -> None:
    """100 rows in minibatches of 10, 4 to an update: updates of 4, 4 and 2 minibatches."""
    training = Training(epochs=1, batch_size=10, accumulate=4, steps_per_epoch=3)
    assert fit(table(100), training=training).updates == 3
    with pytest.raises(ConfigError, match=r"steps_per_epoch must be at most 3"):
        fit(table(100), training=Training(epochs=1, batch_size=10, accumulate=4, steps_per_epoch=4))


def test_tabular_model_rejects_a_plain_array() -> None:
    with pytest.raises(DataError, match="requires the named columns"):
        fit(table(30)).predict(np.zeros((3, 2)))


class TestCsv:
    def test_empty_label_is_null(self, tmp_path: Path) -> None:
        path = tmp_path / "rows.csv"
        path.write_text("x,y\n" + "".join(f"{i},{['yes', 'no', ''][i % 3]}\n" for i in range(99)))
        with pytest.raises(DataError, match="column 'y': null in 33"):
            fit(str(path), spec=DataSpec(("x",), "y"))
        assert fit(str(path), spec=DataSpec(("x",), "y", handle_invalid="skip")).classes == ("no", "yes")

    def test_numeric_looking_categories_stay_text(self, tmp_path: Path) -> None:
        old, new = tmp_path / "old.csv", tmp_path / "new.csv"
        old.write_text("c,y\n" + "".join(f"{['010', 'A3'][i % 2]},{i % 2}\n" for i in range(100)))
        new.write_text("c,y\n010,0\n010,0\n")
        model = fit(str(old), spec=DataSpec(("c",), "y"), epochs=8, optimizer=optim.Adam(0.1))
        assert model.evaluate(str(new))["accuracy"] == 1.0

    def test_long_identifiers_are_exact_as_text(self, tmp_path: Path) -> None:
        path = tmp_path / "ids.csv"
        path.write_text("id,y\n" + "".join(f"{12345678901234567890 + i % 2},{i % 2}\n" for i in range(100)))
        columns = {"id": Category()}
        spec = DataSpec(("id",), "y", columns=columns)
        assert fit(str(path), spec=spec, epochs=8, optimizer=optim.Adam(0.1)).evaluate(str(path))["accuracy"] == 1.0


def test_oversized_vocabulary_is_rejected_before_training(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VOCABULARY_BYTES", 1000)
    data = pa.table({"c": [f"{i:0100d}" for i in range(50)] * 3, "y": np.arange(150) % 2})
    with pytest.raises(DataError, match=r"largest belongs to column 'c': set min_count, size or hash"):
        fit(data, spec=DataSpec(("c",), "y"))
    assert records.MOST_BYTES >= 4 * (256 << 20), "characters beyond ASCII take six bytes of JSON for two or three"


@pytest.mark.long
def test_process_backend_reports_a_missing_main_guard(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        textwrap.dedent("""
            import numpy as np, pyarrow as pa, sparkdl
            data = pa.table({"x": np.arange(20.0), "y": np.arange(20) % 2})
            spec = sparkdl.DataSpec(("x",), "y")
            sparkdl.fit(data, "mlp", spec, workers=2, backend="processes")
        """)
    )
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 1
    assert 'under `if __name__ == "__main__":`' in done.stderr.splitlines()[-1]
    assert done.stderr.count("Traceback") <= 2, done.stderr


class TestPython:
    """Arguments given as names, lists and pandas objects."""

    def test_names_and_lists_are_converted_to_objects(self) -> None:
        spec = DataSpec(["c", "x"], "v", columns={"c": "category", "x": {"kind": "number", "scale": "quantile"}})  # type: ignore[arg-type]
        assert spec.columns == {"c": Category(), "x": Number(scale="quantile")}
        net = [nn.Dense(4), nn.ReLU(), nn.Dense(1)]
        named = fit(table(100), net, spec, loss="mse", optimizer="sgd", schedule="cosine", strategy="allreduce")
        objects = {"loss": nn.MSE(), "optimizer": optim.SGD(), "schedule": optim.Cosine(), "strategy": AllReduce()}
        assert np.array_equal(named.params, fit(table(100), nn.Sequential(tuple(net)), spec, **objects).params)
        measured = fit(table(100), net, spec, loss="mse", metrics=("mae", {"name": "r2"}))
        assert measured.evaluate(table(100)).keys() == {"loss", "mae", "r2"}
        with pytest.raises(ConfigError, match=r"fit: metrics.name must be one of .*'mae'"):
            fit(table(100), net, spec, metrics="mea")
        with pytest.raises(ConfigError, match=r"fit: loss.name must be one of .*'mse'"):
            fit(table(100), net, spec, loss="msee")
        with pytest.raises(ConfigError, match=r"the kind of 'c' must be one of number, category"):
            DataSpec(("c",), "v", columns={"c": "categry"})  # type: ignore[dict-item]

    def test_pandas_trains_and_predicts(self) -> None:
        rows = table(30)
        model = fit(rows.to_pandas())
        assert np.array_equal(model.predict(rows.to_pandas()), fit(rows).predict(rows))
        mixed = rows.to_pandas().assign(note=["a", 1] * (len(rows) // 2) + ["b"] * (len(rows) % 2))
        assert np.array_equal(model.predict(mixed), model.predict(rows))
        with pytest.raises(DataError, match=r"a single type.*note.*astype"):
            sparkdl.fit(mixed, "mlp", DataSpec(("note",), "label"))
        assert len(repr(model)) < 200
        with pytest.raises(DataError, match=r"Spark DataFrame or an RDD; got a pyarrow.Table. Call predict"):
            model.transform(rows)

    def test_predicted_labels_are_the_original_values(self) -> None:
        """The sign of x determines the class. A row with a missing x gets None."""
        x = np.linspace(-1, 1, 200)
        rows = pa.table({"x": x, "side": np.where(x > 0, "right", "left")})
        model = fit(rows, spec=DataSpec(("x",), "side", handle_invalid="skip"), epochs=5, optimizer=optim.Adam(0.03))
        assert model.predict_labels(pa.table({"x": [-0.9, 0.9]})).tolist() == ["left", "right"]
        assert model.predict_labels(pa.table({"x": [0.9, None]})).tolist() == ["right", None]
        with pytest.raises(DataError, match="predict_labels requires a classifier"):
            fit(table(100), spec=DataSpec(("x",), "v", task="regression")).predict_labels(table(9))

    def test_fractional_labels_require_regression(self) -> None:
        """Declared regression needs no loss, and fractional class labels are rejected."""
        spec = DataSpec(("x",), "v")
        with pytest.raises(DataError, match=r"column 'v' has \d+ different values, with fractions"):
            fit(table(300), spec=spec)
        assert fit(table(300), spec=replace(spec, task="regression")).classes == ()
        stars = pa.table({"x": np.arange(300.0), "v": np.arange(300) % 10 / 2})
        with pytest.raises(DataError, match='task = "regression"'):
            fit(stars, spec=spec)
        assert len(fit(stars, spec=DataSpec(("x",), "v", task="classification")).classes) == 10
        numbered = pa.table({"x": np.arange(300.0), "y": np.arange(300) % 150})
        assert len(fit(numbered, spec=DataSpec(("x",), "y")).classes) == 150


def test_weights_without_a_model_name_select_tabular(tmp_path: Path) -> None:
    config = from_dict({"data": {"train": "x.csv", "features": ["a"], "label": "y"}, "model": {"weights": "m"}})
    assert (config.model.name, config.model.weights) == ("tabular", "m")


def test_failed_evaluation_reports_the_saved_model_path(tmp_path: Path) -> None:
    for name, labels in (("train", ["yes", "no"]), ("test", ["up", "down"])):
        (tmp_path / f"{name}.csv").write_text("x,y\n" + "".join(f"{i},{labels[i % 2]}\n" for i in range(30)))
    text = """
        [data]
        train = "train.csv"
        test = "test.csv"
        features = ["x"]
        label = "y"
        [model]
        name = "mlp"
        [output]
        model = "model"
    """
    (tmp_path / "x.toml").write_text(textwrap.dedent(text))
    with pytest.raises(DataError, match=r"failed: .* was saved to .*/model"):
        job.train(load(tmp_path / "x.toml"), None)
    assert sparkdl.load(str(tmp_path / "model")).classes == ("no", "yes")
    assert "train.loss" in json.loads((tmp_path / "model/metrics.json").read_text())
    assert (tmp_path / "model/report.html").exists()


def test_common_mistakes_get_advice(tmp_path: Path) -> None:
    """A misspelled label, a CSV file without a header, and inputs as PyTorch's Linear takes them."""
    with pytest.raises(DataError, match=r"label 'yess' is not one of .* Did you mean 'yes'\?"):
        LabelMap(("no", "yes")).encode(np.array(["yess"], object))
    (tmp_path / "x.csv").write_text("1,2\n3,4\n")
    with pytest.raises(DataError, match=r"header to false"):
        sparkdl.fit(str(tmp_path / "x.csv"), nn.Dense(2), sparkdl.DataSpec(("a",), "b"))
    with pytest.raises(ValueError, match=r"bias must be True or False. .* as in Dense\(10\)"):
        nn.Dense(784, 10)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("seed", r"training=sparkdl\.Training\(seed=\.\.\.\)"),
        ("shape", r"spec=\{\"shape\": \.\.\.\}"),
        ("folder", r"checkpoints=sparkdl\.CheckpointPlan\(folder=\.\.\.\)"),
        ("epoch", r"epochs=\.\.\."),
    ],
)
def test_misplaced_keyword_gets_a_hint(name: str, remedy: str) -> None:
    with pytest.raises(TypeError, match=rf"fit\(\) has no argument '{name}'\. Write {remedy}"):
        sparkdl.fit(table(10), "mlp", ROWS, **{name: 3})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="unexpected keyword argument 'color'"):
        sparkdl.fit(table(10), "mlp", ROWS, color=3)  # type: ignore[call-arg]


def test_a_prediction_does_not_depend_on_other_rows() -> None:
    """The full batch contains a longer string than the smaller batches do."""
    city = np.random.default_rng(0).integers(0, 5, 400)
    rows = pa.table({"city": ["United Kingdom", *(f"c{i}" for i in city[1:])], "y": city % 2})
    model = fit(rows, "mlp", DataSpec(("city",), "y"), epochs=3)
    whole = model.predict(rows)
    for start, stop in ((0, 1), (1, 400), (7, 8)):
        np.testing.assert_allclose(model.predict(rows.slice(start, stop - start)), whole[start:stop], rtol=1e-5)


def test_net_accepts_a_dict_and_weights_requires_a_model() -> None:
    named = fit(table(30), {"name": "mlp", "hidden": [7]})
    assert named.model.layout.shapes()["dense_2/b"] == (7,)
    with pytest.raises(ConfigError, match=r"weights .* got a ndarray"):
        fit(table(60), "mlp", weights=named.params)


def test_dicts_paths_and_arrays_are_converted_to_objects(tmp_path: Path) -> None:
    rows, stop = table(36), sparkdl.BestModel("loss")
    expected = fit(rows, training=Training(2, clip=optim.Clip(norm=0.1)), classes=(1, 0), callbacks=[stop])
    options = {"training": {"epochs": 2, "clip_norm": 0.1}, "classes": np.array([1, 0]), "callbacks": stop}
    model = fit(rows, spec={"features": ["c", "x"], "label": "y"}, checkpoints=tmp_path, **options)
    assert model.classes == (1, 0)
    np.testing.assert_array_equal(model.params, expected.params)
    assert fit(rows, checkpoints={"folder": tmp_path}, **options).updates == 0
    assert fit(rows, checkpoints=sparkdl.CheckpointPlan(tmp_path, resume=False), **options).updates == 4


def test_explicit_defaults_in_a_dict_override_the_preset() -> None:
    model = fit(table(64), "tabular", replace(ROWS, valid_fraction=0.0), training={"epochs": 10, "batch_size": 32})
    assert model.updates == 20


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"training": {"epoch": 1}}, "epochs"),
        ({"training": 3}, "training must be"),
        ({"training": {"virtual_workers": 10**9}}, "virtual_workers"),
        ({"optimizer": optim.Adam}, r"Write Adam\(\.\.\.\)"),
        ({"callbacks": [print]}, "callbacks must be Callback instances"),
        ({"net": 3}, "net must be a layer"),
        ({"on_interrupt": "ignore"}, "on_interrupt must be one of"),
    ],
)
def test_invalid_argument_is_rejected_before_reading_data(options: dict[str, Any], message: str) -> None:
    with pytest.raises(sparkdl.errors.SparkdlError, match=message):
        fit("missing.parquet", **options)


def test_a_call_without_spec_and_label_is_refused():
    with pytest.raises(ConfigError, match="got no label"):
        sparkdl.fit(pa.table({"x": [1.0, 2.0], "y": [0, 1]}), "tabular", None)
