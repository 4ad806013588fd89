"""Images and lists as they come, and the augmentations that a fit chooses for them."""

import io
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import sparkdl
from sparkdl import DataSpec
from sparkdl.apps.images.invariance import choose_augmentations
from sparkdl.columns.padding import pad_lists
from sparkdl.data import DataInfo, Flip, RandomCrop
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError
from sparkdl.tuning import ensemble

pytestmark = pytest.mark.usefixtures("one_core")

ROOT = Path(__file__).resolve().parents[3]
CNN = {"name": "cnn", "filters": [4], "hidden": 8}
LSTM = {"name": "lstm_classifier", "units": 8, "layers": 1, "dim": 8}
TRANSFORMER = {"name": "transformer_classifier", "dim": 8, "heads": 1, "blocks": 1}


def fit(x, net, y=None, spec=(), weights=None, **training):
    rows = pa.table({"x": x, "y": np.arange(len(x)) % 2 if y is None else y})
    training = {"epochs": 1, "dashboard": False, **training}
    return sparkdl.fit(rows, net, DataSpec(["x"], "y", **dict(spec)), training=training, weights=weights, workers=1)


def encode(size, mode="RGB", kind="PNG"):
    file = io.BytesIO()
    Image.linear_gradient("L").resize(size).convert(mode).save(file, kind)
    return file.getvalue()


def make_photos(count=400):
    """Return smooth textures whose class is their tint."""
    rng = np.random.default_rng(0)
    y = np.arange(count) % 3
    return 20 * rng.normal(size=(count, 16, 16, 3)) + 100 + 30 * np.eye(3)[y][:, None, None], y


def choose(x, y, classes=(0, 1)):
    return [type(each) for each in choose_augmentations(x, y, SimpleNamespace(shape=x.shape[1:], classes=classes))]


@pytest.mark.parametrize("form", ["bytes", "struct", "path"])
def test_files_of_several_sizes_and_modes_are_recognized(form, tmp_path):
    files = [encode((12, 10)), encode((30, 20), "L", "JPEG"), encode((9, 8), "RGBA")] * 2
    for i, file in enumerate(files):
        (tmp_path / f"{i}.png").write_bytes(file)
    forms = {"struct": [{"bytes": file, "path": "a"} for file in files], "path": list(map(str, tmp_path.iterdir()))}
    model = fit(forms.get(form, files), CNN)
    assert model.data.shape == (10, 12, 3)
    assert model.predict([encode((50, 7))]).shape == (1, 2)


def test_large_photos_are_reduced_and_fine_tuning_keeps_the_size(tmp_path):
    fit([encode((300, 200))] * 4, CNN).save(tmp_path / "model")
    assert fit([encode((20, 20))] * 4, CNN, weights=tmp_path / "model").data.shape == (64, 96, 3)


def test_raw_bytes_stay_raw():
    assert fit([b"\xff\xd8\xff" + bytes(13)] * 4, "mlp").data.shape == (16,)


def test_channels_first_is_named():
    with pytest.raises(ConfigError, match="Put the channels last"):
        DataSpec(["x"], "y", image="encoded", shape=(3, 16, 16))


@pytest.mark.parametrize(
    ("net", "given", "expected"),
    [
        (CNN, (6, 4, 3), (6, 4, 3)),
        (CNN, (6, 4), (6, 4, 1)),
        (LSTM, (6, 4), (6, 4)),
        ("mlp", (6, 4), (6, 4)),
        (LSTM, (6,), (6, 1)),
    ],
)
@pytest.mark.quick_sample
def test_nested_lists_give_the_shape(net, given, expected):
    x = np.random.default_rng(0).random((8, *given))
    model = fit(x.tolist(), net)
    assert model.data.shape == expected
    np.testing.assert_allclose(model.predict(pa.table({"x": x.tolist()})), model.predict(x), atol=1e-6)


@pytest.mark.parametrize("padding", [False, True])
@pytest.mark.parametrize("net", [LSTM, TRANSFORMER], ids=["lstm", "transformer"])
@pytest.mark.quick_sample
def test_token_lists_may_vary_in_length(net, padding):
    x = [[30 + i % 2, *range(1, 1 + i % 5)] for i in range(30)]
    model = fit(x, net | {"vocabulary": 40, "padding": padding}, epochs=40)
    assert model.data.preprocess.mean is None
    assert model.predict_labels([[30], [31, 1, 2], [30, 1, 2, 3], [31]]).tolist() == [0, 1, 0, 1]


