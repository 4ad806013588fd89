"""The `Files` contract for local, Hadoop and Arrow file systems, with plain paths and `file:` URLs."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.read.spark.hadoop_fs import get_session_filesystem, to_spark_url
from sparkdl.storage.arrow_fs import ArrowFiles
from sparkdl.storage.files import Files, LocalFiles, NotARegularFileError, make_temporary_path
from sparkdl.storage.filesystems import open_filesystem
from sparkdl.storage.hadoop_files import HadoopFiles
from sparkdl.storage.outputs import publish_folder
from sparkdl.storage.records import encode_json
from tests.support.lakes import day


class Place(NamedTuple):
    files: Files
    root: str  # as the files know it
    folder: Path  # the same folder


@pytest.fixture(
    params=[
        "local",
        "local-uri",
        "arrow-uri",
        *(pytest.param(kind, marks=pytest.mark.long) for kind in ("hadoop", "hadoop-uri")),
    ]
)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Place:
    kind, _, uri = request.param.partition("-")
    if kind == "hadoop":
        files: Files = HadoopFiles(request.getfixturevalue("spark"))
    else:
        files = LocalFiles() if kind == "local" else ArrowFiles("file://")
    folder = tmp_path / "with space, 100%"
    folder.mkdir()
    return Place(files, f"{'file://' if kind == 'arrow' else 'file:'}{folder}" if uri else str(folder), folder)


def tree(folder: Path) -> dict[str, bytes]:
    """Every file below, hidden ones and leftovers too."""
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.parametrize("data", [b"", b"\x00\xff" * 100_000], ids=["empty", "binary"])
def test_bytes_round_trip(place: Place, data: bytes) -> None:
    files, root, folder = place
    files.write_bytes(f"{root}/a/b/data", data)
    assert files.read_bytes(f"{root}/a/b/data") == data
    assert tree(folder) == {"a/b/data": data}


def test_write_replaces_existing_file(place: Place) -> None:
    files, root, folder = place
    for data in (b"long text", b"short"):
        files.write_bytes(f"{root}/x", data)
    assert tree(folder) == {"x": b"short"}


def test_create_is_exclusive(place: Place) -> None:
    files, root, folder = place
    assert files.create(f"{root}/new/lock", b"first") is True
    assert files.create(f"{root}/new/lock", b"second") is False
    assert tree(folder) == {"new/lock": b"first"}
    assert files.size(f"{root}/new/lock") == 5
    assert files.room(f"{root}/new/lock") > 0


def test_reading_a_folder_raises(place: Place) -> None:
    files, root, _ = place
    files.mkdirs(f"{root}/new")
    for act in (files.read_bytes, files.size):
        with pytest.raises(NotARegularFileError, match=r"is .*a folder.*new"):
            act(f"{root}/new")


def test_listing_and_existence(place: Place) -> None:
    files, root, _ = place
    files.mkdirs(f"{root}/b/c")
    files.mkdirs(f"{root}/b/c")
    files.write_bytes(f"{root}/a", b"1")
    files.write_bytes(f"{root}/.hidden", b"1")
    assert files.listdir(root) == [".hidden", "a", "b"]
    assert files.listdir(f"{root}/b") == ["c"]
    assert [files.exists(f"{root}/{name}") for name in ("a", "b", "b/c", "d")] == [True, True, True, False]


def test_delete_removes_files_and_folders(place: Place) -> None:
    files, root, folder = place
    files.write_bytes(f"{root}/b/c/d", b"1")
    files.write_bytes(f"{root}/a", b"1")
    for name in ("a", "b", "never"):
        files.delete(f"{root}/{name}")
    assert list(folder.iterdir()) == []


def test_rename_never_overwrites(place: Place) -> None:
    files, root, folder = place
    files.write_bytes(f"{root}/a/x", b"1")
    files.write_bytes(f"{root}/y", b"2")
    files.rename(f"{root}/a", f"{root}/b")
    files.rename(f"{root}/y", f"{root}/z")
    assert tree(folder) == {"b/x": b"1", "z": b"2"}
    files.mkdirs(f"{root}/c")
    for source, target in (("b", "c"), ("z", "b"), ("b", "z")):
        with pytest.raises(FileExistsError, match=target):
            files.rename(f"{root}/{source}", f"{root}/{target}")
    assert tree(folder) == {"b/x": b"1", "z": b"2"}


def test_missing_path_raises_file_not_found(place: Place) -> None:
    files, root, _ = place
    for act in (
        lambda: files.read_bytes(f"{root}/no"),
        lambda: files.listdir(f"{root}/no"),
        lambda: files.rename(f"{root}/no", f"{root}/other"),
    ):
        with pytest.raises(FileNotFoundError, match="no"):
            act()


def test_a_failed_write_leaves_nothing(place: Place) -> None:
    files, root, folder = place
    files.write_bytes(f"{root}/file", b"1")
    with pytest.raises(OSError, match="file"):
        files.write_bytes(f"{root}/file/below", b"2")
    files.mkdirs(f"{root}/folder")
    files.write_bytes(f"{root}/folder/x", b"1")
    with pytest.raises(OSError, match="folder"):
        files.write_bytes(f"{root}/folder", b"2")
    assert tree(folder) == {"file": b"1", "folder/x": b"1"}


def test_json_round_trips_with_non_finite_values(place: Place) -> None:
    files, root, _ = place
    files.write_bytes(f"{root}/x.json", encode_json({"a": [1, None, "é"], "b": (float("nan"), -float("inf"), 0.5)}))
    assert json.loads(files.read_bytes(f"{root}/x.json")) == {"a": [1, None, "é"], "b": ["nan", "-inf", 0.5]}


def test_publish_folder_replaces_only_with_overwrite(place: Place) -> None:
    files, root, folder = place
    publish_folder(files, f"{root}/deep/model", {"a": b"1", "b": b"2"})
    assert tree(folder) == {"deep/model/a": b"1", "deep/model/b": b"2"}
    with pytest.raises(FileExistsError, match="model exists"):
        publish_folder(files, f"{root}/deep/model", {"c": b"3"})
    assert tree(folder) == {"deep/model/a": b"1", "deep/model/b": b"2"}
    publish_folder(files, f"{root}/deep/model", {"c": b"3"}, overwrite=True)
    assert tree(folder) == {"deep/model/c": b"3"}


class Failing:
    """Files of which one operation breaks down at its n-th call."""

    def __init__(self, files: Files, operation: str, at: int) -> None:
        self.files, self.operation, self.left = files, operation, at

    def __getattr__(self, name: str) -> Any:
        if name == self.operation:
            self.left -= 1
            if self.left == 0:
                raise OSError("no space left")
        return getattr(self.files, name)


@pytest.mark.parametrize(("operation", "at"), [("write_bytes", 1), ("write_bytes", 2), ("rename", 1), ("rename", 2)])
@pytest.mark.parametrize("existing", [False, True])
def test_failed_publish_keeps_the_old_folder(tmp_path: Path, operation: str, at: int, existing: bool) -> None:
    before: Mapping[str, bytes] = {"model/old": b"0"} if existing else {}
    for name, data in before.items():
        LocalFiles().write_bytes(str(tmp_path / name), data)
    failing: Any = Failing(LocalFiles(), operation, at)
    contents = {"a": b"1", "b": b"2"}
    if (operation, at, existing) == ("rename", 2, False):
        publish_folder(failing, str(tmp_path / "model"), contents)  # takes one rename only
        return
    with pytest.raises(OSError, match="no space left"):
        publish_folder(failing, str(tmp_path / "model"), contents, overwrite=True)
    assert tree(tmp_path) == before


def test_temporary_path_is_a_unique_hidden_sibling() -> None:
    assert make_temporary_path("s3a://bucket/models/a/").startswith("s3a://bucket/models/.a.")
    assert make_temporary_path("a").startswith(".a.")
    assert make_temporary_path("a") != make_temporary_path("a")


def test_local_files_reject_urls() -> None:
    for act in (LocalFiles().read_bytes, LocalFiles().exists, LocalFiles().delete):
        with pytest.raises(ConfigError, match=r"s3a://bucket/x is not on this machine's disk"):
            act("s3a://bucket/x")


def test_bare_relative_file_names_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    LocalFiles().write_bytes("x", b"1")
    LocalFiles().rename("x", "y")
    assert tree(tmp_path) == {"y": b"1"}
    LocalFiles().delete("y")
    assert os.listdir() == []


def test_deleting_a_link_keeps_what_it_points_to(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")
    LocalFiles().delete(str(tmp_path / "link"))
    assert [p.name for p in tmp_path.iterdir()] == ["real"]


def test_files_for_uses_hadoop_only_for_remote_paths(spark: Any) -> None:
    assert isinstance(get_session_filesystem("/a/b"), LocalFiles)
    assert isinstance(
        get_session_filesystem("/a/b", spark), LocalFiles
    )  # the default file system of these tests is the disk
    assert isinstance(get_session_filesystem("file:/a/b", spark), LocalFiles)
    assert isinstance(get_session_filesystem("hdfs://host/a", spark), HadoopFiles)


def test_open_files_rejects_unknown_schemes() -> None:
    assert isinstance(open_filesystem("/a/b"), LocalFiles)
    assert isinstance(open_filesystem("file:/a/b"), LocalFiles)
    with pytest.raises(ConfigError, match="dbfs: cannot be reached from this process"):
        open_filesystem("dbfs:/a/b")


def test_an_unknown_file_system_is_an_os_error(spark: Any) -> None:
    with pytest.raises(OSError, match="nosuch"):
        HadoopFiles(spark).exists("nosuch://host/a")


@contextmanager
def hadoop_settings(spark: Any, settings: Mapping[str, str]) -> Iterator[None]:
    for key, value in settings.items():
        spark.conf.set(key, value)
    try:
        yield
    finally:
        for key in settings:
            spark.conf.unset(key)


def test_local_model_loads_when_the_default_file_system_is_remote(spark: Any, tmp_path: Path) -> None:
    spec, training = sparkdl.DataSpec(("x", "z"), "y"), sparkdl.Training(1)
    model = sparkdl.fit(day(1), sparkdl.nn.Dense(2), spec, training=training, workers=1)
    model.save(str(tmp_path / "local"))
    mounts = {"fs.defaultFS": "viewfs://models/", "fs.viewfs.mounttable.models.link./shared": tmp_path.as_uri()}
    with hadoop_settings(spark, mounts):
        model.save("/shared/remote")
        for path in (str(tmp_path / "local"), "/shared/remote"):
            assert sparkdl.load(path).params.tobytes() == model.params.tobytes()
    assert (tmp_path / "remote").is_dir()


def test_s3a_settings_are_translated_unless_only_s3a_supports_them(spark: Any) -> None:
    settings = {"fs.s3a.access.key": "a", "fs.s3a.bucket.b.access.key": "b", "fs.s3a.endpoint": "127.0.0.1:9"}
    settings["fs.s3a.secret.key"] = "s"
    settings["fs.s3a.bucket.encrypted.encryption.algorithm"] = "SSE-KMS"
    settings["fs.s3a.bucket.custom.aws.credentials.provider"] = "com.example.Provider"
    with hadoop_settings(spark, settings):
        translate = HadoopFiles(spark).translate_s3a_settings
    keys = {"aws_access_key_id": "b", "aws_secret_access_key": "s"}
    assert translate("b") == keys | {"aws_endpoint_url": "https://127.0.0.1:9"}
    assert translate("encrypted") is translate("custom") is None
    assert to_spark_url("s3://b/lake", spark) == "s3a://b/lake"
