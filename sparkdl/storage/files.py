"""The `Files` interface to disks, HDFS and object stores, and its implementation for local disks."""

from __future__ import annotations

import errno
import filecmp
import functools
import logging
import os
import re
import secrets
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Literal, NamedTuple, Protocol

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError, SparkdlError
from sparkdl.storage.access import Access, read_local_access, set_local_access

log = logging.getLogger(__name__)

# How network and FUSE mounts decline an operation. Errors such as EIO and ENOSPC mean that data was lost.
UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
CANNOT_SYNC = (*UNSUPPORTED, errno.EINVAL, errno.EBADF)
CANNOT_RENAME = (*UNSUPPORTED, errno.EXDEV)
INCOMPLETE = ".sparkdl-incomplete"  # marks a folder while it is copied or deleted in place of a rename


class FileInfo(NamedTuple):
    """An entry of a recursive listing: relative path, size in bytes and modification time since the Unix epoch.

    `tag` is any further evidence that tells two versions of the file apart, such as an ETag.
    """

    name: str
    size: int
    modified_ms: int
    tag: str = ""


class StorageError(SparkdlError, OSError):
    """A file system operation failed."""


class PathNotFoundError(StorageError, FileNotFoundError):
    """A file or folder does not exist."""


class PathExistsError(StorageError, FileExistsError):
    """The destination of a write or rename already exists."""


class PathIsFolderError(StorageError, IsADirectoryError):
    """A file cannot be written because a folder has the same path."""


class NotARegularFileError(StorageError):
    """A path refers to a folder, device or pipe instead of a regular file."""


class Files(Protocol):
    """Minimal file system interface for models, checkpoints and the registry.

    Paths are strings with "/" as the separator. A missing path raises FileNotFoundError, and other failures raise
    OSError. Every error includes the path.
    """

    def read_bytes(self, path: str) -> bytes:
        """Read a whole file into memory.

        Args:
            path: Path or URL of the file.

        Returns:
            The file's contents.

        Raises:
            OSError: If the path is missing or is not a regular file.
        """

    def size(self, path: str) -> int:
        """Look up the size of a file.

        Args:
            path: Path or URL of the file.

        Returns:
            The size in bytes.

        Raises:
            OSError: If the path is missing or is not a regular file.
        """

    def room(self, path: str) -> int:
        """Look up the free space on a file system.

        Args:
            path: Any path on the file system. The path need not exist yet.

        Returns:
            The free space in bytes.

        Raises:
            ConfigError: If a setting rules out writing. Commands ask for the free space before they train.
        """

    def create(self, path: str, data: bytes) -> bool:
        """Create a small file exclusively, so that only one of several concurrent callers succeeds.

        Args:
            path: File to create. Missing parent folders are created too.
            data: Contents of the file.

        Returns:
            True if this call created the file, False if it already existed.
        """

    def write_bytes(self, path: str, data: bytes) -> None:
        """Atomically create or replace a file. A replaced file keeps its permissions, and a symbolic link is followed.

        Args:
            path: File to write. Missing parent folders are created.
            data: The file's complete new contents.
        """

    def exists(self, path: str) -> bool:
        """Check whether a file or folder exists.

        Args:
            path: Path or URL to look up.

        Returns:
            True if there is a file or folder at the path.
        """

    def listdir(self, path: str) -> list[str]:
        """List the files and folders directly inside a folder.

        Args:
            path: Path or URL of the folder.

        Returns:
            The sorted entry names, without the folder's path.
        """

    def mkdirs(self, path: str) -> None:
        """Create a folder and any missing parent folders.

        Args:
            path: Folder to create. An existing folder is not an error.
        """

    def delete(self, path: str) -> None:
        """Delete a file, or a folder with its contents.

        Args:
            path: File or folder to delete. A missing path is not an error.
        """

    def rename(self, source: str, target: str) -> None:
        """Move a file or folder.

        Args:
            source: Path to move.
            target: New path. Its parent folder must exist.

        Raises:
            FileExistsError: If `target` exists.
        """


