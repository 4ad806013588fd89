"""Scoring without Spark never replaces data that it has not read, and writes well-formed files."""

import csv
from datetime import timedelta

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.cli._local_predictions import write_local_predictions
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli._text_output import format_csv
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError
from sparkdl.lake.output.pins import Pins
from sparkdl.read.io.files import open_file_dataset
from tests.support.commands import read_files, require_success, run_command
from tests.support.releases import GOLDEN, make_rows

ROWS = pd.DataFrame({"x": [-1.0, 1.0] * 10, "y": ["a", "b"] * 10})
MODEL = GOLDEN / "aff6cf51/classification/model"


@pytest.fixture
def predict(tmp_path, monkeypatch):
    """The arguments of a command that has already scored the folder `in` into `out`, without Spark."""
    monkeypatch.setattr("sparkdl.cli.commands.predict.is_spark_requested", lambda _: False)
    (tmp_path / "in").mkdir()
    pq.write_table(make_rows(), tmp_path / "in/rows.parquet")
    command = ("predict", MODEL, tmp_path / "in", tmp_path / "out", "--overwrite")
    require_success(*command)
    return command


def test_markers_and_text_options_do_not_stop_predict(predict, tmp_path):
    markers = dict.fromkeys(["_DONE", ".keep", "READY", "job-7.done", "_checked.flag"], "") | {"_OK": "run 7"}
    for name, text in markers.items():
        for folder in ("in", "out"):
            (tmp_path / folder / name).write_text(text)
    require_success(*predict, "--option", "header=true")
    assert pq.read_table(list((tmp_path / "out").glob("part-*"))).num_rows == 48
    assert {name: (tmp_path / "out" / name).read_text() for name in markers} == markers


@pytest.mark.parametrize(("name", "size"), [("_notes.txt", 9), ("DONE", 9), ("_DONE", 5000), ("sales.csv", 0)])
@pytest.mark.quick_sample
def test_file_that_may_be_data_is_no_marker(predict, tmp_path, name, size):
    (tmp_path / "out" / name).write_text("x" * size)
    before = read_files(tmp_path / "out")
    result = run_command(*predict)
    assert (result.code, name in result.text, read_files(tmp_path / "out")) == (2, True, before)


@pytest.fixture
def workbook(tmp_path):
    path = tmp_path / "input" / "book.xlsx"
    path.parent.mkdir()
    with pd.ExcelWriter(path) as writer:
        ROWS.to_excel(writer, sheet_name="new", index=False)
        ROWS.to_excel(writer, sheet_name="ledger", index=False)
    return path


def test_scoring_in_place_keeps_a_workbook(workbook):
    model = sparkdl.fit(ROWS, [sparkdl.nn.Dense(2)], sparkdl.DataSpec(["x"], "y"), training={"epochs": 1}, workers=1)
    files = open_file_dataset(DataFiles(str(workbook.parent), options={"sheet": "new"}), info=model.data)
    output = PredictionOutputOptions(str(workbook.parent), "parquet", {}, (), (), True)
    with pytest.raises(ConfigError, match=r"book\.xlsx"):
        write_local_predictions(model.scorer, files, output, Pins())
    assert workbook.is_file()


@pytest.mark.parametrize("options", [(), ("--output-format", "csv")])
def test_a_workbook_is_no_output(workbook, options):
    result = run_command("predict", "model", workbook, workbook, "--overwrite", *options)
    assert (result.code, workbook.is_file()) == (2, True)
    assert "cannot be written as .xlsx" in result.text


def test_a_value_with_a_comma_stays_in_its_column():
    batch = pa.record_batch({"wait": [timedelta(days=1)], "prediction": ["b"]})
    assert list(csv.reader(format_csv(batch.schema, [batch], (), ",", '"', "\n")))[1] == ["1 day, 0:00:00", "b"]


def test_system_files_do_not_stop_an_overwrite(predict, tmp_path):
    (tmp_path / "model").mkdir()
    for folder in ("in", "out", "model"):
        for name in ("Thumbs.db", "a.csv:Zone.Identifier"):
            (tmp_path / folder / name).write_bytes(bytes(5000))
    require_success(*predict)
    sparkdl.load(MODEL).save(tmp_path / "model", overwrite=True)
    assert pq.read_table(list((tmp_path / "out").glob("part-*"))).num_rows == 48
    assert len(list(tmp_path.glob("*/Thumbs.db"))) == 3


@pytest.mark.parametrize("name", ["a.json", "a.NDJSON"])
def test_a_json_suffix_gives_json_lines(predict, tmp_path, name):
    for _ in ("create", "replace"):
        require_success(*predict[:3], tmp_path / name, "--overwrite")
    assert len(pd.read_json(tmp_path / name, lines=True)["prediction"]) == 48


def test_a_parquet_folder_of_an_earlier_release_keeps_its_format(predict, tmp_path, caplog):
    folder = (tmp_path / "out").rename(tmp_path / "out.json")
    require_success(*predict[:3], folder, "--overwrite")
    assert pq.read_table(folder).num_rows == 48
    assert caplog.text.count("stays a Parquet folder") == 1


def test_a_suffix_chooses_the_options_of_the_writer(spark, predict, tmp_path):
    require_success(*predict[:3], tmp_path / "a.tsv.gz")
    rows = pd.read_csv(tmp_path / "a.tsv.gz", sep="\t")
    assert rows["prediction"].tolist() == pq.read_table(tmp_path / "out")["prediction"].to_pylist()


def test_a_table_keeps_its_format_whatever_its_suffix(spark, predict, tmp_path):
    table = tmp_path / "out.json"
    require_success(*predict[:3], table, "--output-format", "delta")
    require_success(*predict[:3], table, "--overwrite")
    assert pytest.importorskip("deltalake").DeltaTable(table).version() == 1
