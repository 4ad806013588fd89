"""One night: what is new in the lake trains the version in service further, and the better of the two serves."""

from __future__ import annotations

import logging
import platform
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, Protocol

import numpy as np
import pyspark

import sparkdl
from sparkdl.api import load
from sparkdl.config import Config, to_dict
from sparkdl.errors import DataError, TrainingError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.values import typed
from sparkdl.lake.partitions.window import Window, plan_window
from sparkdl.lake.promotion.gate import Verdict, challenge
from sparkdl.lake.promotion.scores import check_comparable
from sparkdl.lake.registry.mlflow import mirror
from sparkdl.lake.registry.run_records import NightRecord, add_record, records_of
from sparkdl.lake.registry.store import Registry, Version
from sparkdl.lake.report.page import write_page
from sparkdl.lake.run.phases import Phases
from sparkdl.lake.run.warm_start import forget_work, train_further
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import jsonable, sealed

__all__ = ["Lake", "Night", "NightFindings", "NightRun"]

log = logging.getLogger(__name__)

MANIFEST, STATISTICS = "manifest.json", "statistics.json"
FINAL = ("promoted", "kept")
NOT_RECORDED = ("config", "published")  # what a version notes and a run's record need not repeat


class NightFindings(Protocol):
    """What the checks of new rows have found; see `CheckReport`."""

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
    def write_report(self, files: Any, folder: str) -> None:
        """Write a report for people."""


class Lake(Protocol):
    """The rows that versions are trained and judged on."""

    def manifest(self, until: str) -> Manifest:
        """What there is up to this partition."""

    def rows(self, seen: Manifest, window: Window) -> Any:
        """The rows of a window: `fresh`, `train`, `holdout` and `older`, each as `fit` takes them."""

    def check(self, rows: Any, window: Window, before: Mapping[str, Any] | None) -> NightFindings:
        """Look at the fresh rows, and hold them against the statistics of those that a version was trained on."""


@dataclass(frozen=True)
class Night:
    """What came of a run.

    decision: "promoted" where a new version serves, "kept" where the one before does, "planned" after a dry run.
    repeated: whether an earlier run had done it all; `serving` is the version in service now. record: what its JSON
    record at `path` holds.
    """

    record: NightRecord
    path: str | None = None
    repeated: bool = False
    serving: str | None = None

    @property
    def decision(self) -> str:
        """See the class."""
        return str(self.record["decision"])

    def __repr__(self) -> str:
        as_of, reason = self.record["as_of"], self.record["reason"]
        if self.repeated:
            other = self.serving not in (None, self.record["version"])
            now = f" Now version {self.serving} is in service." if other else ""
            return f"{as_of} was done before: {reason}{now} Nothing was trained now; --force repeats it."
        warnings = (f"warning: {text}" for text in self.record["checks"]["warnings"])
        return "\n".join([f"{as_of}: {reason}", f"plan: {self.record['window']['plan']}.", *warnings])


