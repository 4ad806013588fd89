"""Workbooks, archives, Feather files, formats that are only named, and stray quotes."""

from __future__ import annotations

import shutil
import sqlite3
import zipfile
from contextlib import closing
from datetime import datetime
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import DataFiles, read_path
from sparkdl.errors import ConfigError, DataError
from tests.support.commands import require_success

WORKBOOKS = Path(__file__).parents[3] / "golden" / "workbooks"
FRAME = pd.DataFrame(
    {
        "n": [1, 2, 3],
        "price": [1.234, 5.678, 9.125],
        "text": ['say "a"; b', "Köln", "two\nlines"],
        "flag": [True, False, True],
        "at": [datetime(2024, 1, 2), datetime(2024, 1, 2, 3, 4, 5), datetime(2024, 2, 1, 6)],
    }
)
ROWS = FRAME.to_dict("records")


def write_zipped(path, write, member):
    write(path.parent / member)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.write(path.parent / member, f"export/{member}")
        archive.writestr(f"__MACOSX/export/._{member}", b"\0\5")
        archive.writestr(f"export/@eaDir/{member}@SynoEAStream", b"\0\5")
        archive.writestr("README.txt", "About the data")


WRITERS = {
    "a.xlsx": lambda path: FRAME.to_excel(path, index=False),
    **dict.fromkeys(("a.xls", "a.xlsb", "a.ods"), lambda path: shutil.copy(WORKBOOKS / path.name, path)),
    "a.feather": FRAME.to_feather,
    **dict.fromkeys(("a.csv.zip", "a.csv.xz", "a.csv.gz", "a.csv.bz2"), lambda path: FRAME.to_csv(path, index=False)),
    "a.jsonl.xz": lambda path: FRAME.to_json(path, orient="records", lines=True, date_format="iso"),
    "parquet.zip": lambda path: write_zipped(path, FRAME.to_parquet, "a.parquet"),
    "excel.zip": lambda path: write_zipped(path, lambda inner: FRAME.to_excel(inner, index=False), "a.xlsx"),
}


def read_rows(path, **options):
    return pa.Table.from_batches(list(read_path(DataFiles(path, options=options)))).to_pylist()


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.quick_sample
def test_files_are_read_whatever_their_extension(tmp_path, name):
    WRITERS[name](tmp_path / name)
    assert read_rows(tmp_path / name) == ROWS
    assert read_rows((tmp_path / name).rename(tmp_path / "download")) == ROWS


def test_spark_reads_the_same_rows(spark, tmp_path):
    from sparkdl.data.spark.files import read_files

    for name in ("a.xlsx", "a.feather", "a.csv.zip", "a.csv.xz"):
        WRITERS[name](tmp_path / name)
        assert [row.asDict() for row in read_files(spark, tmp_path / name).collect()] == ROWS
    with pytest.raises(DataError, match=r"excel format.*Parquet or CSV"):
        read_files(spark, f"{tmp_path}/*.xlsx")
    (tmp_path / "a.avro").write_bytes(b"Obj\x01")
    with pytest.raises(ConfigError, match="spark-avro_"):
        read_files(spark, tmp_path / "a.avro")
    (tmp_path / "a.tsv").write_text('n\ttext\n1\t"a\n2\tb\n3\tc"\n')
    assert read_files(spark, tmp_path / "a.tsv").count() == 3


@pytest.mark.long
def test_a_command_or_fit_logs_each_reader_warning_once(tmp_path, caplog):
    path = tmp_path / "a.xlsx"
    with pd.ExcelWriter(path) as writer:
        rows = pd.DataFrame({"x": np.arange(40), "y": ["a|b", "a", "b", "b|a"] * 10})
        rows.to_excel(writer, sheet_name="sales", index=False)
        pd.DataFrame({"note": ["draft"]}).to_excel(writer, sheet_name="notes", index=False)
    options = ("--output", tmp_path / "m", "--set", "training.epochs=1", "--set", "training.backend=threads")
    require_success("train", "--data", path, "--test", path, "--label", "y", *options)
    assert caplog.text.count("Only 'sales' is read") == 1
    sparkdl.fit(path, "mlp", sparkdl.DataSpec(["x"], "y", task="multilabel"), training={"epochs": 1}, workers=1)
    assert caplog.text.count("Only 'sales' is read") == 2


