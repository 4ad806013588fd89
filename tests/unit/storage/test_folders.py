"""Folder replacement leaves the old or the new contents, wherever the writer crashes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sparkdl.errors import ConfigError
from sparkdl.storage import folders
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.folders import find_complete_folder, publish_folder, replace_folder

FILES = LocalFiles()
OLD, NEW = {"a": b"old", "b": b"old"}, {"a": b"new", "b": b"new"}

# Publishes NEW over OLD, and is killed in the midst of its n-th call of an operation of the system.
KILLED = """
import os, signal, sys
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.folders import publish_folder

path, name, at, when = sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4]
operation, calls = getattr(os, name), 0

def dying(*args, **options):
    global calls
    calls += 1
    if (calls, when) == (at, "before"):
        os.kill(os.getpid(), signal.SIGKILL)
    result = operation(*args, **options)
    if (calls, when) == (at, "after"):
        os.kill(os.getpid(), signal.SIGKILL)
    return result

setattr(os, name, dying)
publish_folder(LocalFiles(), path, {"a": b"new", "b": b"new"}, overwrite=True)
"""


def contents(path: str) -> dict[str, bytes]:
    return {name: FILES.read_bytes(f"{path}/{name}") for name in FILES.listdir(path)}


@pytest.mark.parametrize("when", [pytest.param("before", marks=pytest.mark.long), "after"])
@pytest.mark.parametrize(("operation", "at"), [("replace", 1), ("replace", 2), ("rename", 1), ("rename", 2)])
@pytest.mark.quick_sample
def test_old_or_new_folder_survives_a_kill(tmp_path: Path, operation: str, at: int, when: str) -> None:
    path = str(tmp_path / "model")
    publish_folder(FILES, path, OLD)
    command = [sys.executable, "-c", KILLED, path, operation, str(at), when]
    died = subprocess.run(command, env={**os.environ, "PYTHONPATH": os.getcwd()}, timeout=120, check=False)
    assert died.returncode == -9
    assert contents(find_complete_folder(FILES, path, OLD)) == (
        NEW if (operation, at, when) == ("rename", 2, "after") else OLD
    )
    with pytest.raises(FileExistsError):
        publish_folder(FILES, path, NEW)
    publish_folder(FILES, path, NEW, overwrite=True)
    assert contents(path) == NEW
    assert os.listdir(tmp_path) == ["model"]


def test_unfinished_first_write_is_ignored(tmp_path: Path) -> None:
    path = str(tmp_path / "model")
    FILES.write_bytes(str(tmp_path / ".model.new-0123abcd/a"), b"half")
    assert find_complete_folder(FILES, path, NEW) == path
    publish_folder(FILES, path, NEW)
    assert os.listdir(tmp_path) == ["model"]


def test_leftovers_from_older_releases_are_cleaned_up(tmp_path: Path) -> None:
    path = str(tmp_path / "model")
    for name in (".model.0123abcd/a", ".model.0123abcd/b", ".model.txt", ".models.0123abcd/a"):
        FILES.write_bytes(str(tmp_path / name), b"old")
    assert contents(find_complete_folder(FILES, path, OLD)) == OLD
    publish_folder(FILES, path, NEW, overwrite=True)
    assert sorted(os.listdir(tmp_path)) == [".model.txt", ".models.0123abcd", "model"]


def test_locked_folder_cannot_be_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folders, "PATIENCE_S", 0.0)
    path = str(tmp_path / "model")
    with folders.Lock(FILES, str(tmp_path / ".model.lock"), path), pytest.raises(ConfigError, match="model is in use"):
        publish_folder(FILES, path, NEW)
    publish_folder(FILES, path, NEW)


def test_replaced_folder_swaps_only_on_success(tmp_path: Path) -> None:
    path = tmp_path / "scored"
    for text in ("old", "new"):
        with replace_folder(FILES, f"{path}/") as draft:
            Path(draft).mkdir()
            (Path(draft) / "part").write_text(text)
            assert not path.exists() or (path / "part").read_text() == "old"
        assert (path / "part").read_text() == text
    with pytest.raises(OSError, match="full"), replace_folder(FILES, str(path)) as draft:
        Path(draft).mkdir()
        raise OSError("full")
    assert (path / "part").read_text() == "new"
    assert [entry.name for entry in tmp_path.iterdir()] == ["scored"]
