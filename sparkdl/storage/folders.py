"""Crash-safe replacement of folders: readers see either the old or the new contents."""

from __future__ import annotations

import logging
import posixpath
import re
import secrets
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress

from sparkdl.errors import ConfigError, ConflictError
from sparkdl.storage.files import INCOMPLETE, FileInfo, Files, PathExistsError, list_folder
from sparkdl.storage.lock import Lock
from sparkdl.storage.object_store import ObjectStoreFiles
from sparkdl.storage.pinning import pin_replaced_files, require_unchanged

log = logging.getLogger(__name__)

PATIENCE_S = 600.0  # how long to wait for another job that writes to the same path


def publish_folder(
    files: Files,
    path: str,
    contents: Mapping[str, bytes],
    overwrite: bool = False,
    skip_lock: bool = False,
    *,
    required: Collection[str] = (),
) -> None:
    """Write files to a temporary folder, then rename it to `path`.

    An existing folder is replaced only once the new one is complete. If the writer crashes between the two renames,
    the old folder stays readable, and the next write cleans up. Object stores cannot rename atomically, so readers
    must verify the contents there.

    Args:
        files: File system of `path`.
        path: Destination folder.
        contents: File contents by name, written in order. Put the file that holds the checksums last.
        overwrite: Whether to replace an existing folder.
        skip_lock: Skip locking, because the caller already has exclusive access.
        required: The entries that every version of the folder has. Defaults to those of `contents`.

    Raises:
        FileExistsError: If `path` exists and `overwrite` is false.
        ConfigError: If another job holds the folder's lock for more than PATIENCE_S.
    """
    path = path.rstrip("/")
    with nullcontext() if skip_lock else Lock(files, _build_hidden_sibling_path(path, "lock"), path, PATIENCE_S):
        if isinstance(files, ObjectStoreFiles) and _write_folder_if_absent(files, path, contents):
            return
        existing = find_complete_folder(files, path, required or contents)
        if not overwrite and (existing != path or files.exists(path)):
            raise PathExistsError(f"{path} exists. Choose another path, or enable overwrite.")
        if _is_complete(files, path, required or contents):
            _delete_leftover_temporary_folders(files, path)  # frees disk space before writing
        with _write_via_temporary_folder(files, path) as staging:
            files.mkdirs(staging)
            for name, data in contents.items():
                files.write_bytes(posixpath.join(staging, name), data)


@contextmanager
def replace_folder(files: Files, path: str, *, pinned: Mapping[str, FileInfo] | None = None) -> Iterator[str]:
    """Yield a temporary path that replaces `path` if the context exits without an error.

    Raises:
        ConfigError: If another job is writing to `path`.
        ConflictError: If `pinned` is given, and `path` no longer has exactly those files.
    """
    path = path.rstrip("/")
    with (
        Lock(files, _build_hidden_sibling_path(path, "lock"), path),
        _write_via_temporary_folder(files, path, pinned) as staging,
    ):
        yield staging


def find_complete_folder(files: Files, path: str, names: Collection[str]) -> str:
    """Return the path of a complete copy of a folder, which has all entries in `names` and no INCOMPLETE marker.

    Normally this is `path`. If a writer crashed while replacing the folder, the backup of the previous contents is
    returned instead. If no copy is complete, `path` is returned.
    """
    path = path.rstrip("/")
    if _is_complete(files, path, names):
        return path
    for kind, leftover in _list_leftover_temporary_folders(files, path):
        if kind != "new" and _is_complete(files, leftover, names):
            log.warning("The last write to %s was interrupted; using the previous contents in %s", path, leftover)
            return leftover
    return path


@contextmanager
def _write_via_temporary_folder(files: Files, path: str, pinned: Mapping[str, FileInfo] | None = None) -> Iterator[str]:
    """Yield a temporary path to write to, and rename it to `path` if the context exits without an error.

    Temporary folders left by earlier writes are then deleted.
    """
    staging = _build_hidden_sibling_path(path, f"new-{secrets.token_hex(4)}")
    try:
        yield staging
        move_into_place(files, staging, path, pinned)
    finally:
        files.delete(staging)
    _delete_leftover_temporary_folders(files, path)