class NightRun:
    """One run for the night `as_of`, from the plan to the record. force: whether it may have been done before.

    anew: whether to leave the weights of the version in service alone, as new features or another network ask for.
    """

    def __init__(self, config: Config, registry: Registry, lake: Lake, as_of: str, force: bool, anew: bool) -> None:
        self.config, self.registry, self.lake, self.as_of = config, registry, lake, as_of
        self.force, self.anew = force, anew
        self.record: NightRecord = {"as_of": as_of, "began": _now()}
        self.phases = Phases()

    def run(self) -> Night:
        """Train, judge, publish, and put in service what is good enough.

        Errors: DataError where nothing is new, or where a check stops the night; those of `fit`. The registry is then
        as it was, but for a record that says so.
        """
        with self.phases, self.registry.lock() as lock:
            champion = self.registry.current()
            try:
                if found := self._before():
                    return found
                try:
                    version = self._trained(champion, self._start(champion), lock)
                except BaseException as e:
                    self._failed(e)
                    raise
                return self._concluded(version)
            finally:
                self._tidy()

    def plan(self) -> Night:
        """What `run` would train on, and what the checks say; nothing is written. Errors: as `run`."""
        with self.phases:
            champion = self.registry.current()
            self._planned(champion, self._start(champion))
        return Night(self.record | {"decision": "planned", "reason": "a dry run: nothing was trained or written."})

    def _before(self) -> Night | None:
        """What an earlier run for the same night has come to; one that died after it had published is concluded."""
        if self.force:
            return None
        done = [record for record in records_of(self.registry, self.as_of) if record["decision"] in FINAL]
        if done:
            current = self.registry.current()
            return Night(done[-1], repeated=True, serving=None if current is None else current.name)
        latest = self.registry.latest()
        if latest is None or latest.about.get("as_of") != self.as_of:
            return None
        log.warning("an earlier run for %s has published version %s and died; going on there", self.as_of, latest.name)
        return self._concluded(latest)

    def _start(self, champion: Version | None) -> Version | None:
        """The version whose weights are trained further. Errors: DataError where a later night has been."""
        now, start = self._order(self.as_of), champion
        if champion is not None and self._order(champion.about["as_of"]) > now:
            raise DataError(
                f"version {champion.name} in service is as of {champion.about['as_of']}, later than {self.as_of}, and "
                "knows what that night would be judged on. To repeat the nights since, go back to an earlier version "
                f"first: python -m sparkdl registry rollback {self.registry.root} --to VERSION."
            )
        while start is not None and self._order(start.about["as_of"]) == now:  # only by force
            start = None if start.parent is None else self.registry.version(start.parent)
        return None if self.anew else start

    def _order(self, value: str) -> Any:
        assert self.config.lake is not None
        return typed(value, self.config.lake.type)

    def _planned(self, champion: Version | None, start: Version | None) -> tuple[Manifest, Window, Any, NightFindings]:
        """What there is, what to do with it, the rows, and what the checks have found."""
        config, before = self.config, self._noted(start, MANIFEST)
        self.phases.begin("plan", f"{self.as_of}: listing the lake's partitions")
        seen = self.lake.manifest(self.as_of)
        known = None if before is None else Manifest.from_json(before)
        rival = None if champion == start else self._noted(champion, MANIFEST)
        other = None if rival is None else Manifest.from_json(rival)
        window = plan_window(config.window, config.evaluation, seen, known, other)
        rows = self.lake.rows(seen, window)
        log.info("%s: %s", self.as_of, window)
        self.phases.begin("check", "checking the new rows")
        found = self.lake.check(rows, window, self._noted(start, STATISTICS))
        warnings = [*window.notices, *found.warnings]
        if known is not None and known.kind != seen.kind:
            how = f"Earlier versions read the lake as {known.kind}, this one as {seen.kind}"
            warnings.insert(0, f"{how}: partitions that they knew count as unchanged.")
        self.record |= {
            "window": {"plan": str(window)} | {name: len(values) for name, values in _parts(window)},
            "rows": sum(found.rows.get(value, 0) for value in window.fresh),
            "checks": {"warnings": warnings, "stops": [*found.stops], "drift": dict(found.drift)},
        }
        if found.stops:
            raise DataError(f"the checks of {self.as_of} stop the night: {' '.join(found.stops)}")
        trained = known or Manifest(seen.kind, seen.type)
        return trained.plus(seen.counted(found.rows), window.train), window, rows, found

    def _trained(self, champion: Version | None, start: Version | None, lock: Lock) -> Version:
        """A new version, published with what was found out about it."""
        manifest, _, rows, found = self._planned(champion, start)
        other = None if champion is None else load(champion.model)
        if other is not None:  # what would fail in the end fails now
            check_comparable(other, self.config.data.spec.label, self.config.evaluation.metric)
        trained = train_further(self.config, self.registry, rows.train, start, manifest, self.phases)
        self.phases.begin("evaluate", "comparing the versions")
        verdict = challenge(trained.model, other, rows.holdout, rows.older, self.config.evaluation)
        if lock.lost:
            raise TrainingError(f"another run has taken over {self.registry.root}: this one gave no sign of life.")

        def write(folder: str) -> None:
            trained.write(self.registry.files, folder)
            for name, value in ((MANIFEST, manifest.to_json()), (STATISTICS, found.statistics)):
                self.registry.files.write_bytes(posixpath.join(folder, name), sealed(jsonable(value)))
            found.write_report(self.registry.files, posixpath.join(folder, "report"))

        self.phases.begin("publish", "publishing")
        return self.registry.publish(write, jsonable(self._about(champion, start, verdict)))

    def _about(self, champion: Version | None, start: Version | None, verdict: Verdict) -> dict[str, Any]:
        """What a version notes about itself."""
        software = {"sparkdl": sparkdl.__version__, "python": platform.python_version()}
        return self.record | {
            "seconds": self.phases.seconds,
            "parent": start and start.name,
            "replaces": champion and champion.name,
            "evaluation": verdict.to_json(),
            "told": str(verdict),
            "software": software | {"numpy": np.__version__, "pyspark": pyspark.__version__},
            "config": to_dict(self.config),
        }

    def _concluded(self, version: Version) -> Night:
        """Put the version in service if it is good enough, and write the record."""
        about, current = version.about, self.registry.current()
        serves = None if current is None else current.name
        reasons = about["evaluation"]["reasons"]
        served = any(promotion.version == version.name for promotion in self.registry.promotions())
        if serves == version.name or (not reasons and not served and self._promoted(version)):
            place = f" in place of {about['replaces']}" if about["replaces"] else ""
            decision, reason = "promoted", f"version {version.name} is in service{place}. {about['told']}."
        else:
            since = "after it" if served else "while it was trained"
            why = "; ".join(reasons) or f"version {serves} was put in service {since}"
            stays = "No version is in service." if serves is None else f"Version {serves} stays in service."
            decision, reason = "kept", f"version {version.name} does not serve: {why}. {stays} {about['told']}."
        record = {key: value for key, value in about.items() if key not in NOT_RECORDED}
        record["evaluation"] = {k: v for k, v in about["evaluation"].items() if k != "slices"}
        record["seconds"] = {**about["seconds"], **self.phases.seconds}
        record |= {"version": version.name, "decision": decision, "reason": reason, "ended": _now()}
        forget_work(self.registry)
        return Night(record, add_record(self.registry, record))  # last: with it the night is done

    def _promoted(self, version: Version) -> bool:
        return self.registry.promote(version.name, version.about["replaces"], version.about["told"])

    def _failed(self, error: BaseException) -> None:
        """Write the record of a run that has come to nothing."""
        decision = "stopped" if isinstance(error, DataError) else "failed"
        decision = "interrupted" if isinstance(error, KeyboardInterrupt) else decision
        reason, seconds = str(error) or type(error).__name__, self.phases.seconds
        try:
            told = {"seconds": seconds, "decision": decision, "reason": reason, "ended": _now()}
            add_record(self.registry, self.record | told)
        except Exception as e:  # the first error counts
            log.warning("no record of the run for %s could be written: %s", self.as_of, e)

    def _tidy(self) -> None:
        """What follows from a night; none of it is worth one."""
        settings = self.config.registry
        assert settings is not None
        for what, act in (
            ("old versions are still there", lambda: self.registry.retire(settings.keep)),
            ("the page of nights was not written", lambda: write_page(self.registry)),
            ("MLflow has not heard of it", lambda: settings.mlflow and mirror(self.registry, settings.mlflow)),
        ):
            try:
                act()
            except Exception as e:
                log.warning("%s: %s", what, e)

    def _noted(self, version: Version | None, name: str) -> dict[str, Any] | None:
        """What a version's folder holds under this name."""
        return None if version is None else self.registry.note(version, name)


def _parts(window: Window) -> Iterator[tuple[str, tuple[str, ...]]]:
    """The partitions of a window by what is done with them, and by what has changed."""
    for name in ("train", "fresh", "replay", "holdout", "older"):
        yield name, getattr(window, name)
    yield from window.changes._asdict().items()


def _now() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="seconds")
