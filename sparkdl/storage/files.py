"""Files as training needs them: a few operations on paths, the same on a disk, HDFS or an object store.

`LocalFiles` is the one for disks; `sparkdl.backends.spark.hadoop_fs` reaches all that Hadoop's file systems reach.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

from sparkdl.errors import ConfigError

__all__ = ["Files", "LocalFiles", "NoFileError", "aside"]


class NoFileError(OSError):
    """What lies at a path is a folder, a device or a pipe, not a file with an end."""


class Files(Protocol):
    """Paths are text, parts joined by "/". What is absent raises FileNotFoundError, other failures OSError.

    Every error names the path.
    """

    def read_bytes(self, path: str) -> bytes:
        """The whole file. Errors: NoFileError for anything but a file, at once."""

    def size(self, path: str) -> int:
        """The bytes of the file. Errors: as `read_bytes`."""

    def room(self, path: str) -> int:
        """The bytes that may still be written there, as far as the store knows; the path need not exist yet."""

    def create(self, path: str, data: bytes) -> bool:
        """Write a small new file; False, and nothing written, where there is one: of two who try, one succeeds."""

    def write_bytes(self, path: str, data: bytes) -> None:
        """Create or replace the file, its folders too where they are missing; a reader never sees half of it."""

    def exists(self, path: str) -> bool:
        """Whether there is a file or folder."""

    def listdir(self, path: str) -> list[str]:
        """Sorted names of the folder's entries."""

    def mkdirs(self, path: str) -> None:
        """Create the folder and those above it; fine if it is there."""

    def delete(self, path: str) -> None:
        """Remove a file, or a folder with all it holds; fine if there is none."""

    def rename(self, source: str, target: str) -> None:
        """Move a file or folder to a place in an existing folder. Raises FileExistsError where the target exists."""


class LocalFiles:
    """Plain files; takes paths and file: URIs. Data is on the disk, not only in its cache, when a call returns."""

    def read_bytes(self, path: str) -> bytes:
        with open(_file(_local(path)), "rb") as f:
            return f.read()

    def size(self, path: str) -> int:
        return os.stat(_file(_local(path))).st_size

    def room(self, path: str) -> int:
        place = os.path.abspath(_local(path))
        while not os.path.exists(place):
            place = os.path.dirname(place)
        return shutil.disk_usage(place).free

    def create(self, path: str, data: bytes) -> bool:
        target = _local(path)
        os.makedirs(os.path.dirname(target) or ".", exist_ok=True)
        try:
            with _named(target), open(target, "xb") as f:
                f.write(data)
        except FileExistsError:
            return False
        except BaseException:
            with suppress(FileNotFoundError):
                os.remove(target)
            raise
        return True

    def write_bytes(self, path: str, data: bytes) -> None:
        target = _local(path)
        folder = os.path.dirname(target) or "."
        os.makedirs(folder, exist_ok=True)
        temporary = aside(target)
        try:
            with _named(target), open(temporary, "xb") as f:
                f.write(data)
                f.flush()
                os.fsync(f.fileno())
            os.replace(temporary, target)
        except BaseException:
            with suppress(FileNotFoundError):
                os.remove(temporary)
            raise
        _sync_folder(folder)

    def exists(self, path: str) -> bool:
        return os.path.exists(_local(path))

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(_local(path)))

    def mkdirs(self, path: str) -> None:
        os.makedirs(_local(path), exist_ok=True)

    def delete(self, path: str) -> None:
        target = _local(path)
        with suppress(FileNotFoundError):
            if os.path.isdir(target) and not os.path.islink(target):
                shutil.rmtree(target)
            else:
                os.remove(target)

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise FileExistsError(f"Cannot rename {source}: {target} exists.")
        os.rename(_local(source), _local(target))
        _sync_folder(os.path.dirname(_local(target)) or ".")


def aside(path: str) -> str:
    """A hidden path beside this one that nobody else uses."""
    folder, slash, name = path.rstrip("/").rpartition("/")
    return f"{folder}{slash}.{name}.{secrets.token_hex(4)}"


def _file(path: str) -> str:
    """The path, if a file lies there: a pipe would keep its reader waiting, and a device has no end."""
    try:
        if stat.S_ISREG(os.stat(path).st_mode):
            return path
    except OSError as e:
        if e.errno != errno.ELOOP:
            raise
    raise NoFileError(errno.EINVAL, "is no file, but a folder, a device, a pipe or a link to itself", path)


@contextmanager
def _named(path: str) -> Iterator[None]:
    """A write that fails says where: the system's own error for a full disk does not."""
    try:
        yield
    except OSError as e:
        if e.filename is not None:
            raise
        raise OSError(e.errno, e.strerror, path) from e


def _local(path: str) -> str:
    """The path without its file: prefix; like Hadoop, nothing is unquoted. Errors: ConfigError for other schemes."""
    if match := re.fullmatch(r"file:(?://[^/]*)?(/.*)", path, re.DOTALL):
        return match[1]
    if match := re.match(r"(\w[\w+.-]*)://", path):
        raise ConfigError(f"{path} is not on this machine's disk: {match[1]}: paths are read and written by Spark.")
    return path


def _sync_folder(folder: str) -> None:
    """Make a rename in this folder last."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
