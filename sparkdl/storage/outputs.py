"""Replacement of outputs. A command replaces only what sparkdl wrote, or what the user named with --overwrite."""

from __future__ import annotations

import logging
import os
import posixpath
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError
from sparkdl.storage.commit import Staging
from sparkdl.storage.files import (
    INCOMPLETE,
    FileInfo,
    Files,
    LocalFiles,
    NotARegularFileError,
    PathExistsError,
    list_folder,
    to_local_path,
)
from sparkdl.storage.location import BOOKKEEPING, PART_FILE, Location
from sparkdl.storage.object_store import ObjectStoreFiles
from sparkdl.storage.staging import get_draft_url, list_stagings, lock_path, recover, stage_output

log = logging.getLogger(__name__)

MAX_INSPECTED_BYTES = 2**31  # sparkdl writes no larger single file that it must recognize


def require_replaceable_file(
    files: Files, path: str, is_own: Callable[[bytes], bool], *, overwrite: bool = False, option: str = "--overwrite"
) -> None:
    """Check that writing a file at `path` would destroy nothing but an earlier output of the same kind.

    Args:
        files: File system of `path`.
        path: The file to write. It may be missing or empty.
        is_own: Recognizes the contents of a file of this kind that sparkdl has written.
        overwrite: Whether the user has asked to replace the file, whatever it holds.
        option: How the user asks for that, for the error message.

    Raises:
        ConfigError: If `path` is a folder, or another file and `overwrite` is false.
    """
    if _is_stream(files, path):
        return
    try:
        size = files.size(path)
    except FileNotFoundError, NotADirectoryError:  # the write reports a parent that is a file
        return
    except NotARegularFileError:
        raise ConfigError(f"The output must be a file, but {redact(path)} is a folder. Choose another path.") from None
    if size and not overwrite and (size > MAX_INSPECTED_BYTES or not is_own(files.read_bytes(path))):
        raise ConfigError(
            f"{redact(path)} exists, and is not an earlier output of this kind. Choose another path, or replace the "
            f"file with {option}."
        )


def write_file(
    files: Files,
    path: str,
    data: bytes,
    is_own: Callable[[bytes], bool],
    *,
    overwrite: bool = False,
    option: str = "--overwrite",
) -> None:
    """Create or atomically replace a file, if `require_replaceable_file` allows that with the same arguments."""
    require_replaceable_file(files, path, is_own, overwrite=overwrite, option=option)
    if isinstance(files, LocalFiles):
        local = to_local_path(path)
        path = os.path.realpath(local)
        if _is_stream(files, local) or (os.path.exists(path) and not os.access(os.path.dirname(path), os.W_OK)):
            with open(local, "ab" if _is_stream(files, local) else "wb") as file:
                file.write(data)
            return
    files.write_bytes(path, data)
    if isinstance(files, ObjectStoreFiles):  # an upload needs no draft
        return
    folder, name = posixpath.split(path)
    with suppress(OSError):  # a writable folder need not be readable
        for entry in list_folder(files, folder or "."):
            if re.fullmatch(rf"\.{re.escape(name)}\.[0-9a-f]{{8}}", entry):  # the draft of a killed writer
                files.delete(posixpath.join(folder, entry))


def publish_folder(
    files: Files,
    path: str,
    contents: Mapping[str, bytes],
    overwrite: bool = False,
    skip_lock: bool = False,
    *,
    is_own: Callable[[str], bool] = lambda name: True,
    required: Collection[str] = (),
    write_more: Callable[[str], None] = lambda folder: None,
) -> None:
    """Write a folder of files, such as a model. Existing files are replaced only once the new ones are complete.

    Readers find the folder with `find_complete_folder`. Object stores cannot rename atomically, so readers must verify
    the contents there.

    Args:
        files: File system of `path`.
        path: Destination folder.
        contents: File contents by name, written in order. Put the file that holds the checksums last.
        overwrite: Whether to replace an existing folder's files.
        skip_lock: Skip locking, because the caller already has exclusive access.
        is_own: Selects, by relative path, the files of an earlier output. The others stay. By default, the whole
            folder belongs to sparkdl, as a checkpoint does.
        required: The entries that every version of the folder has. Defaults to those of `contents`.
        write_more: Writes further files, such as Spark's, into the folder that it is given.

    Raises:
        FileExistsError: If `path` exists and `overwrite` is false.
        ConfigError: If a file that must stay is in the way, or another job holds the folder's lock for too long.
    """
    path = path.rstrip("/") or path

    def is_replaced(name: str) -> bool:
        checked = re.sub(r"(^|/)\.([^/]+)\.crc$", r"\1\2", name)  # a stale checksum would stop Hadoop's readers
        return (checked != name and checked in contents) or is_own(name) or name.endswith(INCOMPLETE)

    if isinstance(files, ObjectStoreFiles):  # a commit would copy every object of a new folder
        with nullcontext() if skip_lock else lock_path(files, path):
            if _is_unused(files, path):
                write_more(path)
                _write_new_objects(files, path, contents)
                return
    with stage_output(files, path, wait=True, skip_lock=skip_lock) as staging:
        exists = files.exists(path)
        remains = _list_earlier_remains(files, path)
        if not overwrite and (exists or (remains and find_complete_folder(files, path, required or contents) != path)):
            raise PathExistsError(f"{path} exists. Choose another path, or enable overwrite.")
        write_more(get_draft_url(staging, path))
        for name, data in contents.items():
            files.write_bytes(f"{staging.draft}/{name}", data)
        staging.commit(is_replaced, last=[name.partition("/")[0] for name in list(contents)[-1:]])
        for folder in remains:
            files.delete(folder)


