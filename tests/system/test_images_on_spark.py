"""Image training and scoring on Spark, from Parquet bytes and from image folders."""

from __future__ import annotations

import io
import logging
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession

from sparkdl import DataSpec, TrainedModel, Training, fit
from sparkdl.cli import job
from sparkdl.config import load
from sparkdl.data import ColorJitter, Cutout, DataFiles, Flip, RandomCrop, read_path
from sparkdl.data.spark.materialize import write_shards
from sparkdl.errors import ConfigError, DataError
from sparkdl.nn.zoo import cnn
from sparkdl.optim import SGD
from sparkdl.strategies import AllReduce

Image = pytest.importorskip("PIL.Image")

ROOT = Path(__file__).resolve().parents[2]
MEAN, STD = (0.5, 0.4, 0.3), (0.2, 0.25, 0.3)
BYTES = DataSpec(("image",), "label", shape=(8, 8, 3), image="encoded", scale=1 / 255, mean=MEAN, std=STD)
STRUCTS = DataSpec(("image",), "label", shape=(8, 8, 3), image="spark", scale=1 / 255, mean=MEAN, std=STD)
CHANGES = (RandomCrop(1), Flip(), ColorJitter(), Cutout(2))


def png(pixels: np.ndarray) -> bytes:
    out = io.BytesIO()
    Image.fromarray(pixels).save(out, "PNG")
    return out.getvalue()


