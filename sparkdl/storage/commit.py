"""The commit that replaces files of an output with a draft, and its recovery after a kill.

A staging folder beside or inside the output holds the draft in `new`. A commit takes these steps:

1. It writes `intent.json`, which lists the paths to replace, and moves them to `old`.
2. It writes `added.json`, which lists the draft's files, and moves them into place.
3. It deletes `intent.json`, and only then the old files.

While `intent.json` exists, the next command finishes the commit if all new files are in place, and otherwise undoes it.
A folder in which every file is replaced moves as a whole, so that readers never see a part of it.
"""

from __future__ import annotations

import json
import posixpath
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl.errors import ConfigError, ConflictError
from sparkdl.storage.access import Access, HasAccess, copy_access, intersect
from sparkdl.storage.files import (
    INCOMPLETE,
    FileInfo,
    Files,
    LocalFiles,
    NotARegularFileError,
    list_folder,
    list_paths,
    try_replace_file,
)
from sparkdl.storage.lock import Lock
from sparkdl.storage.markers import INNER_STAGING
from sparkdl.storage.pinning import build_conflict, is_visible, pin_files, pin_replaced_files, require_unchanged

INTENT = "intent.json"
ADDED = "added.json"
FLAG = ".commit"  # an empty folder beside the staging folder, which shows the intent to all readers


