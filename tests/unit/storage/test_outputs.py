"""An output replaces only its own files, and keeps the permissions and the link of its path."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from sparkdl.errors import ConfigError, ConflictError
from sparkdl.storage import staging
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.outputs import find_complete_folder, publish_folder, replace_rows, write_file
from sparkdl.storage.pinning import pin_replaced_files
from tests.support.commands import read_files
from tests.support.other_writers import other_writer

FILES = LocalFiles()
OLD, NEW = {"a": b"old", "b": b"old"}, {"a": b"new", "b": b"new"}


def contents(path: str) -> dict[str, bytes]:
    return {name: FILES.read_bytes(f"{path}/{name}") for name in FILES.listdir(path)}


def replace(path):
    return replace_rows(FILES, str(path), pin_replaced_files(FILES, str(path)))


def write_rows(path, *, as_file=False):
    with replace(path) as draft:
        FILES.write_bytes(draft if as_file else f"{draft}/part-1", b"new")


def read_mode(path):
    return path.stat().st_mode & 0o7777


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
    monkeypatch.setattr(staging, "PATIENCE_S", 0.0)
    path = str(tmp_path / "model")
    with staging.Lock(FILES, str(tmp_path / ".model.lock"), path), pytest.raises(ConfigError, match="model is in use"):
        publish_folder(FILES, path, NEW)
    publish_folder(FILES, path, NEW)


def test_replaced_folder_swaps_only_on_success(tmp_path: Path) -> None:
    path = tmp_path / "scored"
    for text in ("old", "new"):
        with replace(f"{path}/") as draft:
            Path(draft).mkdir()
            (Path(draft) / "part-0").write_text(text)
            assert not path.exists() or (path / "part-0").read_text() == "old"
        assert (path / "part-0").read_text() == text
    with pytest.raises(OSError, match="full"), replace(path) as draft:
        Path(draft).mkdir()
        raise OSError("full")
    assert (path / "part-0").read_text() == "new"
    assert [entry.name for entry in tmp_path.iterdir()] == ["scored"]


WRITERS = {
    "model": lambda path: publish_folder(FILES, str(path), {"part-1": b"new"}, overwrite=True),
    "rows": write_rows,
    "file of rows": lambda path: write_rows(path, as_file=True),
    "file": lambda path: write_file(FILES, str(path), b"new", lambda content: content == b"old"),
}


@pytest.mark.parametrize("kind", WRITERS)
def test_the_mode_the_group_and_the_link_are_kept(tmp_path, kind):
    real, link = tmp_path / "disk/real", tmp_path / "link"
    old, new = (real, real) if "file" in kind else (real / "part-0", real / "part-1")
    FILES.write_bytes(str(old), b"old")
    group = 4321 if os.geteuid() == 0 else os.getgroups()[-1]
    for path, mode in {real: 0o2750, old: 0o640}.items():
        os.chown(path, -1, group)
        path.chmod(mode)
    link.symlink_to(real)
    WRITERS[kind](link)
    assert link.is_symlink()
    assert new.read_bytes() == b"new"
    for path, mode in {real: 0o2750, new: 0o640}.items():
        assert (read_mode(path), path.stat().st_gid) == (mode, group)
    assert os.listdir(tmp_path / "disk") == ["real"]


def test_a_private_folder_that_becomes_a_file_stays_private_and_back(tmp_path):
    path = tmp_path / "out"
    write_rows(path)
    path.chmod(0o700)
    write_rows(path, as_file=True)
    assert read_mode(path) == 0o600
    write_rows(path)
    assert read_mode(path) == 0o700


@pytest.mark.parametrize(("mode", "expected"), [(0o755, 0o700), (0o775, 0o770)])
def test_only_the_writers_of_an_output_may_enter_its_staging_folder(tmp_path, mode, expected):
    write_rows(tmp_path / "out")
    (tmp_path / "out").chmod(mode)
    with replace(tmp_path / "out") as draft:
        assert read_mode(Path(draft).parent) == expected


def test_other_files_stay_and_are_never_replaced(tmp_path):
    path = tmp_path / "model"
    for name in ("a", "stale", "notes", "sub/data"):
        FILES.write_bytes(str(path / name), b"old")
    (path / "empty").mkdir()
    publish_folder(FILES, str(path), NEW, overwrite=True, is_own={"a", "b", "stale"}.__contains__)
    expected = NEW | {"notes": b"old", "sub/data": b"old"}
    assert read_files(path) == expected
    assert (path / "empty").is_dir()
    for name in ("notes", "sub"):
        with pytest.raises(ConfigError, match=f"model/{name} is not part"):
            publish_folder(FILES, str(path), {name: b"new"}, overwrite=True, is_own=NEW.__contains__)
    assert read_files(path) == expected


def test_markers_of_other_programs_stay_beside_new_rows(tmp_path):
    for name, data in {"part-0": b"old", "_SUCCESS": b"", "_DONE": b"", ".gitkeep": b""}.items():
        FILES.write_bytes(str(tmp_path / "out" / name), data)
    write_rows(tmp_path / "out")
    assert read_files(tmp_path / "out") == {"part-1": b"new", "_DONE": b"", ".gitkeep": b""}


def test_the_working_directory_is_replaced_from_inside(tmp_path, monkeypatch):
    write_rows(tmp_path / "out")
    monkeypatch.chdir(tmp_path / "out")
    publish_folder(FILES, ".", NEW, overwrite=True)
    assert contents(".") == NEW


MOUNTED = """
import os, subprocess
from tests.unit.storage.test_outputs import WRITERS
for kind, write in WRITERS.items():
    subprocess.run(["mount", "--bind", f"disk/{kind}", kind], check=True)
    write(kind)
