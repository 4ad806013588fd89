"""An in-memory file system with fault injection."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from sparkdl.storage.files import LocalFiles, NotARegularFileError


class Killed(BaseException):
    """Simulates the death of the process. Every later operation raises it too."""


class MemoryFiles:
    """`Files` backed by a dict. With `atomic` it behaves like a disk, otherwise like an object store.

    Mutating call number `ends_at` fails in the way that `how` selects: "killed before" it, "killed midway" through it,
    with a transient "error", or by succeeding with its response "lost".
    """

    def __init__(self, atomic: bool = True) -> None:
        self.contents: dict[str, bytes] = {}
        self.atomic = atomic
        self.calls, self.ends_at, self.how = 0, 0, "killed before"
        self._lock = threading.RLock()

    def read_bytes(self, path: str) -> bytes:
        self._raise_if_killed()
        with self._lock:
            if path not in self.contents and self._list_under(path):
                raise NotARegularFileError(f"{path} is a folder")
            if path not in self.contents:
                raise FileNotFoundError(path)
            return self.contents[path]

    def size(self, path: str) -> int:
        return len(self.read_bytes(path))

    def room(self, path: str) -> int:
        return 1 << 40

    def create(self, path: str, data: bytes) -> bool:
        def write() -> bool:
            if path in self.contents:
                return False
            self.contents[path] = data
            return True

        def halfway() -> None:
            if self.atomic and path not in self.contents:
                self.contents[path] = data[: len(data) // 2]

        return self._change(write, halfway)

    def write_bytes(self, path: str, data: bytes) -> None:
        self._change(lambda: self.contents.update({path: data}))

    def exists(self, path: str) -> bool:
        self._raise_if_killed()
        return path in self.contents or bool(self._list_under(path))

    def listdir(self, path: str) -> list[str]:
        self._raise_if_killed()
        with self._lock:
            paths = self._list_under(path)
        if not paths:
            raise FileNotFoundError(path)
        return sorted({name.removeprefix(f"{path}/").split("/")[0] for name in paths})

    def mkdirs(self, path: str) -> None:
        self._raise_if_killed()  # an empty folder is nothing here, as in an object store

    def delete(self, path: str) -> None:
        paths = [name for name in (path, *self._list_under(path)) if name in self.contents]

        def delete(names: list[str]) -> None:
            for name in names:
                self.contents.pop(name, None)

        self._change(lambda: delete(paths), lambda: delete(paths[: len(paths) // 2]))

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise FileExistsError(target)
        names = self._list_under(source) or [source]

        def move(some: list[str]) -> None:
            for name in some:
                self.contents[target + name.removeprefix(source)] = self.contents.pop(name)

        self._change(lambda: move(names), None if self.atomic else lambda: move(names[: len(names) // 2]))

    def restart(self) -> None:
        """Simulate a new process: faults are cleared and existing locks become stale."""
        self.ends_at = self.calls = 0
        for path, data in self.contents.items():
            if path.endswith("lock"):
                try:
                    owner = json.loads(data)
                except ValueError:
                    owner = {"host": "", "pid": 0}
                self.contents[path] = json.dumps(owner | {"born": "of another process"}).encode()

    def _list_under(self, path: str) -> list[str]:
        with self._lock:
            return [name for name in self.contents if name.startswith(f"{path}/")]

    def _raise_if_killed(self) -> None:
        if self.ends_at and self.calls >= self.ends_at and self.how.startswith("killed"):
            raise Killed

    def _change(self, act: Callable[[], Any], halfway: Callable[[], None] | None = None) -> Any:
        with self._lock:
            self._raise_if_killed()
            self.calls += 1
            if self.calls != self.ends_at:
                return act()
            if self.how == "killed midway" and halfway is not None:
                halfway()
            if self.how == "lost":
                act()
            raise Killed if self.how.startswith("killed") else OSError("the store does not answer")


def watch_changes(action: Callable[[], object], before_change: Callable[[], object]) -> None:
    """Run an action, and call `before_change` whenever the action is about to change the local disk."""

    def watch(act: Callable[..., Any]) -> Callable[..., Any]:
        def change(*args: Any) -> Any:
            before_change()
            return act(*args)

        return change

    with pytest.MonkeyPatch.context() as patched:
        for name in ("create", "write_bytes", "delete", "rename"):
            patched.setattr(LocalFiles, name, watch(getattr(LocalFiles, name)))
        action()


def run_until_killed(action: Callable[[], object], dies_at: int, root: str) -> bool:
    """Kill an action before its change number `dies_at` of the local disk. Return whether it got that far.

    The locks that it leaves under `root` then look like those of a process that has ended.
    """
    changes = 0

    def count() -> None:
        nonlocal changes
        changes += 1
        if changes >= dies_at:
            raise Killed

    with suppress(Killed):
        watch_changes(action, count)
    for path in Path(root).rglob("*lock"):
        path.write_text(json.dumps({**json.loads(path.read_text()), "born": "of a process that has ended"}))
    return changes >= dies_at
