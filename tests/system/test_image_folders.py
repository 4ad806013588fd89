"""From a folder of photos, or a table that holds or names them, to predictions with two commands."""

import csv
import io
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import sparkdl
from sparkdl import pretrained
from sparkdl.__main__ import main
from sparkdl.cli import _encoders, _engine, _image_columns
from sparkdl.cli.commands import train
from sparkdl.data import read_path
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.guesses import kinds
from sparkdl.ml import PretrainedEncoder
from sparkdl.read.io.files import open_file_dataset
from tests.support.pretrained import GOLDEN

CLASSES = {"red, dark": 0, "sky blue": 2}  # the bright channel of each


@pytest.fixture(autouse=True)
def pictures(tmp_path, monkeypatch):
    """Write pictures/CLASS/N.jpg to the working directory, and choose a tiny default encoder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(kinds, "DEFAULT_ENCODER", str(GOLDEN / "resnet"))
    rng = np.random.default_rng(0)
    for name, channel in CLASSES.items():
        Path("pictures", name).mkdir(parents=True)
        for k in range(12):
            pixels = rng.integers(0, 60, (20 + k, 30, 3), np.uint8)
            pixels[..., channel] += 190
            Image.fromarray(pixels).save(f"pictures/{name}/{k}.{'JPG' if k % 2 else 'png'}")
    return sorted(Path("pictures").glob("*/*"))


def run(command):
    assert main(command.split()) == 0


def predict(arguments):
    run(f"predict model {arguments} {Path.cwd()}/out.csv --overwrite")
    return list(csv.DictReader(io.StringIO(Path("out.csv").read_text())))


def assert_all_right(rows, count=24):
    assert len(rows) == count
    assert [row["prediction"] for row in rows] == [row["label"] for row in rows]


@pytest.fixture
def without_spark(monkeypatch):
    """Run commands as if the tests had no Spark session."""
    monkeypatch.setattr("sparkdl.cli._engine.get_active_session", lambda: None)


def write_tables(pictures):
    with open("pictures/table.csv", "w", newline="") as file:
        csv.writer(file).writerows([("file", "label"), *((p.relative_to("pictures"), p.parent.name) for p in pictures)])
    images = [{"bytes": path.read_bytes(), "path": path.name} for path in pictures]
    pq.write_table(pa.table({"photo": images, "label": [path.parent.name for path in pictures]}), "rows.parquet")


@pytest.mark.long
def test_folder_is_trained_on_scored_and_evaluated(without_spark, pictures, capsys):
    shutil.copy(pictures[0], pictures[0].with_name("_DSC1.png"))
    Path("pictures/sky blue/._0.png").write_bytes(b"resource fork")
    Path("pictures/notes.csv").write_text("a,b\n1,2\n")
    run("train --data pictures/ --output model")
    rows = predict("pictures")
    assert_all_right(rows, 25)
    assert {Path(row["image"]).parent.name for row in rows} == {*CLASSES}
    capsys.readouterr()
    run("evaluate model pictures")
    assert "accuracy 1\n" in capsys.readouterr().out
    shutil.copytree("pictures/sky blue", "new")
    assert [row["prediction"] for row in predict("new") + predict("new/0.png")] == ["sky blue"] * 13


@pytest.mark.long
@pytest.mark.parametrize("table", ["pictures/table.csv", "rows.parquet"])
def test_paths_and_hugging_face_structs_are_recognized(without_spark, pictures, table):
    write_tables(pictures)
    run(f"train --data {table} --label label --output model")
    assert_all_right(predict("pictures/table.csv" if table.endswith("csv") else "pictures"))


def test_binary_files_are_trained_on_by_content(spark, tmp_path):
    run(f"train --data {tmp_path}/pictures --format binaryFile --output {tmp_path}/model --set training.workers=1")
    assert sparkdl.load("model").data.spec.features == ("content",)
    # Spark lists a pattern, as it lists a folder in a store.
    rows = predict(f"{tmp_path}/pict*s")
    assert_all_right(rows)
    assert "content" not in rows[0]


def test_spark_reads_the_same_paths_and_labels(spark, pictures, tmp_path):
    expected = [(str(tmp_path / path), path.parent.name) for path in pictures]
    for thumbnails in (pictures[0].with_name("@eaDir"), Path("pictures/#recycle")):
        thumbnails.mkdir()
        shutil.copy(pictures[0], thumbnails)
    assert sorted(map(tuple, read_files(spark, tmp_path / "pictures").collect())) == sorted(expected)
    write_tables(pictures)
    spec = sparkdl.DataSpec("file", "label", image="encoded")
    assert list(map(tuple, read_files(spark, tmp_path / "pictures/table.csv", spec=spec).collect())) == expected
    run(f"init --data {tmp_path}/rows.parquet --label label --master local")
    assert sparkdl.config.load("sparkdl.toml").data.spec.columns["photo"].encoder


@pytest.mark.long
def test_folder_trains_a_network_from_scratch(without_spark):
    settings = ("data.image=encoded", "data.shape=[8,8,3]", "data.resize=crop", "training.epochs=1")
    run("train --data pictures --output model --set " + " --set ".join(settings))
    assert not sparkdl.load("model").data.encoders
    assert len(predict("pictures")) == 24


def test_a_network_for_images_replaces_the_encoder(without_spark):
    run("train --data pictures --set model.name=cnn --set training.epochs=1 --output model")
    assert sparkdl.load("model").data.shape == (25, 30, 3)


@pytest.mark.long
def test_init_writes_the_encoder():
    run("init --data pictures")
    assert sparkdl.config.load("sparkdl.toml").data.spec.columns["image"].encoder == str(GOLDEN / "resnet")


def test_unusable_layouts_are_explained():
    spec = sparkdl.DataSpec("image", "label", columns={"image": {"kind": "image", "encoder": GOLDEN / "resnet"}})
    with pytest.raises(DataError, match="one subfolder per class"):
        sparkdl.fit("pictures/sky blue", "tabular", spec)
    with pytest.raises(DataError, match="'image' needs an encoding"):
        sparkdl.fit("pictures", "tabular", sparkdl.DataSpec("image", "label"))
    shutil.copytree("pictures", "splits/train")
    shutil.copytree("pictures", "splits/test")
    with pytest.raises(DataError, match="got the splits test, train"):
        open_file_dataset("splits", spec=spec)


@pytest.mark.long
def test_spark_reads_the_names_that_cameras_write(spark, pictures):
    photo = pictures[0].rename(pictures[0].with_name("_DSC1.png")).resolve()
    rows = read_files(spark, str(photo.parents[1]), "binaryFile").select("path", "content", "label").collect()
    assert len(rows) == len(pictures)
    assert (f"file:{photo}", photo.read_bytes(), photo.parent.name) in map(tuple, rows)
    with pytest.raises(DataError, match="start with _"):
        read_files(spark, f"{photo.parents[1]}/*/*.png")
    photo.unlink()
    assert read_files(spark, f"{photo.parents[1]}/*/*").count() == len(pictures) - 1


def test_plots_beside_a_table_are_not_an_image_folder(pictures):
    Path("table").mkdir()
    pq.write_table(pa.table({"x": [1]}), "table/part.parquet")
    for name in ("_a.png", "_b.png"):
        shutil.copy(pictures[0], f"table/{name}")
    assert next(read_path("table")).to_pylist() == [{"x": 1}]


@pytest.mark.long
@pytest.mark.parametrize(
    ("other", "flags", "is_image"), [("price", "", True), ("price", "--exclude file", False), ("id", "", True)]
)
def test_file_names_beside_other_features_are_images_unless_excluded(pictures, other, flags, is_image):
    rows = [{"file": str(path), other: k, "label": path.parent.name} for k, path in enumerate(pictures)]
    pq.write_table(pa.Table.from_pylist(rows), "rows.parquet")
    run(f"init --data rows.parquet --label label {flags}")
    assert ("encoder =" in Path("sparkdl.toml").read_text()) == is_image


def test_a_filter_selects_the_table_among_images(pictures):
    write_tables(pictures)
    args = train.parse_args(
        ["--data", "pictures", "--label", "price", "--output", "m", "--option", "pathGlobFilter=*.csv"]
    )
    assert args.task is None
    assert _engine.needs_spark_to_read(args.data, None, args.option)


def test_the_default_encoder_is_shipped_or_its_download_explained(monkeypatch, caplog):
    def list_shipped(flags):
        return _encoders._list_encoders(train.parse_args(f"--data s3a://b/pictures --output m {flags}".split()))

    default = _image_columns.DEFAULT_ENCODER
    assert list_shipped("--format binaryFile") == [(default, None, False)]
    assert list_shipped(f"--label label --set data.columns.image.encoder={default}") == [(default, None, False)]
    assert list_shipped("--format binaryFile --set data.image=encoded") == list_shipped("--label label") == []
    monkeypatch.setenv("SPARK_YARN_STAGING_DIR", "hdfs:///staging")
    monkeypatch.setenv("PYSPARK_GATEWAY_PORT", "1")
    _image_columns.warn_unless_shipped("image", default, "")
    assert f"--set data.columns.image.encoder={default}" in caplog.text


def test_pipeline_stage_embeds_every_form(spark, pictures, tmp_path):
    path = tmp_path / pictures[0]
    rows = spark.read.format("image").load(str(shutil.copy(path, tmp_path / "one.png")))
    rows = rows.crossJoin(spark.createDataFrame([(str(path), path.read_bytes())], "path string, bytes binary"))
    rows = rows.selectExpr("*", "struct(bytes, path) as file").coalesce(1)
    forms = ("image", "path", "file")
    for name in forms:
        rows = PretrainedEncoder(encoder=str(GOLDEN / "resnet"), inputCol=name, outputCol=f"{name}_").transform(rows)
    (expected,) = pretrained.load(GOLDEN / "resnet").encode([path.read_bytes()])
    (row,) = rows.collect()
    for name in forms:
        np.testing.assert_allclose(row[f"{name}_"].toArray(), expected, atol=1e-5)