"""


@pytest.mark.long
def test_mounted_folders_and_files_are_replaced(tmp_path):
    for folder, kind in itertools.product(("", "disk"), WRITERS):
        FILES.write_bytes(str(tmp_path / folder / (kind if "file" in kind else f"{kind}/part-0")), b"old")
    command = ["unshare", "--map-root-user", "--mount", sys.executable, "-c", MOUNTED]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": os.getcwd()}, timeout=120, check=True)
    assert read_files(tmp_path / "disk") == dict.fromkeys(
        ["model/part-1", "rows/part-1", "file of rows", "file"], b"new"
    )
    assert not list(tmp_path.rglob(".*"))


def test_a_backup_is_not_deleted_if_its_name_has_been_taken(tmp_path):
    FILES.write_bytes(f"{tmp_path}/.out.staging-0123abcd/old/a.csv", b"the only copy")
    FILES.write_bytes(f"{tmp_path}/.out.staging-0123abcd/intent.json", b'{"old": [""]}')
    FILES.write_bytes(f"{tmp_path}/out/a.csv", b"new rows")
    with pytest.raises(ConflictError, match=r"old/a\.csv.*Rename"):
        write_rows(tmp_path / "out")
    (tmp_path / "out/a.csv").rename(tmp_path / "out/b.csv")
    staging.remove_leftovers(FILES, str(tmp_path / "out"))
    assert read_files(tmp_path) == {"out/a.csv": b"the only copy", "out/b.csv": b"new rows"}


def test_a_job_that_has_lost_its_lock_commits_nothing(tmp_path):
    with staging.stage_output(FILES, str(tmp_path / "out")) as staged:
        FILES.write_bytes(staged.draft, b"a part")
        staged.lock.lost = True
        with pytest.raises(ConflictError, match="took over"):
            staged.commit(lambda name: True)
    assert not (tmp_path / "out").exists()


def test_a_running_jobs_partitions_are_not_removed_as_leftovers(tmp_path):
    with staging.stage_partitions(FILES, str(tmp_path)) as running:
        FILES.write_bytes(f"{running.draft}/day=1/part-0", b"new")
        staging.remove_leftovers(FILES, str(tmp_path))
        assert FILES.exists(running.draft)


@pytest.mark.parametrize("private", ["day=1", "day=1/part-0"])
def test_new_rows_are_as_private_as_any_that_they_replace(tmp_path, private):
    for day in (1, 2):
        FILES.write_bytes(f"{tmp_path}/out/day={day}/part-0", b"old")
    (tmp_path / "out" / private).chmod(0o700)
    write_rows(tmp_path / "out")
    assert read_mode(tmp_path / "out/part-1") == 0o600


def test_a_restored_folder_keeps_its_mode_and_the_files_that_a_user_has_renamed(tmp_path):
    for name in ("day=1/a.csv", "renamed.csv"):
        FILES.write_bytes(f"{tmp_path}/.out.staging-0123abcd/old/{name}", b"the only copy")
    (tmp_path / ".out.staging-0123abcd/old/day=1").chmod(0o700)
    FILES.write_bytes(f"{tmp_path}/.out.staging-0123abcd/intent.json", b'{"old": ["day=1", "a.csv"]}')
    FILES.write_bytes(f"{tmp_path}/out/day=1/b.csv", b"new rows")
    staging.remove_leftovers(FILES, str(tmp_path / "out"))
    assert sorted(read_files(tmp_path)) == ["out/day=1/a.csv", "out/day=1/b.csv", "out/renamed.csv"]
    assert read_mode(tmp_path / "out/day=1") == 0o700


@pytest.fixture
def shared_folder():
    """A folder that every account can reach. Only root can act as another account."""
    if os.geteuid():
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o777)
        yield Path(folder)


@contextmanager
def as_another_account():
    os.seteuid(4321)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.long
def test_another_account_reads_beside_a_draft_but_not_during_its_commit(shared_folder):
    path = shared_folder / "out"
    write_rows(path)

    def read():
        with as_another_account():
            staging.recover(FILES, str(path))

    def fail_to_read():
        with mock.patch.object(staging, "PATIENCE_S", 0), pytest.raises(ConflictError, match="may lack rows"):
            read()

    with other_writer(fail_to_read, "after sparkdl.storage.commit:Staging._move"), replace(path) as draft:
        FILES.write_bytes(f"{draft}/part-2", b"newer")
        read()


@pytest.mark.long
def test_an_unreadable_subfolder_stays(shared_folder):
    (shared_folder / "model/lost+found").mkdir(0o700, parents=True)
    (shared_folder / "model").chmod(0o777)
    with as_another_account():
        publish_folder(FILES, str(shared_folder / "model"), NEW, overwrite=True)
    assert sorted(os.listdir(shared_folder / "model")) == ["a", "b", "lost+found"]
