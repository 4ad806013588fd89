"""Search for the image or audio files that a table's column names, in the folders beside the table file."""

from __future__ import annotations

import os
import posixpath
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from itertools import islice
from typing import NamedTuple

import pyarrow as pa
from pyarrow import fs

from sparkdl._base.audio import AUDIO_NAME
from sparkdl._base.credentials import redact
from sparkdl.columns.vision.values import IMAGE_NAME, MEDIA_NAME
from sparkdl.errors import DataError, SparkdlError
from sparkdl.read.layouts.contents import get_stem
from sparkdl.read.layouts.words import find_split, names_images, names_masks
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import arrow_filesystem, is_remote
from sparkdl.storage.markers import is_hidden

SAMPLE_NAMES = 100
TABLE_NAME = re.compile(r"(?is).*\.(csv|tsv|jsonl|ndjson|parquet|xlsx?|feather)(\.(gz|zip))?")
PEEKED_ENTRIES = 200  # a folder without an image among its first entries is not listed further
MAX_OTHER_FOLDERS = 50  # beside the table, with names that say nothing about images
MAX_FOLDERS = 2000
MAX_DEPTH = 3


class NamedFiles(NamedTuple):
    """The mapping from the values of a table's column to image files.

    Attributes:
        folder: The table's folder.
        paths: The path relative to `folder` for each value, or None if the values are already such paths.
        tie: Two files that match the same value, if the mapping is ambiguous.
    """

    folder: str
    paths: dict[str, str] | None = None
    tie: Sequence[str] = ()

    def require_no_tie(self, column: str) -> None:
        """Raise DataError if a value of `column` matches several files."""
        if self.tie:
            raise DataError(
                f"A name in the column {column!r} must lead to one file in {redact(self.folder)}; got "
                f"{' and '.join(self.tie)}. Put the paths from that folder in the column."
            )

    def resolve(self, name: str | None) -> str | None:
        """Return the complete path for a name, or the name itself if there is no such file."""
        if not name:
            return name
        if self.paths is not None:
            return f"{self.folder}/{self.paths[name]}" if name in self.paths else name
        path = os.path.join(self.folder, name)
        return path if self.folder != os.getcwd() and os.path.isfile(path) else name


def find_named_files(table_path: str, names: Sequence[str]) -> NamedFiles | None:
    """Detect whether the sampled values of a column name image files beside the table.

    Args:
        table_path: Path or URL of the table file.
        names: Values of the column, as strings.

    Returns:
        The mapping from values to files, or None unless most values are distinct and name a file.
    """
    # Labels and counts may equal the stems of numbered files, but they repeat.
    distinct_share = 0.5 if any(map(MEDIA_NAME.fullmatch, names)) else 0.9
    if len(set(names)) <= distinct_share * len(names):
        return None
    found = _search(table_path, names, False)
    if found and found.paths is None:
        is_file = [MEDIA_NAME.fullmatch(name) and os.path.isfile(os.path.join(found.folder, name)) for name in names]
        return found if 2 * sum(map(bool, is_file)) > len(names) else None
    return found


def locate_files(table_path: str, names: Sequence[str], *, are_masks: bool = False) -> NamedFiles | None:
    """Find the files of a column that is known to name images or masks, from a sample of its values."""
    _index_groups.cache_clear()  # files may have been added, and these paths are the ones that are read
    return _search(table_path, names, are_masks)


def _search(table_path: str, names: Sequence[str], are_masks: bool) -> NamedFiles | None:
    names = [name for name in names if name and not re.match(r"/|[\w+.-]+:/", name)]
    if not may_have_files(table_path):
        return None
    if not is_remote(table_path):
        table_path = os.path.abspath(to_local_path(table_path))
    folder = posixpath.dirname(table_path)
    direct = None if is_remote(folder) else NamedFiles(folder)
    if not names or any(os.path.isfile(os.path.join(base, name)) for base in (folder, "") for name in names):
        return direct
    stem = get_stem(table_path)
    version = 0 if is_remote(folder) else max(os.stat(each).st_mtime_ns for each in (folder, table_path))
    hints = frozenset([stem, *(name.partition("/")[0] for name in names if "/" in name)])
    depths = frozenset(name.count("/") for name in names)
    for get_index in _index_groups(folder, stem, hints, depths, are_masks, version):
        index = get_index()
        if 2 * sum(name in index for name in names) > len(names):
            tie = next((index[name] for name in names if len(index.get(name, ())) > 1), [])
            return NamedFiles(folder, {name: each[0] for name, each in index.items() if len(each) == 1}, tie[:2])
    return direct