@dataclass(frozen=True)
class Staging:
    """A staging folder of the output `path`. Files are named relative to `path`, and "" is `path` itself."""

    files: Files
    path: str
    folder: str
    lock: Lock | None = field(default=None, compare=False)  # shows that the folder's job is running

    @property
    def draft(self) -> str:
        """The path at which the writer puts the new file or folder."""
        return f"{self.folder}/new"

    @property
    def backup(self) -> str:
        """The path that holds the replaced files during the commit."""
        return f"{self.folder}/old"

    def has_intent(self) -> bool:
        """Return whether a commit has begun and not ended."""
        return self.files.exists(f"{self.folder}/{INTENT}")

    def may_have_intent(self) -> bool:
        """Return whether a commit may be unfinished, without needing access to the private staging folder."""
        return self.files.exists(self.folder + FLAG) if isinstance(self.files, HasAccess) else self.has_intent()

    def list_replaced(self) -> list[str]:
        """Return the paths that an unfinished commit moves to the backup."""
        return list(self._read_record(INTENT).get("old", ()))

    def commit(
        self,
        is_replaced: Callable[[str], bool],
        pinned: Mapping[str, FileInfo] | None = None,
        scopes: Sequence[str] = ("",),
        last: Collection[str] = (),
    ) -> None:
        """Move the draft into place. After an error, the output is as it was. The caller holds the output's lock.

        Args:
            is_replaced: Selects the existing files that the draft replaces. All others stay.
            pinned: The files that the output must still have within `scopes`.
            scopes: The subfolders to replace, such as partitions.
            last: Paths that mark a complete output. They are removed first and added last.

        Raises:
            ConfigError: If the draft has the name of a file that must stay.
            ConflictError: If another writer has changed the files in `scopes`.
        """
        if self.lock is not None and self.lock.lost:
            raise build_conflict(self.path, "it took over the lock, and may have deleted a part of the draft")
        added = {name: file.size for name, file in _select(_pin_all(self.files, self.draft), scopes).items()}
        present = self._list_within(scopes, lambda folder: dict.fromkeys(list_paths(self.files, folder)))
        if pinned is not None:
            pinned = _select(pinned, scopes)
            require_unchanged(self.path, pinned, self._pin(scopes))
        old = {name for name in present if not re.fullmatch(rf".*/|{INNER_STAGING}(/.*)?", name) and is_replaced(name)}
        kept = present.keys() - old
        fixed = self._find_fixed_folders(old, kept, scopes)
        if taken := sorted(added.keys() & (kept | fixed)):
            raise ConfigError(
                f"{redact(_join(self.path, taken[0]))} is not part of an earlier output, so it cannot be replaced. "
                "Move it, or choose another output path."
            )
        self._pass_on_access(added, old, fixed)
        outgoing = _group(old, fixed, last)[::-1]
        incoming = _group(added, fixed, last)
        if old == added.keys() == {""} and self._replace_local_file():
            return
        try:
            self._begin({"old": outgoing})
            self._move(outgoing, self.path, self.backup)
            if pinned is not None and outgoing:  # a folder may have gained a file since the check
                expected = {name: pinned[name].size for name in old if name in pinned}
                moved = pin_replaced_files(self.files, self.backup)  # a rename that copies changes all times
                require_unchanged(self.path, expected, {name: file.size for name, file in moved.items()})
            self._write_record(ADDED, {"paths": incoming, "sizes": added})
            self._move(incoming, self.draft, self.path)
            if pinned is not None and outgoing:
                names = dict.fromkeys(pinned.keys() - old | added.keys(), True)
                require_unchanged(self.path, names, dict.fromkeys(self._pin(scopes), True))
        except BaseException:
            self._undo(is_late=False)
            raise
        self._end()

    def settle(self) -> None:
        """Finish or undo the commit of a stopped job, if it had begun. The caller holds the output's lock.

        Raises:
            ConflictError: If a file that must be restored has been written again since.
            OSError: If this account may not enter the staging folder.
        """
        list_folder(self.files, self.folder)  # a forbidden folder would seem to have no intent
        added = self._read_record(ADDED)
        sizes = added.get("sizes", {})
        is_copying = any(self.files.exists(_join(self.path, folder, INCOMPLETE)) for folder in _list_ancestors(sizes))
        if added and not is_copying and all(self._get_size(name) == size for name, size in sizes.items()):
            self._end()
        else:
            self._undo(is_late=True)

    def _list_within(self, scopes: Sequence[str], list_files: Callable[[str], Mapping[str, Any]]) -> dict[str, Any]:
        """Return the entries of `list_files` that are within `scopes`. Only the scopes' common folder is listed."""
        common = posixpath.commonpath(scopes)
        found = list_files(_join(self.path, common))
        return _select({_join(common, name): file for name, file in found.items()}, scopes)

    def _pin(self, scopes: Sequence[str]) -> dict[str, FileInfo]:
        found = self._list_within(scopes, lambda folder: pin_replaced_files(self.files, folder))
        return {name: file._replace(name=name) for name, file in found.items()}

    def _find_fixed_folders(self, old: set[str], kept: set[str], scopes: Sequence[str]) -> set[str]:
        """Return the folders that stay in place, so that their entries move one by one."""
        fixed = _list_ancestors([*kept, *scopes])
        emptied = old | _list_ancestors(old)
        fixed |= {name for name in set(scopes) - emptied if self.files.exists(_join(self.path, name))}
        if old - {""} and isinstance(self.files, HasAccess):
            own, other = map(self.files.read_access, (self.folder, self.path))
            if (own.owner, own.group) != (other.owner, other.group) or not other.mode & 0o200:
                fixed.add("")  # a new folder could not take over these permissions
        return fixed

    def _pass_on_access(self, added: Collection[str], old: set[str], fixed: set[str]) -> None:
        """Give each new path the permissions of the path that it replaces, or else of the nearest replaced files."""
        files = self.files
        if not (old and isinstance(files, HasAccess)):
            return
        read_access = cache(lambda name: files.read_access(_join(self.path, name)))
        below = defaultdict[str, list[str]](list)
        for name in sorted(old, key=is_visible, reverse=True):
            for folder in _list_parents(name):
                if is_visible(name) or not below[folder]:
                    below[folder].append(name)

        @cache
        def find_strictest(folder: str) -> Access:
            depth = len(_list_parents(_join(folder, "file")))
            between = {parent for name in below[folder] for parent in _list_parents(name)[depth:]}
            return intersect([*map(read_access, below[folder])], map(read_access, between))

        for name in {*added, *_list_ancestors(added)} - fixed:
            nearest = next((folder for folder in reversed(_list_parents(name)) if folder in below), None)
            with suppress(FileNotFoundError):  # a broken link, or a conflict that the commit reports
                if name in old:
                    access = read_access(name) if name in added else read_access(name).for_folder()
                elif name in below:
                    access = read_access(name).for_file() if name in added else read_access(name)
                elif name in added and nearest is not None:
                    access = find_strictest(nearest)
                else:
                    continue
                files.set_access(_join(self.draft, name), access)

    def _replace_local_file(self) -> bool:
        """Replace a local file without moving it away first. Return False if the file system cannot do that."""
        if not isinstance(self.files, LocalFiles):
            return False
        if not self.files.is_fixed(self.path):
            return try_replace_file(self.draft, self.path)
        shutil.copyfile(self.path, self.backup)
        try:
            self._begin({"old": [], "is_mounted": True})
            shutil.copyfile(self.draft, self.path)
        except BaseException:
            self._undo(is_late=False)
            raise
        self._end()
        return True

    def _move(self, names: Iterable[str], source: str, target: str) -> None:
        make_folder = cache(self.files.mkdirs)
        for name in names:
            make_folder(posixpath.dirname(_join(target, name)))
            self.files.rename(_join(source, name), _join(target, name))

    def _undo(self, *, is_late: bool) -> None:
        """Remove the new files and restore the old ones. `is_late` is true when undoing a stopped job's commit."""
        if self._read_record(INTENT).get("is_mounted"):
            if not any(self._is_prefix(self.path, whole) for whole in (self.draft, self.backup)):
                raise self._build_restore_error("")
            shutil.copyfile(self.backup, self.path)
        if added := self._read_record(ADDED):
            self._remove_added(added["paths"], added["sizes"])
        self.files.delete(f"{self.folder}/{ADDED}")
        for name in reversed(self.list_replaced()):
            self._restore(name, is_late)
        for name in [*list_paths(self.files, self.backup)] if self.has_intent() else ():  # renamed by a user
            if not name.endswith(("/", INCOMPLETE)):
                self._restore(name, is_late)
        self._end()

    def _remove_added(self, paths: Sequence[str], sizes: Mapping[str, int]) -> None:
        """Delete the draft's files from the output, unless another writer has replaced them."""
        for name, size in sizes.items():
            found = self._get_size(name)
            is_partial = found is not None and found < size and self.files.exists(_join(self.draft, name))
            if found == size or (is_partial and self._is_prefix(_join(self.path, name), _join(self.draft, name))):
                self.files.delete(_join(self.path, name))
        for folder in set(paths) - sizes.keys():
            left = list_paths(self.files, _join(self.path, folder))
            if all(name.endswith(("/", INCOMPLETE)) for name in left):
                self.files.delete(_join(self.path, folder))

    def _restore(self, name: str, is_late: bool) -> None:
        """Restore a path from the backup, without overwriting files that another writer has put there."""
        saved, target = _join(self.backup, name), _join(self.path, name)
        if not self.files.exists(saved):
            return
        if not _is_file(self.files, target) and not any(list_paths(self.files, target)):
            self.files.delete(target)  # it is missing or empty
            self._move([name], self.backup, self.path)
            self._unmark(target)
        elif (is_file := _is_file(self.files, saved)) != _is_file(self.files, target):
            raise self._build_restore_error(name)
        elif not is_file:
            copy_access(self.files, saved, target)
            self.files.create(f"{saved}/{INCOMPLETE}", b"")  # readers must not use it while it is emptied
            for entry in set(list_folder(self.files, saved)) - {INCOMPLETE}:
                self._restore(_join(name, entry), is_late)
            self._unmark(target)
        elif self._is_prefix(saved, target):  # a rename that copies was stopped
            return
        elif self._is_prefix(target, saved):
            self.files.delete(target)
            self.files.rename(saved, target)
        elif is_late:  # the writer may have taken the name only because it was free
            raise self._build_restore_error(name)

    def _unmark(self, path: str) -> None:
        if self.files.exists(f"{path}/{INCOMPLETE}"):
            self.files.delete(f"{path}/{INCOMPLETE}")

    def _build_restore_error(self, name: str) -> ConflictError:
        return ConflictError(
            f"A stopped job had moved {redact(_join(self.path, name))} to {redact(_join(self.backup, name))}. That "
            "copy cannot be restored, because the path has been written since. Rename the file at the first path, and "
            "run the job again."
        )

    def _is_prefix(self, part: str, whole: str) -> bool:
        return self.files.read_bytes(whole).startswith(self.files.read_bytes(part))

    def _get_size(self, name: str) -> int | None:
        path = _join(self.path, name)
        return self.files.size(path) if _is_file(self.files, path) else None

    def _begin(self, intent: Mapping[str, Any]) -> None:
        self.files.mkdirs(self.folder + FLAG)
        self._write_record(INTENT, intent)

    def _end(self) -> None:
        self.files.delete(f"{self.folder}/{INTENT}")
        if isinstance(self.files, HasAccess):
            self.files.delete(self.folder + FLAG)

    def _write_record(self, name: str, record: Mapping[str, Any]) -> None:
        self.files.write_bytes(f"{self.folder}/{name}", json.dumps(record).encode())

    def _read_record(self, name: str) -> dict[str, Any]:
        """Read `intent.json` or `added.json`. Return {} if the file is not written yet, or the commit has ended."""
        with suppress(FileNotFoundError, ValueError):  # a mount without rename may hold a part of the record
            if self.has_intent():
                return dict(json.loads(self.files.read_bytes(f"{self.folder}/{name}")))
        return {}


