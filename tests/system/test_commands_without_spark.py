"""Commands on small local files start no Spark, and write what Spark writes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.cli import _engine
from tests.support.commands import require_success
from tests.support.spark_processes import environment

pytestmark = pytest.mark.long

SMALL_MODEL = ("--set", "model.name=tabular", "--set", "model.hidden=16", "--set", "model.members=2")
ALL_COLUMNS = ("--class-probabilities", "--top-k", "1", "--attributions", "--skip-invalid")
OUTPUTS = {
    f"{source}-{name}": ("model", f"new.{source}", *flags)
    for source, name, *flags in [
        ("parquet", "out.csv", *ALL_COLUMNS),
        ("parquet", "out.jsonl", *ALL_COLUMNS),
        ("parquet", "out.parquet", *ALL_COLUMNS),
        ("csv", "out.csv"),
        ("csv", "folder"),
    ]
}
RUN_ALL = """
import json, sys
from sparkdl.__main__ import main
codes = [main(command) for command in json.loads(sys.argv[1])]
assert "pyspark" not in sys.modules
print(codes)
"""
REQUEST_SPARK = """
import os, sys
from sparkdl.cli._engine import is_spark_requested
for name, value in (("SPARK_CONF_DIR", sys.argv[1]), ("MASTER", "local[1]")):
    assert not is_spark_requested(None)
    os.environ[name] = value
    assert is_spark_requested(None), name
    del os.environ[name]