def may_have_files(table_path: str) -> bool:
    """Return whether `table_path` is a single table file, the only case in which images are searched beside it."""
    if is_remote(table_path):
        return TABLE_NAME.fullmatch(table_path) is not None
    return os.path.isfile(to_local_path(table_path))


@lru_cache(maxsize=4)
def _index_groups(
    folder: str, table: str, hints: frozenset[str], depths: frozenset[int], are_masks: bool, version: int
) -> list[Callable[[], dict[str, list[str]]]]:
    """Return a lazy name index for each group of image subfolders, best match first. `version` keys the cache."""
    images = _list_images(folder, hints)
    groups = defaultdict(list)
    for subfolder in images:
        split = find_split(subfolder)
        fits_table = split == find_split(table) or table in subfolder.split("/")
        groups[names_masks(subfolder) == are_masks, fits_table, split is None, names_images(subfolder)].append(
            subfolder
        )
    ranked = [groups[rank] for rank in sorted(groups, reverse=True)]
    if len(ranked) > 1:  # the files of one table may also be spread over all folders
        ranked.append(list(images))
    paths = [[posixpath.join(each, file) for each in group for file in images[each]] for group in ranked]
    # An id that names both an image and a recording means the image.
    by_type = [list(filter(name.fullmatch, each)) for name in (IMAGE_NAME, AUDIO_NAME) for each in paths]
    return [cache(partial(_index_by_name, each, depths)) for each in by_type]


def _index_by_name(paths: Iterable[str], depths: Iterable[int]) -> dict[str, list[str]]:
    """Index image paths by file name with `depths` parent folders, also without the extension and leading zeros."""
    index = defaultdict(list)
    for path in paths:
        for name in {"/".join(path.split("/")[-1 - depth :]) for depth in depths}:
            stem = name.rpartition(".")[0]
            for key in {name, stem, str(int(stem)) if stem.isdecimal() else stem}:
                index[key].append(path)
    return index


def _list_images(root: str, hints: frozenset[str]) -> dict[str, list[str]]:
    """List the image files by subfolder. Only `hints` and split, image or mask folders are searched in depth."""
    images = {}
    queue = deque([("", False)])
    for _ in range(MAX_FOLDERS):
        if not queue:
            break
        folder, is_promising = queue.popleft()
        scan = _scan(posixpath.join(root, folder))
        entries = list(islice(scan, PEEKED_ENTRIES if folder else 10 * PEEKED_ENTRIES))
        if any(MEDIA_NAME.fullmatch(name) or (is_promising and is_folder) for name, is_folder in entries):
            entries += scan
        if files := sorted(name for name, _ in entries if MEDIA_NAME.fullmatch(name) and not name.startswith(".")):
            images[folder] = files
        names = sorted(name for name, is_folder in entries if is_folder and not is_hidden(name) and "=" not in name)
        if folder.count("/") + 1 >= MAX_DEPTH or (folder and not is_promising and len(entries) > 1):
            continue
        for position, name in enumerate(names):
            fits = is_promising or name in hints or bool(find_split(name)) or names_images(name) or names_masks(name)
            if fits or (position < MAX_OTHER_FOLDERS and not is_remote(root)):
                queue.append((posixpath.join(folder, name), fits))
    return images


def _scan(folder: str) -> Iterator[tuple[str, bool]]:
    """Yield the name of each entry and whether it is a folder. A folder that cannot be listed is empty."""
    with suppress(OSError, pa.ArrowException, SparkdlError):
        if is_remote(folder):
            filesystem, path = arrow_filesystem(folder)
            yield from ((each.base_name, not each.is_file) for each in filesystem.get_file_info(fs.FileSelector(path)))
        else:
            with os.scandir(folder) as entries:
                yield from ((each.name, each.is_dir()) for each in entries)