def _join(*parts: str) -> str:
    return "/".join(filter(None, parts))


def _is_file(files: Files, path: str) -> bool:
    try:
        files.size(path)
    except FileNotFoundError, NotADirectoryError, NotARegularFileError:
        return False
    return True


def _pin_all(files: Files, path: str) -> dict[str, FileInfo]:
    return pin_files(files, path, select=lambda name: True)


def _list_parents(name: str) -> list[str]:
    """Return the folders above a relative path, beginning with the root ""."""
    parts = name.split("/") if name else []
    return ["/".join(parts[:depth]) for depth in range(len(parts))]


def _list_ancestors(names: Iterable[str]) -> set[str]:
    return {parent for name in names for parent in _list_parents(name)}


def _select(files: Mapping[str, Any], scopes: Sequence[str]) -> dict[str, Any]:
    wanted = set(scopes)
    return {name: file for name, file in files.items() if not wanted.isdisjoint([*_list_parents(name), name])}


def _group(names: Iterable[str], fixed: Collection[str], last: Collection[str]) -> list[str]:
    """Return the fewest files and folders to move that contain all files `names`, without moving a `fixed` folder.

    Paths with a component in `last` are sorted to the end.
    """
    paths = {next(path for path in (*_list_parents(name), name) if path not in fixed) for name in names}
    return sorted(paths, key=lambda path: (not set(path.split("/")).isdisjoint(last), path))
