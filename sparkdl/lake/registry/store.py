"""A file-based registry of immutable model versions, with a log of promotions.

ROOT/versions/000012/     one version: model/, other files, and version.json, which is written last and commits it
ROOT/serving/000031.json  one promotion; the highest number defines the production version
ROOT/serving/index.json   cache of the promotions, so that listing them takes a constant number of requests
ROOT/lock                 held by the running retraining job
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, NamedTuple

from sparkdl._compat import check_format_version
from sparkdl.api._filesystem import resolve_filesystem
from sparkdl.credentials import redact
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.storage.files import Files, NotARegularFileError, list_folder
from sparkdl.storage.lock import Lock
from sparkdl.storage.object_store import ObjectStoreFiles
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json

__all__ = ["Promotion", "Registry", "Version"]

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
PATIENCE_S = 60.0  # how long to wait for a concurrent promotion
VERSION = "version.json"
DAMAGED = (NotARegularFileError, ValueError, KeyError, TypeError)


@dataclass(frozen=True)
class Version:
    """A published model version.

    Attributes:
        name: Zero-padded version number, such as "000012".
        folder: Folder with the version's files.
        about: Contents of `version.json`, including `as_of`, `parent`, `config` and `evaluation`.
    """

    name: str
    folder: str
    about: Mapping[str, Any] = field(repr=False)  # versions from older releases may hold credentials

    @property
    def model_path(self) -> str:
        """Path of the model folder, for `sparkdl.load`."""
        return posixpath.join(self.folder, "model")

    @property
    def parent(self) -> str | None:
        """Name of the version that this one was fine-tuned from, or None if it was trained from scratch."""
        return self.about.get("parent")


class Promotion(NamedTuple):
    """A log entry for a promotion or rollback.

    Attributes:
        version: Name of the version that went into production.
        when: Time in ISO 8601 format, UTC.
        by: User and host that made the change.
        reason: Evaluation summary, or the reason given for a rollback.
    """

    version: str
    when: str
    by: str
    reason: str


class Registry:
    """The versions of one model, and the log of which was in production.

    Every change is all-or-nothing, even if the writer crashes. This relies on exclusive file creation, not on atomic
    renames. Use `Registry.at` to open a registry.

    Args:
        files: File system of `path`.
        path: Root folder, which several models may share.
        name: Model name, used as the subfolder.

    Example:
        >>> registry = Registry.at("registry", "churn")
        >>> version = registry.publish(lambda folder: None, {"note": "an empty version"})
        >>> registry.promote(version.name, expected=None, reason="first version")
        True
        >>> registry.get_production_version().name
        '000001'
    """

    def __init__(self, files: Files, path: str, name: str) -> None:
        self.files = files
        self.name = name
        self.root = posixpath.join(path, name)

    @classmethod
    def at(cls, path: str, name: str) -> Registry:
        """Open a registry, which need not exist yet.

        Args:
            path: Root folder: a local path or a URL such as "s3://bucket/registry".
            name: Model name.

        Returns:
            The registry in `path/name`.
        """
        return cls(resolve_filesystem(str(path)), str(path), name)

    def lock(self) -> Lock:
        """Return the lock that a retraining run holds. Entering it raises ConfigError if another run has it."""
        return Lock(self.files, posixpath.join(self.root, "lock"), f"the registry {self.root}")

    def versions(self) -> list[Version]:
        """Return all versions, oldest first. Corrupt versions are skipped with a warning."""
        return [version for name in self._list_numbered_entries("versions") if (version := self._read_version(name))]

    def version(self, name: str | int) -> Version:
        """Look up a version by its number.

        Args:
            name: Version number, with or without leading zeros.

        Returns:
            The version.

        Raises:
            ConfigError: If the version does not exist or has been pruned.
        """
        if re.fullmatch(r"\d+", str(name)) and (version := self._read_version(f"{int(name):06d}")):
            return version
        known = ", ".join(self._list_numbered_entries("versions")) or "none"
        raise ConfigError(f"The registry {self.root} has no version {name!r}. Available versions: {known}.")

    def read_version_json(self, version: Version, name: str) -> dict[str, Any]:
        """Read a JSON file from a version's folder.

        Args:
            version: Version to read from.
            name: File name, such as "manifest.json".

        Returns:
            The parsed contents.

        Raises:
            ModelFormatError: If the file is missing or corrupt.
        """
        path = posixpath.join(version.folder, name)
        try:
            return read_checksummed_json(self.files, path)
        except (OSError, *DAMAGED) as e:
            raise ModelFormatError(
                f"version {version.name} is damaged: {path}: {e}. Roll back to another version: sparkdl "
                f"registry rollback {self.root} --to VERSION."
            ) from e

    def latest(self) -> Version | None:
        """Return the most recently published version, promoted or not, or None if there is none."""
        versions = (self._read_version(name) for name in reversed(self._list_numbered_entries("versions")))
        return next((version for version in versions if version), None)

    def get_production_version(self) -> Version | None:
        """Return the production version, or None if no version has been promoted."""
        for promotion in self._iter_promotions():
            if version := self._read_version(promotion.version):
                return version
            log.warning(
                "Version %s of %s, promoted at %s, is missing or corrupt; using the previous production version",
                promotion.version,
                self.root,
                promotion.when,
            )
        return None

    def require_production_version(self) -> Version:
        """Return the production version, or raise ConfigError if there is none.

        :meta private:
        """
        version = self.get_production_version()
        if version is None:
            raise ConfigError(f"The registry {self.root} has no production version. Run retraining first.")
        return version

    def promotions(self, *, update_index: bool = False) -> list[Promotion]:
        """Read the log of promotions and rollbacks.

        Args:
            update_index: Whether to refresh the cache file that speeds up later calls.

        Returns:
            All entries, oldest first.
        """
        path = self._join_to_root("serving", "index.json")
        try:
            index = {
                name: Promotion(*fields) for name, fields in self._read_checksummed_json(path)["promotions"].items()
            }
        except (FileNotFoundError, *DAMAGED):
            index = {}
        entries = {
            name: entry
            for name in self._list_numbered_entries("serving")
            if (entry := index.get(name) or self._read_promotion(name))
        }
        if update_index and entries != index:
            self.files.write_bytes(
                path, encode_checksummed_json({"format_version": FORMAT_VERSION, "promotions": entries})
            )
        return list(entries.values())

    def publish(self, write_files: Callable[[str], None], metadata: Mapping[str, Any]) -> Version:
        """Add a model version to the registry without putting it into production.

        Args:
            write_files: Function that writes the version's files into the given folder. If it raises, no version is
                added.
            metadata: JSON-compatible metadata for `version.json`. Credentials in it are masked.

        Returns:
            The new version.
        """
        number = int(max(self._list_numbered_entries("versions"), default="0")) + 1
        while not self.files.create(
            self._join_to_root("versions", f"{number:06d}", "begun"), _format_current_utc_time().encode()
        ):
            number += 1
        name = f"{number:06d}"
        folder = self._join_to_root("versions", name)
        metadata = {**redact(metadata), "published": _format_current_utc_time(), "format_version": FORMAT_VERSION}
        try:
            write_files(folder)
            self.files.write_bytes(posixpath.join(folder, VERSION), encode_checksummed_json(metadata))
        except BaseException:
            with suppress(Exception):  # keep the original error; the next run removes any leftovers
                self._delete_version(name)
            raise
        return Version(name, folder, metadata)

    def promote(self, version: str, expected: str | None, reason: str) -> bool:
        """Make a version the production version, as an atomic compare-and-swap.

        Args:
            version: Name of the version to promote.
            expected: Name of the production version to replace, or None if there should be none yet.
            reason: Text for the promotion log.

        Returns:
            True on success. False, with nothing changed, if the production version is not `expected`.

        Raises:
            ConfigError: If the version does not exist.
        """
        version = self.version(version).name
        with self._lock_promotion_log() as lock:
            current = self.get_production_version()
            if (current and current.name) != expected:
                return False
            # Partly written entries count too.
            number = int(max(self._list_numbered_entries("serving"), default="0")) + 1
            by = f"{lock.owner['user']} on {lock.owner['host'].partition(' ')[0]}"
            promotion = Promotion(version, _format_current_utc_time(), by, reason)
            record = encode_checksummed_json(
                promotion._asdict() | {"token": lock.owner["token"], "format_version": FORMAT_VERSION}
            )
            path = self._join_to_root("serving", f"{number:06d}.json")
            self.files.create(path, record)
            # Read it back: a response may have been lost, or the lock may have expired while this process was paused.
            return (
                max(self._list_numbered_entries("serving")) == f"{number:06d}" and self.files.read_bytes(path) == record
            )

    def rollback(self, to: str | int | None = None, reason: str = "rolled back") -> Version:
        """Promote an earlier model version back to production.

        Args:
            to: Version number to restore. Defaults to the parent of the production version.
            reason: Text for the promotion log.

        Returns:
            The version that is now in production.

        Raises:
            ConfigError: If there is no such version, or another job changed the production version at the same time.
        """
        current = self.get_production_version()
        if current is None:
            raise ConfigError(f"The registry {self.root} has no production version to roll back.")
        if to is None and current.parent is None:
            raise ConfigError(
                f"Version {current.name} of {self.root} has no parent version to roll back to. Specify the version "
                "to restore with --to (to= in Python)."
            )
        target = self.version(to or str(current.parent))
        if not self.promote(target.name, current.name, reason):
            raise ConfigError(
                f"Another job has just replaced version {current.name} of {self.root}. "
                "Check which version is in production now, and repeat the rollback if it is still needed."
            )
        return target

    def prune_versions(self, keep: int) -> list[str]:
        """Delete all but the newest model versions, and partly written ones. The caller must hold `lock()`.

        Args:
            keep: Number of recent versions to keep, in addition to the production version and its parent.

        Returns:
            Names of the deleted versions.
        """
        folders = self._list_version_folders()
        complete = [name for name, committed in folders.items() if committed]
        if not complete:
            return []
        # Keep an incomplete folder until a later version exists: a paused writer may still fill it, so its number must
        # not be reused.
        obsolete = [name for name in folders if name < complete[-1] and name not in complete[-keep:]]
        if not obsolete:
            return []
        with self._lock_promotion_log():
            current = self.get_production_version()
            deleted = [name for name in obsolete if current is None or name not in (current.name, current.parent)]
            for name in deleted:
                self._delete_version(name)
        return deleted

    def _list_version_folders(self) -> dict[str, bool]:
        """Map each version folder's name, in ascending order, to whether it has a `version.json`."""
        if not isinstance(self.files, ObjectStoreFiles):
            return {
                name: self.files.exists(self._join_to_root("versions", name, VERSION))
                for name in self._list_numbered_entries("versions")
            }
        paths = {file.name for file in self.files.walk(self._join_to_root("versions"))}
        names = sorted({path[:6] for path in paths if re.match(r"\d{6}/", path)})
        return {name: f"{name}/{VERSION}" in paths for name in names}

    def _lock_promotion_log(self) -> Lock:
        return Lock(self.files, self._join_to_root("serving.lock"), f"the promotion log of {self.root}", PATIENCE_S)

    def _iter_promotions(self) -> Iterator[Promotion]:
        """Lazily read the log of changes to the production version, newest first."""
        return filter(None, map(self._read_promotion, reversed(self._list_numbered_entries("serving"))))

    def _read_promotion(self, name: str) -> Promotion | None:
        try:
            record = self._read_checksummed_json(self._join_to_root("serving", f"{name}.json"))
            return Promotion(*(record[key] for key in Promotion._fields))
        except DAMAGED:  # a partly written entry never took effect
            return None

    def _read_checksummed_json(self, path: str) -> dict[str, Any]:
        record = read_checksummed_json(self.files, path)
        check_format_version(record, FORMAT_VERSION, path)
        return record

    def _read_version(self, name: str) -> Version | None:
        folder = self._join_to_root("versions", name)
        try:
            return Version(name, folder, self._read_checksummed_json(posixpath.join(folder, VERSION)))
        except (FileNotFoundError, NotADirectoryError):  # not committed yet, or not a version folder
            return None
        except DAMAGED as e:
            log.warning("Skipping the corrupt version %s of %s: %s", name, self.root, e)
            return None

    def _delete_version(self, name: str) -> None:
        """Delete a version, starting with `version.json` so that a partly deleted one is never loaded."""
        self.files.delete(self._join_to_root("versions", name, VERSION))
        self.files.delete(self._join_to_root("versions", name))

    def _list_numbered_entries(self, subfolder: str) -> list[str]:
        """List the numbers of the model versions (subfolder "versions") or promotions ("serving"), ascending."""
        entries = list_folder(self.files, self._join_to_root(subfolder))
        return sorted(match[1] for name in entries if (match := re.fullmatch(r"(\d{6})(\.json)?", name)))

    def _join_to_root(self, *parts: str) -> str:
        return posixpath.join(self.root, *parts)


def _format_current_utc_time() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="seconds")
