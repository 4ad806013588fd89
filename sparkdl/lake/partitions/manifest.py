"""What a lake holds at one moment, partition by partition, and what has changed between two of these."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

from sparkdl.config.retraining import PartitionType
from sparkdl.errors import DataError
from sparkdl.lake.partitions.values import canonical, typed

__all__ = ["Changes", "Manifest", "Partition"]

NAMED = 5  # partitions that a sentence lists


class Partition(NamedTuple):
    """One partition. value: the canonical text of its typed value.

    digest: of the names, sizes and times of its files; of a table's or query's rows, their count and sum of hashes.
    modified: when its newest file was written, ISO 8601 in UTC; empty where that is not known. rows: once read.
    gone: whether it was trained on, and missing when a later version was.
    """

    value: str
    digest: str
    files: int = 0
    bytes: int = 0
    modified: str = ""
    rows: int | None = None
    gone: bool = False


class Changes(NamedTuple):
    """Values of the partitions that are new, that are no longer as they were, and that are gone, each in order."""

    new: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()

    def __str__(self) -> str:
        told = [
            f"{len(values)} {name} ({_listed(values)})"
            for name, values in zip(self._fields, self, strict=True)
            if values
        ]
        return f"partitions: {', '.join(told) or 'no change'}"


@dataclass(frozen=True)
class Manifest:
    """Partitions in the order of their typed values, each value once.

    kind: of the source, such as "files". type: of the values. since, until: the first and the last value that were
    looked for; None without a limit. version: snapshot of a Delta or Iceberg table.
    """

    kind: str
    type: PartitionType
    partitions: tuple[Partition, ...] = ()
    since: str | None = None
    until: str | None = None
    version: str | None = None

    def __post_init__(self) -> None:
        given = [p._replace(value=canonical(p.value, self.type, "a partition")) for p in self.partitions]
        ordered = sorted(given, key=lambda p: self.order(p.value))
        for a, b in pairwise(ordered):
            if a.value == b.value:
                raise DataError(f"a manifest holds a partition once; {a.value} stands in it twice.")
        object.__setattr__(self, "partitions", tuple(ordered))

    @property
    def values(self) -> tuple[str, ...]:
        """The values of all partitions, in order."""
        return tuple(p.value for p in self.partitions)

    def order(self, value: str) -> Any:
        """What values are sorted by: a date, a time, an integer or a string."""
        return typed(value, self.type)

    def against(self, older: Manifest | None) -> Changes:
        """What is different from an older manifest; what that one has outside this one's limits is not gone.

        What that one knows to be gone already is not told again. Digests of another kind of source are not comparable.
        """
        alike = older is not None and older.kind == self.kind
        before = {} if older is None else {p.value: p.digest for p in older.partitions}
        now = {p.value: p.digest for p in self.partitions}
        known_gone = {p.value for p in older.partitions if p.gone} if older else set()
        return Changes(
            tuple(value for value in now if value not in before),
            tuple(value for value, digest in now.items() if alike and before.get(value, digest) != digest),
            tuple(v for v in before if v not in now and v not in known_gone and self._covers(v)),
        )

    def counted(self, rows: Mapping[str, int]) -> Manifest:
        """The same with the rows of these partitions."""
        return replace(self, partitions=tuple(p._replace(rows=rows.get(p.value, p.rows)) for p in self.partitions))

    def plus(self, newer: Manifest, values: Collection[str]) -> Manifest:
        """The partitions of this manifest, which a version was trained on, and of a newer one those that its heir was.

        What stands in both is as the newer one has it, with the rows that are known of it. What is gone stays, since
        the weights still know it.
        """
        wanted, rows = {*values}, {(p.value, p.digest): p.rows for p in self.partitions}
        found = (p for p in newer.partitions if p.value in wanted)
        taken = {p.value: p._replace(rows=rows.get(p[:2]) if p.rows is None else p.rows) for p in found}
        if missing := wanted - taken.keys():
            raise DataError(f"these partitions do not stand in the manifest: {_listed(sorted(missing))}.")
        there = {*newer.values}
        kept = (
            p._replace(gone=p.value not in there and (p.gone or newer._covers(p.value)))
            for p in self.partitions
            if p.value not in taken
        )
        return replace(newer, partitions=(*kept, *taken.values()))

    def to_json(self) -> dict[str, Any]:
        """Plain values; a partition is a list in the order of its fields."""
        limits = {"since": self.since, "until": self.until, "version": self.version}
        return {"kind": self.kind, "type": self.type, **limits, "partitions": [list(p) for p in self.partitions]}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Manifest:
        """What `to_json` gave."""
        return cls(**{**data, "partitions": tuple(Partition(*p) for p in data["partitions"])})

    def _covers(self, value: str) -> bool:
        """Whether the value lies within the limits."""
        here = self.order(value)
        after = self.since is None or here >= self.order(self.since)
        return after and (self.until is None or here <= self.order(self.until))


def _listed(values: Iterable[str]) -> str:
    """A few of the values; the last ones where there are many."""
    names = list(values)
    return ", ".join(names) if len(names) <= NAMED else f"{names[0]} ... {names[-1]}"