@contextmanager
def replace_rows(files: Files, path: str, pinned: Mapping[str, FileInfo]) -> Iterator[str]:
    """Yield a temporary path for writing a data file or folder, which replaces `path` if the block succeeds.

    Raises:
        ConfigError: If another job is writing to `path`.
        ConflictError: If the files at `path` differ from the earlier listing `pinned`.
    """
    with stage_output(files, path) as staging:
        yield get_draft_url(staging, path)
        commit_rows(staging, pinned)


def commit_rows(staging: Staging, pinned: Mapping[str, FileInfo], partitions: Sequence[str] = ("",)) -> None:
    """Replace the `pinned` files in the given partitions with the draft. Markers such as `_DONE` stay."""
    location = Location(staging.files, staging.path)

    def is_replaced(name: str) -> bool:
        is_written_by_spark = PART_FILE.fullmatch(name) or (BOOKKEEPING.fullmatch(name) and ".gitkeep" not in name)
        return name in pinned and bool(not name or is_written_by_spark or not location.is_marker(name))

    staging.commit(is_replaced, pinned, partitions, last=["_SUCCESS"])


def find_complete_folder(files: Files, path: str, names: Collection[str]) -> str:
    """Return the path of a complete copy of a published folder, which has all entries in `names`.

    Normally this is `path`. If a writer stopped while replacing the folder, the backup of the previous contents is
    returned, or restored if it holds only a part of them. If no copy is complete, `path` is returned.
    """
    path = path.rstrip("/") or path
    if not isinstance(files, LocalFiles) and _is_complete(files, path, names):  # a mount may show half a file
        return path
    moved = {staging.backup: paths for staging in list_stagings(files, path) if (paths := staging.list_replaced())}
    if all(paths == [""] for paths in moved.values()):
        if _is_complete(files, path, names):
            return path
        for backup in (*moved, *_list_earlier_remains(files, path, "old-")):
            if _is_complete(files, backup, names):
                inform(log, "The last write to %s was interrupted; using the previous contents in %s", path, backup)
                return backup
    if moved:
        recover(files, path)
    return path


def _is_unused(files: Files, path: str) -> bool:
    """Return whether neither a folder nor a draft or backup of it exists."""
    folder, name = posixpath.split(path)
    pattern = re.compile(rf"{re.escape(name)}|\.{re.escape(name)}\.(?!lock).*")
    return not any(map(pattern.fullmatch, list_folder(files, folder)))


def _write_new_objects(files: Files, path: str, contents: Mapping[str, bytes]) -> None:
    try:
        for name, data in contents.items():
            files.write_bytes(f"{path}/{name}", data)
    except BaseException:
        with suppress(OSError):
            files.delete(path)
        raise


def _is_complete(files: Files, path: str, names: Collection[str]) -> bool:
    """Return whether a folder has all the named entries and no INCOMPLETE marker. For "a/b", only "a" is checked."""
    entries = set(list_folder(files, path))
    return INCOMPLETE not in entries and {name.partition("/")[0] for name in names} <= entries


def _list_earlier_remains(files: Files, path: str, kinds: str = "old-|new-") -> list[str]:
    """List the backups and drafts that a stopped writer has left beside a folder, as hidden siblings."""
    folder, name = posixpath.split(path)
    pattern = re.compile(rf"\.{re.escape(name)}\.({kinds})?[0-9a-f]{{8}}")
    with suppress(OSError):  # users often may not list the parent of their own folder
        return [posixpath.join(folder, entry) for entry in filter(pattern.fullmatch, files.listdir(folder or "."))]
    return []


def _is_stream(files: Files, path: str) -> bool:
    """Return whether a path is a pipe, a device or an open descriptor such as /dev/stdout."""
    if not isinstance(files, LocalFiles) or not os.path.exists(path := to_local_path(path)) or os.path.isdir(path):
        return False
    return not os.path.isfile(path) or path.startswith(("/dev/std", "/dev/fd/", "/proc/self/fd/"))
