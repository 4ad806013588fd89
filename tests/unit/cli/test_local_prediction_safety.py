"""Scoring without Spark never replaces data that it has not read, and writes well-formed files."""

import csv
from datetime import timedelta

import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.cli._local_predictions import write_local_predictions
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli._text_output import format_csv
from sparkdl.data import DataFiles
from sparkdl.data.io.files import open_file_dataset
from sparkdl.errors import ConfigError
from tests.support.commands import run_command

ROWS = pd.DataFrame({"x": [-1.0, 1.0] * 10, "y": ["a", "b"] * 10})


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
        write_local_predictions(model._scorer, files, output)
    assert workbook.is_file()


@pytest.mark.parametrize("options", [(), ("--output-format", "csv")])
def test_a_workbook_is_no_output(workbook, options):
    result = run_command("predict", "model", workbook, workbook, "--overwrite", *options)
    assert (result.code, workbook.is_file()) == (2, True)
    assert "cannot be written as .xlsx" in result.text


def test_a_value_with_a_comma_stays_in_its_column():
    batch = pa.record_batch({"wait": [timedelta(days=1)], "prediction": ["b"]})
    assert list(csv.reader(format_csv(batch.schema, [batch], True)))[1] == ["1 day, 0:00:00", "b"]