def photographs(digits_folder: Path, part: str, rows: int) -> tuple[np.ndarray, list[int]]:
    """The first digits in red, their negatives in green, darker ones in blue: (rows, 8, 8, 3), and their labels."""
    table = pq.read_table(digits_folder / f"{part}.parquet").slice(0, rows)
    grey = np.array(table["pixels"].to_pylist(), np.uint8).reshape(-1, 8, 8) * 15
    return np.stack([grey, 240 - grey, grey // 2], axis=-1), table["label"].to_pylist()


def table(pixels: np.ndarray, labels: list[int]) -> pa.Table:
    return pa.table({"image": [png(image) for image in pixels], "label": labels})


@pytest.fixture(scope="module")
def folder(digits_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Files as `label=3/17.png`."""
    root = tmp_path_factory.mktemp("images")
    for i, (image, label) in enumerate(zip(*photographs(digits_folder, "train", 60), strict=True)):
        (root / f"label={label}").mkdir(exist_ok=True)
        (root / f"label={label}" / f"{i}.png").write_bytes(png(image))
    return root


def train(data: Any, spec: DataSpec, workers: int = 2, **options: Any) -> TrainedModel:
    training = Training(epochs=2, batch_size=16, augment=options.pop("augment", CHANGES))
    return fit(
        data,
        lambda shape, classes: cnn(shape, classes, filters=(4,), hidden=8),
        spec,
        optimizer=SGD(0.05, 0.9),
        training=training,
        workers=workers,
        **options,
    )


def test_cifar_configuration_trains_and_scores(spark: SparkSession, digits_folder: Path, tmp_path: Path) -> None:
    """Run the CIFAR-10 configuration on resized digits, and check the preprocessing against Pillow."""
    for part, rows in (("train", 96), ("test", 20)):
        pq.write_table(table(*photographs(digits_folder, part, rows)), tmp_path / f"{part}.parquet")
    overrides = [f"data.{part}={tmp_path}/{part}.parquet" for part in ("train", "test")]
    overrides += ['data.resize="stretch"', "training.epochs=1", "training.batch_size=32", f"output.model={tmp_path}/m"]
    config = load(ROOT / "conf" / "cifar10.toml", overrides)
    outcome = job.train(config, spark)
    model, spec = outcome.model, config.data.spec
    assert model.data.train_rows + model.data.valid_rows == 96
    assert len(config.training.settings.augment) == 2
    pixels, labels = photographs(digits_folder, "test", 20)
    large = [np.asarray(Image.fromarray(image).resize((32, 32), Image.Resampling.BILINEAR)) for image in pixels]
    x = ((np.stack(large) / 255 - spec.mean) / spec.std).astype(np.float32)
    expected = model.model.predict(model.params, x)
    accuracy = np.mean(np.array(model.classes)[expected.argmax(axis=1)] == labels)
    assert outcome.metrics["test.accuracy"] == pytest.approx(accuracy)
    scored = model.transform(spark.read.parquet(f"{tmp_path}/test.parquet")).toPandas()
    np.testing.assert_allclose(np.stack(scored["probability"]), expected, rtol=1e-4, atol=1e-6)


@pytest.mark.long
def test_files_structs_and_bytes_train_the_same_model(spark: SparkSession, folder: Path, digits_folder: Path) -> None:
    """Compare one and two workers with all augmentations, which also checks the channel order."""
    rows = table(*photographs(digits_folder, "train", 60))
    first = train(rows, BYTES, workers=1)
    images = spark.read.format("image").load(str(folder))
    by_peers = train(spark.createDataFrame(rows), BYTES, strategy=AllReduce())
    for model in (train(images, STRUCTS), by_peers):
        np.testing.assert_allclose(model.params, first.params, rtol=1e-4, atol=1e-5)
    assert not np.allclose(train(rows, BYTES, workers=1, augment=()).params, first.params, atol=1e-3)
    scored = first.transform(spark.createDataFrame(rows).coalesce(1)).toPandas()
    x = (np.stack(photographs(digits_folder, "train", 60)[0]) / 255 - MEAN) / STD
    expected = first.model.predict(first.params, x.astype(np.float32))
    np.testing.assert_allclose(np.stack(scored["probability"]), expected, rtol=1e-4, atol=1e-6)


def test_mixed_images_are_converted_and_corrupt_ones_reported(
    spark: SparkSession, digits_folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pixels, labels = photographs(digits_folder, "train", 30)
    files = [png(image) for image in pixels]
    files[1], files[2] = png(pixels[1, :, :, 0]), png(np.dstack([pixels[2], pixels[2, :, :, 0]]))
    files[3], files[4] = png(pixels[3].repeat(2, axis=0)), b"<html>404</html>"
    rows = pa.table({"image": files, "label": labels})
    df = spark.createDataFrame(rows)
    with pytest.raises(DataError, match="2 of 30 rows") as caught:
        train(df, BYTES)
    for part in ("not an image in 1", "wrong size in 1", "data.resize"):
        assert part in str(caught.value)
    skipping = DataSpec(**{**vars(BYTES), "handle_invalid": "skip"})
    with caplog.at_level(logging.WARNING, logger="sparkdl"):
        model = train(df, skipping, workers=1)
    assert "2 of 30 rows cannot be used" in caplog.text
    assert model.data.train_rows == 28
    scored = model.transform(df).where("prediction is null").toPandas()
    assert sorted(map(len, scored["image"])) == sorted([len(files[3]), len(files[4])])
    stretching = DataSpec(**{**vars(skipping), "resize": "stretch"})
    assert train(rows, stretching, workers=1).data.train_rows == 29


def test_non_image_file_is_reported_or_dropped(spark: SparkSession, folder: Path) -> None:
    """Spark's image source marks an invalid file, or drops it on request."""
    broken = folder / "label=0" / "broken.png"
    broken.write_bytes(b"no image")
    try:
        read = spark.read.format("image")
        with pytest.raises(DataError, match=r"1 of 61 rows cannot be used .*broken\.png"):
            train(read.load(str(folder)), STRUCTS, workers=1)
        with write_shards(read.option("dropInvalid", True).load(str(folder)), STRUCTS, 1) as shards:
            assert shards.info.train_rows == 60
    finally:
        broken.unlink()


def test_image_format_is_rejected_without_spark(folder: Path) -> None:
    with pytest.raises(ConfigError, match=r"format .* got .image.*training\.backend"):
        list(read_path(DataFiles(str(folder), "image")))
