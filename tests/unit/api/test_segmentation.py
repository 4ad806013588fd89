"""One class per pixel: reading masks, the loss and the metrics, predicted masks and the report."""

from __future__ import annotations

import base64
import io

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.columns.vision.masks import decode_mask
from sparkdl.errors import ConfigError, DataError
from sparkdl.train.callbacks.monitor import get_metric_direction
from sparkdl.tuning import distill
from tests.support.commands import require_success
from tests.support.pictures import draw_squares, encode, to_files

Image = pytest.importorskip("PIL.Image")

pytestmark = pytest.mark.usefixtures("one_core")

UNET = {"name": "unet", "filters": [8, 8]}
PIXELS, CLASSES = draw_squares(48)
MASKS = np.array([3, 10, 20], np.uint8)[CLASSES]
MASKS[:, :2] = 255
MASKS[5] = 255
SPEC = DataSpec("x", "y", unlabelled=255)
FEW = 12  # rows, for tests that need no accuracy


def fit(rows, net=UNET, spec=SPEC, training=(), **options):
    return sparkdl.fit(rows, net, spec, training={"epochs": 1, **dict(training)}, **{"workers": 1, **options})


@pytest.fixture(scope="module")
def rows():
    return to_files(PIXELS, MASKS)


@pytest.fixture(scope="module")
def model(rows):
    return fit(rows, training={"epochs": 20})


@pytest.fixture(scope="module")
def trained_on_files(rows):
    return fit(rows[:FEW], metrics=["confusion_matrix"])


@pytest.mark.long
def test_a_u_net_learns_masks_without_their_ignored_value(model, rows):
    assert model.classes == (3, 10, 20)
    assert model.data.class_counts == tuple((label == MASKS).sum() for label in model.classes)
    assert model.predict(rows).shape == (48, 16, 20, 3)
    assert (model.predict_labels(rows) == MASKS)[MASKS != 255].mean() > 0.98
    np.testing.assert_array_equal(model.predict_labels(PIXELS), model.predict_labels(rows))
    assert model.verdict.beats_baseline
    assert model.verdict.baseline["accuracy"] == pytest.approx((MASKS == 3).sum() / (MASKS != 255).sum())


def test_metrics_count_the_labeled_pixels_of_all_images(model):
    actual = np.roll(MASKS, 2, axis=2)
    is_labeled = actual != 255
    p = model.predict(PIXELS)[is_labeled]
    y = np.searchsorted(model.classes, actual[is_labeled])
    chosen = p.argmax(axis=1)
    expected = {
        "loss": -np.log(p[np.arange(len(y)), y]).mean(),
        "mean_iou": np.mean([((chosen == k) & (y == k)).sum() / ((chosen == k) | (y == k)).sum() for k in range(3)]),
        "accuracy": (chosen == y).mean(),
    }
    assert model.evaluate(to_files(PIXELS, actual), 3) == pytest.approx(expected, rel=1e-3)


def test_a_confusion_matrix_counts_pixels(trained_on_files, rows):
    matrix = trained_on_files.evaluate(rows[:FEW])["confusion_matrix"]
    assert tuple(np.sum(matrix, axis=1)) == trained_on_files.data.class_counts


@pytest.mark.parametrize("form", [MASKS, MASKS[..., None], MASKS * 1.0, MASKS.reshape(48, -1)], ids=range(4))
@pytest.mark.quick_sample
def test_lists_train_the_same_model_as_files(form, trained_on_files, rows):
    lists = pa.table({"x": rows["x"][:FEW], "y": form[:FEW].tolist()})
    np.testing.assert_array_equal(fit(lists).params, trained_on_files.params)


@pytest.mark.parametrize("mode", ["L", "LA", "RGB", "RGBA"])
def test_gray_values_are_classes(mode):
    np.testing.assert_array_equal(decode_mask(encode(MASKS[0], mode=mode)).classes, MASKS[0])


