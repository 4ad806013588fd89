"""Reading a registry's immutable model versions and its log of decisions.

ROOT/versions/000012/     one version: model/, other files, and version.json, which is written last and commits it
ROOT/serving/000031.json  one decision, such as a promotion; the highest number holds the current status
ROOT/serving/index.json   cache of the decisions, so that listing them takes a constant number of requests
ROOT/lock                 held by the running retraining job
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import chain
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry._withdrawal import withdraw_later_versions
from sparkdl.lake.registry.status import PROMOTING_ACTIONS, LogEntry, Promotion, QuarantineEntry, RegistryStatus
from sparkdl.lake.registry.version import Version
from sparkdl.storage.files import Files, NotARegularFileError, list_folder
from sparkdl.storage.records import encode_checksummed_json, read_checksummed_json
from sparkdl.storage.upgrade import check_format_version, upgrade_evaluation

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
VERSION = "version.json"
MANIFEST = "manifest.json"
DAMAGED = (NotARegularFileError, ValueError, KeyError, TypeError)


class RegistryReader:
    """The methods of `Registry` that decide nothing, which is all that a report needs."""

    def __init__(self, files: Files, path: str, name: str) -> None:
        self.files = files
        self.name = name
        self.root = posixpath.join(path, name)

    def versions(self) -> list[Version]:
        """Return all versions, oldest first. Corrupt versions are skipped with a warning."""
        return [version for name in self._list_numbered_entries("versions") if (version := self._read_version(name))]

    def list_version_numbers(self) -> list[str]:
        """List the names of the versions in one request, oldest first. Unfinished and erased ones are included.

        :meta private:
        """
        return self._list_numbered_entries("versions")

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

    def read_manifest(self, version: Version) -> Manifest:
        """Read the list of the partitions that a version and its ancestors were trained on.

        :meta private:
        """
        return Manifest.from_json(self.read_version_json(version, MANIFEST), version.about.get("config"))

    def latest(self) -> Version | None:
        """Return the most recently published version, promoted or not, or None if there is none."""
        versions = (self._read_version(name) for name in reversed(self._list_numbered_entries("versions")))
        return next((version for version in versions if version), None)

    def get_production_version(self) -> Version | None:
        """Return the production version, or None if no version has been promoted."""
        return self._read_stored_status()[0].production

    def read_status(self) -> RegistryStatus:
        """Return what is in production, pinned, withdrawn and quarantined."""
        status, is_complete = self._read_stored_status()
        production = status.production
        since = status.since
        if is_complete or production is None or since is None:
            return status
        # A log may hold only promotions. Each version then stores the quarantine.
        entries = (QuarantineEntry(**entry) for entry in production.about.get("quarantine", ()))
        status = replace(status, quarantine=tuple(entries))
        before = next((record["version"] for record in self._iter_log() if record["version"] != since.version), None)
        if before is None or before < production.name:
            return status
        status = withdraw_later_versions(self, status, production, since.reason)
        return replace(status, since=since._replace(action="rollback"))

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
        entries = self.read_log(update_index=update_index)
        return [Promotion(e.version, *e[1:4]) for e in entries if e.version and e.action in PROMOTING_ACTIONS]

    def read_log(self, *, update_index: bool = False) -> list[LogEntry]:
        """Read the log of all decisions: promotions, rollbacks, pins and changes of the quarantine.

        Args:
            update_index: Whether to refresh the cache file that speeds up later calls.

        Returns:
            All entries, oldest first.
        """
        path = self._join_to_root("serving", "index.json")
        try:
            index = {name: LogEntry(*row) for name, row in self._read_checksummed_json(path)["promotions"].items()}
        except (FileNotFoundError, *DAMAGED):
            index = {}
        entries = {}
        for name in self._list_numbered_entries("serving"):
            if name in index:
                entries[name] = index[name]
            elif record := self._read_log_record(name):
                entries[name] = _parse_log_entry(record)
        if update_index and entries != index:
            content = encode_checksummed_json({"format_version": FORMAT_VERSION, "promotions": entries})
            self.files.write_bytes(path, content)
        return list(entries.values())

    def _read_stored_status(self) -> tuple[RegistryStatus, bool]:
        """Return the status in the latest log entry, and whether that entry stores more than the production version."""
        records = self._iter_log()
        latest = next(records, None)
        if latest is None:
            return RegistryStatus(), True
        status = _parse_status(latest)
        skipped = {None, *status.withdrawn}
        for record in chain([latest], records):
            name = record["version"]
            if name in skipped:
                continue
            if version := self._read_version(name):
                return replace(status, production=version, since=_parse_status(record).since), "status" in latest
            skipped.add(name)
            inform(
                log, "Version %s of %s is missing or corrupt; using the previous production version", name, self.root
            )
        return replace(status, since=None), True

    def _iter_log(self) -> Iterator[dict[str, Any]]:
        """Lazily read the stored log entries, newest first."""
        return filter(None, map(self._read_log_record, reversed(self._list_numbered_entries("serving"))))

    def _read_log_record(self, name: str) -> dict[str, Any] | None:
        try:
            record = self._read_checksummed_json(self._join_to_root("serving", f"{name}.json"))
            _parse_status(record)
        except DAMAGED:  # a partly written entry never took effect
            return None
        return record

    def _read_checksummed_json(self, path: str) -> dict[str, Any]:
        record = read_checksummed_json(self.files, path)
        check_format_version(record, FORMAT_VERSION, path)
        return record

    def _read_version(self, name: str) -> Version | None:
        folder = self._join_to_root("versions", name)
        try:
            return Version(
                name, folder, upgrade_evaluation(self._read_checksummed_json(posixpath.join(folder, VERSION)))
            )
        except FileNotFoundError, NotADirectoryError:  # not committed yet, or not a version folder
            return None
        except DAMAGED as e:
            inform(log, "Skipping the corrupt version %s of %s: %s", name, self.root, e)
            return None

    def _list_numbered_entries(self, subfolder: str) -> list[str]:
        """List the numbers of the model versions (subfolder "versions") or promotions ("serving"), ascending."""
        entries = list_folder(self.files, self._join_to_root(subfolder))
        return sorted(match[1] for name in entries if (match := re.fullmatch(r"(\d{6})(\.json)?", name)))

    def _join_to_root(self, *parts: str) -> str:
        return posixpath.join(self.root, *parts)


def _parse_log_entry(record: Mapping[str, Any]) -> LogEntry:
    return LogEntry(**{key: record[key] for key in LogEntry._fields if key in record})


def _parse_status(record: Mapping[str, Any]) -> RegistryStatus:
    """Return the status that a log entry stores, without the production version."""
    entry = _parse_log_entry(record)
    return RegistryStatus.from_json(record["status"]) if "status" in record else RegistryStatus(since=entry)
