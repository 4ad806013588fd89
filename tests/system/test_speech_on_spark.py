"""Transcripts on Spark equal local ones, in tasks that are sized by seconds of audio."""

import numpy as np
import pandas as pd
import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl.api.inference.scoring_tasks import split_for_scoring
from sparkdl.cli.commands import predict
from sparkdl.data.spark.files import read_files
from sparkdl.lake.validation.statistics import classify_columns
from tests.support.speech import WHISPER, encode, make_sound

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(WHISPER, "audio").with_generation(return_timestamps=True)


def test_a_folder_is_transcribed_by_transform_and_sql(spark, model, tmp_path):
    for i, name in enumerate(["0.wav", "1.flac", "2.mp3", "3.ogg"]):
        (tmp_path / name).write_bytes(encode(make_sound(1 + i, i), name[2:].upper()))
    files = read_files(spark, str(tmp_path))
    rows = model.transform(files).orderBy("audio").toPandas()
    assert rows["prediction"].tolist() == model.predict(str(tmp_path)).tolist()
    assert [len(spans) for spans in rows["spans"]] == list(map(len, model.predict_labels(str(tmp_path))))
    spark.udf.register("transcribe", model.predict_udf())
    contents = spark.read.format("binaryFile").load(str(tmp_path))
    assert [
        row.prediction
        for row in sparkdl.from_pretrained(WHISPER)
        .with_generation(return_timestamps=True)
        .transform(contents)
        .orderBy("path")
        .collect()
    ] == rows["prediction"].tolist()
    selected = files.orderBy("audio").selectExpr("transcribe(audio)").collect()
    assert [text for (text,) in selected] == rows["prediction"].tolist()


def test_tasks_are_sized_by_seconds(spark, model, tmp_path):
    paths = [str(tmp_path / f"{i}.flac") for i in range(9)]
    for path, seconds in zip(paths, [3000] + [1] * 8, strict=True):
        with open(path, "wb") as file:
            file.write(encode(np.zeros(1000 * seconds), "FLAC", 1000))
    pd.DataFrame({"audio": paths}).to_parquet(tmp_path / "rows.parquet")
    rows = split_for_scoring(spark.read.parquet(str(tmp_path / "rows.parquet")), ["audio"], model.scorer.row_cost)
    tasks = [task for (task,) in rows.select(F.spark_partition_id()).collect()]
    assert tasks[0] not in tasks[1:]
    assert len(set(tasks[1:])) == 1


def test_recordings_are_not_monitored_as_images(spark, model):
    rows = spark.createDataFrame([(encode(make_sound(1)),)], "audio binary")
    groups, contents = classify_columns(rows, model.data.spec, "values", has_tags=False)
    assert (groups.others, contents) == (("audio",), {})


def test_a_resumable_job_does_not_warn_of_its_own_tasks(spark, model, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("sparkdl.api.inference.scoring_tasks.LONG_TASK_S", 0)
    monkeypatch.setattr("sparkdl.lake.output.resuming.MIN_ROWS", 1)
    monkeypatch.setattr(predict, "is_spark_requested", lambda _: True)
    model.save(tmp_path / "model")
    (tmp_path / "calls").mkdir()
    for i in range(4):
        (tmp_path / "calls" / f"{i}.wav").write_bytes(encode(make_sound(1, i)))
    predict.run(predict.parse_args([str(tmp_path / name) for name in ("model", "calls", "out.csv")]))
    assert len(pd.read_csv(tmp_path / "out.csv")) == 4
    assert "repartition" not in caplog.text


def test_a_folder_of_classes_gives_only_its_recordings(spark, tmp_path):
    files = [tmp_path / name / f"{i}.wav" for name in ("high", "low") for i in range(12)]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(encode(make_sound(0.1)))
    (tmp_path / "high" / "1.wav.json").write_text("{}")
    assert read_files(spark, tmp_path).count() == len(files)
