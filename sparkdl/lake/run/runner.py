"""One retraining run: select and check new data, train and evaluate a model, register it and maybe promote it."""

from __future__ import annotations

import logging
import platform
import posixpath
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyspark

import sparkdl
from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.logs import inform, quiet_repeated_warnings
from sparkdl._base.stopping import get_stop_request
from sparkdl.api.model import TrainedModel
from sparkdl.config import Config
from sparkdl.config.load import to_full_dict
from sparkdl.data.stats.invalid_rows import InvalidRowsError
from sparkdl.errors import Cancelled, ConfigError, ConflictError, DataError, ModelFormatError, TrainingError
from sparkdl.lake.adaptive.retention import extend_retention
from sparkdl.lake.adaptive.trainer import AdaptedModel, AdaptiveTrainer
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import parse_partition_value
from sparkdl.lake.promotion.baseline import describe_baseline
from sparkdl.lake.promotion.gate import AVERAGES, PromotionVerdict, evaluate_candidate, keep_average
from sparkdl.lake.promotion.new_classes import list_new_classes, measure_recalls, read_recalls
from sparkdl.lake.promotion.scores import check_models_comparable, check_same_goal
from sparkdl.lake.registry.reader import MANIFEST
from sparkdl.lake.registry.run_records import (
    NOTICE_KEYS,
    RunRecord,
    find_run_records_for_cutoff,
    save_run_record,
)
from sparkdl.lake.registry.status import QuarantineEntry, RegistryStatus
from sparkdl.lake.registry.store import Registry, format_current_utc_time
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.maintenance import maintain_registry
from sparkdl.lake.run.phases import PhaseTimer
from sparkdl.lake.run.policy import choose_policy
from sparkdl.lake.run.retained import RetainedRows, compare_with_lake, describe_retained_rows
from sparkdl.lake.run.sampling import PartitionSampler
from sparkdl.lake.run.selection import (
    Ancestry,
    DataSelector,
    OnlyBrokenDataError,
    Repetition,
    RetrainingDataSource,
    Selection,
)
from sparkdl.lake.run.threshold import ThresholdHeir
from sparkdl.lake.run.warm_start import (
    CandidateModel,
    delete_checkpoints,
    has_effort_changed,
    load_version,
    train_candidate,
)
from sparkdl.lake.sources.base import guard_reads, verify_reads
from sparkdl.lake.validation.quarantine import Quarantine
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import encode_checksummed_json, stringify_non_finite

log = logging.getLogger(__name__)

STATISTICS = "statistics.json"
FINAL = ("promoted", "kept")
NOT_RECORDED = ("config", "published", "quarantine", "lasting", "fresh", "baseline")  # of a version's metadata


@dataclass(frozen=True)
class RetrainResult:
    """The outcome of a retraining run. Printing it gives a summary.

    Attributes:
        record: The run record, with keys such as `as_of`, `version`, `window`, `checks` and `evaluation`.
        path: Where this run stored the record, or None for dry and repeated runs.
        repeated: Whether an earlier run had already completed, so that nothing was trained.
        serving: For a repeated run, the name of the current production version.
        is_withdrawn: For a repeated run, whether a rollback keeps out partitions that its version has learned.
    """

    record: RunRecord
    path: str | None = None
    repeated: bool = False
    serving: str | None = None
    is_withdrawn: bool = field(default=False, kw_only=True)

    @property
    def decision(self) -> str:
        """The outcome: "promoted", "kept" for a rejected candidate, "quarantined", or "planned" for a dry run."""
        return str(self.record["decision"])

    def __repr__(self) -> str:
        as_of = self.record["as_of"]
        reason = self.record["reason"]
        if self.repeated:
            other = self.serving not in (None, self.record["version"])
            now = f" Version {self.serving} is now in production." if other else ""
            effect = ", which accepts the data that the rollback keeps out" if self.is_withdrawn else ""
            return f"{as_of} has already run: {reason}{now} Use --force (force=True in Python) to repeat it{effect}."
        warnings = [f"warning: {text}" for text in self.record["checks"]["warnings"]]
        if "retained" in self.record:
            warnings.append(f"warning: {RetainedRows(**self.record['retained'])}")
        recalls = [str(each) for each in read_recalls(self.record.get("evaluation")) if not each.is_missed]
        return "\n".join([f"{as_of}: {reason}", f"plan: {self.record['window']['plan']}.", *recalls, *warnings])


class Draft(NamedTuple):
    """A trained model and its data, with the two arguments of `Registry.publish`."""

    model: TrainedModel
    selection: Selection
    write_files: Callable[[str], None]
    metadata: dict[str, Any]


