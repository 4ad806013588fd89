"""The report's verdict on a model's health, and what a person must do about it.

A model is unhealthy if it has no production version, if its metric has become worse, or if the last run failed or was
stopped. It needs attention after another alert, an overdue run, three rejections in a row, a quarantine, an unlearned
class or deleted rows. Without a current result of the monitor, its health is unknown.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise, takewhile
from typing import Any

from sparkdl.lake.monitoring.result import METRIC_CODE
from sparkdl.lake.promotion.new_classes import ClassRecall, read_recalls
from sparkdl.lake.registry.run_records import RunRecord, find_open_notice, has_found_no_data
from sparkdl.lake.registry.status import RegistryStatus
from sparkdl.lake.report.rendering import format_time, parse_time

VERDICTS = {"bad": "Unhealthy", "warn": "Needs attention", "unknown": "Health unknown", "ok": "Healthy"}  # worst first
UNFINISHED = {"failed": "failed", "stopped": "was stopped by the data checks", "interrupted": "was interrupted"}
TRAINED = ("promoted", "kept")
RETRAIN = "sparkdl retrain CONFIG --as-of PARTITION"
MONITOR = "sparkdl monitor CONFIG --as-of PARTITION"
MIN_AGE_LIMIT = timedelta(days=2)
RECENT_RUNS = 10  # runs from which the usual interval is taken
MAX_REJECTIONS = 2  # in a row
MAX_IDLE_RUNS = 4  # partitions in a row without data, as over a long weekend
SETTLING_RUNS = 7  # promotions after which a partition may stay quarantined without needing attention


@dataclass(frozen=True)
class Finding:
    """A reason why a model is not known to be healthy. `tone` is a key of `VERDICTS`."""

    tone: str
    title: str
    details: Sequence[str]
    advice: str
    command: str


def estimate_age_limit(records: Sequence[RunRecord]) -> timedelta:
    """Return the age at which a run, a monitor's result or the page is outdated: twice the usual interval of runs."""
    times = [time for record in records[-RECENT_RUNS:] if (time := parse_time(record.get("began")))]
    intervals = [later - earlier for earlier, later in pairwise(times)] or [timedelta()]
    return max(MIN_AGE_LIMIT, timedelta(seconds=2 * statistics.median_low(i.total_seconds() for i in intervals)))