def test_palettes_and_other_depths_keep_their_classes():
    image = Image.fromarray(CLASSES[0])
    image.putpalette([200, 0, 0, 0, 90, 0, 0, 0, 30])
    image.save(file := io.BytesIO(), "PNG")
    np.testing.assert_array_equal(decode_mask(file.getvalue()).classes, CLASSES[0])
    for mask in (CLASSES[0].astype(np.uint16) * 700, CLASSES[0] > 0):
        np.testing.assert_array_equal(decode_mask(encode(mask)).classes, mask)


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (lambda: encode(MASKS[0], "JPEG"), "Save masks as PNG"),
        (lambda: encode(PIXELS[0]), "blends of classes"),
        (lambda: encode(MASKS[0].T), "proportions"),
        (lambda: encode(MASKS[0])[:50], "cannot be decoded"),
        (lambda: [[0.5] * 20] * 16, "integers"),
        (lambda: [[3, 3], [3]], "equal length"),
        (lambda: [[3, None] * 10] * 16, "null"),
    ],
)
@pytest.mark.quick_sample
def test_an_unusable_mask_is_named_or_skipped(bad, message, rows):
    masks = rows["y"].to_pylist() if isinstance(bad(), bytes) else MASKS.tolist()
    masks[9] = bad()
    table = pa.table({"x": rows["x"], "y": masks})[:FEW]
    with pytest.raises(DataError, match=f"row 9.*{message}"):
        fit(table)
    assert fit(table, spec=DataSpec("x", "y", handle_invalid="skip")).data.train_rows == FEW - 1


def test_mistaken_settings_are_explained(rows):
    with pytest.raises(ConfigError, match=r'one output per pixel.*"unet"'):
        fit(rows, "cnn")
    with pytest.raises(DataError, match="needs masks"):
        fit(pa.table({"x": rows["x"], "y": [0, 1] * 24}))
    assert fit(rows[:FEW], spec=DataSpec("x", "y")).data.spec.unlabelled == 255


def test_balanced_weights_count_pixels_of_the_training_rows(rows):
    spec = DataSpec("x", "y", valid_fraction=0.3)
    model = fit(pa.concat_tables([rows[:4]] * 6), spec=spec, loss=nn.SoftmaxCrossEntropy(255, "balanced"))
    counts = np.array(model.data.class_counts)
    assert counts.sum() == model.data.train_rows * 14 * 20
    np.testing.assert_allclose(model.model.loss.loss.class_weights, counts.mean() / counts)


def test_resuming_is_bitwise_and_workers_agree(rows, tmp_path):
    def train(epochs, **options):
        training = {"epochs": epochs, "batch_size": 6, "augment": ["random_resized_crop", "random_crop", "flip"]}
        spec = DataSpec("x", "y", scale=1 / 255, unlabelled=255)
        return fit(rows[:FEW], [nn.Conv2D(3, 3)], spec, training, loss="focal", optimizer="sgd", **options).params

    train(1, checkpoints=tmp_path)
    whole = train(2)
    np.testing.assert_array_equal(train(2, checkpoints=tmp_path), whole)
    np.testing.assert_allclose(train(2, workers=3), whole, atol=1e-6)


def test_a_u_net_takes_odd_sizes_and_real_targets():
    pixels, masks = draw_squares(8, size=(7, 13))
    rows = pa.table({"x": pixels.tolist(), "y": (masks[..., None] * 0.5).tolist()})
    assert fit(rows, "unet", loss="mse").predict(rows).shape == (8, 7, 13, 1)


def test_fine_tuning_keeps_the_ignored_value_and_adds_classes(model, tmp_path):
    model.save(tmp_path / "model")
    rows = to_files(PIXELS, np.where(MASKS == 20, 7, MASKS).astype(np.uint8))
    assert fit(rows[:FEW], spec=DataSpec("x", "y"), weights=tmp_path / "model").classes == (3, 10, 20, 7)
    assert model.evaluate(pa.concat_tables([rows[:3], to_files(PIXELS, MASKS)]))["unseen_label_rows"] == 3


def test_a_student_learns_from_the_teacher_alone(model, rows):
    options = {"training": {"epochs": 12, "batch_size": 8}, "optimizer": {"lr": 0.05}, "soft": 1.0, "workers": 1}
    assert distill(model, rows, [nn.Conv2D(3, 1)], **options).model.evaluate(rows)["mean_iou"] > 0.9


def test_the_report_shows_images_with_both_masks(model, rows):
    evaluation = model.report(rows).fits[0]["evaluation"]
    names, overlaps, colors = zip(*evaluation["overlaps"], strict=True)
    assert names == ("3", "10", "20")
    assert np.mean(overlaps) == pytest.approx(model.evaluate(rows)["mean_iou"], abs=1e-3)
    assert len(evaluation["mistakes"]) == 6
    best = evaluation["mistakes"][-1]
    files = (io.BytesIO(base64.b64decode(url.partition(",")[2])) for url in (best["image"], *best["masks"]))
    image, actual, predicted = (np.asarray(Image.open(file)) for file in files)
    assert not actual[:2].any()
    assert (predicted[2:] == actual[2:]).mean() > 0.98
    assert {f"#{color.tobytes().hex()}" for color in actual[2:][image[2:, :, 0] > 115]} == {colors[1]}


