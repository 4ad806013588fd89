"""Fits on folders and sequences without any preparation, from `fit`, the commands and an estimator."""

import itertools
import json

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import DataError
from sparkdl.ml import NeuralNetworkClassifier
from tests.support.commands import require_success, run_command
from tests.support.layouts import write_files, write_photos_and_masks, write_table
from tests.support.pictures import encode
from tests.support.spark_processes import ROOT

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

CNN = {"name": "cnn", "filters": [4], "hidden": 8}
LSTM = {"name": "lstm_classifier", "units": 16, "layers": 1, "dim": 8}
SPLITS = {"training_set": 40, "val": 10, "test_set": 6}
RNG = np.random.default_rng(0)
Y = np.arange(160) % 2
TOKENS = [RNG.permutation([*RNG.integers(100, 130, RNG.integers(3, 9)), 5000 + k]).tolist() for k in Y]
SEQUENCES = {
    "recordings": [(RNG.normal(size=(RNG.integers(5, 12), 3)) + 2 * k).tolist() for k in Y],
    "tokens": TOKENS,
    "padded": [each + [1] * (12 - len(each)) for each in TOKENS],
    "sentences": [" ".join(f"word{token}" for token in each) for each in TOKENS],
}


def fit(*arguments, **options):
    return sparkdl.fit(*arguments, **{"epochs": 1, "workers": 1} | options)


def write_photo(path, channel):
    pixels = RNG.integers(0, 60, (8, 8, 3), np.uint8)
    pixels[..., channel] += 190
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(encode(pixels))