def _write_folder_if_absent(files: ObjectStoreFiles, path: str, contents: Mapping[str, bytes]) -> bool:
    """Write files directly to an object store folder if it does not exist yet. Return whether they were written.

    This avoids renaming a temporary folder, which would copy every object.
    """
    parent, folder = posixpath.split(path)
    siblings = list_folder(files, parent)
    if folder in siblings or any(_match_temporary_folder_name(folder, entry) for entry in siblings):
        return False
    try:
        for name, data in contents.items():
            files.write_bytes(posixpath.join(path, name), data)
    except BaseException:
        with suppress(OSError):
            files.delete(path)
        raise
    return True


def _match_temporary_folder_name(folder_name: str, candidate_name: str) -> re.Match[str] | None:
    return re.fullmatch(rf"\.{re.escape(folder_name)}\.(?:(new|old)-)?[0-9a-f]{{8}}", candidate_name)


def move_into_place(files: Files, staging: str, path: str, pinned: Mapping[str, FileInfo] | None = None) -> None:
    """Rename `staging` to `path`, replacing its contents. If the rename fails, the old contents are restored.

    Raises:
        ConflictError: If `pinned` is given, and `path` no longer has exactly those files.
    """
    if pinned is not None:
        require_unchanged(path, pinned, pin_replaced_files(files, path))
    if not files.exists(path):
        files.rename(staging, path)
        return
    backup = _build_hidden_sibling_path(path, f"old-{secrets.token_hex(4)}")
    files.rename(path, backup)
    try:
        if pinned is not None:  # a file may have arrived since the check. A rename that copies changes all times
            moved = {name: file.size for name, file in pin_replaced_files(files, backup).items()}
            require_unchanged(path, {name: file.size for name, file in pinned.items()}, moved)
        files.rename(staging, path)
    except (ConflictError, FileExistsError):
        _restore(files, backup, path)
        raise
    except BaseException:
        files.rename(backup, path)
        raise
    files.delete(backup)


def _restore(files: Files, backup: str, path: str) -> None:
    """Move a backup back to `path`. If another writer has recreated `path`, keep that writer's files too."""
    if not files.exists(path):
        files.rename(backup, path)
        return
    with suppress(NotADirectoryError):
        for name in {*list_folder(files, backup)} - {posixpath.basename(backup)}:  # Hadoop lists a file as itself
            _restore(files, f"{backup}/{name}", f"{path}/{name}")
    files.delete(backup)


def _delete_leftover_temporary_folders(files: Files, path: str) -> None:
    for _, leftover in _list_leftover_temporary_folders(files, path):
        files.delete(leftover)


def _is_complete(files: Files, path: str, names: Collection[str]) -> bool:
    """Return whether a folder has all the named entries and no INCOMPLETE marker. For "a/b", only "a" is checked."""
    entries = set(list_folder(files, path))
    return INCOMPLETE not in entries and {name.partition("/")[0] for name in names} <= entries


def _list_leftover_temporary_folders(files: Files, path: str) -> list[tuple[str | None, str]]:
    """List the temporary folders that earlier writes left next to `path`, as (kind, path) pairs.

    The kind is "new" for an unfinished write, "old" for a backup of replaced contents, or None if an earlier sparkdl
    release created the folder.
    """
    folder, name = posixpath.split(path)
    matches = (_match_temporary_folder_name(name, entry) for entry in list_folder(files, folder or "."))
    return [(match[1], posixpath.join(folder, match[0])) for match in matches if match]


def _build_hidden_sibling_path(path: str, suffix: str) -> str:
    folder, name = posixpath.split(path)
    if re.fullmatch(r"\w+://[^/]+", path):
        raise ConfigError(
            f"Cannot replace the root of {path}: the output path must not be a whole bucket or file system. Use a "
            f"folder inside it, such as {path}/output."
        )
    return posixpath.join(folder, f".{name}.{suffix}")