@dataclass(frozen=True)
class HealthCheck:
    """A registry's state at the time `now`. `location` stands for the registry in commands."""

    status: RegistryStatus
    versions: Collection[str] | None  # the stored ones, if known
    records: Sequence[RunRecord]
    monitoring: Sequence[Mapping[str, Any]]
    now: datetime
    location: str

    @property
    def recalls(self) -> list[ClassRecall]:
        """The production version's recall of its new classes."""
        production = self.status.production
        own = (record for record in self.records if production and record.get("version") == production.name)
        return read_recalls(next(own, {}).get("evaluation"))

    def list_findings(self) -> list[Finding]:
        """Return the findings, worst first. There are none if the model is healthy."""
        findings = [*self._check_production()]
        for result in self.monitoring:
            findings += self._check_alerts(result)
            findings += self._check_coverage(result)
        findings += [*self._check_runs(), *self._check_classes(), *self._check_erasure(), *self._check_quarantine()]
        return sorted(findings, key=lambda finding: [*VERDICTS].index(finding.tone))

    def _check_production(self) -> Iterator[Finding]:
        if self.status.production is None:
            yield Finding("bad", "No production version", (), "Train one:", RETRAIN)
        elif not self.monitoring:
            advice = "Run this after each scoring. It needs a [monitor] section:"
            details = ["The registry has no result of the monitor."]
            yield Finding("unknown", "Not monitored", details, advice, MONITOR)

    def _check_runs(self) -> Iterator[Finding]:
        if not self.records:
            return
        last = self.records[-1]
        if unfinished := [*takewhile(_is_unfinished, reversed(self.records))]:
            many = f"The last {len(unfinished)} runs did not finish"
            title = many if len(unfinished) > 1 else f"The last run {UNFINISHED[last['decision']]}"
            details = [f"{last['as_of']}: {last.get('reason', '')}"]
            will_resume = len(unfinished) == 1 and last["decision"] == "interrupted"
            severity = "warn" if will_resume else "bad"
            yield Finding(severity, title, details, "Fix the cause, and repeat the run:", RETRAIN)
        idle = {record["as_of"] for record in takewhile(has_found_no_data, reversed(self.records))}
        if len(idle) > MAX_IDLE_RUNS:
            advice = "Check the job that writes the lake, and repeat the run:"
            yield Finding("warn", f"The last {len(idle)} runs found no new data", (), advice, RETRAIN)
        if self._is_outdated(last.get("began")):
            details = [f"The last run began at {format_time(last['began'])}."]
            yield Finding("warn", "Retraining is overdue", details, "Check the schedule of:", RETRAIN)
        trained = (record for record in reversed(self.records) if record["decision"] in TRAINED)
        rejected = [*takewhile(self._is_rejected, trained)]
        if len(rejected) > MAX_REJECTIONS:
            title = f"The last {len(rejected)} candidates were rejected"
            show = f"sparkdl registry show {self.location} {rejected[0].get('version', 'VERSION')}"
            yield Finding("warn", title, (), "Production learns no new data. Inspect the latest candidate:", show)

    def _check_classes(self) -> Iterator[Finding]:
        if missed := [each for each in self.recalls if each.is_missed]:
            title = "A new class is not learned" if len(missed) == 1 else f"{len(missed)} new classes are not learned"
            details = [f"{each.label}: a recall of {each.recall:.0%} on {each.rows:,} {each.source}" for each in missed]
            yield Finding("warn", title, details, "Check the labels, or add rows, and repeat the run:", RETRAIN)

    def _check_erasure(self) -> Iterator[Finding]:
        partitions, holders = find_open_notice(self.records, self.status.acknowledged)
        if versions := [name for name in holders if self.versions is None or name in self.versions]:
            details = [f"Rows were deleted from {_abbreviate([*partitions])}. Versions: {_abbreviate(versions)}."]
            advice = "If they must be forgotten, start with sparkdl erase CONFIG --dry-run. If they may stay:"
            command = f"sparkdl registry acknowledge {self.location} --reason TEXT"
            yield Finding("warn", "Versions hold deleted rows", details, advice, command)

    def _check_alerts(self, result: Mapping[str, Any]) -> Iterator[Finding]:
        alerts = sorted(result.get("alerts", ()), key=lambda alert: alert.get("kind") != "metric")
        if not alerts:
            return
        details = [_describe_alert(alert) for alert in alerts]
        if result.get("exit_code") == METRIC_CODE and self._concerns_production(result):
            advice = "If the previous version does better on the same data (sparkdl evaluate), roll back:"
            command = f"sparkdl registry rollback {self.location} --reason TEXT"
            yield Finding("bad", "The metric has become worse", details, advice, command)
        else:
            title = _count(len(alerts), "monitor alert")
            yield Finding("warn", title, details, "Fix the cause, and check again:", MONITOR)

    def _check_coverage(self, result: Mapping[str, Any]) -> Iterator[Finding]:
        """Find out whether a monitor's result says anything about the present."""
        last = next((record for record in reversed(self.records) if not has_found_no_data(record)), {})
        checked = parse_time(result.get("checked"))
        began = parse_time(last.get("began"))
        if not self._concerns_production(result):
            problem = f"concerns version {result.get('production', 'unknown')}, which is not in production"
        elif last and _precedes(str(result["as_of"]), str(last["as_of"])):
            problem = f"is as of {result['as_of']}, and the last run as of {last['as_of']}"
        elif (checked and began and checked < began) or self._is_outdated(result.get("checked")):
            problem = f"dates from {format_time(result['checked'])}"
        else:
            return
        several = len(self.monitoring) > 1
        details = [f"The last result{' for ' + result['source'] if several else ''} {problem}."]
        retired = "If this source is retired, delete its folder in monitor/. " if several else ""
        advice = f"{retired}Check the current predictions:"
        yield Finding("unknown", "Monitoring is out of date", details, advice, MONITOR)

    def _check_quarantine(self) -> Iterator[Finding]:
        promoted = (record for record in self.records if record["decision"] == "promoted")
        cutoffs = [str(record["as_of"]) for record in promoted if record.get("version") not in self.status.withdrawn]
        settled = cutoffs[-SETTLING_RUNS] if len(cutoffs) >= SETTLING_RUNS else None
        if entries := [e for e in self.status.quarantine if settled is None or not _precedes(e.partition, settled)]:
            details = [f"{entry.partition}: {entry.reason}" for entry in reversed(entries)]
            advice = "Rewrite a broken partition. To train on one as it is:"
            command = f"sparkdl registry accept {self.location} PARTITION --reason TEXT"
            yield Finding("warn", _count(len(entries), "quarantined partition"), details, advice, command)

    def _is_rejected(self, record: RunRecord) -> bool:
        """Return whether the gate has rejected a run's candidate, and no person has promoted it since."""
        production = self.status.production
        is_serving = production is not None and production.name == record.get("version")
        return bool((record.get("evaluation") or {}).get("reasons")) and not is_serving

    def _concerns_production(self, result: Mapping[str, Any]) -> bool:
        return self.status.production is not None and result.get("production") == self.status.production.name

    def _is_outdated(self, text: str | None) -> bool:
        time = parse_time(text)
        return time is not None and self.now - time > estimate_age_limit(self.records)


def _is_unfinished(record: RunRecord) -> bool:
    return record["decision"] in UNFINISHED and not has_found_no_data(record)


def _describe_alert(alert: Mapping[str, Any]) -> str:
    version = alert.get("version") and f"version {alert['version']}"
    where = ", ".join(filter(None, (alert.get("partition"), version, alert.get("slice"))))
    return f"{where}: {alert['message']}" if where else str(alert["message"])


def _precedes(partition: str, other: str) -> bool:
    """Compare partition values whose type is unknown. Dates and times sort as text."""
    try:
        return int(partition) < int(other)
    except ValueError:
        return partition < other


def _abbreviate(values: Sequence[str]) -> str:
    return ", ".join(values) if len(values) <= 3 else f"{values[0]} and {len(values) - 1} more"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