def test_the_command_finds_masks_beside_a_table(rows, tmp_path):
    rows = rows[:FEW]
    for i, row in enumerate(rows.to_pylist()):
        for name, file in row.items():
            (tmp_path / f"{name}{i}.png").write_bytes(file)
    table = pd.DataFrame({name: [f"{name}{i}.png" for i in range(FEW)] for name in "xy"})
    table.assign(city="Ulm").to_csv(tmp_path / "rows.csv", index=False)
    settings = ["--set", "loss.ignore_index=255", "--set", "training.epochs=1"]
    require_success("train", "--data", tmp_path / "rows.csv", "--label", "y", "--output", tmp_path / "m", *settings)
    model = sparkdl.load(tmp_path / "m")
    assert model.classes == (3, 10, 20)
    assert model.evaluate(tmp_path / "rows.csv") == model.evaluate(rows)


@pytest.mark.long
def test_spark_trains_the_same_model_and_outputs_masks(spark, rows):
    from sparkdl.ml import NeuralNetworkClassifier

    df = spark.createDataFrame(rows)
    options = {"training": {"augment": ["random_resized_crop"]}, "optimizer": "sgd"}
    spec = DataSpec("x", "y", scale=1 / 255, unlabelled=255)
    model = fit(df, [nn.Conv2D(3, 3)], spec, workers=2, **options)
    np.testing.assert_allclose(model.params, fit(rows, [nn.Conv2D(3, 3)], spec, **options).params, atol=1e-6)
    estimator = NeuralNetworkClassifier(featuresCol="x", labelCol="y", maxIter=1, numWorkers=1)
    fitted = estimator.fit(df)
    for scorer, trained in ((model, model), (fitted, fitted.trained)):
        masks = np.array([row.prediction for row in scorer.transform(df).collect()])
        assert (masks == trained.predict_labels(rows)).mean() > 0.999


@pytest.mark.parametrize("shape", [(16, 10), (16, 10, 1)])
def test_real_values_per_pixel_cover_the_whole_image(rows, shape):
    depths = PIXELS[:FEW, :, ::2, 0].reshape(-1, *shape) / 255
    table = pa.table({"x": rows["x"][:FEW], "y": depths.tolist()})
    model = fit(table, spec=DataSpec("x", "y", shape=(16, 10, 3)), loss="mse")
    assert model.data.spec.resize == "stretch"
    assert model.predict(table).size == depths.size


def test_a_configuration_keeps_the_ignored_value(rows, tmp_path):
    (tmp_path / "fit.toml").write_text(fit(rows[:FEW], loss="focal").settings.to_toml())
    assert sparkdl.config.load(tmp_path / "fit.toml", ["data.train=rows.parquet"]).data.spec.unlabelled == 255


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"loss": "binary_cross_entropy"}, "also for two classes"),
        ({"loss": nn.SoftmaxCrossEntropy(ignore_index=3)}, "one ignored value"),
        ({"classes": [3, 10]}, "value 20 of .* pixels"),
        ({"net": [nn.Conv2D(3, 3, 2)]}, "Keep the resolution"),
        ({"net": [nn.Conv2D(2, 3)]}, "Change the last layer"),
    ],
)
def test_errors_name_the_fix(rows, options, message):
    with pytest.raises((ConfigError, DataError), match=message):
        fit(rows[:FEW], **options)


def test_only_the_built_in_overlaps_are_maximized():
    assert get_metric_direction("val_iou_micro") == 1
    with pytest.raises(ConfigError, match="minimize or maximize"):
        get_metric_direction("val_iou_loss")


@pytest.mark.long
def test_stored_masks_are_monitored(spark, model, rows):
    from sparkdl.lake.monitoring.measuring import VALUES
    from sparkdl.lake.monitoring.reference import create_label_scorer
    from sparkdl.lake.monitoring.rows import add_prediction_values

    stored = add_prediction_values(model.transform(spark.createDataFrame(rows)), "prediction")
    scorer = create_label_scorer(model, None)
    masks = np.reshape([row[VALUES] for row in stored.collect()], (-1, *scorer.shape))
    measured = scorer.measure(scorer.add_up_realized(masks, scorer.labels.read(rows), np.random.default_rng(0)))
    assert measured["labeled"] == 48
    assert measured["realized"] == pytest.approx(model.evaluate(rows)["mean_iou"], abs=1e-3)