class LocalFiles:
    """`Files` implementation for local paths and `file:` URLs.

    `write_bytes` and `rename` sync to disk and are atomic, as far as the mount supports that.
    """

    def read_access(self, path: str) -> Access:
        """Return the permissions of a file or folder."""
        return read_local_access(to_local_path(path))

    def set_access(self, path: str, access: Access) -> None:
        """Give a file or folder these permissions, as far as this account and the mount allow."""
        set_local_access(to_local_path(path), access)

    def is_fixed(self, path: str) -> bool:
        """Return whether a resolved path must not be renamed.

        That holds for a mount point, and for a folder that contains the working directory or whose parent is read-only.
        """
        with suppress(OSError), open("/proc/self/mountinfo", errors="replace") as mounts:  # `ismount` misses binds
            if any(line.split()[4] == path.replace(" ", r"\040") for line in mounts):
                return True
        is_current = f"{os.path.realpath(os.curdir)}/".startswith(f"{path}/")
        is_movable = os.access(os.path.dirname(path), os.W_OK) and not os.path.ismount(path) and not is_current
        return os.path.isdir(path) and not is_movable

    def read_bytes(self, path: str) -> bytes:
        return Path(_require_regular_file(to_local_path(path))).read_bytes()

    def size(self, path: str) -> int:
        return os.stat(_require_regular_file(to_local_path(path))).st_size

    def room(self, path: str) -> int:
        ancestor = os.path.abspath(to_local_path(path))
        while not os.path.exists(ancestor):
            ancestor = os.path.dirname(ancestor)
        with _ignore_errors(UNSUPPORTED):
            usage = shutil.disk_usage(ancestor)
            if usage.total:  # FUSE reports zeros by default
                return usage.free
        return sys.maxsize

    def create(self, path: str, data: bytes) -> bool:
        target = to_local_path(path)
        os.makedirs(os.path.dirname(target) or ".", exist_ok=True)
        try:
            with _add_path_to_errors(target), open(target, "xb") as f:
                f.write(data)
        except FileExistsError:
            return False
        except BaseException:
            with suppress(FileNotFoundError):
                os.remove(target)
            raise
        return True

    def write_bytes(self, path: str, data: bytes) -> None:
        target = to_local_path(path)
        target = os.path.realpath(target) if os.path.islink(target) else target
        folder = os.path.dirname(target) or "."
        os.makedirs(folder, exist_ok=True)
        temporary = make_temporary_path(target)
        try:
            with _add_path_to_errors(target), _create_like(temporary, target) as f:
                f.write(data)
                _fsync_file(f)
            replace_file(temporary, target)
        except BaseException:
            with suppress(FileNotFoundError):
                os.remove(temporary)
            raise
        _fsync_folder(folder)

    def exists(self, path: str) -> bool:
        return os.path.exists(to_local_path(path))

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(to_local_path(path)))

    def mkdirs(self, path: str) -> None:
        os.makedirs(to_local_path(path), exist_ok=True)

    def delete(self, path: str) -> None:
        target = to_local_path(path)
        with suppress(FileNotFoundError):
            if os.path.isdir(target) and not os.path.islink(target):
                if INCOMPLETE in (names := os.listdir(target)):  # the marker must outlast the contents
                    for name in set(names) - {INCOMPLETE}:
                        self.delete(os.path.join(target, name))
                shutil.rmtree(target)
            else:
                os.remove(target)

    def rename(self, source: str, target: str) -> None:
        if self.exists(target):
            raise PathExistsError(f"Cannot rename {source}: {target} exists.")
        source = to_local_path(source)
        target = to_local_path(target)
        try:
            os.rename(source, target)
        except OSError as e:
            if e.errno == errno.ENOTEMPTY:
                raise PathExistsError(f"Cannot rename {source}: {target} exists.") from e
            if e.errno not in CANNOT_RENAME:
                raise
            _copy_to_new_path(source, target)
            if os.path.isdir(source) and not os.path.islink(source):
                self.create(os.path.join(source, INCOMPLETE), b"")
            self.delete(source)
        _fsync_folder(os.path.dirname(target) or ".")


def _create_like(path: str, original: str) -> BinaryIO:
    """Open a new file for writing. It has the permissions of the file `original` from the start, if that exists."""
    if not os.path.isfile(original):
        return open(path, "xb")
    access = read_local_access(original)
    file = open(path, "xb", opener=functools.partial(os.open, mode=0o600))  # noqa: SIM115
    set_local_access(path, access)
    return file


def try_replace_file(source: str, target: str) -> bool:
    """Atomically move a local file to `target`, which may exist. Return False if the mount cannot do that."""
    try:
        os.replace(source, target)
    except OSError as e:
        if e.errno not in (*CANNOT_RENAME, errno.EBUSY):  # busy if the file itself is mounted
            raise
        return False
    return True


def replace_file(source: str, target: str) -> None:
    """Move a local file to `target`, which may exist. This is atomic if the mount can rename."""
    if not try_replace_file(source, target):
        if os.path.isfile(target):
            _copy_over_file(source, target)
        else:
            _copy_to_new_path(source, target)
        os.remove(source)


