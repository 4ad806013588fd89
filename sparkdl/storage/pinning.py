"""Detection of concurrent writers.

A job first records ("pins") the files that it reads or will replace, and checks them again before it commits.
"""

from __future__ import annotations

import logging
import os
import re
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

from sparkdl._base.credentials import redact
from sparkdl.errors import Cancelled, ConflictError
from sparkdl.storage.files import FileInfo, Files, to_local_path
from sparkdl.storage.markers import INNER_STAGING, SYSTEM_FILE, is_hidden

log = logging.getLogger(__name__)


def build_conflict(subject: str, change: str) -> ConflictError:
    """Build the error for a path or table that another writer has changed. `change` is like "a.csv was added"."""
    return ConflictError(f"Another writer changed {redact(subject)} while this job ran: {change}. Run the job again.")


def pin_listing(subject: str, list_files: Callable[[], Mapping[str, object]]) -> Callable[[], None]:
    """List files, and return a function that checks that they are unchanged. Each check also pins the added files."""
    pinned = dict(list_files())

    def verify() -> None:
        current = list_files()
        require_unchanged(subject, pinned, current, allow_added=True)
        pinned.update(current)

    return verify


def require_unchanged(
    subject: str, pinned: Mapping[str, object], current: Mapping[str, object], *, allow_added: bool = False
) -> None:
    """Raise ConflictError if two listings of `subject`, which map file names to their identities, differ."""
    for name in sorted(pinned if allow_added else {*pinned, *current}):
        if pinned.get(name) != current.get(name):
            verb = "added" if name not in pinned else "replaced or touched" if name in current else "deleted"
            raise build_conflict(subject, f"{name or 'the file'} was {verb}")


@contextmanager
def blame_other_writers(check: Callable[[str], None]) -> Iterator[None]:
    """Re-raise an error in the `with` block as ConflictError if a concurrent writer may have caused it.

    An example is a file that a compaction deleted. `check` receives the error's traceback, and raises ConflictError if
    it finds a change.
    """
    try:
        yield
    except ConflictError, Cancelled:
        raise
    except Exception:
        try:
            check(traceback.format_exc())
        except ConflictError:
            raise
        except Exception as e:  # keep the original error
            log.debug("Could not check for other writers: %s", type(e).__name__)
        raise


def is_visible(name: str) -> bool:
    """Return whether no component of a relative path is hidden, so that data readers include the file."""
    return not any(map(is_hidden, name.split("/")))


def pin_files(files: Files, path: str, *, select: Callable[[str], bool] = is_visible) -> dict[str, FileInfo]:
    """Return the `FileInfo` of each file below `path` by relative path, so that later changes can be detected.

    If `path` is a file, its key is "". A missing path gives an empty dict. A file is included only if `select` accepts
    its relative path and those of its parent folders.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        found = list(files.walk(path) if hasattr(files, "walk") else _walk_local_files(to_local_path(path), "", select))
        if not found and hasattr(files, "stat"):  # object stores list only folders
            found = [files.stat(path)]
        return {file.name: file for file in found if select(file.name)}
    return {}


def pin_replaced_files(files: Files, path: str) -> dict[str, FileInfo]:
    """Return the `FileInfo` of each file that replacing `path` would delete, by relative path.

    Hidden files are included, because other writers stage their rows in hidden files.
    """
    ignored = re.compile(rf"(.*/)?({SYSTEM_FILE}|{INNER_STAGING}(/.*)?)", re.DOTALL)
    return pin_files(files, path, select=lambda name: not ignored.fullmatch(name))


def tag_local_file(status: os.stat_result) -> str:
    """Return a version tag that changes whenever a local file is written or replaced, even if its times are preserved.

    Copying a file changes its tag, so the tag must not be part of stored digests. Inode numbers are unsuitable, because
    a rewrite keeps them, and FUSE and SMB mounts renumber unchanged files.
    """
    return f"{status.st_mtime_ns} {status.st_ctime_ns}"


def _walk_local_files(path: str, name: str, select: Callable[[str], bool]) -> Iterator[FileInfo]:
    with suppress(OSError):  # deleted during the listing, or left for the reader to report
        if not os.path.isdir(path):
            status = os.stat(path)
            yield FileInfo(name, status.st_size, status.st_mtime_ns // 1_000_000, tag_local_file(status))
            return
        for entry in os.listdir(path):
            if select(inner := f"{name}/{entry}".lstrip("/")):
                yield from _walk_local_files(os.path.join(path, entry), inner, select)