"""


def run_without_spark(folder, *commands):
    """Run commands in a new process, and return their exit codes."""
    command = [sys.executable, "-c", RUN_ALL, json.dumps(commands)]
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def assert_equal_but_for_rounding(actual, expected):
    """Compare texts exactly, except for the last digits of long numbers, which depend on how the rows are batched."""
    parts = [re.split(r"(-?\d\.\d{9,}(?:[Ee]-\d+)?)", text) for text in (actual, expected)]
    assert parts[0][::2] == parts[1][::2]
    numbers = [list(map(float, each[1::2])) for each in parts]
    assert numbers[0]
    assert numbers[0] == pytest.approx(numbers[1], rel=1e-4, abs=1e-6)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("local")
    x = np.random.default_rng(0).normal(size=200)
    pd.DataFrame({"x": x, "y": np.where(x > 0, "yes", "no")}).to_csv(folder / "train.csv", index=False)
    columns = {
        "x": [1e-5, -2.5, 12345678.0, None, 0.25],
        "n": [1, 2, None, 4, 5],
        "single": pa.array([0.1, 1e10, float("nan"), float("inf"), None], pa.float32()),
        "text": ['a "b", c', "", "=1+1", " Köln ", "two\nlines"],
        "flag": [True, False, None, True, True],
        "day": [date(2024, 1, 31)] * 5,
        "naive": [datetime(2024, 1, 31, 1, 2, 3, 456000)] * 5,
        "instant": [datetime(2024, 7, 1, tzinfo=UTC)] * 5,
        "price": [Decimal("1.50")] * 5,
        "small": pa.array([200] * 5, pa.uint8()),
        "tags": [["a", None], [], None, ["é"], ["b"]],
    }
    pq.write_table(pa.table(columns), folder / "new.parquet")
    pa.table(columns).drop(["tags", "n"]).to_pandas().to_csv(folder / "new.csv")
    predictions = [["predict", *arguments[:2], name, *arguments[2:]] for name, arguments in OUTPUTS.items()]
    codes = run_without_spark(
        folder,
        ["train", "--data", "train.csv", "--label", "y", "--output", "model", "--test", "train.csv", *SMALL_MODEL],
        ["evaluate", "model", "train.csv", "--importance"],
        ["report", "model"],
        *predictions,
    )
    assert set(codes) == {0}
    return folder


@pytest.mark.parametrize("name", OUTPUTS)
def test_predictions_equal_those_of_spark(spark, folder, name):
    model, data, *flags = OUTPUTS[name]
    local = folder / name
    expected = folder / f"spark-{name}"
    require_success("predict", folder / model, folder / data, expected, *flags)
    if local.suffix in (".csv", ".jsonl"):
        assert_equal_but_for_rounding(*(path.read_text("utf-8") for path in (local, expected)))
        return
    frames = [spark.read.parquet(str(path)) for path in (local, expected)]
    assert frames[0].dtypes == frames[1].dtypes
    assert_equal_but_for_rounding(*(repr(frame.collect()) for frame in frames))
    assert (local / "_SUCCESS").exists() == (expected / "_SUCCESS").exists()


def test_probability_columns(folder):
    rows = pq.read_table(folder / "parquet-out.parquet").to_pylist()
    assert {row["prediction"] for row in rows} == {"no", "yes"}
    for row in rows:
        assert [row["probability_no"], row["probability_yes"]] == row["probability"]
        assert row["prediction_probability"] == row[f"probability_{row['prediction']}"]


def test_only_earlier_predictions_are_replaced(folder):
    (folder / "other").mkdir()
    pq.write_table(pa.table({"a": [1]}), folder / "other" / "part-00000.parquet")
    (folder / "bad.csv").write_text("x\n1\nword\n")
    predict = ["predict", "model", "train.csv"]
    codes = run_without_spark(
        folder,
        [*predict, "again"],
        ["predict", "model", "absent.csv", "again"],
        [*predict, "again", "--overwrite"],
        ["predict", "model", "bad.csv", "again", "--overwrite"],
        [*predict, "other", "--overwrite"],
        [*predict, "model", "--overwrite"],
    )
    assert codes == [0, 2, 0, 3, 2, 2]
    assert pq.read_table(folder / "again").num_rows == 200
    assert pq.read_table(folder / "other").column_names == ["a"]


def test_inputs_that_need_spark(folder, monkeypatch):
    path = str(folder / "train.csv")
    assert not _engine.needs_spark_to_read(path, None, {"sep": ","})
    assert _engine.needs_spark_to_read(path, None, {"comment": "#"})
    assert _engine.needs_spark_to_read(path, "orc", {})
    for other in ("shop.orders", "hdfs:///a.csv", f"{folder}/*.csv"):
        assert _engine.needs_spark_to_read(other, None, {})
    rows = pd.read_csv(path)
    packed = [str(folder / name) for name in ("rows.csv.zip", "rows.csv.xz", "rows.xlsx")]
    for other, write in zip(packed, (rows.to_csv, rows.to_csv, rows.to_excel), strict=True):
        write(other)
        assert not _engine.needs_spark_to_read(other, None, {})
    monkeypatch.setattr(_engine, "MAX_LOCAL_BYTES", 100)
    assert _engine.needs_spark_to_read(path, None, {})
    for other in packed:
        assert not _engine.needs_spark_to_read(other, None, {})


def test_a_configured_master_starts_spark(tmp_path):
    (tmp_path / "spark-defaults.conf").write_text("spark.master local[1]\n")
    subprocess.run([sys.executable, "-c", REQUEST_SPARK, tmp_path], env=environment(), check=True, timeout=600)


def test_the_program_prints_a_line_before_its_imports(tmp_path):
    command = [sys.executable, "-X", "importtime", "-m", "sparkdl", "report", "absent"]
    stderr = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True).stderr
    assert stderr.index("starting report") < stderr.index("numpy")


def test_a_workbook_trains_and_scores_on_spark(spark, folder):
    pd.read_csv(folder / "train.csv").to_excel(folder / "train.xlsx", index=False)
    data = folder / "train.xlsx"
    options = ("--label", "y", "--test", data, "--set", "training.epochs=1", *SMALL_MODEL)
    require_success("train", "--data", data, "--output", folder / "from-workbook", *options)
    require_success("predict", folder / "from-workbook", data, folder / "workbook.csv")
    assert len(pd.read_csv(folder / "workbook.csv")) == 200
