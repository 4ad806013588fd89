"""Listings (manifests) of a table's partitions at one point in time, and the differences between two listings."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise, takewhile
from typing import Any, Literal, NamedTuple

from sparkdl.config.retraining import PartitionType
from sparkdl.errors import DataError
from sparkdl.lake.partitions.splits import Split, group_splits, infer_split, parse_splits
from sparkdl.lake.partitions.values import normalize_partition_value, parse_partition_value
from sparkdl.storage.upgrade import check_format_version

FORMAT_VERSION = 3  # 2 added fingerprints, and 3 added sketches and `is_outdated`
MAX_LISTED = 5  # longer lists of partitions are abbreviated in messages


class Partition(NamedTuple):
    """Metadata of one partition of a data lake table, such as the rows of one day.

    Attributes:
        value: Partition value in canonical form.
        digest: Hash of the file names, sizes and times; for a Spark table or query, of the rows.
        files: Number of data files.
        bytes: Total size of the data files.
        modified: Modification time of the newest file (ISO 8601, UTC), or "" if unknown.
        rows: Number of rows, or None if unknown.
        gone: Whether the partition was deleted from the lake after it was trained on.
        fingerprint: Hash of the model's columns in all rows, which compaction does not change, or "" if unknown.
        sketch: Hashes of a few rows, separated by blanks. A row stays in the sample when other rows are deleted.
        is_outdated: Whether the model was also trained on an earlier state, whose rows may have gone or been corrected.
        rows_left: The row count after the latest deletion that a run has noticed, or None if there was none.
        file_ids: The hash of each file's name, size and time, separated by blanks, or "" if unknown.
    """

    value: str
    digest: str
    files: int = 0
    bytes: int = 0
    modified: str = ""
    rows: int | None = None
    gone: bool = False
    fingerprint: str = ""
    sketch: str = ""
    is_outdated: bool = False
    rows_left: int | None = None
    file_ids: str = ""


class Loss(NamedTuple):
    """Why a partition cannot be shown to still have all rows that a model has learned from it.

    Attributes:
        kind: "deleted" if rows are known to be gone, "expired" if all older partitions are gone too, "unread" if the
            partition precedes `lake.since`, and "rewritten" for any other change, such as late labels.
        rows_left: For "deleted", the row count afterwards. It tells one deletion from the next.
    """

    kind: Literal["deleted", "expired", "unread", "rewritten"]
    rows_left: int | None = None


class PartitionChanges(NamedTuple):
    """The table partitions that were added, changed and removed between two listings of a data lake.

    Each field holds sorted partition values, such as dates.
    """

    new: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()

    def __str__(self) -> str:
        groups = zip(self._fields, self, strict=True)
        parts = [f"{len(values)} {name} ({format_partition_values(values)})" for name, values in groups if values]
        return f"partitions: {', '.join(parts) or 'no change'}"


@dataclass(frozen=True)
class Manifest:
    """A listing of table partitions, sorted by partition value.

    It records either what a data lake holds now or what a model version was trained on.

    Attributes:
        kind: Source type: "files", "table", "sql", "delta" or "iceberg".
        type: Type of the partition values.
        partitions: One entry per value.
        since: Lower bound of the listing, or None.
        until: Upper bound of the listing, or None.
        version: Delta version or Iceberg snapshot id, if any.
        has_all_files: For a listing of files, a function that takes an earlier entry of a partition and returns whether
            all files of that entry are still present and unchanged.
        columns: The columns that the fingerprints cover, or none if they are unknown.
        covers_ancestors: Whether a version's manifest accounts for all that its ancestors have learned. It does not if
            one of them read further columns, or did not record this.
        null_rows: For a listing, a description of the rows, or of a file, with a null partition value. It is "" if
            there are none.
        splits: How each partition's rows are held out. A learned partition without an entry was learned in full.
        earlier: For a run's listing, the manifests of the versions that the run continues or is compared with.
    """

    kind: str
    type: PartitionType
    partitions: tuple[Partition, ...] = ()
    since: str | None = None
    until: str | None = None
    version: str | None = None
    has_all_files: Callable[[Partition], bool] | None = field(default=None, kw_only=True, compare=False, repr=False)
    columns: tuple[str, ...] = field(default=(), kw_only=True, compare=False)
    covers_ancestors: bool = field(default=True, kw_only=True, compare=False)
    null_rows: str = field(default="", kw_only=True, compare=False)
    splits: Mapping[str, Split] = field(default_factory=dict, kw_only=True, compare=False, repr=False)
    earlier: tuple[Manifest, ...] = field(default=(), kw_only=True, compare=False, repr=False)

    def __post_init__(self) -> None:
        normalized = [
            p._replace(value=normalize_partition_value(p.value, self.type, "a partition")) for p in self.partitions
        ]
        ordered = sorted(normalized, key=lambda p: self.to_sort_key(p.value))
        for a, b in pairwise(ordered):
            if a.value == b.value:
                raise DataError(
                    f"Partition values must be unique, but {a.value} appears twice in the manifest. The manifest lists "
                    "the partitions of the lake. Check for two spellings of one value, such as 1 and 01."
                )
        object.__setattr__(self, "partitions", tuple(ordered))

    @property
    def partition_values(self) -> tuple[str, ...]:
        """The partition values in ascending order."""
        return tuple(p.value for p in self.partitions)

    def to_sort_key(self, value: str) -> Any:
        """Return the sort key of a partition value: a date, datetime, integer or string."""
        return parse_partition_value(value, self.type)

    def diff(self, older: Manifest | None) -> PartitionChanges:
        """Find the table partitions that were added, changed or removed since an earlier listing.

        A partition does not count as removed if it is outside this listing's range or was already marked as deleted. If
        the listings come from different source types, their hashes are not comparable and no partition counts as
        changed.
        """
        comparable = older is not None and older.kind == self.kind
        before = {} if older is None else {p.value: p.digest for p in older.partitions}
        now = {p.value: p.digest for p in self.partitions}
        known_gone = {p.value for p in older.partitions if p.gone} if older else set()
        fingerprints = {(p.value, p.fingerprint) for p in older.partitions if p.fingerprint} if older else set()
        before |= {p.value: p.digest for p in self.partitions if (p.value, p.fingerprint) in fingerprints}
        return PartitionChanges(
            tuple(value for value in now if value not in before),
            tuple(value for value, digest in now.items() if comparable and before.get(value, digest) != digest),
            tuple(v for v in before if v not in now and v not in known_gone and self._covers_partition_value(v)),
        )

    def list_expired_partitions(self, trained: Manifest) -> tuple[str, ...]:
        """List the oldest partitions of `trained`, up to the first that this listing still has."""
        present = {*self.partition_values}
        return tuple(takewhile(lambda value: value not in present, trained.partition_values))

    def find_losses(self, trained: Manifest, fingerprints: Mapping[str, str]) -> dict[str, Loss]:
        """Find the partitions up to `until` that cannot be shown to still have the rows that a model has learned.

        The proof is that a partition has all of its earlier files, or an equal fingerprint. `fingerprints` holds the
        present ones of the rewritten partitions, over the columns of `trained`.
        """
        digests = {p.value: p.digest for p in self.partitions}
        expired = {*self.list_expired_partitions(trained)}
        # Retention by a timestamp also trims the oldest partition that remains.
        expiring = trained.partition_values[len(expired) :][:1] if expired else ()

        def compare(p: Partition) -> Loss | None:
            if self.since is not None and self.to_sort_key(p.value) < self.to_sort_key(self.since):
                return Loss("unread")
            if not self._covers_partition_value(p.value):
                return None
            if p.value not in digests:
                return Loss("expired") if p.value in expired else Loss("deleted", 0)
            now = fingerprints.get(p.value)
            if digests[p.value] == p.digest or now == p.fingerprint or (self.has_all_files and self.has_all_files(p)):
                return None
            before = parse_row_count(p.fingerprint) if p.fingerprint else p.rows
            if now is None or before is None or parse_row_count(now) >= before:
                return Loss("rewritten")
            return Loss("expired") if p.value in expiring else Loss("deleted", parse_row_count(now))

        losses = {}
        for p in trained.partitions:
            loss = compare(p)
            if loss is None and p.is_outdated:
                loss = Loss("rewritten")
            if loss is not None:
                is_earlier_deletion = loss.kind != "deleted" and p.rows_left is not None
                losses[p.value] = Loss("deleted", p.rows_left) if is_earlier_deletion else loss
        return losses

    def with_row_counts(self, rows: Mapping[str, int]) -> Manifest:
        """Return a copy of this partition listing with updated row counts. `rows` maps partition values to counts."""
        return replace(self, partitions=tuple(p._replace(rows=rows.get(p.value, p.rows)) for p in self.partitions))

    def with_partitions(
        self, newer: Manifest, values: Collection[str], *, losses: Mapping[str, Loss] | None = None
    ) -> Manifest:
        """Return a copy of this partition listing, extended with the partitions of `newer` named in `values`.

        Partitions that were deleted from the lake stay listed, because the model was trained on them. Their `gone` flag
        is set. A partition that replaces other rows gets the flag `is_outdated`. `losses` is the result of
        `newer.find_losses`, and by default follows from the files alone.
        """
        wanted = {*values}
        rows = {(p.value, p.digest): p.rows for p in self.partitions}
        lost = newer.find_losses(self, {}) if losses is None else losses
        selected = (p._replace(is_outdated=p.value in lost) for p in newer.partitions if p.value in wanted)
        added = {p.value: p._replace(rows=rows.get(p[:2]) if p.rows is None else p.rows) for p in selected}
        if missing := wanted - added.keys():
            raise DataError(
                "Cannot record partitions as trained on unless they were listed in the table. "
                f"These partitions are not in the manifest: {format_partition_values(sorted(missing))}."
            )
        present = {*newer.partition_values}
        kept = (
            p._replace(gone=p.value not in present and (p.gone or newer._covers_partition_value(p.value)))
            for p in self.partitions
            if p.value not in added
        )
        rows_left = {value: loss.rows_left for value, loss in lost.items()}
        file_ids = {p[:2]: p.file_ids for p in newer.partitions}  # which an older manifest lacks
        partitions = tuple(
            p._replace(rows_left=rows_left.get(p.value), file_ids=file_ids.get(p[:2], p.file_ids))
            for p in (*kept, *added.values())
        )
        covers_ancestors = self.covers_ancestors and {*self.columns} <= {*newer.columns}
        return replace(newer, partitions=partitions, covers_ancestors=covers_ancestors)

    def to_json(self) -> dict[str, Any]:
        """Convert this partition listing to a JSON-compatible dict, with each partition as a list of its fields."""
        limits = {"since": self.since, "until": self.until, "version": self.version}
        splits = {value: self.splits[value] for value in self.partition_values if value in self.splits}
        return {
            "format_version": FORMAT_VERSION,
            "kind": self.kind,
            "type": self.type,
            **limits,
            "partitions": [list(p[:-2]) for p in self.partitions],
            # The stored format has these as separate keys, not as fields of a partition.
            "rows_left": {p.value: p.rows_left for p in self.partitions if p.rows_left is not None},
            "file_ids": {p.value: p.file_ids for p in self.partitions if p.file_ids},
            "columns": list(self.columns),
            "covers_ancestors": self.covers_ancestors,
            "splits": list(group_splits(splits).items()),
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any], config: Mapping[str, Any] | None = None) -> Manifest:
        """Restore a partition listing from `to_json` output, raising ModelFormatError if its format is too new.

        `config` is the stored configuration of the model version. If `data` has no splits, they are inferred from it.
        """
        check_format_version(data, FORMAT_VERSION, "manifest.json")
        rows_left = data.get("rows_left", {})
        file_ids = data.get("file_ids", {})
        partitions = tuple(
            Partition(*row)._replace(rows_left=rows_left.get(row[0]), file_ids=file_ids.get(row[0], ""))
            for row in data["partitions"]
        )
        manifest = cls(data["kind"], data["type"], partitions, data["since"], data["until"], data["version"])
        columns = tuple(data.get("columns", ()))
        splits = parse_splits(data.get("splits", ()))
        if "splits" not in data and config:
            splits = dict.fromkeys(manifest.partition_values, infer_split(config))
        return replace(manifest, columns=columns, splits=splits, covers_ancestors=data.get("covers_ancestors", False))

    def _covers_partition_value(self, value: str) -> bool:
        """Return whether a partition value is within the range that this listing covers, bounds included."""
        key = self.to_sort_key(value)
        after = self.since is None or key >= self.to_sort_key(self.since)
        return after and (self.until is None or key <= self.to_sort_key(self.until))


def parse_row_count(fingerprint: str) -> int:
    """Return the row count in a fingerprint, which has the form COLUMNS:ROWS:HASH."""
    return int(fingerprint.split(":")[-2])


def format_partition_values(values: Iterable[str]) -> str:
    """Format partition values for a message, showing only the first and last of a long list."""
    names = list(values)
    return ", ".join(names) if len(names) <= MAX_LISTED else f"{names[0]} ... {names[-1]}"
