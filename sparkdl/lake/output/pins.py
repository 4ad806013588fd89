"""Snapshots of a scoring job's input and output, taken at its start to detect concurrent writes at commit time."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

from sparkdl.read.io.options import detect_format, is_data_file
from sparkdl.storage.files import FileInfo, PathExistsError
from sparkdl.storage.location import Location
from sparkdl.storage.lock import LockHeldError
from sparkdl.storage.markers import is_hidden
from sparkdl.storage.pinning import blame_other_writers, build_conflict, is_visible, pin_files, pin_listing
from sparkdl.storage.staging import recover

STAGING_FOLDER = re.compile(r"(^|/)(_temporary|\.spark-staging-[^/]+)/.*(?<!\.crc)$")
STAGING_S = 24 * 3600  # older staged files are the remains of a failed job


@dataclass(frozen=True)
class Pins:
    """The state of a scoring job's output when the job started. The job may replace only this state.

    The defaults describe an output that does not exist.

    Attributes:
        files: All files of a plain output.
        version: The version of a Delta table or the snapshot of an Iceberg table, or "" if it has none to read.
        delta: The `DeltaTable` at that version, if deltalake writes it.
        digest: A hash of the rows' files, if Delta's connector replaces the table that it reads.
        verify_input: Raises ConflictError if the rows that were read may not be those of the input.
    """

    files: Mapping[str, FileInfo] = field(default_factory=dict)
    version: str | None = None
    delta: Any = None
    digest: str | None = None
    verify_input: Callable[[], None] = lambda: None


def pin_input(location: Location, options: Mapping[str, Any]) -> Callable[[], None]:
    """Record the data files of a path or glob pattern, and return a function that checks that they are unchanged.

    Added files are allowed, and each check records them too, because the reader lists the files after this call. Tables
    need no check, because their data files never change.
    """
    if location.is_table:
        return lambda: None
    root, patterns = location.path, []
    if (glob := re.search(r"/[^/]*[*?\[{]", root)) and not location.files.exists(root):
        root, patterns = root[: glob.start()] or "/", root[glob.start() + 1 :].split("/")
    recover(location.files, root)
    name_pattern = next((str(value) for key, value in options.items() if key.lower() == "pathglobfilter"), "*")

    def is_selected(name: str) -> bool:
        return is_visible(name) and all(map(_may_match, name.split("/"), patterns))

    def is_data(name: str) -> bool:
        return not name or (_may_match(name, name_pattern) and is_data_file(name))

    def list_files() -> dict[str, FileInfo]:
        found = pin_files(location.files, root, select=is_selected)
        return {name: file for name, file in found.items() if file.size and is_data(name.rpartition("/")[2])}

    return pin_listing(str(location), list_files)


def require_no_staged_rows(path: str, files: Mapping[str, FileInfo]) -> None:
    """Raise ConflictError if a folder holds recent hidden data files, which another writer has yet to commit."""
    for name, file in files.items():
        is_draft = is_hidden(own := name.rpartition("/")[2]) and detect_format([own.lstrip("._")])
        is_staged = is_draft or STAGING_FOLDER.search(name)
        if is_staged and time.time() - file.modified_ms / 1000 < STAGING_S:
            raise build_conflict(path, f"{name} is not committed yet. If no job is writing there, move that file")


def _may_match(name: str, pattern: str) -> bool:
    """Return whether a name may match a Hadoop glob pattern. Alternatives in braces are treated as `*`."""
    return fnmatchcase(name, re.sub(r"\{.*\}", "*", pattern).replace("[^", "[!"))


@contextmanager
def report_conflicts(output: str, check: Callable[[str], None]) -> Iterator[None]:
    """Raise ConflictError for an error in the `with` block that a concurrent writer caused.

    This extends `blame_other_writers` to a held lock and to an output that already exists.
    """
    with blame_other_writers(check):
        try:
            yield
        except (LockHeldError, PathExistsError) as error:
            raise build_conflict(output, "it is writing there too") from error
