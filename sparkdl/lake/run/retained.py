"""What a run reports about deleted rows that stored versions still hold.

A run states only what it knows. An erasure also counts what it cannot rule out; see `erasure/plan.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.lake.partitions.manifest import Loss, Manifest, format_partition_values
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.registry.status import RegistryStatus
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.selection import RetrainingDataSource


class RetainedRows(NamedTuple):
    """The partitions that have lost rows after training, and the versions that hold those rows."""

    partitions: Sequence[str] = ()
    versions: Sequence[str] = ()

    def __str__(self) -> str:
        holders = "version {} still holds" if len(self.versions) == 1 else "versions {} still hold"
        return (
            f"{holders.format(', '.join(self.versions))} rows that were deleted from "
            f"{format_partition_values(self.partitions)}. Updates do not remove them. If they must be forgotten, run "
            "`sparkdl erase`, and otherwise `sparkdl registry acknowledge`."
        )


def compare_with_lake(
    registry: Registry, lake: RetrainingDataSource, listing: Manifest, version: Version
) -> tuple[Manifest | None, dict[str, Loss]]:
    """Return a version's manifest and its losses in the lake's `listing`. The manifest is None if it is unusable."""
    try:
        trained = registry.read_manifest(version)
    except ModelFormatError:  # damaged, or not published by a retraining run
        return None, {}
    if trained.type != listing.type:
        return None, {}
    return trained, listing.find_losses(trained, lake.hash_rewritten_partitions(listing, trained))


def describe_retained_rows(
    registry: Registry, lake: RetrainingDataSource, listing: Manifest, status: RegistryStatus, *, with_expired: bool
) -> dict[str, Any]:
    """Return a run record's entries for the deletions that nobody has acknowledged, if there are any."""
    kinds = ("deleted", "expired") if with_expired else ("deleted",)
    parents = list_parents(registry)
    rows_left = dict[str, int]()
    partitions = set[str]()
    holders = list[str]()
    cleared = set[str | None]()
    for name in sorted(parents, reverse=True):
        # A version has learned all that its parent has, so one manifest usually clears the whole lineage.
        if name not in cleared:
            try:
                _, losses = compare_with_lake(registry, lake, listing, registry.version(name))
            except ConfigError:  # erased already
                continue
            own = {value: loss.rows_left or 0 for value, loss in losses.items() if loss.kind in kinds}
            rows_left = own | rows_left  # the newest version's count stays when rows are appended later
            if noticed := [value for value in own if status.acknowledged.get(value) != rows_left[value]]:
                partitions.update(noticed)
                holders.append(name)
                continue
        cleared.add(parents[name])
    if not holders:
        return {}
    retained = RetainedRows(sorted(partitions, key=listing.to_sort_key), sorted(holders))
    return {"retained": retained._asdict(), "rows_left": {value: rows_left[value] for value in retained.partitions}}


def list_parents(registry: Registry) -> dict[str, str | None]:
    """Map the stored versions that runs have published to their parents, in few requests however many there are."""
    records = read_all_run_records(registry)
    recorded = {record["version"]: record.get("parent") for record in records if record.get("version")}
    parents: dict[str, str | None] = {}
    oldest = min(recorded, default="")
    for name in reversed(registry.list_version_numbers()):
        if name in recorded:
            parents[name] = recorded[name]
        elif name > oldest or name in parents.values():  # its run was killed, or its record has expired
            with suppress(ConfigError):
                parents[name] = registry.version(name).parent
    return parents