@pytest.fixture
def pets(tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.cli._engine.get_active_session", lambda: None)
    for split, count in SPLITS.items():
        for i in range(count):
            write_photo(tmp_path / "pets" / split / ("cats", "dogs")[i % 2] / f"{i}.png", i % 2)
    return tmp_path / "pets"


def test_the_splits_of_a_folder_validate_and_test(pets, capsys, caplog):
    model = fit(str(pets), CNN, epochs=10)
    assert (model.classes, model.data.train_rows, model.data.valid_rows) == (("cats", "dogs"), 40, 10)
    assert f"test loss {model.evaluate(pets / 'test_set')['loss']:.4f}" in capsys.readouterr().err
    assert fit(pets, CNN, sparkdl.DataSpec("image", "label")).data.valid_rows == 10
    own = fit(pets, CNN, {"valid_fraction": 0.5}).data
    assert own.train_rows + own.valid_rows == 40
    assert "val is not used" in caplog.text


def test_the_label_decides_between_classes_and_masks(tmp_path):
    for i in range(16):
        write_photo(tmp_path / ("face", "mask")[i % 2] / f"{i // 2}.png", i % 2)
    assert fit(tmp_path, CNN, label="label").classes == ("face", "mask")


def test_a_classifier_neither_learns_nor_scores_masks(tmp_path, caplog):
    path = write_photos_and_masks(tmp_path, "{benign,malignant}/{a,b,c}#.png", "{benign,malignant}/{a,b,c}#_mask.png")
    model = fit(path, CNN, label="label")
    assert model.data.train_rows + model.data.valid_rows == 18
    assert caplog.text.count("segmentation mask(s)") == 1
    assert len(model.predict(path)) == 18
    assert len(model.predict(tmp_path / "benign")) == 9
    scores = model.evaluate(path)
    for mask in tmp_path.rglob("*_mask.png"):
        mask.unlink()
    assert model.evaluate(path)["loss"] == pytest.approx(scores["loss"])


def test_a_damaged_test_image_does_not_lose_the_model(pets, caplog):
    (pets / "test_set/cats/0.png").write_bytes(b"\x89PNG\r\n")
    assert fit(pets, CNN).updates
    assert "could not be tested" in caplog.text


def test_the_commands_use_the_splits(pets, tmp_path):
    options = ("--set", "model.name=cnn", "--set", "training.epochs=1", "--output", tmp_path / "model")
    assert "'cats' (20), 'dogs' (20)" in require_success("train", "--data", pets, *options)
    assert sparkdl.load(tmp_path / "model").data.valid_rows == 10
    assert "test.accuracy" in json.loads((tmp_path / "model/metrics.json").read_text())
    require_success("init", "--data", pets, "--output", tmp_path / "pets.toml")
    data = sparkdl.config.load(tmp_path / "pets.toml").data
    assert [data.train, data.valid, data.test] == [str(pets / split) for split in SPLITS]


@pytest.mark.parametrize("ids", [range(40), [f"a{i}" for i in range(40)]], ids=["numbers", "strings"])
def test_a_table_names_the_images_beside_it(tmp_path, ids):
    for name, k in zip(ids, Y, strict=False):
        write_photo(tmp_path / f"train_images/{name}.png", k)
    pd.DataFrame({"id": ids, "age": Y[::-1][:40], "y": Y[:40]}).to_csv(tmp_path / "train.csv", index=False)
    model = fit(tmp_path, CNN, label="y", epochs=20)
    assert model.data.spec.features == ("id",)
    assert model.evaluate(tmp_path / "train.csv")["accuracy"] > 0.9
    result = run_command("train", "--data", tmp_path, "--output", tmp_path / "model")
    assert result.code == 2
    assert "--label" in result.text


@pytest.mark.parametrize("name", SEQUENCES)
def test_a_sequence_network_learns_any_sequence_beside_its_key(name, tmp_path):
    rows = pd.DataFrame({"user": range(len(Y)), "x": SEQUENCES[name], "y": Y})
    fit(rows[:120], LSTM, label="y", epochs=30).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.evaluate(rows[120:])["accuracy"] > 0.9
    assert fit(rows, weights=model).data.shape == model.data.shape
    long_form = fit(rows[:120], LSTM, sparkdl.DataSpec("x", "y"), epochs=30)
    np.testing.assert_array_equal(long_form.params, model.params)


def test_one_very_long_row_gets_a_warning_or_is_refused(caplog):
    lists = [[0.5] * 5] * 39
    fit(pd.DataFrame({"x": [*lists, [0.5] * 300], "y": Y[:40]}), LSTM, label="y")
    assert "a list of 300 steps, while most have up to 5" in caplog.text
    with pytest.raises(DataError, match="a list of 100,001 steps"):
        fit(pd.DataFrame({"x": [*lists, [0.5] * 100_001], "y": Y[:40]}), LSTM, label="y")


@pytest.mark.parametrize("standardizes", [True, False])
def test_the_command_fine_tunes_a_model_of_pixels_with_its_scaling(standardizes, tmp_path):
    options = ("--data", ROOT / "data/digits/test.parquet", "--label", "label", "--set", "training.epochs=1")
    options += ("--set", "training.backend=threads")
    require_success("train", *options, *["--set", "data.standardize=true"] * standardizes, "--output", tmp_path / "a")
    require_success("train", *options, "--set", f"model.weights={tmp_path}/a", "--output", tmp_path / "b")
    first, second = (sparkdl.load(tmp_path / name).data for name in "ab")
    assert first.spec.resolved_standardize == standardizes
    np.testing.assert_array_equal(second.preprocess.std, first.preprocess.std)


@pytest.mark.parametrize("layout", ["classes", "table", "masks"])
def test_the_command_trains_the_same_network_on_spark(layout, spark, pets, tmp_path):
    options = ["--set", "training.epochs=1", "--set", "training.workers=1", "--overwrite", "--output", tmp_path / "m"]
    options += [] if layout == "masks" else ["--set", "model.name=cnn"]
    folder = pets if layout == "classes" else tmp_path / layout
    for split, i in itertools.product(("train", "test"), range(8)):
        write_photo(tmp_path / f"table/{split}_images/{i}.png", i % 2)
        write_table(tmp_path / f"table/{split}.csv", id=range(8), y=Y[:8])
        write_photo(tmp_path / f"masks/{split}/images/{i}.png", i % 2)
        write_files(tmp_path, f"masks/{split}/masks/{i}.png")
    options += ["--label", "y"] if layout == "table" else []
    losses = []
    for engine in (["--master", spark.sparkContext.master], ["--set", "training.backend=threads"]):
        require_success("train", "--data", folder, *options, *engine)
        losses.append(json.loads((tmp_path / "m/metrics.json").read_text())["test.loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)


def test_grouped_recordings_train_on_spark(spark):
    from pyspark.sql import functions as F

    steps = [(user, int(Y[user]), step) for user, each in enumerate(SEQUENCES["recordings"]) for step in each]
    rows = spark.createDataFrame(steps, "user long, label long, step array<double>").coalesce(1)
    rows = rows.groupBy("user", "label").agg(F.collect_list("step").alias("features"))
    model = fit(rows, label="label", epochs=3)
    stage = NeuralNetworkClassifier(maxIter=3, numWorkers=1).fit(rows)
    for trained in (model, stage.trained):
        assert trained.data.shape == (11, 3)
        assert trained.evaluate(rows)["accuracy"] > 0.9
