"""Lock files: waiting, takeover of stale locks, and heartbeats."""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from sparkdl.errors import ConfigError
from sparkdl.storage import lock
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.lock import Lock

FILES = LocalFiles()


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "folder" / ".lock")


def write_lock_file(path: str, **changes: Any) -> None:
    """A lock of this process, as another job might have left it."""
    with Lock(FILES, path, "the folder"):
        text = json.loads(FILES.read_bytes(path))
    FILES.write_bytes(path, json.dumps(text | changes).encode())


def test_error_names_the_live_owner(path: str) -> None:
    with (
        Lock(FILES, path, "The folder x"),
        pytest.raises(ConfigError, match=rf"^The folder x is in use by process {os.getpid()} of \S+ on \S+, since 2"),
        Lock(FILES, path, "The folder x"),
    ):
        pass
    assert os.listdir(os.path.dirname(path)) == []


def test_copied_lock_file_is_ignored(path: str, tmp_path: Path) -> None:
    with Lock(FILES, path, "the folder"):
        shutil.copytree(os.path.dirname(path), tmp_path / "copy")
        with Lock(FILES, str(tmp_path / "copy" / ".lock"), "the copy"):
            pass


def test_waiting_job_gets_the_lock_after_release(path: str) -> None:
    order = []

    def second() -> None:
        with Lock(FILES, path, "it", patience_s=120):
            order.append("second")

    with Lock(FILES, path, "it"):
        waiting = threading.Thread(target=second)
        waiting.start()
        time.sleep(2 * lock.POLL_S)
        order.append("first")
    waiting.join(120)
    assert order == ["first", "second"]


def test_lock_of_a_killed_process_is_taken_over(path: str, caplog: pytest.LogCaptureFixture) -> None:
    code = f"""
import os, signal
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.lock import Lock
Lock(LocalFiles(), {path!r}, "it").__enter__()
os.kill(os.getpid(), signal.SIGKILL)
"""
    died = subprocess.run([sys.executable, "-c", code], env={**os.environ, "PYTHONPATH": os.getcwd()}, check=False)
    assert died.returncode == -9
    assert FILES.exists(path)
    with Lock(FILES, path, "it"):
        assert json.loads(FILES.read_bytes(path))["pid"] == os.getpid()
    assert "it was in use by process" in caplog.text


def test_stale_lock_is_taken_over_after_pid_reuse(path: str) -> None:
    write_lock_file(path, born="1")
    with Lock(FILES, path, "it"):
        pass


def test_remote_lock_expires_when_heartbeat_stops(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "POLL_S", 0.01)
    write_lock_file(path, host="elsewhere")
    stop = threading.Event()

    def live() -> None:
        beat = 0
        while not stop.wait(0.05):
            FILES.write_bytes(f"{path}.alive", str(beat := beat + 1).encode())

    living = threading.Thread(target=live)
    living.start()
    try:
        with pytest.raises(ConfigError, match="on elsewhere, since"), Lock(FILES, path, "it"):
            pass
    finally:
        stop.set()
        living.join()
    monkeypatch.setattr(lock, "LEASE_S", 0.1)
    with Lock(FILES, path, "it") as mine:
        assert not mine.lost


def test_owner_sends_heartbeats_and_detects_takeover(
    path: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lock, "BEAT_S", 0.02)
    caplog.set_level(logging.WARNING)
    with Lock(FILES, path, "it") as mine:
        until(lambda: FILES.exists(f"{path}.alive"))
        FILES.write_bytes(path, b'{"token": "another"}')
        until(lambda: mine.lost)
    assert FILES.exists(path)  # it is the other's
    assert "it has been taken over by another job" in caplog.text


def until(condition: Any) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)
