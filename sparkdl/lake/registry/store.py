"""A file-based model registry: publishing versions, and deciding which one is in production.

The registry is append-only except for an erasure. A version exists once its `version.json` is written, and each
decision creates one log file exclusively.
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.logs import inform
from sparkdl.api.filesystem import resolve_filesystem
from sparkdl.errors import ConfigError
from sparkdl.lake.registry._withdrawal import reinstate_version, withdraw_later_versions
from sparkdl.lake.registry.reader import FORMAT_VERSION, VERSION, RegistryReader
from sparkdl.lake.registry.run_records import FOLDER as RUNS_FOLDER
from sparkdl.lake.registry.run_records import find_open_notice, read_all_run_records
from sparkdl.lake.registry.status import PROMOTING_ACTIONS, LogEntry, QuarantineEntry, RegistryStatus
from sparkdl.lake.registry.version import Version
from sparkdl.storage.files import list_folder
from sparkdl.storage.lock import Lock
from sparkdl.storage.object_store import ObjectStoreFiles
from sparkdl.storage.records import encode_checksummed_json

log = logging.getLogger(__name__)

PATIENCE_S = 60.0  # how long to wait for a concurrent promotion
BEGUN = "begun"  # reserves a version's number
UNFINISHED = "mlflow.pending"  # names the change of production that MLflow has not followed


class Registry(RegistryReader):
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
            self._join_to_root("versions", f"{number:06d}", BEGUN), format_current_utc_time().encode()
        ):
            number += 1
        name = f"{number:06d}"
        folder = self._join_to_root("versions", name)
        metadata = {**redact(metadata), "published": format_current_utc_time(), "format_version": FORMAT_VERSION}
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
            True on success. False, with nothing changed, if the production version is not `expected` or is pinned.

        Raises:
            ConfigError: If the version does not exist.
        """
        is_promoted = self.switch_production(version, expected, reason, "promote")
        self._update_report()
        return is_promoted

    def force_promotion(self, version: str | int, reason: str, *, mlflow: str | None = None) -> Version:
        """Put a version into production, although it was rejected or withdrawn, or production is pinned.

        The partitions that the version has learned leave the quarantine. If it is older than the production version,
        the later ones are withdrawn as by `rollback`. A pin moves to the new production version.

        Args:
            version: Version number.
            reason: Text for the log.
            mlflow: URI of the MLflow whose "champion" alias is moved. Defaults to the stored `registry.mlflow`.

        Returns:
            The version that is now in production.

        Raises:
            ConfigError: If there is no such version, or another job changed the production version at the same time.
            IncompleteError: If production has changed, but MLflow was not updated. Repeat the call.
        """
        current = self.get_production_version()
        target = self._replace_production(current, self.version(version), reason, "force")
        return self._update_mlflow(target, current, mlflow)

    def rollback(
        self,
        to: str | int | None = None,
        reason: str = "rolled back",
        *,
        accept_data: bool = False,
        mlflow: str | None = None,
    ) -> Version:
        """Promote an earlier model version back to production, and withdraw the later ones.

        The partitions that only the withdrawn versions have learned are quarantined until `accept` releases them.

        Args:
            to: Version number to restore. Defaults to the parent of the production version or, if that is missing or
                withdrawn, to the previous production version.
            reason: Text for the log.
            accept_data: Whether the next run may learn those partitions again, because the data was not at fault.
            mlflow: URI of the MLflow whose "champion" alias is moved. Defaults to the stored `registry.mlflow`.

        Returns:
            The version that is now in production.

        Raises:
            ConfigError: If there is no such version, or another job changed the production version at the same time.
            IncompleteError: If production has changed, but MLflow was not updated. Repeat the call, which then only
                updates MLflow.
        """
        status = self.read_status()
        current = status.production
        if current is None:
            raise ConfigError(f"The registry {self.root} has no production version to roll back.")
        with suppress(FileNotFoundError):
            unfinished = self.files.read_bytes(self._join_to_root(UNFINISHED)).decode().split()
            if to is None and status.since and unfinished[1:] == ["rollback", current.name, status.since.when]:
                inform(log, "Finishing the earlier rollback to version %s. To go further back, use --to", current.name)
                return self._update_mlflow(current, self._read_version(unfinished[0]), mlflow)
        target = self._find_rollback_target(status) if to is None else self.version(to)
        if target is None:
            raise ConfigError(
                f"Version {current.name} of {self.root} has no parent version to roll back to. Specify the version "
                "to restore with --to (to= in Python)."
            )
        self._replace_production(current, target, reason, "rollback", holds_data=not accept_data)
        return self._update_mlflow(target, current, mlflow)

    def pin(self, reason: str) -> None:
        """Keep the production version until `unpin`. Retraining runs still train and store their candidates.

        Args:
            reason: Text for the log.

        Raises:
            ConfigError: If no version is in production.
        """
        self.require_production_version()
        self._record("pin", reason, lambda status: status)
        self._update_report()

    def unpin(self, reason: str = "unpinned") -> None:
        """Let retraining runs replace the production version again.

        Args:
            reason: Text for the log.

        Raises:
            ConfigError: If the production version is not pinned.
        """
        if self.read_status().pin is None:
            raise ConfigError(f"Only a pinned version can be unpinned, and {self.root} has none.")
        self._record("unpin", reason, lambda status: replace(status, pin=None))
        self._update_report()

    def accept(self, partitions: Collection[str | int], reason: str = "accepted") -> None:
        """Release partitions from the quarantine, so that the next run trains on them.

        Args:
            partitions: Partition values, as the quarantine lists them.
            reason: Text for the log.

        Raises:
            ConfigError: If a partition is not quarantined.
        """
        values = [str(value) for value in ([partitions] if isinstance(partitions, str) else partitions)]

        def release(status: RegistryStatus) -> RegistryStatus:
            listed = [entry.partition for entry in status.quarantine]
            if not values or not {*values} <= {*listed}:
                raise ConfigError(
                    f"Only quarantined partitions can be accepted; got {', '.join(values) or 'none'}. The quarantine "
                    f"of {self.root} has: {', '.join(listed) or 'no partition'}."
                )
            kept = tuple(entry for entry in status.quarantine if entry.partition not in values)
            accepted = {entry.partition: entry.digest for entry in status.quarantine if entry.partition in values}
            return replace(status, quarantine=kept, accepted={**status.accepted, **accepted})

        self._record("accept", f"{', '.join(values)}: {reason}", release)
        self._update_report()

    def acknowledge(self, *, reason: str = "acknowledged") -> list[str]:
        """Dismiss the latest run's notice of deleted rows, which may stay in the versions.

        Runs report any further deletion, and `erase` still removes the rows.

        Args:
            reason: Text for the log.

        Returns:
            The partitions that the notice named.

        Raises:
            ConfigError: If there is no such notice.
        """
        counts, _ = find_open_notice(read_all_run_records(self), self.read_status().acknowledged)
        if not counts:
            raise ConfigError(f"Only a run's notice of deleted rows can be acknowledged, and {self.root} has none.")
        text = f"{', '.join(counts)}: {reason}"
        self._record(
            "acknowledge", text, lambda status: replace(status, acknowledged={**status.acknowledged, **counts})
        )
        self._update_report()
        return list(counts)

    def update_quarantine(self, before: Collection[QuarantineEntry], after: Collection[QuarantineEntry]) -> None:
        """Record a run's change of the quarantine from `before` to `after`, and keep what others decided meanwhile.

        :meta private:
        """
        added = [entry for entry in after if entry not in before]
        removed = [entry for entry in before if entry not in after]
        if not added and not removed:
            return

        def merge(status: RegistryStatus) -> RegistryStatus:
            kept = [entry for entry in status.quarantine if entry not in removed]
            decided = {entry.partition for entry in kept}
            decided |= {entry.partition for entry in added if status.accepted.get(entry.partition) == entry.digest}
            return replace(status, quarantine=(*kept, *(entry for entry in added if entry.partition not in decided)))

        released = {entry.partition for entry in removed} - {entry.partition for entry in added}
        texts = [f"{e.partition}: {e.reason}" for e in added] + [f"{value} is released" for value in sorted(released)]
        self._record("quarantine", "; ".join(texts), merge)

    def prune_versions(self, keep: int) -> list[str]:
        """Delete all but the newest model versions, and partly written ones. The caller must hold `lock()`.

        Args:
            keep: Number of recent versions to keep, in addition to the production version and the one that a
                rollback would restore.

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
            status = self.read_status()
            needed = [version.name for version in (status.production, self._find_rollback_target(status)) if version]
            deleted = [name for name in obsolete if name not in needed]
            for name in deleted:
                self._delete_version(name)
        return deleted

    def list_unreadable_versions(self) -> list[str]:
        """List the versions that are corrupt, or that a crash has left with some of their files.

        :meta private:
        """
        names = sorted(self._list_version_folders().keys() - {version.name for version in self.versions()})
        return [name for name in names if {*list_folder(self.files, self._join_to_root("versions", name))} - {BEGUN}]

    def erase_versions(self, names: Collection[str], reason: str) -> None:
        """Delete and withdraw versions, but keep their numbers reserved. The caller must hold `lock()`.

        :meta private:
        """

        def delete(status: RegistryStatus) -> RegistryStatus:
            if status.production is not None and status.production.name in names:
                raise ConfigError(f"Version {status.production.name} has returned to production. Repeat the erasure.")
            # Oldest first: after a crash, the descendants still show what is left to erase.
            for name in sorted(names):
                self.files.delete(self._join_to_root("versions", name, VERSION))
            withdrawn = {**dict.fromkeys(names, "deleted by an erasure"), **status.withdrawn}
            return replace(status, withdrawn=withdrawn, acknowledged={})

        self._record("delete", f"versions {', '.join(names)}: {reason}", delete)
        # The other files outlast the log entry, so that a repeated erasure writes it after a crash. Servers need it.
        for name in sorted(names):
            for entry in {*list_folder(self.files, self._join_to_root("versions", name))} - {BEGUN}:
                self.files.delete(self._join_to_root("versions", name, entry))

    def _find_rollback_target(self, status: RegistryStatus) -> Version | None:
        """Return the production version's parent, or else the latest earlier production version that still stands."""
        current = status.production
        if current is None:
            return None
        if current.parent not in (None, *status.withdrawn) and (parent := self._read_version(str(current.parent))):
            return parent
        earlier = {p.version for p in self.promotions() if p.version < current.name} - status.withdrawn.keys()
        names = sorted(earlier & {*self._list_numbered_entries("versions")}, reverse=True)
        return next(filter(None, map(self._read_version, names)), None)

    def _replace_production(
        self, current: Version | None, target: Version, reason: str, action: str, *, holds_data: bool = True
    ) -> Version:
        expected = None if current is None else current.name
        if not self.switch_production(target.name, expected, reason, action, holds_data=holds_data):
            raise ConfigError(
                f"Another job has just replaced the production version of {self.root}. "
                "Check which version is in production now, and repeat the command if it is still needed."
            )
        self._update_report()
        return target

    def _update_mlflow(self, target: Version, replaced: Version | None, uri: str | None) -> Version:
        """Move MLflow's "champion" alias to the version `target`, and return that version.

        A marker file records the unfinished update, so that a repeated rollback does not go back one more version.
        """
        previous = replaced or target
        stored = (each.about.get("config", {}).get("registry", {}).get("mlflow") for each in (previous, target))
        if uri := uri or next(filter(None, stored), None):
            from sparkdl.lake.registry.mlflow import sync_champion_alias  # servers and scoring jobs never need it

            since = self.read_status().since
            assert since is not None
            marker = self._join_to_root(UNFINISHED)
            self.files.write_bytes(marker, f"{previous.name} {since.action} {target.name} {since.when}".encode())
            sync_champion_alias(self, uri, target)
            self.files.delete(marker)
        return target

    def _update_report(self, *, even_without_runs: bool = False) -> None:
        """Rewrite the HTML report if retraining has run, or with `even_without_runs`. A failure is only logged."""
        from sparkdl.lake.report.page import write_retraining_report  # servers and scoring jobs never need it

        try:
            if even_without_runs or self.files.exists(self._join_to_root(RUNS_FOLDER)):
                write_retraining_report(self, update_caches=False)
        except Exception as e:
            inform(log, "Could not write the HTML report: %s", redact_text(str(e)))

    def switch_production(
        self, name: str, expected: str | None, reason: str, action: str, *, holds_data: bool = True
    ) -> bool:
        """Change the production version if it is `expected`, and return whether it was changed.

        A pin prevents only the `action` "promote".

        :meta private:
        """

        def change(status: RegistryStatus) -> RegistryStatus | None:
            target = self.version(name)  # under the lock, which pruning and erasure also take
            current = status.production
            if (current and current.name) != expected or (status.pin is not None and action == "promote"):
                return None
            if current is not None and target.name < current.name:
                withdrawn = withdraw_later_versions(self, status, target, redact_text(reason))
                status = withdrawn if holds_data else replace(status, withdrawn=withdrawn.withdrawn)
            return replace(reinstate_version(self, status, target), production=target)

        return self._append_to_log(action, reason, change)

    def _record(self, action: str, reason: str, change: Callable[[RegistryStatus], RegistryStatus]) -> None:
        if not self._append_to_log(action, reason, change):
            raise ConfigError(f"Another job has changed {self.root} at the same time. Repeat the command.")

    def _append_to_log(
        self, action: str, reason: str, change: Callable[[RegistryStatus], RegistryStatus | None]
    ) -> bool:
        """Log a decision with the status that `change` derives. Return False if it derives None, or lost a race."""
        with self._lock_promotion_log() as lock:
            # Partly written entries count too. Numbering first lets a decision on an outdated status collide.
            number = f"{int(max(self._list_numbered_entries('serving'), default='0')) + 1:06d}"
            status = change(self.read_status())
            if status is None:
                return False
            by = f"{lock.owner['user']} on {lock.owner['host'].partition(' ')[0]}"
            version = None if status.production is None else status.production.name
            entry = LogEntry(version, format_current_utc_time(), by, redact_text(reason), action)
            if action in PROMOTING_ACTIONS:
                status = replace(status, since=entry)
            elif action == "pin":
                status = replace(status, pin=entry)
            stored = {"status": status.to_json(), "token": lock.owner["token"], "format_version": FORMAT_VERSION}
            record = encode_checksummed_json(entry._asdict() | stored)
            path = self._join_to_root("serving", f"{number}.json")
            self.files.create(path, record)
            # Read it back: a response may have been lost, or the lock may have expired while this process was paused.
            return max(self._list_numbered_entries("serving")) == number and self.files.read_bytes(path) == record

    def _list_version_folders(self) -> dict[str, bool]:
        """Map each version folder's name, in ascending order, to whether it has a `version.json`."""
        if not isinstance(self.files, ObjectStoreFiles):
            numbered = self._list_numbered_entries("versions")
            return {name: self.files.exists(self._join_to_root("versions", name, VERSION)) for name in numbered}
        paths = {file.name for file in self.files.walk(self._join_to_root("versions"))}
        names = sorted({path[:6] for path in paths if re.match(r"\d{6}/", path)})
        return {name: f"{name}/{VERSION}" in paths for name in names}

    def _lock_promotion_log(self) -> Lock:
        return Lock(self.files, self._join_to_root("serving.lock"), f"the promotion log of {self.root}", PATIENCE_S)

    def _delete_version(self, name: str) -> None:
        """Delete a version, starting with `version.json` so that a partly deleted one is never loaded."""
        self.files.delete(self._join_to_root("versions", name, VERSION))
        self.files.delete(self._join_to_root("versions", name))


def format_current_utc_time() -> str:
    """Return the time as the registry stores it: ISO 8601 in UTC, to the second."""
    return datetime.now(UTC).isoformat(timespec="seconds")
