"""Files beside the data, and what survives a second scan or scoring."""

import json

import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.data import DataFiles, read_path
from sparkdl.errors import DataError
from sparkdl.read.io.files import open_file_dataset
from tests.support.text_files import CSV, ROWS, VARIANTS


def test_readme_is_not_data(tmp_path):
    (tmp_path / "a.csv").write_bytes(CSV)
    (tmp_path / "README.md").write_text("# Sales\nExported daily\n")
    assert pa.Table.from_batches(read_path(tmp_path)).to_pylist() == ROWS


def test_delta_table_is_read_as_parquet_only_on_request(tmp_path, caplog):
    for x in (1, 2):
        pytest.importorskip("deltalake").write_deltalake(tmp_path, pa.table({"x": [x]}), mode="overwrite")
    assert pa.Table.from_batches(read_path(tmp_path)).to_pydict() == {"x": [2]}
    assert sum(map(len, read_path(DataFiles(tmp_path, "parquet")))) == 2
    assert "deleted and uncommitted rows" in caplog.text


def test_layout_warning_survives_a_second_scan(tmp_path, caplog):
    (tmp_path / "a.csv").write_bytes(b"Report\n" + VARIANTS["backslashes.csv"])
    open_file_dataset(tmp_path)
    assert "above the header" in caplog.text


def test_keys_keep_leading_zeros_when_scoring(tmp_path):
    (tmp_path / "a.csv").write_text("id,x,y\n007,1,a\n008,2,b\n")
    model = sparkdl.fit(tmp_path, "mlp", DataSpec("x", "y", key=("id",)), training={"epochs": 1}, workers=1)
    assert next(open_file_dataset(tmp_path, info=model.data).batches())["id"].to_pylist() == ["007", "008"]


@pytest.mark.parametrize(("name", "text"), [("a.csv", "x\n1\n"), ("a.txt", "x\n1\n"), ("a.json", '{"x": 1}\n')])
@pytest.mark.parametrize("backup", ["{}.bak", "{}~", "{}.ORIG", "a.tmp", "#{}#", "~${}", "{}.bak.1", "{}.old.gz"])
def test_backup_files_are_skipped_with_a_warning(tmp_path, caplog, name, text, backup):
    for file in (name, f"b.old.{name}", backup.format(name)):
        (tmp_path / file).write_text(text)
    assert sum(map(len, read_path(tmp_path))) == 2
    assert backup.format(name) in caplog.text


def test_backup_file_is_read_only_by_its_own_path(tmp_path):
    (tmp_path / "a.csv.bak").write_text("x\n1\n")
    assert sum(map(len, read_path(DataFiles(tmp_path / "a.csv.bak", "csv")))) == 1
    with pytest.raises(DataError, match="only backup or temporary files"):
        open_file_dataset(DataFiles(tmp_path, "csv"))


def test_multiline_option_reads_an_indented_json_object(tmp_path):
    (tmp_path / "a.json").write_text(json.dumps({"x": 1, "y": "a"}, indent=2))
    rows = read_path(DataFiles(tmp_path / "a.json", options={"multiLine": True}))
    assert pa.Table.from_batches(rows).to_pylist() == [{"x": 1, "y": "a"}]


SYSTEM_FILES = ("Thumbs.db", "ehthumbs.db", "Desktop.ini", ".DS_Store", "._a.csv", "a.csv\uf03aZone.Identifier")


def write_beside_system_files(folder, suffix, names):
    rows = pd.DataFrame({"x": [1, 2]})
    getattr(rows, f"to_{suffix}")(folder / f"a.{suffix}", index=False)
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text("[ZoneTransfer]\nZoneId=3\n")


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_system_files_are_not_data(tmp_path, suffix, caplog):
    others = ("a.csv:Zone.Identifier", "Icon\r", "$RECYCLE.BIN/$R1.csv", "@eaDir/a.csv@SynoEAStream")
    write_beside_system_files(tmp_path, suffix, (*SYSTEM_FILES, *others))
    assert pa.Table.from_batches(read_path(tmp_path)).to_pydict() == {"x": [1, 2]}
    assert not caplog.text


@pytest.mark.versions
@pytest.mark.parametrize(("suffix", "names"), [("csv", SYSTEM_FILES), ("parquet", SYSTEM_FILES), ("parquet", ["z.md"])])
def test_system_files_are_not_data_on_spark(spark, tmp_path, suffix, names):
    from sparkdl.data.spark.files import read_files

    write_beside_system_files(tmp_path, suffix, names)
    assert [row.asDict() for row in read_files(spark, tmp_path).collect()] == [{"x": 1}, {"x": 2}]
