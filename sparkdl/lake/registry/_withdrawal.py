"""What a person's change of the production version withdraws, holds and releases."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from dataclasses import replace
from typing import Protocol

from sparkdl._base.logs import inform
from sparkdl.errors import ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.registry.status import Promotion, QuarantineEntry, RegistryStatus
from sparkdl.lake.registry.version import Version

log = logging.getLogger(__name__)


class History(Protocol):
    """The reading methods of a registry that this module needs."""

    def versions(self) -> list[Version]: ...
    def promotions(self) -> list[Promotion]: ...
    def read_manifest(self, version: Version) -> Manifest: ...


def withdraw_later_versions(registry: History, status: RegistryStatus, target: Version, reason: str) -> RegistryStatus:
    """Withdraw the versions that were promoted after `target`, and hold the partitions that only they have learned."""
    names = {p.version for p in registry.promotions() if p.version > target.name} - status.withdrawn.keys()
    held = _list_learned_partitions(registry, (v for v in registry.versions() if v.name in names), target, reason)
    withdrawn = {**status.withdrawn, **dict.fromkeys(sorted(names), reason)}
    others = [entry for entry in status.quarantine if entry.partition not in held]
    still_accepted = {value: digest for value, digest in status.accepted.items() if value not in held}
    return replace(status, withdrawn=withdrawn, quarantine=(*others, *held.values()), accepted=still_accepted)


def reinstate_version(registry: History, status: RegistryStatus, target: Version) -> RegistryStatus:
    """Release the held partitions that `target` has learned. If it was withdrawn, reinstate its ancestors too."""
    if not status.withdrawn:
        return status
    lineage: set[str | None] = {target.name}
    if target.name in status.withdrawn:
        for version in reversed(registry.versions()):
            if version.name in lineage:
                lineage.add(version.parent)
    trained = _try_read_manifest(registry, target)
    released = [] if trained is None else status.list_held_partitions(trained)
    withdrawn = {name: reason for name, reason in status.withdrawn.items() if name not in lineage}
    quarantine = tuple(entry for entry in status.quarantine if entry.partition not in released)
    return replace(status, withdrawn=withdrawn, quarantine=quarantine)


def _list_learned_partitions(
    registry: History, versions: Iterable[Version], target: Version, reason: str
) -> dict[str, QuarantineEntry]:
    """Describe each partition that `versions`, oldest first, have learned and `target` has not."""
    restored = _try_read_manifest(registry, target)
    held = dict[str, QuarantineEntry]()
    for version in versions:
        trained = _try_read_manifest(registry, version)
        text = f"version {version.name} learned it, and was withdrawn: {reason}"
        if trained is None:
            for value in version.about.get("fresh") or filter(None, [version.about.get("as_of")]):
                held.setdefault(value, QuarantineEntry(value, "", text, version.name))
            continue
        restored = restored or _estimate_manifest(target, trained)
        changes = trained.diff(restored)
        before = {p.value: p for p in restored.partitions}
        changed = (p for p in trained.partitions if p.value in changes.changed)
        learned = {*changes.new, *(p.value for p in changed if not _has_only_lost_rows(before[p.value], p))}
        listed = version.about["config"].get("checks", {}).get("accept", ())
        accepted = {normalize_partition_value(str(value), trained.type) for value in listed}
        for p in (p for p in trained.partitions if p.value in learned):
            first = held.get(p.value, QuarantineEntry(p.value, p.digest, text, version.name))
            held[p.value] = first._replace(
                digest=p.digest,
                fingerprint=p.fingerprint,
                sketch=" ".join(sorted({*first.sketch.split(), *p.sketch.split()})),
                was_accepted=first.was_accepted or p.value in accepted,
            )
    return held


def _estimate_manifest(version: Version, later: Manifest) -> Manifest:
    """Estimate the manifest of a `version` that has none, from the manifest of a `later` version.

    The result has the partitions of `later` up to the last one that `version` has learned.
    """
    last = (version.about.get("fresh") or [version.about.get("as_of")])[-1]
    earlier = (p for p in later.partitions if last is None or later.to_sort_key(p.value) <= later.to_sort_key(last))
    return replace(later, partitions=tuple(earlier))


def _has_only_lost_rows(before: Partition, after: Partition) -> bool:
    """Return whether a partition has shrunk, and its sketch has changed no more than a deletion explains.

    Such a partition has nothing that the restored version has not learned, and an erasure must be able to train on it.
    """
    if not before.rows or not after.rows or after.rows >= before.rows or not before.sketch or not after.sketch:
        return False
    hashes = {*after.sketch.split()}
    lost_share = 1 - after.rows / before.rows
    return len(hashes - {*before.sketch.split()}) <= min(math.ceil(2 * lost_share * len(hashes)), len(hashes) - 1)


def _try_read_manifest(registry: History, version: Version) -> Manifest | None:
    """Return None for a version that no run has published, or a damaged one, which must not block a rollback."""
    if "config" not in version.about:
        return None
    try:
        return registry.read_manifest(version)
    except ModelFormatError:
        inform(log, "Version %s has no readable manifest, so its partitions are taken from its metadata", version.name)
        return None
