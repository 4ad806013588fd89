"""The first half of a retraining run: choosing partitions, reading and checking them, and leaving out broken ones."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from sparkdl.config import Config
from sparkdl.data import DataInfo
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.window import TrainingWindow, plan_adaptive_window, plan_training_window
from sparkdl.lake.registry.run_records import RunRecord
from sparkdl.lake.registry.status import QuarantineEntry, RegistryStatus
from sparkdl.lake.run.phases import PhaseTimer
from sparkdl.lake.run.policy import Policy
from sparkdl.lake.validation.quarantine import Quarantine
from sparkdl.lake.validation.statistics import DataProfile
from sparkdl.storage.files import Files
from sparkdl.tasks.groups import Frame

log = logging.getLogger(__name__)


class DataCheckResults(Protocol):
    """Interface to the results of data validation: row counts, drift, warnings and reasons to stop retraining."""

    @property
    def rows(self) -> Mapping[str, int]: ...
    @property
    def drift(self) -> Mapping[str, float]: ...
    @property
    def warnings(self) -> tuple[str, ...]: ...
    @property
    def stops(self) -> tuple[str, ...]: ...
    @property
    def statistics(self) -> Mapping[str, Any]: ...
    @property
    def moved(self) -> tuple[str, ...]: ...
    @property
    def ruined(self) -> Mapping[str, str]: ...
    @property
    def profile(self) -> DataProfile | None: ...
    def write_report(self, files: Files, folder: str) -> None:
        """Write a human-readable report of the data checks into `folder`."""


class RetrainingDataSource(Protocol):
    """Interface through which a retraining run lists, reads and validates the partitions of a table."""

    def list_partitions(self, until: str) -> Manifest:
        """List the table partitions whose value, such as a date, is at most `until`."""

    def reconcile_compacted_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> Manifest:
        """Update the listing of partitions that a model was trained on, to allow for file compaction.

        In the returned listing, a partition that was rewritten with the same rows no longer counts as changed.
        """

    def hash_rewritten_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> dict[str, str]:
        """Return the present fingerprint of each learned partition whose files differ, over the learned columns.

        A partition that is shown to have only gained rows may get its learned fingerprint instead.
        """

    def verify_row_counts(self, manifest: Manifest, window: TrainingWindow, rows: Any) -> Manifest:
        """Check that each table partition has as many rows as the partition listing `manifest` records.

        Return the listing with hashes of the partitions' contents added. A partition's new sketch includes the
        rows of its given one that it still has. Raise DataError if a count differs.
        """

    def read_training_window(self, manifest: Manifest, window: TrainingWindow, *, info: DataInfo | None = None) -> Any:
        """Read the selected table partitions as separate datasets for data checks, training and evaluation.

        `info` describes the columns of the model that training starts from.
        """

    def check_data_quality(
        self, rows: Any, window: TrainingWindow, reference_statistics: Mapping[str, Any] | None
    ) -> DataCheckResults:
        """Validate the new rows against the configured limits and the previous model's training statistics."""

    def locate_invalid_row(self, error: InvalidRowsError) -> DataError:
        """Return the error with the partition and the file of an invalid row among the rows that were read last."""


class OnlyBrokenDataError(DataError):
    """Nothing is left to train on, because the run has quarantined the new partitions."""


@dataclass(frozen=True)
class Selection:
    """The checked data of a run.

    Attributes:
        listing: The lake's partitions.
        manifest: The partitions that the new version and its ancestors will have been trained on.
        window: The partitions that this run reads.
        rows: Their rows, as `RetrainingDataSource.read_training_window` returns them.
        report: The results of the data checks.
        skipped: Excluded and quarantined partitions.
        lasting: The reason for each new partition that contradicts the parent version, but belongs to a lasting change.
        rewritten: Partitions that this run learns again, because their earlier rows may have gone or been corrected.
    """

    listing: Manifest
    manifest: Manifest
    window: TrainingWindow
    rows: Any
    report: DataCheckResults
    skipped: frozenset[str]
    lasting: Mapping[str, str] = field(default_factory=dict)
    rewritten: tuple[str, ...] = ()

    @property
    def history(self) -> tuple[str, ...]:
        """The usable partitions that the candidate and its ancestors are trained on, oldest first."""
        present = {*self.listing.partition_values} - self.skipped
        return tuple(value for value in self.manifest.partition_values if value in present)

    def read_history(self, lake: RetrainingDataSource) -> Frame:
        """Read the training rows of all partitions in `history`."""
        return lake.read_training_window(self.listing, replace(self.window, train=self.history, replay=())).train


