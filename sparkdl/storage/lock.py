"""A lock file with a heartbeat, for mutual exclusion between jobs on any file system."""

from __future__ import annotations

import getpass
import json
import logging
import os
import posixpath
import secrets
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime
from types import TracebackType
from typing import Any, NamedTuple

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.upgrade import check_format_version

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
BEAT_S = 10.0  # heartbeat interval
LEASE_S = 35.0  # a lock expires after this long without a heartbeat
POLL_S = 0.25


class LockHeldError(ConfigError):
    """A lock cannot be acquired, because a running job holds it."""


class Lock:
    """Context manager that gives one job exclusive access to a resource.

    The lock file records its owner's process, host and user. A lock whose process has exited on this host is taken over
    immediately. Any other lock expires once its heartbeat file, `path.alive`, has not changed for LEASE_S. Clocks of
    different hosts are never compared.

    Args:
        files: File system of the lock file.
        path: Path of the lock file.
        what: Description of the resource, for messages.
        patience_s: How long to wait for a live owner to release the lock.

    Attributes:
        lost: Whether another job took over the lock, for example while this process was suspended.
        owner: Contents of the lock file, including `user`, `host` and a unique `token`.

    Raises:
        ConfigError: On entry, if another job still holds the lock after `patience_s`.
    """

    def __init__(self, files: Files, path: str, what: str, patience_s: float = 0.0) -> None:
        self.files, self.path, self.what, self.patience_s = files, path, what, patience_s
        self.lost = False
        self.owner: dict[str, Any] = _describe_current_process() | {"place": path, "format_version": FORMAT_VERSION}
        self._released = threading.Event()
        self._thread = threading.Thread(target=self._send_heartbeats, name="sparkdl-lock", daemon=True)

    def __enter__(self) -> Lock:
        deadline = time.monotonic() + self.patience_s
        previous, changed_at, alive = None, time.monotonic(), False
        while not self._try_create_lock_file():
            state, now = self._read_owner_and_heartbeat(), time.monotonic()
            if state.owner.get("token") == self.owner["token"]:
                break  # the write succeeded, but its response was lost and the client retried
            check_format_version(state.owner, FORMAT_VERSION, self.path, error=ConfigError)
            if state != previous:
                alive = previous is not None and state.owner == previous.owner  # only the heartbeat changed
                previous, changed_at = state, now
            running = _is_owner_process_running(state.owner) and not _is_copied_lock_file(state.owner, self.path)
            if running is False or now - changed_at > LEASE_S:
                self._remove_stale_lock_file(state)
            elif (running or alive) and now >= deadline:
                raise LockHeldError(
                    f"{self.what} is in use by {_format_owner(state.owner)}. Wait for that job to finish, or use "
                    f"another path. If the job is no longer running, delete {self.path}."
                )
            else:
                time.sleep(POLL_S)
        self._thread.start()
        return self

    def _remove_stale_lock_file(self, stale: _LockState) -> None:
        """Delete an expired lock file, unless it has changed since it was read.

        A second lock guards the deletion. Without it, two jobs could both see the expired file, and the slower job
        could delete the lock that the faster job has just acquired.
        """
        with Lock(self.files, f"{self.path}.lock", self.what, 2 * LEASE_S):
            if self._read_owner_and_heartbeat() == stale:
                owner = _format_owner(stale.owner)
                inform(log, "%s was in use by %s, which has stopped; taking over", self.what, owner)
                self.files.delete(self.path)

    def _try_create_lock_file(self) -> bool:
        """Try to create the lock file, and return whether that succeeded."""
        try:
            return self.files.create(self.path, json.dumps(self.owner).encode())
        except (PermissionError, NotADirectoryError, FileExistsError) as e:  # the last two if a parent is a file
            raise ConfigError(f"{self.what} cannot be written to: {e}. Fix its permissions or use another path.") from e

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._released.set()
        self._thread.join(BEAT_S)  # times out only if the file system hangs
        try:
            if not self._has_lost_ownership():
                delete = getattr(self.files, "delete_object", self.files.delete)
                delete(f"{self.path}.alive")
                delete(self.path)
        except Exception as e:  # the next job takes over the stale lock
            log.info("%s could not be removed: %s", self.path, e)

    def _send_heartbeats(self) -> None:
        beat = 0
        while not self._released.wait(BEAT_S):
            beat += 1
            try:
                if self._has_lost_ownership():
                    inform(log, "%s has been taken over by another job", self.what)
                    return
                self.files.write_bytes(f"{self.path}.alive", str(beat).encode())
            except Exception as e:  # a temporary storage failure must not end the job
                log.info("Could not write the heartbeat file %s.alive: %s", self.path, e)

    def _has_lost_ownership(self) -> bool:
        self.lost = self.lost or _read_owner(self.files, self.path).get("token") != self.owner["token"]
        return self.lost

    def _read_owner_and_heartbeat(self) -> _LockState:
        return _LockState(_read_owner(self.files, self.path), _read_file(self.files, f"{self.path}.alive"))


