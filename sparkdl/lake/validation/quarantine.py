"""The partitions that a retraining run leaves out, because they are excluded, broken, or held by a rollback."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any

from sparkdl.config.retraining import DataQualityChecksConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.manifest import Manifest, Partition, format_partition_values, parse_row_count
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.registry.status import QuarantineEntry

LASTING_PARTITIONS = 3  # this many like surprises in a row are a real change, as are twice as many of any kind
LIKE_FACTOR = 3.0  # within which two changes of scale are alike

MAX_DELETED_SHARE = 0.5  # a held partition may lose this share of its rows and stay held, as with a sketch


class Quarantine:
    """The registry's quarantine as it applies to the current state of the lake, and the findings of one run.

    Args:
        config: The `[checks]` section.
        listing: The lake's partitions.
        earlier: The registry's entries. A finding lasts until its partition is rewritten. A rollback's hold lasts until
            a person accepts the partition, or a run finds that its rows were replaced.
        changing: The `lasting` partitions of the parent version's run. An anomaly that continues theirs is learned.
        accepted: The digest of each partition that the registry has on record as accepted.
        unsampled: The held partitions without a sketch, as they were learned. The run releases or samples them.

    Attributes:
        found: The reason for each partition that this run has quarantined.
        lasting: The reason for each anomalous partition that is trained on anyway, because its change has persisted.
    """

    def __init__(
        self,
        config: DataQualityChecksConfig,
        listing: Manifest,
        earlier: Iterable[QuarantineEntry] = (),
        changing: Collection[str] = (),
        *,
        accepted: Mapping[str, str] | None = None,
        unsampled: Iterable[Partition] = (),
    ) -> None:
        self._unsampled = {p.value: p for p in unsampled}
        self._is_enabled = config.quarantine
        self._listing = listing
        self._digests = {p.value: p.digest for p in listing.partitions}
        self._accepted = self._normalize(config.accept, "checks.accept")
        self.excluded = self._normalize(config.exclude, "checks.exclude")
        if both := self._accepted & self.excluded:
            raise ConfigError(f"checks.accept and checks.exclude both name {min(both)}. Remove it from one of them.")
        self._accepted |= {value for value, digest in (accepted or {}).items() if self._digests.get(value) == digest}
        undecided = {entry.partition: entry for entry in earlier if self._is_undecided(entry)}
        self._earlier = {value: entry for value, entry in undecided.items() if self._is_in_force(entry)}
        self._rewritten = {value: undecided[value] for value in undecided.keys() - self._earlier.keys()}
        self._reopened = set[str]()
        self._notes = list[str]()
        # A stored partition may lack its reason.
        self._changing = changing if isinstance(changing, Mapping) else dict.fromkeys(changing, "")
        self.found = dict[str, str]()
        self.lasting = dict[str, str]()

    @property
    def skipped(self) -> set[str]:
        """The partitions to leave out."""
        return {*self.excluded, *self._earlier.keys() - self._reopened, *self.found}

    @property
    def held(self) -> list[str]:
        """The lake's partitions that only a rollback keeps out."""
        waiting = self.skipped - self.excluded
        return [v for v in self._digests if v in waiting and v in self._earlier and self._earlier[v].version]

    def reopen(self, trained: Manifest | None, repeated: Collection[str], *, can_test: bool) -> None:
        """Choose the entries that a run examines again.

        Args:
            trained: What the parent or the production version has learned. A finding that no learned partition
                follows may yet turn out to begin a lasting change.
            repeated: Withdrawn versions whose run the user repeats on purpose, which accepts their partitions.
            can_test: Whether the run can repeat the findings. One from scratch has no model to test the labels with.
        """
        learned = {} if trained is None else {p.value: p.digest for p in trained.partitions}
        to_key = self._listing.to_sort_key
        newest = max(map(to_key, learned), default=None)
        if newest is not None and not can_test:
            # The entries keep their old digests, so that the next run with a model examines the partitions.
            for value in sorted(self._rewritten.keys() & self._digests.keys(), key=to_key):
                self._earlier[value] = self._rewritten[value]
                self._notes.append(f"partition {value} was rewritten, but stays quarantined until an update tests it.")
        for value, entry in list(self._earlier.items()):
            digest = self._digests.get(value)
            if digest is None:
                continue
            if not entry.version:
                if newest is None or (can_test and to_key(value) >= newest):
                    self._reopened.add(value)
            elif entry.version in repeated:
                self._notes.append(f"--force accepts partition {value}, although {entry.reason}.")
                del self._earlier[value]
            elif learned.get(value) == digest:  # the earlier rows were restored
                del self._earlier[value]
            elif digest != entry.digest or value in self._unsampled:
                self._reopened.add(value)

    def add_sought_rows(self, listing: Manifest) -> Manifest:
        """Give each rewritten partition that a rollback holds the sketch of the withdrawn rows, to look for them."""
        sketches = {value: entry.sketch for value, entry in self._earlier.items() if value in self._reopened}
        partitions = (p._replace(sketch=sketches.get(p.value, "")) for p in listing.partitions)
        return replace(listing, partitions=tuple(partitions)) if any(sketches.values()) else listing

    def renew_holds(self, measured: Manifest, values: Collection[str]) -> bool:
        """Hold the rewritten partitions among `values` again unless their rows are new. Return whether any is held."""
        is_renewed = False
        for p in measured.partitions:
            entry = self._earlier.get(p.value)
            if entry is None or not entry.version or p.value not in self._reopened or p.value not in values:
                continue
            self._reopened.remove(p.value)
            has_same_columns = p.fingerprint.partition(":")[0] == entry.fingerprint.partition(":")[0]
            if has_same_columns and p.sketch and self._has_replaced_rows(p, entry):
                self._notes.append(f"partition {p.value} has new rows since the rollback, and is examined again.")
                del self._earlier[p.value]
            else:
                if not entry.sketch:  # the present rows stand for the withdrawn ones
                    entry = entry._replace(sketch=p.sketch, fingerprint=(entry if has_same_columns else p).fingerprint)
                self._earlier[p.value] = entry._replace(digest=p.digest)
                is_renewed = True
        return is_renewed

    def add_ruined(self, reasons: Mapping[str, str], is_first_fit: bool) -> bool:
        """Quarantine partitions with ruined labels, and return whether there are any.

        Without an earlier model, they must be one short stretch. Recurring ones, such as Sundays, belong to the data.
        """
        stretches = self._group_consecutive(reasons)
        if is_first_fit and (len(stretches) > 1 or 2 * len(reasons) >= len(self._digests)):
            return False
        return self._add(reasons)

    def add_surprises(self, reasons: Mapping[str, str], *, trusted: Collection[str] = ()) -> bool:
        """Quarantine the anomalous partitions in `reasons`, and return whether the set `skipped` has changed.

        Partitions are spared if they are `trusted`, or if their anomaly persists or recurs periodically.
        """
        self.lasting = {}
        for values in self._group_consecutive({*self._select_undecided(reasons), *self._changing}):
            findings = {value: reasons[value] for value in values if value in reasons}
            # A finding with a factor differs even from the learned part of a change, so it does not continue it.
            continued = {_parse_finding(self._changing[value]) for value in values if value in self._changing}
            for value, reason in findings.items():
                alike = {other: text for other, text in findings.items() if _agree(reason, text)}
                kind, factor = _parse_finding(reason)
                if len(alike) >= LASTING_PARTITIONS or len(findings) >= 2 * LASTING_PARTITIONS:
                    self.lasting |= alike
                elif value in self._changing or (factor == 1 and (kind, factor) in continued):
                    self.lasting[value] = reason
        recurring = self._find_recurring(reasons)
        released = recurring & self._earlier.keys() - self._reopened
        self._reopened |= released
        learned = {*self.lasting, *recurring, *trusted}
        return self._add({value: reason for value, reason in reasons.items() if value not in learned}) or bool(released)

    def _find_recurring(self, reasons: Mapping[str, str]) -> set[str]:
        """Find the partitions whose kind of anomaly has occurred three times at equal intervals, as on Sundays."""
        positions = {value: i for i, value in enumerate(self._listing.partition_values)}
        findings = {value: entry.reason for value, entry in self._earlier.items() if not entry.version} | {**reasons}
        texts = {positions[value]: reason for value, reason in findings.items() if value in positions}
        recurring = set[int]()
        for last in (positions[value] for value in reasons if value not in self.lasting):
            for middle in (i for i in texts if i < last):
                if all(_agree(texts[middle], texts.get(i, "")) for i in (2 * middle - last, last)):
                    recurring |= {2 * middle - last, middle, last}
        return {value for value, position in positions.items() if position in recurring}

    def list_warnings(self) -> list[str]:
        """Describe this run's findings, and what the user can do about them."""
        advice = "Rewrite it, or list it in checks.accept or checks.exclude."
        warnings = [f"partition {value} is quarantined: {reason}. {advice}" for value, reason in self.found.items()]
        if self.lasting:
            last = max(self.lasting, key=self._listing.to_sort_key)
            warnings.append(f"partition {last} continues a lasting change, which is learned.")
        if held := self.held:
            warnings.append(
                f"a rollback keeps out the rows of {format_partition_values(held)}. Release them with `sparkdl "
                "registry accept`, replace them, or list the partitions in checks.exclude."
            )
        return [*warnings, *self._notes]

    def list_entries(self, passed: Collection[str] = ()) -> list[QuarantineEntry]:
        """List all quarantined partitions in order. The findings for the partitions that have `passed` are void."""
        entries = {value: entry for value, entry in self._earlier.items() if entry.version or value not in passed}
        for value, reason in self.found.items():
            earlier = entries.get(value)
            entries[value] = earlier or QuarantineEntry(value, self._digests[value], reason)
        return [entries[value] for value in sorted(entries, key=self._listing.to_sort_key)]

    def _has_replaced_rows(self, partition: Partition, entry: QuarantineEntry) -> bool:
        if entry.sketch:
            return {*partition.sketch.split()}.isdisjoint(entry.sketch.split())
        learned = self._unsampled.get(partition.value)
        if learned is None or partition.fingerprint in (entry.fingerprint, learned.fingerprint):
            return False
        # Without a sketch, a change is a repair unless an append or a deletion explains it.
        before = parse_row_count(entry.fingerprint)
        after = parse_row_count(partition.fingerprint)
        if after <= before:
            return after == before or after < (1 - MAX_DELETED_SHARE) * before
        has_all_files = self._listing.has_all_files
        return has_all_files is not None and bool(learned.fingerprint) and not has_all_files(learned)

    def _is_undecided(self, entry: QuarantineEntry) -> bool:
        if entry.version:
            return entry.was_accepted or entry.partition not in self._accepted
        return bool(self._select_undecided({entry.partition: entry.reason}))

    def _is_in_force(self, entry: QuarantineEntry) -> bool:
        to_key = self._listing.to_sort_key
        until = self._listing.until
        is_later = until is not None and to_key(entry.partition) > to_key(until)
        return bool(entry.version) or is_later or self._digests.get(entry.partition) == entry.digest

    def _add(self, reasons: Mapping[str, str]) -> bool:
        added = self._select_undecided(reasons)
        self.found |= added
        return bool(added)

    def _select_undecided(self, reasons: Mapping[str, str]) -> dict[str, str]:
        decided = self._accepted | self.excluded
        return {value: reason for value, reason in reasons.items() if self._is_enabled and value not in decided}

    def _group_consecutive(self, wanted: Collection[str]) -> list[list[str]]:
        groups = groupby(self._listing.partition_values, wanted.__contains__)
        return [list(values) for is_listed, values in groups if is_listed]

    def _normalize(self, values: Sequence[Any], key: str) -> set[str]:
        try:
            return {
                normalize_partition_value(str(value), self._listing.type, f"each value of {key}") for value in values
            }
        except DataError as e:
            raise ConfigError(str(e)) from None


def _parse_finding(reason: str) -> tuple[str, float]:
    """Parse a quarantine reason into its kind (the text before a colon, without numbers) and its factor or 1."""
    found = re.search(r" are (\d[\d.,e+]*) times (\w+) than usual$", reason)
    factor = float(found[1].replace(",", "")) ** (1 if found[2] == "larger" else -1) if found else 1.0
    return re.sub(r" -?[\d.,]+", "", reason.partition(":")[0]), factor


def _agree(first: str, second: str) -> bool:
    """Return whether two quarantine reasons describe changes of the same kind and of a similar size."""
    (kind, factor), (other_kind, other_factor) = _parse_finding(first), _parse_finding(second)
    return kind == other_kind and (
        1 in (factor, other_factor) or 1 / LIKE_FACTOR <= factor / other_factor <= LIKE_FACTOR
    )
