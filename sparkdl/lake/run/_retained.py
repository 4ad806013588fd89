"""Finding the versions that still hold rows which the lake has lost."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sparkdl.errors import ModelFormatError
from sparkdl.lake.partitions.manifest import Manifest, format_partition_values
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run._selection import RetrainingDataSource


class RetainedRows(NamedTuple):
    """The partitions that were deleted or rewritten after training, and the versions that hold their earlier rows."""

    partitions: Sequence[str] = ()
    versions: Sequence[str] = ()

    def __str__(self) -> str:
        holders = "version {} still holds" if len(self.versions) == 1 else "versions {} still hold"
        return (
            f"{holders.format(', '.join(self.versions))} rows that may have been deleted or corrected in "
            f"{format_partition_values(self.partitions)}. Updates do not remove them, and --from-scratch only trains "
            "a candidate without them. `sparkdl erase` replaces and deletes these versions."
        )


def find_retained_rows(registry: Registry, lake: RetrainingDataSource, listing: Manifest) -> RetainedRows:
    """Compare what the registry's versions have learned with the lake's `listing`."""
    partitions = set[str]()
    holders = list[str]()
    unknown = list[str]()
    clean = set[str | None]()
    for version in reversed(registry.versions()):
        # A version has learned all that its parent has, so one manifest usually clears the whole lineage.
        if version.name not in clean:
            try:
                trained = registry.read_manifest(version)
            except ModelFormatError:  # damaged, or not published by a retraining run
                unknown.append(version.name)
                continue
            if trained.type != listing.type:  # trained on another lake
                continue
            if lost := listing.list_lost_partitions(lake.reconcile_compacted_partitions(listing, trained)):
                partitions.update(lost)
                holders.append(version.name)
                continue
        clean.add(version.parent)
    # Once rows are lost, a version whose training data is unknown may hold them too.
    return RetainedRows(sorted(partitions, key=listing.to_sort_key), sorted([*holders, *unknown]) if holders else [])
