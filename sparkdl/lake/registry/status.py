"""The registry's one record of what is in production, withdrawn and quarantined.

Each entry of the decision log stores the whole status after the decision, so one file changes all of it atomically.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.version import Version

PROMOTING_ACTIONS = ("promote", "force", "rollback", "erase")


class Promotion(NamedTuple):
    """A log entry for a promotion or rollback.

    Attributes:
        version: Name of the version that went into production.
        when: Time in ISO 8601 format, UTC.
        by: User and host that made the change.
        reason: Evaluation summary, or the reason given for a rollback.
    """

    version: str
    when: str
    by: str
    reason: str


class LogEntry(NamedTuple):
    """A decision of a person or of a retraining run.

    Attributes:
        version: Name of the production version after the decision, or None if there is none.
        when: Time in ISO 8601 format, UTC.
        by: User and host that made the decision.
        reason: Evaluation summary, or the reason that the user gave.
        action: "promote", "force", "rollback" or "erase", which change the production version, or "pin", "unpin",
            "accept", "acknowledge", "quarantine", or "delete" for the versions that an erasure has deleted.
    """

    version: str | None
    when: str
    by: str
    reason: str
    action: str = "promote"


class QuarantineEntry(NamedTuple):
    """A partition that is left out of training and evaluation.

    Attributes:
        partition: Partition value.
        digest: Hash of the partition's files when it was last examined.
        reason: The finding of the data checks, or the reason for the rollback.
        version: The withdrawn version that learned the partition, or "" for a finding of the data checks.
        fingerprint: Hash of the rows that the withdrawn version learned.
        sketch: Hashes of a few of those rows.
        was_accepted: Whether `checks.accept` listed the partition before the rollback, so that it cannot release it.
    """

    partition: str
    digest: str
    reason: str
    version: str = ""
    fingerprint: str = ""
    sketch: str = ""
    was_accepted: bool = False


@dataclass(frozen=True)
class RegistryStatus:
    """The state of a registry after its latest decision.

    Attributes:
        production: The production version, or None.
        since: The decision that put it into production.
        pin: The decision that pinned production, or None. Retraining runs do not replace a pinned version.
        withdrawn: The reason for each version that a rollback has taken out of production, or an erasure has deleted.
        quarantine: The partitions that the data checks found broken, or that a withdrawn version learned.
        accepted: The digest of each partition that a person has released from the quarantine. The data checks apply
            again once it is rewritten.
        acknowledged: The remaining row count of each partition whose deleted rows may stay in the versions. Runs report
            a further deletion again.
    """

    production: Version | None = None
    since: LogEntry | None = None
    pin: LogEntry | None = None
    withdrawn: Mapping[str, str] = field(default_factory=dict)
    quarantine: tuple[QuarantineEntry, ...] = ()
    accepted: Mapping[str, str] = field(default_factory=dict)
    acknowledged: Mapping[str, int] = field(default_factory=dict, kw_only=True)

    def list_held_partitions(self, trained: Manifest) -> list[str]:
        """List the partitions that a rollback holds and that a version has learned with the same rows.

        :meta private:
        """
        hashes = {(p.value, text) for p in trained.partitions for text in (p.digest, p.fingerprint) if text}
        held = (entry for entry in self.quarantine if entry.version)
        return [e.partition for e in held if hashes & {(e.partition, e.digest), (e.partition, e.fingerprint)}]

    def to_json(self) -> dict[str, Any]:
        """Convert the status to a JSON-compatible dict, without the production version.

        :meta private:
        """
        stored = {name: value for name, value in vars(self).items() if name != "production"}
        return stored | {"quarantine": [entry._asdict() for entry in self.quarantine]}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> RegistryStatus:
        """Restore a registry status from the dict that `to_json` returns.

        :meta private:
        """
        return cls(
            None,
            data["since"] and LogEntry(*data["since"]),
            data["pin"] and LogEntry(*data["pin"]),
            data["withdrawn"],
            tuple(QuarantineEntry(**entry) for entry in data["quarantine"]),
            data["accepted"],
            acknowledged=data.get("acknowledged", {}),
        )