def test_padded_series_are_centered_without_their_padding(tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    x = [[[290.0 + i % 2, 5.0 + t] for t in range(1 + i % 3)] for i in range(30)]
    fit(x, LSTM, epochs=40).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert model.predict_labels(x[:6]).tolist() == [0, 1] * 3
    model.save_onnx(tmp_path / "model.onnx")
    padded = np.float32([[[0, 0]] * (3 - len(steps)) + steps for steps in x[:6]])
    (found,) = runtime.InferenceSession(tmp_path / "model.onnx").run(None, {"x": padded})
    np.testing.assert_allclose(found, model.predict(x[:6]), atol=1e-4)


def test_padding_keeps_nulls_and_counts_the_cut_rows():
    lists = pa.array([[9], [1], None, [], [2, 3, 4], [None, 5]])[1:]
    problems = InvalidRowCollector(len(lists))
    assert pad_lists("x", lists, (2,), problems).to_pylist() == [[0, 1], None, [0, 0], [3, 4], [None, 5]]
    assert list(problems.truncated.values()) == [1]


@pytest.mark.long
def test_photos_are_flipped_and_shifted_unless_the_user_objects():
    x, y = make_photos(120)
    chosen = fit(x.tolist(), CNN, y, epochs=5).settings["training.augment"].value
    assert [each["name"] for each in chosen] == ["flip", "random_crop"]
    assert fit(x.tolist(), CNN, y, epochs=5, augment=[]).settings["training.augment"].value == []


def test_digits_on_colored_noise_are_not_flipped():
    digits = pq.read_table(ROOT / "data" / "digits" / "train.parquet")[:400].to_pydict()
    strokes = np.reshape(digits["pixels"], (-1, 8, 8, 1)).repeat(2, axis=1).repeat(2, axis=2)
    assert choose(make_photos()[0] + 8 * strokes, np.array(digits["label"])) == [RandomCrop]


def test_one_mirrored_pair_among_the_classes_prevents_flips():
    x, y = make_photos()
    for label, rows, side in ((3, slice(20), slice(8)), (4, slice(20, 40), slice(8, 16))):
        x[rows, :, side] += 40
        y[rows] = label
    assert Flip not in choose(x, y)


def test_a_small_mirrored_detail_at_a_random_position_prevents_flips():
    rng = np.random.default_rng(0)
    x, y = make_photos()
    x = (x + np.roll(x, 1, axis=1) + np.roll(x, 1, axis=2) + np.roll(x, (1, 1), axis=(1, 2))) / 4
    assert Flip in choose(x, y)
    for row in np.flatnonzero(y == 2):
        top, left = rng.integers(12, size=2)
        y[row] += row % 2
        x[row, top : top + 4, left : left + 4] += 30 * np.eye(4)[:, :: 1 if row % 2 else -1, None] - 7.5
    assert Flip not in choose(x, y)


def test_nothing_is_augmented_without_evidence_or_if_the_target_is_a_position():
    x, y = make_photos()
    assert choose(x[:30], y[:30]) == choose(x, np.sort(y)) == []
    position = np.arange(len(x)) % 16
    x[np.arange(len(x)), :, position] += 100
    assert choose(x, position, classes=()) == []


def test_color_after_a_gray_class_is_kept():
    assert fit([encode((8, 8), "L")] * 50 + [encode((8, 8))] * 20, CNN).data.shape == (8, 8, 3)


@pytest.mark.parametrize("reading", [0.0, 229.0], ids=["seen", "unseen"])
def test_a_reading_of_zero_differs_from_the_mean(reading):
    model = fit([[231.0, reading, 230.0], [230.0]] * 4, LSTM)
    padding, usual, zero = model.data.preprocess(np.float32([[[0], [230], [0]]])).ravel()
    assert padding == 0
    assert usual - zero > 0.9


def test_an_ensemble_keeps_the_mask_of_a_member():
    x = np.random.default_rng(0).normal(50, 3, (32, 4, 2))
    x[::3, 2:] = 0
    models = [fit(x.tolist(), LSTM | {"padding": padding}) for padding in (False, True)]
    expected = np.mean([model.predict(x) for model in models], axis=0)
    np.testing.assert_allclose(ensemble(models).predict(x), expected, atol=1e-5)


@pytest.mark.long
def test_estimators_take_files_and_lists(spark):
    from sparkdl.ml import NeuralNetworkClassifier

    rows = [(encode((8 + i % 3, 8)), [300.0 + i % 2] * (1 + i % 3), float(i % 2)) for i in range(120)]
    df = spark.createDataFrame(rows, "file binary, series array<double>, label double")
    on_files = NeuralNetworkClassifier(featuresCol="file", maxIter=1, numWorkers=1).fit(df)
    assert on_files.trained.data.shape == (8, 9, 3)
    assert on_files.transform(df).where("prediction is not null").count() == 120
    on_lists = NeuralNetworkClassifier(featuresCol="series", network=LSTM, numWorkers=2).fit(df)
    assert on_lists.transform(df).where("prediction = label").count() == 120


@pytest.mark.long
def test_arrays_and_onnx_inputs_are_cropped_like_files(tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    x = np.random.default_rng(0).integers(0, 256, (8, 16, 24, 3), np.uint8)
    files = [str(tmp_path / f"{i}.png") for i in range(len(x))]
    for pixels, path in zip(x, files, strict=True):
        Image.fromarray(pixels).save(path)
    model = fit(files, CNN, augment=["random_resized_crop"], epochs=20)
    expected = model.predict(files)
    np.testing.assert_allclose(model.predict(x), expected, atol=3e-3)  # files are rounded to 8 bits
    model.save_onnx(tmp_path / "model.onnx")
    (exported,) = runtime.InferenceSession(tmp_path / "model.onnx").run(None, {"x": x.astype(np.float32)})
    np.testing.assert_allclose(exported, model.predict(x), atol=1e-5)
    stored = model.data.to_json()
    del stored["reading"]["crops_arrays"]
    earlier = replace(model, data=DataInfo.from_json(stored))
    np.testing.assert_allclose(earlier.predict(x), model.scorer.predict(x))
    assert np.abs(earlier.predict(x) - expected).max() > 0.01
