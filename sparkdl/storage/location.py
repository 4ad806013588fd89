"""Identification of what a path holds. Commands consult it before they read, write or replace anything."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Literal, NamedTuple

from sparkdl._base.credentials import redact
from sparkdl.errors import ConfigError
from sparkdl.storage.files import INCOMPLETE, Files, list_paths, to_local_path
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.markers import INNER_STAGING, SYSTEM_FILE

Kind = Literal["missing", "table", "inside_table", "model", "file", "empty", "part_files", "other_files"]

MODEL_FILES = ("weights.safetensors", "history.json", "model.json")
# `sparkdl train` adds these to a model's folder.
REPORT_FILE = "report.html"
METRICS_FILE = "metrics.json"
ICEBERG_METADATA = re.compile(r"v?\d[^/]*\.metadata\.json(\.gz)?")
# Table format -> the subfolder that holds its log, and the name of an entry that must be in that subfolder.
# Delta comes first, because a UniForm table also has Iceberg metadata, which lags behind.
TABLE_LOGS = {
    "delta": ("_delta_log", None),
    "hudi": (".hoodie", None),
    "iceberg": ("metadata", ICEBERG_METADATA),
    "paimon": ("snapshot", re.compile(r"snapshot-\d+")),
}
# A data file of Spark's writers, possibly in partition folders.
PART_FILE = re.compile(r"([^/]+=[^/]*/)*part-\d+[-\w]*(\.\w+)*(?<!\.bak)")
# Markers, checksums and the remains of interrupted writes. None holds committed rows.
BOOKKEEPING = re.compile(
    r"([^/]+=[^/]*/)*(_SUCCESS|_(common_)?metadata|_(started|committed)_\w+|\.[^/]+\.crc|[^/]*_\$folder\$|\.gitkeep"
    rf"|{SYSTEM_FILE}|(_temporary|\.spark(dl)?-staging-[^/]+|scored-[0-9a-f]{{32}})/.*"
    rf"|{INNER_STAGING}(/.*)?"
    r"|\.[^/=]+=[^/]*\.(lock(\.alive)?|(new|old|staging)-[0-9a-f]{8}/.*))"  # from replacing a partition's folder
)
# Names of the files by which schedulers and file managers mark a folder.
_STATES = "done|ready|success|ok|completed?|finished|keep|placeholder|flag|marker|trigger"
EMPTY_MARKER = re.compile(rf"(?i)[_.].*|[^.]*|(.*[-_.])?({_STATES})([-_.].*)?")
# These may hold a time, a run id or display settings.
SMALL_MARKER = re.compile(rf"(?i)[_.]({_STATES})(\.(txt|flag|marker))?|\._.+")
MAX_MARKER_BYTES = 4096


class TableRoot(NamedTuple):
    """The format and the root folder of a table with a transaction log."""

    format: str
    path: str

    def __str__(self) -> str:
        return f"the {self.format.capitalize()} table {redact(self.path)}"


class Location:
    """What a path holds. Each property queries the file system on first use.

    Args:
        files: File system of the path.
        path: Local path or URL, which need not exist.
        listdir: Replaces `files.listdir` when looking for tables, for paths that only a remote server can see.

    Attributes:
        path: The absolute path or URL, with symbolic links resolved.
    """

    def __init__(self, files: Files, path: str, listdir: Callable[[str], list[str]] | None = None) -> None:
        self.files = files
        self.path = _to_absolute_path(files, path)
        self._given = path
        self._listdir = listdir or files.listdir

    def __str__(self) -> str:
        return str(redact(self._given))

    @cached_property
    def table(self) -> TableRoot | None:
        """The table whose root folder is this path or one of its parents."""
        failures = 0
        for folder in _iterate_parents(self.path):
            try:
                table_format = self._detect_table_format(folder)
            except OSError:  # the path may be a file, and users often may not list the parents of their own folders
                failures += 1
                if failures == 2:
                    break
                continue
            if table_format is not None and not self._is_ignored_by_table(folder):
                return TableRoot(table_format, folder)
        return None

    @property
    def is_table(self) -> bool:
        """Whether the path is the root folder of a table."""
        return self.table is not None and self.table.path == self.path

    @cached_property
    def entries(self) -> list[str] | None:
        """The names in the folder, or None if the path is missing or is a file."""
        try:
            self.files.size(self.path)
        except OSError:
            try:
                names = self.files.listdir(self.path)
            except FileNotFoundError, NotADirectoryError:
                return None
            return [] if INCOMPLETE in names else names  # an interrupted copy holds nothing to protect
        return None

    @cached_property
    def contents(self) -> list[str]:
        """The relative paths of all files below the folder, without markers, checksums and uncommitted files."""
        names = list_paths(self.files, self.path) if self.entries else ()
        return sorted(name for name in names if not name.endswith("/") and not BOOKKEEPING.fullmatch(name))

    def is_marker(self, name: str) -> bool:
        """Return whether a file of `contents` is a marker such as `_DONE`, which holds no data."""
        base = posixpath.basename(name)
        limit = MAX_MARKER_BYTES if SMALL_MARKER.fullmatch(base) else 0
        if not limit and not EMPTY_MARKER.fullmatch(base):
            return False
        try:
            return self.files.size(posixpath.join(self.path, name)) <= limit
        except OSError:  # a link to a folder
            return False

    @property
    def is_model(self) -> bool:
        """Whether the path is a model folder. A damaged model may lack one file, but one match may be a coincidence."""
        return len(set(MODEL_FILES).intersection(self.entries or ())) > 1

    @cached_property
    def kind(self) -> Kind:
        """The kind of location. "part_files" means that Spark wrote every file, as it does for predictions."""
        if self.table is not None:
            return "table" if self.is_table else "inside_table"
        if self.entries is None:
            if not self.files.exists(self.path):
                return "missing"
            folder, name = posixpath.split(self.path)
            return "model" if name in MODEL_FILES and Location(self.files, folder).is_model else "file"
        if self.is_model:
            return "model"
        others = [name for name in self.contents if not PART_FILE.fullmatch(name)]
        if not all(map(self.is_marker, others)):
            return "other_files"
        return "part_files" if len(others) < len(self.contents) else "empty"

    def read_iceberg_log(self) -> tuple[list[str], str]:
        """Return the names in this Iceberg table's metadata folder, and the contents of its version hint or ""."""
        folder = posixpath.join(self.path, "metadata")
        names, hint = [], b""
        with suppress(FileNotFoundError):
            names = self._listdir(folder)
            hint = self.files.read_bytes(f"{folder}/version-hint.text") if "version-hint.text" in names else b""
        return names, hint.decode()

    def require_outside_tables(self, key: str = "") -> None:
        """Raise ConfigError if writing plain files here could damage a table. `key` names the path's option."""
        if self.table is None:
            return
        relation = "is" if self.is_table else "is inside"
        raise ConfigError(
            f"{key and key + ': '}{self} {relation} {self.table}. Files that are written there outside a transaction "
            "damage the table or are deleted by its maintenance. Choose a path outside the table."
        )

    def require_replaceable(self) -> None:
        """Raise ConfigError if replacing this whole folder would delete a table or a part of one."""
        self.require_outside_tables()
        nested = find_nested_table(self.path, self.contents)
        if nested is not None:
            raise ConfigError(f"Replacing {self} would delete {nested}. Move the table, or choose another path.")

    def _detect_table_format(self, folder: str) -> str | None:
        for table_format, (log_folder, entry) in TABLE_LOGS.items():
            try:
                names = self._listdir(posixpath.join(folder, log_folder))
            except FileNotFoundError, NotADirectoryError:
                continue
            if entry is None or any(map(entry.fullmatch, names)):
                return table_format
        return None

    def _is_ignored_by_table(self, root: str) -> bool:
        """Return whether the path is in a hidden folder of the table, which VACUUM and readers leave alone."""
        name = self.path[len(root) :].lstrip("/").partition("/")[0]
        is_reserved = name in ("_delta_log", "_change_data", ".hoodie") or "=" in name
        return name.startswith(("_", ".")) and not is_reserved