def test_sheets_are_named_and_can_be_selected(tmp_path):
    path = tmp_path / "a.xlsx"
    with pd.ExcelWriter(path) as writer:
        pd.DataFrame().to_excel(writer, sheet_name="blank")
        FRAME.to_excel(writer, sheet_name="sales", index=False, startrow=2, startcol=1)
        FRAME[:1].to_excel(writer, sheet_name="returns", index=False)
    with pytest.raises(DataError, match=r"'sales' and 'returns'.*\"sheet\": \"sales\""):
        read_rows(path)
    assert read_rows(path, sheet="sales") == ROWS
    assert len(read_rows(path, sheet="returns")) == 1
    with pytest.raises(ConfigError, match=r"sheet.*'costs'"):
        read_rows(path, sheet="costs")


def write_database(path):
    with closing(sqlite3.connect(path)) as connection:
        FRAME[["n"]].to_sql("rows", connection)


def write_two_members(path):
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("train.csv", "a\n1\n")
        archive.writestr("test.csv", "a\n2\n")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.pkl", FRAME.to_pickle),
        ("a.dta", FRAME[["n"]].to_stata),
        ("a.csv.tar.gz", FRAME.to_csv),
        ("a.db", write_database),
        ("a.npy", lambda path: np.save(path, np.ones(3))),
        ("a.h5", lambda path: path.write_bytes(b"\x89HDF\r\n\x1a\n" + bytes(40))),
        ("a.html", lambda path: path.write_text("<!DOCTYPE html>\n<p>Sign in</p>\n")),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_formats_get_the_list_of_supported_ones(tmp_path, name, write):
    write(tmp_path / name)
    (tmp_path / "renamed.csv").write_bytes((tmp_path / name).read_bytes())
    for path in (tmp_path / name, tmp_path / "renamed.csv"):
        with pytest.raises(DataError, match=r"does not read\. Save the table as Parquet, CSV"):
            read_rows(path)


def test_an_archive_with_two_tables_is_refused(tmp_path):
    write_two_members(tmp_path / "a.zip")
    with pytest.raises(DataError, match=r"train\.csv, test\.csv"):
        read_rows(tmp_path / "a.zip")


@pytest.mark.parametrize("name", ["a.xlsx", "a.feather", "a.csv.zip", "a.csv.xz"])
def test_truncated_files_are_errors(tmp_path, name):
    path = tmp_path / name
    WRITERS[name](path)
    path.write_bytes(path.read_bytes()[:-30])
    with pytest.raises(DataError, match="incomplete"):
        read_rows(path)


@pytest.mark.parametrize("texts", [['"a', "b", 'c"', "d"], ['"', '"', "c"], ['"a" b', "c"], ["a", '"b', "c"]], ids=str)
def test_unquoted_tsv_keeps_every_row(tmp_path, texts, caplog):
    (tmp_path / "a.tsv").write_text("text\tn\n" + "".join(f"{text}\t1\n" for text in texts))
    assert [row["text"] for row in read_rows(tmp_path / "a.tsv")] == texts
    assert "ordinary characters" in caplog.text


def test_quoted_tsv_keeps_its_line_breaks(tmp_path, caplog):
    FRAME.to_csv(tmp_path / "a.tsv", sep="\t", index=False)
    assert read_rows(tmp_path / "a.tsv") == ROWS
    assert not caplog.text


def test_a_member_with_a_leading_underscore_is_data(tmp_path):
    with zipfile.ZipFile(tmp_path / "years.zip", "w") as archive:
        for member in ("a.csv", "_2023.csv", "_SUCCESS"):
            archive.writestr(member, FRAME.to_csv(index=False))
    with pytest.raises(DataError, match=r"has 2 \(a.csv, _2023.csv\)"):
        read_rows(tmp_path / "years.zip")


@pytest.mark.parametrize(
    ("texts", "options", "is_refused"),
    [
        (["900", "1.490"], {}, True),
        (["900", "1.490"], {"decimal": "."}, False),
        (["900", "1.495"], {}, False),
        (["900.000", "1.490"], {}, False),
    ],
)
def test_dots_that_look_like_thousands_separators_need_the_option(tmp_path, texts, options, is_refused):
    pd.DataFrame({"n": [1, 2], "price": texts}).to_csv(tmp_path / "a.csv", index=False)
    if is_refused:
        with pytest.raises(DataError, match="option decimal"):
            read_rows(tmp_path / "a.csv")
        assert [row["price"] for row in read_rows(tmp_path / "a.csv", decimal=",")] == [900, 1490]
    else:
        assert [row["price"] for row in read_rows(tmp_path / "a.csv", **options)] == [*map(float, texts)]
