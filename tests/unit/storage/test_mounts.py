"""Network and FUSE mounts that decline some system calls."""

from __future__ import annotations

import errno
import os
import shutil
import sys
from pathlib import Path
from typing import BinaryIO

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.cli._output import write_single_file
from sparkdl.storage import files
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.outputs import publish_folder
from sparkdl.storage.pinning import pin_replaced_files

FILES = LocalFiles()


def decline(monkeypatch: pytest.MonkeyPatch, code: int, *functions: str) -> None:
    def fail(*args: object, **options: object) -> None:
        raise OSError(code, os.strerror(code))

    for function in functions:
        monkeypatch.setattr(function, fail)


def read_tree(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_checkpoints_and_models_need_only_to_write_and_delete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = pd.DataFrame({"x": np.linspace(-1, 1, 40), "y": [0, 1] * 20})
    spec = sparkdl.DataSpec(features=("x",), label="y")
    calls = ("fsync", "rename", "link", "symlink", "chmod", "utime", "statvfs")
    replace = os.replace
    decline(monkeypatch, errno.ENOSYS, "fcntl.flock", *(f"os.{name}" for name in calls))
    # Shards are in a scratch folder on a real disk.
    monkeypatch.setattr(os, "replace", lambda a, b: (os.rename if str(tmp_path) in str(b) else replace)(a, b))
    for epochs in (1, 2):
        model = sparkdl.fit(rows, "mlp", spec, training={"epochs": epochs}, workers=1, checkpoints=str(tmp_path / "c"))
        model.save(str(tmp_path / "model"), overwrite=True)
    np.testing.assert_array_equal(sparkdl.load(str(tmp_path / "model")).params, model.params)
    assert sorted(os.listdir(tmp_path)) == ["c", "model"]


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EBADF, errno.ENOTSUP], ids=errno.errorcode.get)
def test_declined_sync_is_skipped(code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    decline(monkeypatch, code, "os.fsync")
    publish_folder(FILES, str(tmp_path / "f"), {"a": b"1"}, overwrite=False)
    assert read_tree(tmp_path) == {"f/a": b"1"}


@pytest.mark.parametrize("function", ["os.fsync", "os.rename", "os.replace"])
def test_lost_write_is_raised_and_keeps_the_old_contents(
    function: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_folder(FILES, str(tmp_path / "f"), {"a": b"old"}, overwrite=False)
    decline(monkeypatch, errno.EIO, function)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        publish_folder(FILES, str(tmp_path / "f"), {"a": b"new"}, overwrite=True)
    assert read_tree(tmp_path) == {"f/a": b"old"}


def test_folder_is_copied_with_one_warning_and_a_failed_copy_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    files._warn_no_rename.cache_clear()
    decline(monkeypatch, errno.EXDEV, "os.rename")
    publish_folder(FILES, str(tmp_path / "f"), {"a": b"1", "b/c": b"2"}, overwrite=False)
    assert caplog.text.count("cannot rename") == 1
    decline(monkeypatch, errno.ENOSPC, "shutil.copyfileobj")
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        FILES.rename(str(tmp_path / "f"), str(tmp_path / "g"))
    assert os.listdir(tmp_path) == ["f"]
    assert read_tree(tmp_path) == {"f/a": b"1", "f/b/c": b"2"}


def test_source_is_kept_until_its_copy_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Docker's overlay file system, on an ordinary disk, declines to rename a folder of the image."""
    FILES.write_bytes(str(tmp_path / "f/a"), b"1")
    decline(monkeypatch, errno.EXDEV, "os.rename")
    decline(monkeypatch, errno.EIO, "os.fsync")
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        FILES.rename(str(tmp_path / "f"), str(tmp_path / "g"))
    assert read_tree(tmp_path) == {"f/a": b"1"}


@pytest.mark.parametrize("name", ["", "/a"], ids=["file", "folder"])
def test_copy_keeps_a_target_that_appears_meanwhile(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_race(source: str, target: str) -> None:
        FILES.write_bytes(target + name, b"theirs")
        raise OSError(errno.ENOSYS, "no rename")

    FILES.write_bytes(f"{tmp_path}/f{name}", b"ours")
    monkeypatch.setattr(os, "rename", lose_race)
    with pytest.raises(FileExistsError):
        FILES.rename(str(tmp_path / "f"), str(tmp_path / "g"))
    assert read_tree(tmp_path) == {f"f{name}": b"ours", f"g{name}": b"theirs"}


def copy_three_bytes(reader: BinaryIO, writer: BinaryIO) -> None:
    writer.write(reader.read(3))
    if reader.read():
        raise OSError(errno.ENOSPC, "full")


def test_predictions_are_restored_if_the_new_ones_do_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output = tmp_path / "out.csv"
    output.write_bytes(b"old")
    pinned = pin_replaced_files(FILES, str(output))
    decline(monkeypatch, errno.ENOSYS, "os.rename", "os.replace")
    copy = shutil.copyfileobj
    monkeypatch.setattr(shutil, "copyfileobj", lambda a, b: (copy_three_bytes if b.name == str(output) else copy)(a, b))
    with pytest.raises(OSError, match="full"):
        write_single_file(lambda draft: FILES.write_bytes(f"{draft}/part-0", b"longer"), FILES, str(output), pinned)
    assert output.read_bytes() == b"old"


def test_file_is_restored_if_its_replacement_does_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    decline(monkeypatch, errno.ENOSYS, "os.replace")
    monkeypatch.setattr(shutil, "copyfileobj", copy_three_bytes)
    for data in (b"one", b"two"):
        FILES.write_bytes(str(tmp_path / "f"), data)
    for name in ("f", "new"):
        with pytest.raises(OSError, match="full"):
            FILES.write_bytes(str(tmp_path / name), b"three")
    assert read_tree(tmp_path) == {"f": b"two"}


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable without /proc")
def test_mount_that_reports_no_size_is_not_full() -> None:
    assert FILES.room("/proc/model") == sys.maxsize
