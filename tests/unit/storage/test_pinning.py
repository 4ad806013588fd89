"""Pinned files reveal what another writer has done."""

import os

import pytest

from sparkdl.errors import ConflictError, DataError
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.pinning import pin_files, require_unchanged


def replace_keeping_size_and_time(path):
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # the kernel's clock ticks every few milliseconds
        path.write_text("b")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (replace_keeping_size_and_time, "day=1/a.csv was replaced"),
        (os.remove, "day=1/a.csv was deleted"),
        (lambda path: path.with_name("b.csv").write_text("b"), "day=1/b.csv was added"),
    ],
    ids=["replaced", "deleted", "added"],
)
def test_changed_file_is_named_in_a_conflict_that_schedules_retry(tmp_path, change, message):
    (tmp_path / "day=1").mkdir()
    (tmp_path / "day=1/a.csv").write_text("a")
    pinned = pin_files(LocalFiles(), str(tmp_path))
    change(tmp_path / "day=1/a.csv")
    with pytest.raises(ConflictError, match=message) as caught:
        require_unchanged("lake", pinned, pin_files(LocalFiles(), str(tmp_path)))
    assert isinstance(caught.value, DataError)
    assert caught.value.exit_code == 1


def test_hidden_files_and_allowed_additions_are_no_conflict(tmp_path):
    (tmp_path / "a.csv").write_text("a")
    pinned = pin_files(LocalFiles(), str(tmp_path))
    (tmp_path / "_SUCCESS").touch()
    require_unchanged("lake", pinned, pin_files(LocalFiles(), str(tmp_path)))
    (tmp_path / "b.csv").touch()
    require_unchanged("lake", pinned, pin_files(LocalFiles(), str(tmp_path)), allow_added=True)
    assert list(pin_files(LocalFiles(), str(tmp_path / "a.csv"))) == [""]
    assert pin_files(LocalFiles(), str(tmp_path / "missing")) == {}