def find_nested_table(folder: str, relative_paths: Iterable[str]) -> TableRoot | None:
    """Find a table at or below `folder`, given the relative paths of the folder's files."""
    formats = {log_folder: name for name, (log_folder, _) in TABLE_LOGS.items()}
    for path in relative_paths:
        parts = path.split("/")
        for depth, part in enumerate(parts[:-1]):
            if part in formats:
                entry = TABLE_LOGS[formats[part]][1]
                if entry is None or entry.fullmatch(parts[depth + 1]):
                    return TableRoot(formats[part], posixpath.join(folder, *parts[:depth]))
    return None


def _to_absolute_path(files: Files, path: str) -> str:
    if hasattr(files, "qualify"):  # Hadoop resolves the path against its default file system
        path = files.qualify(path)
    if not is_remote(path):
        return os.path.realpath(to_local_path(path))
    root, rest = _split_url(path)
    return root + posixpath.normpath(f"/{rest.lstrip('/')}")


def _split_url(path: str) -> tuple[str, str]:
    """Split a URL into its scheme and authority, and its path. The first part is empty for a local path."""
    root = re.match(r"([\w+.-]+:(//[^/]*)?)?", path)
    assert root is not None
    return root[0], path[root.end() :]


def _iterate_parents(path: str) -> Iterator[str]:
    """Yield an absolute path and then each of its parents."""
    root, rest = _split_url(path)
    yield path
    while rest != "/":
        rest = posixpath.dirname(rest)
        yield root + rest