@contextmanager
def claim_path(files: Files, path: str) -> Iterator[None]:
    """Exclude other callers from a short block that creates `path`, on a file system without conditional writes.

    Each caller writes a claim of its own beside the path, and then lists the folder. Of any two callers, at least one
    sees the other's claim, and withdraws for a random time. This requires listings to show all completed writes.
    """
    folder, name = posixpath.split(path)
    prefix = f".{name}.claim-"
    first_seen: dict[str, float] = {}
    while True:
        owner = _describe_current_process()
        own = prefix + owner["token"]
        try:
            files.write_bytes(posixpath.join(folder, own), json.dumps(owner).encode())
            rivals = [entry for entry in list_folder(files, folder) if entry.startswith(prefix) and entry != own]
            if not rivals:
                yield
                return
        finally:
            files.delete(posixpath.join(folder, own))
        for rival in (posixpath.join(folder, entry) for entry in rivals):
            age_s = time.monotonic() - first_seen.setdefault(rival, time.monotonic())
            if age_s > LEASE_S or _is_owner_process_running(_read_owner(files, rival)) is False:
                files.delete(rival)
        time.sleep(secrets.SystemRandom().uniform(0, 4 * POLL_S))


def _read_owner(files: Files, path: str) -> dict[str, Any]:
    try:
        owner = json.loads(_read_file(files, path))
    except ValueError:
        return {}
    return owner if isinstance(owner, dict) else {}


def _read_file(files: Files, path: str) -> bytes:
    try:
        return files.read_bytes(path)
    except FileNotFoundError:
        return b""


class _LockState(NamedTuple):
    """The owner of a lock and its latest heartbeat. Each is empty if its file is missing."""

    owner: dict[str, Any]
    beat: bytes


def _describe_current_process() -> dict[str, Any]:
    """Return this process's host, PID, user, start time and a random token, which identify the owner of a lock file."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # an id without a name, as in many containers
        user = str(os.getuid())
    since = datetime.now().astimezone().isoformat(timespec="seconds")
    pid = os.getpid()
    process = {"host": _get_host_id(), "pid": pid, "born": _get_process_start_time(pid), "user": user, "since": since}
    return process | {"token": secrets.token_hex(8)}


def _get_host_id() -> str:
    """Return the host name and PID namespace, which together determine what a process id refers to."""
    with suppress(OSError):
        return f"{socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"
    return socket.gethostname()


def _get_process_start_time(pid: int) -> str:
    """Return a process's start time in kernel ticks, to detect reuse of its id. Return "" if it is unknown."""
    with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", encoding="latin-1") as f:
        state, *rest = f.read().rpartition(")")[2].split()
        return "dead" if state == "Z" else rest[18]
    return ""


def _is_owner_process_running(owner: Mapping[str, Any]) -> bool | None:
    """Return whether a lock owner's process is running, or None if it is on another host."""
    pid = owner.get("pid")
    if owner.get("host") != _get_host_id() or not isinstance(pid, int):
        return None
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:  # the process belongs to another user
        pass
    return _get_process_start_time(pid) == owner.get("born")


def _is_copied_lock_file(owner: Mapping[str, Any], path: str) -> bool:
    """Return whether the lock file was copied to `path` along with its folder, and so protects nothing."""
    try:
        return not os.path.samefile(str(owner.get("place")), path)
    except OSError:  # not a local file
        return False


def _format_owner(owner: Mapping[str, Any]) -> str:
    if not owner:
        return "another job"
    host = str(owner.get("host", "")).partition(" ")[0]
    return f"process {owner.get('pid')} of {owner.get('user')} on {host}, since {owner.get('since')}"
