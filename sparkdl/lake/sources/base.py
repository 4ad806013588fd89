"""What every source of rows can do: say what there is, and read exactly that."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timezone
from hashlib import blake2b
from typing import NamedTuple, Protocol

from pyspark.sql import DataFrame

from sparkdl.config.retraining import LakeConfig
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import canonical, typed

__all__ = ["LakeFile", "LakeSource", "by_partition", "partition_of"]

log = logging.getLogger(__name__)


class LakeSource(Protocol):
    """Rows in partitions, as they are at one moment."""

    def manifest(self, until: str) -> Manifest:
        """The partitions from `lake.since` up to `until`."""

    def read(self, seen: Manifest, values: Collection[str]) -> DataFrame:
        """The rows of these partitions as the manifest has them, with the partition column in its declared type.

        Columns are found by their names, and have a type that holds the values of all partitions. Errors: DataError
        where that is not possible, or where a file is damaged or has changed, naming it.
        """

    def everything(self, seen: Manifest) -> DataFrame:
        """All rows up to `seen.until`, of the table's version that the manifest names, whether in partitions or not."""

    def close(self) -> None:
        """Let go of what was kept for this night; DataFrames that were read still work."""


class LakeFile(NamedTuple):
    """A file: its path, below the folder of its table where it has one, with parts joined by "/"; its size in bytes.

    modified: when it was written, in ms since 1970, 0 if unknown. state: what else tells it from earlier ones, such as
    deleted rows.
    """

    name: str
    bytes: int
    modified: int = 0
    state: str = ""


def by_partition(
    lake: LakeConfig, until: str, files: Iterable[tuple[str | None, LakeFile]]
) -> dict[str, list[LakeFile]]:
    """The files of each partition within the limits, from pairs of a partition value as it is written and a file.

    Errors: DataError for a value that is not of the declared type.
    """
    last, found = typed(until, lake.type), dict[str, list[LakeFile]]()
    first = None if lake.since is None else typed(lake.since, lake.type, "lake.since")
    orders = {}
    for text, file in files:
        if text is None:
            log.warning("%s is left out: its %s is null", file.name, lake.partition)
            continue
        if text not in orders:
            value = canonical(text, lake.type, f"the partition {lake.partition}={text} of {lake.path or lake.table}")
            order = typed(value, lake.type)
            orders[text] = value if order <= last and (first is None or order >= first) else None  # type: ignore[operator]
        if (known := orders[text]) is not None:
            found.setdefault(known, []).append(file)
    return found


def partition_of(value: str, files: Sequence[LakeFile]) -> Partition:
    """The partition that holds these files."""
    text = "".join(f"{name} {size} {modified} {state}\n" for name, size, modified, state in sorted(files))
    latest = max(f.modified for f in files)
    newest = datetime.fromtimestamp(latest / 1000, timezone.utc).isoformat(timespec="seconds") if latest else ""
    digest = blake2b(text.encode(), digest_size=8).hexdigest()
    return Partition(value, digest, len(files), sum(f.bytes for f in files), newest)
