"""The partitions that a retraining run leaves out, because the user excludes them or they appear to be broken."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from sparkdl.config.retraining import DataQualityChecksConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.values import normalize_partition_value

LASTING_PARTITIONS = 3  # this many surprising partitions in a row are a real change


class Quarantine:
    """Collects the broken partitions of one run.

    Args:
        config: The `[checks]` section.
        listing: The lake's partitions.
        earlier: The entries that the production version has stored. Each holds until its partition is rewritten.
        changing: The value of `lasting` in the run of that version. A surprise that continues it is no fault.

    Attributes:
        found: The reason for each partition that this run has quarantined.
        lasting: Surprising partitions that are trained on nevertheless.
    """

    def __init__(
        self,
        config: DataQualityChecksConfig,
        listing: Manifest,
        earlier: Iterable[Mapping[str, str]] = (),
        changing: Iterable[str] = (),
    ) -> None:
        self._is_enabled = config.quarantine
        self._listing = listing
        self._digests = {p.value: p.digest for p in listing.partitions}
        self._accepted = self._normalize(config.accept, "checks.accept")
        self.excluded = self._normalize(config.exclude, "checks.exclude")
        if both := self._accepted & self.excluded:
            raise ConfigError(f"checks.accept and checks.exclude both name {min(both)}. Remove it from one of them.")
        unchanged = {e["partition"]: e["reason"] for e in earlier if self._digests.get(e["partition"]) == e["digest"]}
        self._earlier = self._select_undecided(unchanged)
        self._changing = {*changing}
        self.found = dict[str, str]()
        self.lasting = list[str]()

    @property
    def skipped(self) -> set[str]:
        """The partitions to leave out."""
        return {*self.excluded, *self._earlier, *self.found}

    def add_ruined(self, reasons: Mapping[str, str], is_first_fit: bool) -> bool:
        """Quarantine partitions with ruined labels, and return whether there are any.

        Without an earlier model, they must be one short stretch. Recurring ones, such as Sundays, belong to the data.
        """
        stretches = self._group_consecutive(reasons)
        if is_first_fit and (len(stretches) > 1 or 2 * len(reasons) >= len(self._digests)):
            return False
        return self._add(reasons)

    def add_surprises(self, reasons: Mapping[str, str]) -> bool:
        """Quarantine surprising partitions unless the surprise lasts, and return whether there are any."""
        stretches = self._group_consecutive({*self._select_undecided(reasons), *self._changing})
        lasts = (values for values in stretches if len(values) >= LASTING_PARTITIONS or self._changing & {*values})
        self.lasting = [value for values in lasts for value in values if value in reasons]
        return self._add({value: reason for value, reason in reasons.items() if value not in self.lasting})

    def list_warnings(self) -> list[str]:
        """Describe this run's findings, and what the user can do about them."""
        advice = "Rewrite it, or list it in checks.accept or checks.exclude."
        warnings = [f"partition {value} is quarantined: {reason}. {advice}" for value, reason in self.found.items()]
        if self.lasting:
            warnings.append(f"partition {self.lasting[-1]} continues a lasting change of the labels, which is learned.")
        return warnings

    def to_json(self) -> list[dict[str, str]]:
        """List all quarantined partitions in order."""
        reasons = self._earlier | self.found
        values = sorted(reasons, key=self._listing.to_sort_key)
        return [{"partition": value, "digest": self._digests[value], "reason": reasons[value]} for value in values]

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


def select_settled(entries: Iterable[Mapping[str, str]], trained: Manifest) -> list[Mapping[str, str]]:
    """Return the entries that a trained partition follows. Later ones may yet turn out to begin a lasting change."""
    newest = trained.to_sort_key(trained.partition_values[-1])
    return [entry for entry in entries if trained.to_sort_key(entry["partition"]) < newest]