@dataclass(frozen=True)
class Repetition:
    """The settings with which an erasure repeats a retraining run of the version that it replaces.

    Attributes:
        policy: The policy to train with.
        left_out: The partitions to skip. They take the place of `window.first`.
        learned: The partitions that the version has learned. They are not quarantined, even if they are anomalous.
        manifest: That version's manifest, if it is readable.
    """

    policy: Policy
    left_out: frozenset[str]
    learned: frozenset[str]
    manifest: Manifest | None = None


@dataclass(frozen=True)
class Ancestry:
    """What earlier versions have stored. The parent is the version that training starts from.

    Attributes:
        manifest: The parent's manifest.
        statistics: The parent's reference statistics.
        info: The parent's description of its columns.
        production_manifest: The manifest of the production version, if that is not the parent.
        status: The registry's status at the start of the run.
        lasting: The partitions of a lasting change that the previous run has learned.
        repeated: The withdrawn versions whose run is repeated with `force`.
        unsampled: The held partitions without a sketch that the run may release, as they were learned.
        repetition: Set if the run is repeated for an erasure.
    """

    manifest: Manifest | None
    statistics: Mapping[str, Any] | None
    info: DataInfo | None
    production_manifest: Manifest | None
    status: RegistryStatus
    lasting: Collection[str]
    repeated: tuple[str, ...]
    unsampled: tuple[Partition, ...] = field(default=(), kw_only=True)
    repetition: Repetition | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class DataSelector:
    """Selects the data of one run, and describes it in `record`, also if a check stops the run.

    `save_quarantine` receives all quarantined partitions once they are known.
    """

    config: Config
    policy: Policy
    lake: RetrainingDataSource
    ancestry: Ancestry
    record: RunRecord
    phases: PhaseTimer
    save_quarantine: Callable[[list[QuarantineEntry]], None]

    def select(self, listing: Manifest, find_surprises: Callable[[Selection], Mapping[str, str]]) -> Selection:
        """Return the partitions to train and evaluate on, once none of them appears to be broken.

        Raises:
            OnlyBrokenDataError: If all new partitions are quarantined.
            DataError: If there is no new data, or a check stops the run.
        """
        as_of = listing.until
        assert self.config.lake is not None
        if listing.null_rows and self.config.data.spec.handle_invalid != "skip":
            name = self.config.lake.partition
            raise DataError(
                f"Every row must belong to a partition, but {name} is null in {listing.null_rows}. Correct these rows, "
                f'or leave them out with lake.sql = "SELECT * FROM {{lake}} WHERE {name} IS NOT NULL".'
            )
        ancestry = self.ancestry
        status = ancestry.status
        before = ancestry.manifest
        known = None if before is None else self.lake.reconcile_compacted_partitions(listing, before)
        checks = self.config.checks
        quarantine = Quarantine(
            checks, listing, status.quarantine, ancestry.lasting, accepted=status.accepted, unsampled=ancestry.unsampled
        )
        quarantine.reopen(known or ancestry.production_manifest, ancestry.repeated, can_test=ancestry.info is not None)
        trusted = () if ancestry.repetition is None else ancestry.repetition.learned
        passed: tuple[str, ...] = ()
        try:
            while True:
                window = self._plan(listing, known, quarantine)
                log.info("%s: %s", as_of, window)
                selection = self._read_and_check(listing, known, window, quarantine)
                if quarantine.renew_holds(selection.listing, (*window.train, *window.holdout)):
                    continue
                if selection.report.stops:
                    raise DataError(f"Data checks stopped the run for {as_of}: {' '.join(selection.report.stops)}")
                if quarantine.add_ruined(selection.report.ruined, known is None):
                    continue
                surprises = find_surprises(selection) if checks.quarantine else {}
                if not quarantine.add_surprises(surprises, trusted=trusted):
                    passed = (*window.train, *window.holdout)
                    return replace(selection, lasting=quarantine.lasting)
        finally:
            entries = quarantine.list_entries(passed)
            if "checks" in self.record:
                self.record["checks"]["warnings"][:0] = quarantine.list_warnings()
                self.record["checks"]["quarantined"] = [
                    {"partition": e.partition, "digest": e.digest, "reason": e.reason} for e in entries
                ]
            self.save_quarantine(entries)

    def _plan(self, listing: Manifest, known: Manifest | None, quarantine: Quarantine) -> TrainingWindow:
        config = self.config
        assert config.lake is not None
        window = config.window
        skipped = quarantine.skipped
        if (repetition := self.ancestry.repetition) is not None:
            window = replace(window, first=0)
            skipped |= repetition.left_out
        options: dict[str, Any] = {"label_delay": config.lake.label_delay, "skipped": skipped}
        try:
            if self.policy == "adaptive":
                return plan_adaptive_window(window.first, listing, known, **options)
            production = self.ancestry.production_manifest
            return plan_training_window(window, config.evaluation, listing, known, production, **options)
        except DataError as e:
            if "window" not in self.record:  # nothing has been read
                raise DataError(" ".join([str(e), *map(_capitalize, quarantine.list_warnings())])) from None
            self.record["window"] = {**dict.fromkeys(self.record["window"], 0), "plan": "train on nothing"}
            raise OnlyBrokenDataError("nothing was trained, because the new data is quarantined.") from e

    def _read_and_check(
        self, listing: Manifest, known: Manifest | None, window: TrainingWindow, quarantine: Quarantine
    ) -> Selection:
        ancestry = self.ancestry
        repeated = None if ancestry.repetition is None else ancestry.repetition.manifest
        earlier = filter(None, (ancestry.manifest, ancestry.production_manifest, repeated))
        listing = replace(listing, earlier=tuple(earlier))
        rows = self.lake.read_training_window(listing, window, info=ancestry.info)
        self.phases.begin("check", "checking the new rows")
        listing = self.lake.verify_row_counts(quarantine.add_sought_rows(listing), window, rows)
        report = self.lake.check_data_quality(rows, window, self.ancestry.statistics)
        warnings = [*window.partition_warnings, *report.warnings]
        self.record["window"] = {"plan": str(window)} | _count_window_partitions(window)
        self.record["rows"] = sum(report.rows.get(value, 0) for value in window.fresh)
        drift = {"drift": dict(report.drift), "drifted": [*report.moved]}
        self.record["checks"] = {"warnings": warnings, "stops": [*report.stops], **drift}
        trained = known or replace(listing, partitions=())
        parent = self.ancestry.manifest or trained
        lost = listing.find_losses(parent, self.lake.hash_rewritten_partitions(listing, parent))
        manifest = trained.with_partitions(listing.with_row_counts(report.rows), window.train, losses=lost)
        rewritten = tuple(value for value in window.changes.changed if value in lost and value in window.fresh)
        return Selection(listing, manifest, window, rows, report, frozenset(quarantine.skipped), rewritten=rewritten)


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _count_window_partitions(window: TrainingWindow) -> dict[str, int]:
    """Count the table partitions of a retraining run, for its run record. A partition can count under several keys.

    "train", "fresh", "replay", "holdout" and "older" count the `TrainingWindow` fields of those names. "new",
    "changed" and "removed" compare the lake with the partitions that the parent version (the model that training
    starts from) was trained on. Without a parent version, every partition is new.
    """
    selected = {name: getattr(window, name) for name in ("train", "fresh", "replay", "holdout", "older")}
    return {name: len(values) for name, values in (selected | window.changes._asdict()).items()}