def _copy_to_new_path(source: str, target: str) -> None:
    """Copy a file or folder durably, or leave nothing. Set no modes or times, which mounts without rename refuse."""
    _warn_no_rename()
    try:
        if os.path.islink(source):
            os.symlink(os.readlink(source), target)
        elif os.path.isdir(source):
            os.mkdir(target)
            LocalFiles().create(os.path.join(target, INCOMPLETE), b"")
            names = set(os.listdir(source))
            for name in sorted(names - {INCOMPLETE}):
                _copy_to_new_path(os.path.join(source, name), os.path.join(target, name))
            if INCOMPLETE not in names:
                os.remove(os.path.join(target, INCOMPLETE))
        else:
            _copy_file(source, target, "xb")
    except FileExistsError:  # the target belongs to another writer
        raise
    except BaseException:
        LocalFiles().delete(target)
        raise
    _fsync_folder(os.path.dirname(target) or ".")


def _copy_over_file(source: str, target: str) -> None:
    """Overwrite a file, and restore it if that fails. If restoring fails too, a hidden copy remains beside it."""
    backup = make_temporary_path(target)
    _create_like(backup, target).close()
    try:
        _copy_file(target, backup, "wb")
    except BaseException:
        os.remove(backup)
        raise
    try:
        _copy_file(source, target, "wb")
    except BaseException:
        if not filecmp.cmp(backup, target, shallow=False):  # some mounts refuse to overwrite at all
            _copy_file(backup, target, "wb")
        os.remove(backup)
        raise
    os.remove(backup)


def _copy_file(source: str, target: str, mode: Literal["wb", "xb"]) -> None:
    with open(source, "rb") as reader, _add_path_to_errors(target), open(target, mode) as writer:
        shutil.copyfileobj(reader, writer)
        _fsync_file(writer)


@functools.cache
def _warn_no_rename() -> None:
    inform(
        log,
        "An output is on a mount that cannot rename, so it is copied into place, and a killed job may leave it "
        "incomplete. If the mount is an object store, use the store's URL instead.",
    )


def list_folder(files: Files, path: str) -> list[str]:
    """Return the sorted names in a folder, or an empty list if the folder does not exist."""
    try:
        return files.listdir(path)
    except FileNotFoundError:
        return []


def list_paths(files: Files, path: str) -> Iterator[str]:
    """Yield the relative path of every file below `path`, or "" if it is a file.

    Symbolic links count as files. Local folders that are empty or unreadable are included, with a final slash.
    """
    if hasattr(files, "walk"):
        with suppress(FileNotFoundError):
            names = [file.name for file in files.walk(path)]
            yield from names or ([files.stat(path).name] if hasattr(files, "stat") else [])
    elif os.path.isfile(path := to_local_path(path)):
        yield ""
    else:
        errors: list[OSError] = []
        for parent, folders, names in os.walk(path, onerror=errors.append):
            prefix = "" if parent == path else f"{os.path.relpath(parent, path)}/"
            links = [name for name in folders if os.path.islink(os.path.join(parent, name))]
            yield from (prefix + name for name in (*names, *links))
            if prefix and not (folders or names):
                yield prefix
        for error in errors:
            if isinstance(error, PermissionError) and error.filename != path:
                yield f"{os.path.relpath(error.filename, path)}/"
            elif not isinstance(error, FileNotFoundError):
                raise error


def make_temporary_path(path: str) -> str:
    """Return a unique hidden path in the same folder as `path`, for a temporary file."""
    folder, slash, name = path.rstrip("/").rpartition("/")
    return f"{folder}{slash}.{name}.{secrets.token_hex(4)}"


def _require_regular_file(path: str) -> str:
    """Return `path` if it is a regular file. Reading a pipe or device could block forever."""
    with _ignore_errors((errno.ELOOP,)):
        if stat.S_ISREG(os.stat(path).st_mode):
            return path
    raise NotARegularFileError(
        errno.EINVAL, "The path is a folder, device, pipe or circular link, not a regular file", path
    )


@contextmanager
def _add_path_to_errors(path: str) -> Iterator[None]:
    """Add `path` to OS errors that lack a file name, such as "No space left on device"."""
    try:
        yield
    except OSError as e:
        if e.filename is not None:
            raise
        raise OSError(e.errno, e.strerror, path) from e


def to_local_path(path: str) -> str:
    """Strip a `file:` prefix without decoding percent signs, as Hadoop does. Reject other URL schemes."""
    if match := re.fullmatch(r"file:(?://[^/]*)?(/.*)", path, re.DOTALL):
        return match[1]
    if re.match(r"\w[\w+.-]*://", path):
        raise ConfigError(f"{path} is not on this machine's disk. This operation requires a local path.")
    return path


def _fsync_file(file: BinaryIO) -> None:
    file.flush()
    with _ignore_errors(CANNOT_SYNC):
        os.fsync(file.fileno())


def _fsync_folder(folder: str) -> None:
    """Flush a folder's entries to disk, so that a rename survives a power failure."""
    with _ignore_errors((*CANNOT_SYNC, errno.EACCES, errno.EPERM)):  # a writable folder need not be readable
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


@contextmanager
def _ignore_errors(errnos: tuple[int, ...]) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        if e.errno not in errnos:
            raise