@dataclass(eq=False, repr=False)
class RetrainRun:
    """Fine-tunes the production model on new data and decides whether to promote it. See `retrain` for arguments."""

    config: Config
    registry: Registry
    lake: RetrainingDataSource
    as_of: str
    force: bool
    from_scratch: bool
    repetition: Repetition | None = field(default=None, kw_only=True)
    replaced: TrainedModel | None = field(default=None, kw_only=True)  # by an erasure, which repeats its runs

    def __post_init__(self) -> None:
        self.record: RunRecord = {"as_of": self.as_of, "began": format_current_utc_time()}
        self.phases = PhaseTimer()
        self._settings = redact(to_full_dict(self.config))  # also registers the secrets, which errors then mask
        self._status = RegistryStatus()  # at the start of the run
        self._models: dict[str, TrainedModel] = {}

    def run(self) -> RetrainResult:
        """Train a new model version, add it to the registry, and promote it to production if it passes evaluation.

        A failure is written to the registry's run history and re-raised.
        """
        with self.phases, self.registry.lock() as lock:
            self._status = self.registry.read_status()
            result = None
            try:
                result = self._find_result_of_earlier_run() or self._train_and_decide(lock)
            finally:
                maintain_registry(extend_retention(self.config, self.registry), self.registry, result=result)
        return result

    def train_draft(self, lock: Lock, parent: Version | None) -> Draft:
        """Train as if `parent` were in production, but neither publish nor record. The caller holds the `lock`."""
        with self.phases, self._read_lake():
            self._status = replace(self.registry.read_status(), production=parent)
            return self._train(parent, lock)

    def _train_and_decide(self, lock: Lock) -> RetrainResult:
        try:
            with self._read_lake():
                draft = self._train(self._choose_warm_start_version(), lock)
            self.phases.begin("publish", "publishing")
            version = self.registry.publish(draft.write_files, draft.metadata)
        except OnlyBrokenDataError as e:
            return self._record_quarantine(e)
        except ConflictError as e:  # the checkpoints and the findings may describe rows that were never listed
            self.record = {key: value for key, value in self.record.items() if key not in (*NOTICE_KEYS, "checks")}
            self._record_failure(e)
            if not lock.lost:
                delete_checkpoints(self.registry)
            raise
        except BaseException as e:
            self._record_failure(e)
            raise
        return self.promote_and_record(version)

    def dry_run(self) -> RetrainResult:
        """Perform a dry run: choose the table partitions to train on and check their data, but write nothing."""
        with self.phases, suppress(OnlyBrokenDataError), self._read_lake():
            self._status = self.registry.read_status()
            self._select_and_check_data(self._choose_warm_start_version(), save_quarantine=lambda _: None)
        record = self.record | {"decision": "planned", "reason": "dry run; nothing was trained or written."}
        return RetrainResult(record)

    @contextmanager
    def _read_lake(self) -> Iterator[None]:
        """Return a context for reading the lake that detects concurrent writes and locates invalid rows."""
        with guard_reads(self.lake):
            try:
                yield
            except InvalidRowsError as e:
                log.info("searching the lake for an invalid row")
                raise self.lake.locate_invalid_row(e) from None

    def _save_quarantine(self, entries: list[QuarantineEntry]) -> None:
        if {*entries} != {*self._status.quarantine}:
            verify_reads(self.lake)
            self.registry.update_quarantine(self._status.quarantine, entries)

    def _find_result_of_earlier_run(self) -> RetrainResult | None:
        """Return the result of an earlier retraining run with the same data cutoff, or None if there was none.

        If that run crashed after publishing its model, complete its remaining steps first.
        """
        if self.force:
            return None
        records = find_run_records_for_cutoff(self.registry, self.as_of)
        done = [record for record in records if record["decision"] in FINAL]
        if done:
            current = self._status.production
            serving = None if current is None else current.name
            is_withdrawn = any(entry.version == done[-1]["version"] for entry in self._status.quarantine)
            record = {key: value for key, value in done[-1].items() if key not in NOTICE_KEYS}
            if self.from_scratch:  # the user may expect it to remove rows that were deleted since
                record |= self._describe_retained_rows(self.lake.list_partitions(self.as_of))
            return RetrainResult(record, repeated=True, serving=serving, is_withdrawn=is_withdrawn)
        latest = self.registry.latest()
        if latest is None or latest.about.get("as_of") != self.as_of:
            return None
        inform(
            log, "Finishing an earlier run for %s, which stopped after publishing version %s", self.as_of, latest.name
        )
        return self.promote_and_record(latest)

    def _choose_warm_start_version(self) -> Version | None:
        """Choose the model version whose weights training starts from, if any.

        Raise DataError if the production version has a later data cutoff (`as_of`) than this run.
        """
        now = self._parse_partition_value(self.as_of)
        champion = self._status.production
        start = champion
        if champion is not None and self._parse_partition_value(champion.about["as_of"]) > now:
            raise DataError(
                f"The production version {champion.name} is as of {champion.about['as_of']}, later than {self.as_of}, "
                "so it may have been trained on this run's holdout. Roll back to an earlier version first: "
                f"sparkdl registry rollback {self.registry.root} --to VERSION."
            )
        if self.from_scratch:
            return None
        while start is not None and self._parse_partition_value(start.about["as_of"]) == now:  # happens only with force
            start = None if start.parent is None else self.registry.version(start.parent)
        if start and choose_policy(self.config, champion) == "holdout" and has_effort_changed(self.config, start):
            inform(log, "Training from scratch, because training.effort asks for other networks")
            return None
        return None if start is None or self._has_learned_excluded_partition(start) else start

    def _has_learned_excluded_partition(self, version: Version) -> bool:
        if not self.config.checks.exclude:
            return False
        manifest = self.registry.read_manifest(version)
        if learned := Quarantine(self.config.checks, manifest).excluded & {*manifest.partition_values}:
            inform(log, "Training from scratch, because the model has learned the excluded partition %s", min(learned))
        return bool(learned)

    def _parse_partition_value(self, value: str) -> Any:
        assert self.config.lake is not None
        return parse_partition_value(value, self.config.lake.type)

    def _select_and_check_data(
        self, parent_version: Version | None, save_quarantine: Callable[[list[QuarantineEntry]], None]
    ) -> tuple[Selection, AdaptiveTrainer | None]:
        """Select the partitions to train on and validate their data. Also return the adaptive policy's trainer."""
        champion = self._status.production
        policy = choose_policy(self.config, champion) if self.repetition is None else self.repetition.policy
        self.record["policy"] = policy
        parent = None if parent_version is None else self._load_model(parent_version)
        trainer = None
        if policy == "adaptive":
            trainer = AdaptiveTrainer(self.config, self.registry, self.lake, self.phases, parent_version, parent)
            parent = trainer.start
        previous = parent_version or champion
        about = {} if previous is None else previous.about
        ancestry = Ancestry(
            self._read_manifest(parent_version),
            None if parent_version is None else self.registry.read_version_json(parent_version, STATISTICS),
            None if parent is None else parent.data,
            None if champion == parent_version else self._read_manifest(champion),
            self._status,
            about.get("lasting", ()),
            self._list_repeated_withdrawn_versions(),
            unsampled=tuple(self._iter_unsampled_holds()),
            repetition=self.repetition,
        )
        self.phases.begin("plan", f"{self.as_of}: listing the lake's partitions")
        listing = self.lake.list_partitions(self.as_of)
        self.record |= self._describe_retained_rows(listing)
        selector = DataSelector(self.config, policy, self.lake, ancestry, self.record, self.phases, save_quarantine)
        learned = ancestry.manifest or ancestry.production_manifest
        sampler = PartitionSampler(self.config, self.lake, learned, self._load_label_model(previous), ancestry.info)
        return selector.select(listing, sampler.find_surprises), trainer

    def _load_label_model(self, version: Version | None) -> TrainedModel | None:
        """Return a version's model if it predicts the configured label from single rows of the configured columns."""
        spec = self.config.data.spec
        if version is None or not self.config.resolve_task().needs_label_column:
            return None
        model = self._load_model(version)
        is_readable = {*model.data.spec.features} <= {*spec.features}
        return model if is_readable and model.data.spec.label == spec.label else None

    def _describe_retained_rows(self, listing: Manifest) -> dict[str, Any]:
        """Return the run record's entries for the versions that hold rows which the lake has lost, if any does."""
        with_expired = self.config.checks.warn_on_expiry
        entries = describe_retained_rows(self.registry, self.lake, listing, self._status, with_expired=with_expired)
        production = self._status.production
        if self.from_scratch and production is not None:  # a person may have asked for it to remove any lost row
            _, losses = compare_with_lake(self.registry, self.lake, listing, production)
            if any(loss.kind != "unread" for loss in losses.values()):
                entries["outdated_version"] = production.name
        return entries

    def _iter_unsampled_holds(self) -> Iterator[Partition]:
        """Yield the quarantined partitions that a version has learned, if their quarantine entry has no row sketch."""
        for entry in self._status.quarantine:
            if entry.version and not entry.sketch:
                try:
                    learned = self.registry.read_manifest(self.registry.version(entry.version)).partitions
                except ConfigError, ModelFormatError:  # the version is pruned or damaged
                    learned = (Partition(entry.partition, entry.digest),)
                yield from (p for p in learned if p.value == entry.partition)

    def _list_repeated_withdrawn_versions(self) -> tuple[str, ...]:
        """List the withdrawn versions that earlier runs for this partition have published, if `force` repeats them."""
        if not self.force or not self._status.withdrawn:
            return ()
        versions = (record.get("version") for record in find_run_records_for_cutoff(self.registry, self.as_of))
        return tuple(name for name in versions if name and name in self._status.withdrawn)

    @quiet_repeated_warnings()  # the fits of one run read the same rows with the same settings
    def _train(self, parent_version: Version | None, lock: Lock) -> Draft:
        """Train a model, and compare it with the production model."""
        champion = self._status.production
        if champion is not None:
            self.config = keep_average(self.config, champion, self._load_model(champion))
        config = self.config
        selection, trainer = self._select_and_check_data(parent_version, self._save_quarantine)
        if self.repetition is None and 2 * len(selection.rewritten) > len(selection.manifest.partitions):
            inform(log, "Training from scratch, because most partitions were rewritten since the model learned them")
            self._status = replace(self._status, quarantine=self.registry.read_status().quarantine)
            return self._train(None, lock)
        manifest = selection.manifest
        report = selection.report
        production = None if champion is None else self._load_model(champion)
        if production is not None:  # fail before training instead of after it
            check_same_goal(production, config.resolve_task())
            check_models_comparable(production, config.data.spec.label, config.evaluation.metric)
        trained: CandidateModel | AdaptedModel
        heir = ThresholdHeir(self.replaced or production)
        if trainer is None:
            trained, verdict = self._train_and_compare(selection, parent_version, production, heir)
        else:
            trained, verdict = trainer.train_and_check(selection, production, heir)
            self.record["training"] = trained.describe()
        verdict = heir.amend(verdict)
        if champion is not None and production is not None:
            labels = list_new_classes(trained.model, production, read_recalls(champion.about.get("evaluation")))
            if trainer is None:
                verdict = replace(verdict, new_classes=measure_recalls(trained.model, labels, selection.rows.holdout))
            else:
                verdict = replace(verdict, new_classes=trainer.measure_recalls(selection, trained.model, labels))
        self.record["checks"]["warnings"] += [*verdict.warnings, *(str(c) for c in verdict.new_classes if c.is_missed)]
        get_stop_request().raise_if_aborted()
        if lock.lost:
            raise TrainingError(
                f"The lock on {self.registry.root} expired and another run took over. Nothing was saved. Check the "
                "result of that run before retraining again."
            )

        def write_version_files(folder: str) -> None:
            trained.write(self.registry.files, folder)
            for name, value in ((MANIFEST, manifest.to_json()), (STATISTICS, report.statistics)):
                content = encode_checksummed_json(stringify_non_finite(value))
                self.registry.files.write_bytes(posixpath.join(folder, name), content)
            report.write_report(self.registry.files, posixpath.join(folder, "report"))

        metadata = self._build_version_metadata(champion, parent_version, verdict)
        if champion is not None and champion.about.get(AVERAGES):
            metadata[AVERAGES] = True
        metadata["lasting"] = dict(selection.lasting)
        metadata["fresh"] = list(selection.window.fresh)  # for a rollback that cannot read the manifest
        metadata["baseline"] = describe_baseline(trained.model)
        return Draft(trained.model, selection, write_version_files, stringify_non_finite(metadata))

    def _train_and_compare(
        self, selection: Selection, parent_version: Version | None, production: TrainedModel | None, heir: ThresholdHeir
    ) -> tuple[CandidateModel, PromotionVerdict]:
        """Follow the holdout policy: train without the latest partitions, and compare the versions on them."""
        rows = selection.rows
        config = self.config
        trained = train_candidate(
            config,
            self.registry,
            rows.train,
            parent_version,
            selection.manifest,
            self.phases,
            window=selection.window,
            _read_history=partial(selection.read_history, self.lake) if selection.rewritten else None,
        )
        self.phases.begin("evaluate", "evaluating the new version")
        model = heir.apply(trained.model, rows.holdout)
        return trained._replace(model=model), evaluate_candidate(
            model, production, rows.holdout, rows.older, config.evaluation, history=rows.train
        )

    def _build_version_metadata(
        self, champion: Version | None, parent_version: Version | None, verdict: PromotionVerdict
    ) -> dict[str, Any]:
        """Build a new model version's metadata: its lineage, evaluation results, library versions and configuration."""
        software = {"sparkdl": sparkdl.__version__, "python": platform.python_version()}
        return self.record | {
            "seconds": self.phases.seconds,
            "parent": parent_version and parent_version.name,
            "replaces": champion and champion.name,
            "evaluation": verdict.to_json(),
            "told": str(verdict),
            "software": software | {"numpy": np.__version__, "pyspark": pyspark.__version__},
            "config": self._settings,
        }

    def promote_and_record(self, version: Version, erasure: str | None = None) -> RetrainResult:
        """Promote a model version to production if it passed evaluation, and store the outcome in the run history.

        `erasure` is the reason for an erasure, whose version is promoted in spite of the evaluation or a pin.
        """
        about = version.about
        if erasure is not None:
            self.registry.switch_production(version.name, about["replaces"], erasure, "erase")
        why = self._try_to_promote(version)
        if why is None:
            replacement = f", replacing {about['replaces']}" if about["replaces"] else ""
            purpose = "" if erasure is None else ", for an erasure"
            decision = "promoted"
            reason = f"version {version.name} was promoted{replacement}{purpose}. {about['told']}."
        else:
            current = self.registry.get_production_version()
            stays = (
                "No version is in production." if current is None else f"Version {current.name} stays in production."
            )
            decision = "kept"
            reason = f"version {version.name} was not promoted: {why}. {stays} {about['told']}."
        record = {key: value for key, value in about.items() if key not in NOT_RECORDED}
        record["evaluation"] = {k: v for k, v in about["evaluation"].items() if k not in ("slices", "partitions")}
        record["seconds"] = {**about["seconds"], **self.phases.seconds}
        record |= {"version": version.name, "decision": decision, "reason": reason, "ended": format_current_utc_time()}
        if "retained" in record and version.parent in record["retained"]["versions"]:
            record["retained"] = record["retained"] | {"versions": [*record["retained"]["versions"], version.name]}
        delete_checkpoints(self.registry)
        # The record is written last, because it marks the run as complete.
        return RetrainResult(record, save_run_record(self.registry, record))

    def _try_to_promote(self, version: Version) -> str | None:
        """Return why a version is not promoted, or None if it is in production afterwards."""
        about = version.about
        status = self.registry.read_status()
        current = None if status.production is None else status.production.name
        if current == version.name:
            return None
        if reasons := about["evaluation"]["reasons"]:
            return "; ".join(reasons)
        if any(promotion.version == version.name for promotion in self.registry.promotions()):
            return f"version {current} was promoted after it"
        if current != about["replaces"]:
            return f"version {current} was promoted during this run"
        if status.pin is not None:
            return f"production is pinned ({status.pin.reason})"
        if status.withdrawn and (held := status.list_held_partitions(self.registry.read_manifest(version))):
            return f"a rollback during this run keeps out partition {held[0]}"
        if not self.registry.switch_production(version.name, current, about["told"], "promote"):
            return "production was changed or pinned during this run"
        return None

    def _record_quarantine(self, error: OnlyBrokenDataError) -> RetrainResult:
        """Store the outcome of a run that found only broken data. Such a run can be repeated without `force`."""
        ended = format_current_utc_time()
        outcome = {"version": None, "decision": "quarantined", "reason": str(error), "ended": ended}
        record = self.record | outcome | {"seconds": self.phases.seconds}
        return RetrainResult(record, save_run_record(self.registry, record))

    def _record_failure(self, error: BaseException) -> None:
        """Store a failed retraining run's error message and timings in the registry's run history."""
        decision = "stopped" if isinstance(error, DataError) and not isinstance(error, ConflictError) else "failed"
        decision = "interrupted" if isinstance(error, KeyboardInterrupt | Cancelled) else decision
        reason = redact_text(str(error)) or type(error).__name__
        seconds = self.phases.seconds
        if "retained" in self.record:
            inform(log, "%s", RetainedRows(**self.record["retained"]))
        try:
            outcome = {"seconds": seconds, "decision": decision, "reason": reason, "ended": format_current_utc_time()}
            save_run_record(self.registry, self.record | outcome)
        except Exception as e:  # keep the original error
            inform(log, "Could not write the run record for %s: %s", self.as_of, e)

    def _load_model(self, version: Version) -> TrainedModel:
        if version.name not in self._models:
            self._models[version.name] = load_version(self.config.data, version)
        return self._models[version.name]

    def _read_manifest(self, version: Version | None) -> Manifest | None:
        return None if version is None else self.registry.read_manifest(version)
