"""Identification of what a path holds, on the local disk and on S3."""

import shutil

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog import load_catalog

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.storage.arrow_fs import ArrowFiles
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.filesystems import arrow_filesystem, open_filesystem
from sparkdl.storage.location import Location
from tests.support.commands import read_files
from tests.support.releases import GOLDEN
from tests.support.s3 import run_s3_server

ROWS = pa.table({"x": [1, 2], "day": [1, 2]})
PART = "part-00000-8eb7f29a-e6a1-436e-a638-bbf0a7953f09.c000.snappy.parquet"
MODEL = GOLDEN / "aff6cf51/classification/model"
KINDS = {
    "absent": "missing",
    "delta": "table",
    "delta/": "table",
    "delta/day=1": "inside_table",
    "delta/day=9/hour=1": "inside_table",
    "delta/_delta_log": "inside_table",
    "delta/_checkpoints/job": "missing",
    "delta/../scores": "part_files",
    "db/iceberg": "table",
    "db/iceberg/data": "inside_table",
    "db": "other_files",
    "model": "model",
    "model/model.json": "model",
    "model/metrics.json": "missing",
    "scores": "part_files",
    "interrupted": "empty",
    "photos": "other_files",
    "photos/metadata/labels.metadata.json": "file",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("locations")
    deltalake.write_deltalake(folder / "delta", ROWS, partition_by="day")
    catalog = load_catalog("c", type="sql", uri="sqlite:///:memory:", warehouse=folder.as_uri())
    catalog.create_namespace("db")
    catalog.create_table("db.iceberg", ROWS.schema).append(ROWS)
    catalog.engine.dispose()
    shutil.copytree(MODEL, folder / "model")
    files = [f"scores/day=1/{PART}", f"scores/day=1/.{PART}.crc", "scores/_SUCCESS", f"interrupted/_temporary/0/{PART}"]
    for name in [*files, "photos/metadata/labels.metadata.json"]:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(ROWS, folder / name)
    return folder


@pytest.mark.parametrize(("name", "kind"), KINDS.items())
def test_local_path(folder, name, kind):
    assert Location(LocalFiles(), f"{folder}/{name}").kind == kind


def test_relative_paths_urls_and_links_lead_to_the_table(folder, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(folder / "delta/day=1")
    monkeypatch.chdir(folder / "delta")
    for path in ("day=1", f"file://{folder}/delta/day=1", str(tmp_path / "link")):
        assert Location(LocalFiles(), path).table == ("delta", str(folder / "delta"))


@pytest.mark.long
@pytest.mark.parametrize("client", ["obstore", "arrow"])
def test_object_store(folder, client):
    with run_s3_server() as s3:
        files = open_filesystem(s3.url)
        for name, data in read_files(folder).items():
            s3.put(name, data)
        if client == "arrow":
            files = ArrowFiles(s3.url, filesystem=arrow_filesystem(f"{s3.url}/"))
        assert {name: Location(files, f"{s3.url}/{name}").kind for name in KINDS} == KINDS


@pytest.mark.parametrize("name", ["delta", "delta/model", "db/iceberg/data/model"])
def test_python_api_writes_nothing_into_a_table(folder, name):
    model, before = sparkdl.load(MODEL), read_files(folder)
    for write in (lambda path: model.save(path, overwrite=True), model.save_onnx, model.report().save):
        with pytest.raises(ConfigError, match=r"the (Delta|Iceberg) table"):
            write(folder / name)
    assert read_files(folder) == before


def test_a_table_in_a_model_folder_outlives_the_model(tmp_path):
    path = shutil.copytree(MODEL, tmp_path / "model")
    deltalake.write_deltalake(path / "scores", ROWS)
    before = read_files(path / "scores")
    sparkdl.load(MODEL).save(path, overwrite=True)
    assert read_files(path / "scores") == before
