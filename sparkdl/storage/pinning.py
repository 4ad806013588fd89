"""Detection of other writers: pin the files that a job reads or will replace, and verify them before it commits."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress

from sparkdl.credentials import redact
from sparkdl.errors import ConflictError
from sparkdl.storage.files import FileInfo, Files, to_local_path
from sparkdl.storage.markers import is_hidden


def build_conflict(subject: str, change: str) -> ConflictError:
    """Build the error for a path or table that another writer has changed. `change` is like "a.csv was added"."""
    return ConflictError(f"Another writer changed {redact(subject)} while this job ran: {change}. Run the job again.")


def require_unchanged(
    subject: str, pinned: Mapping[str, object], current: Mapping[str, object], *, allow_added: bool = False
) -> None:
    """Raise ConflictError if two listings of `subject`, which map file names to their identities, differ."""
    for name in sorted(pinned if allow_added else {*pinned, *current}):
        if pinned.get(name) != current.get(name):
            verb = "added" if name not in pinned else "replaced" if name in current else "deleted"
            raise build_conflict(subject, f"{name or 'the file'} was {verb}")


def pin_files(files: Files, path: str) -> dict[str, FileInfo]:
    """Map the relative path of each file that readers see below `path` to its identity.

    A single file has the name "", and a missing path has no files.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        found = list(files.walk(path) if hasattr(files, "walk") else _walk_local_files(to_local_path(path), ""))
        if not found and hasattr(files, "stat"):  # object stores list only folders
            found = [files.stat(path)]
        return {file.name: file for file in found if not any(map(is_hidden, file.name.split("/")))}
    return {}


def tag_local_file(status: os.stat_result) -> str:
    """Return a text that changes whenever a local file is written or replaced, even if its times are copied.

    It does not survive a copy, so it is not for stored digests. Inode numbers would not do, because a rewrite keeps
    them, and FUSE and SMB mounts renumber unchanged files.
    """
    return f"{status.st_mtime_ns} {status.st_ctime_ns}"


def _walk_local_files(path: str, name: str) -> Iterator[FileInfo]:
    with suppress(FileNotFoundError, PermissionError):  # deleted during the listing, or left for the reader to report
        if not os.path.isdir(path):
            status = os.stat(path)
            yield FileInfo(name, status.st_size, status.st_mtime_ns // 1_000_000, tag_local_file(status))
            return
        for entry in os.listdir(path):
            if not is_hidden(entry):
                yield from _walk_local_files(os.path.join(path, entry), f"{name}/{entry}".lstrip("/"))
