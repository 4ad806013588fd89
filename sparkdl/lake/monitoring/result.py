"""The result of monitoring."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from sparkdl._base.text import format_table

DRIFT_CODE = 4
METRIC_CODE = 5
STALE_CODE = 6
STALE_KINDS = ("stale_predictions", "stale_retraining")
MAX_PRINTED_ROWS = 14


@dataclass(frozen=True)
class Alert:
    """A late job, or a measurement that differs from earlier partitions by more than they differ from each other.

    Attributes:
        kind: "missing", "scale", "unknown" or "drift" for an input; "prediction"; "label" for classes that the version
            lacks; "metric" if the labels show that the predictions have become worse; "decline" if they are worse
            than at promotion, but not worse than partitions vary; or "stale_predictions" or "stale_retraining" if
            scoring or retraining has fallen behind.
        column: The input or label column, or the column of the predictions. It is "" for a late job.
        message: The finding as a sentence.
        partition: The partition of the predictions, or `as_of` for a late job.
        version: The version that made them, or the production version for a late job.
        slice: "column = value", or "" for all rows.
    """

    kind: str
    column: str
    message: str
    partition: str
    version: str
    slice: str

    def __str__(self) -> str:
        where = f", {self.slice}" if self.slice else ""
        return f"{self.partition}, version {self.version}{where}: {self.message}"


@dataclass(frozen=True)
class Observation:
    """The predictions of one partition, version and slice.

    Attributes:
        partition: The partition of the predictions.
        version: The version that made them.
        slice: "column = value", or "" for all rows.
        rows: Number of rows.
        drift: Population stability index of each input column against the version's training data.
        missing: Fraction of missing values in each input column.
        prediction_drift: Population stability index of the predictions against those of earlier partitions.
        metric: Name of the metric, or None if the task has none for stored predictions.
        labeled: Number of rows whose labels have arrived.
        realized: The metric on those rows, or None if there are none.
        error: Standard error of `realized`.
        estimated: The metric that a classifier's calibrated probabilities lead to expect.
        estimate_problem: Why `estimated` is invalid, or None.
        alerts: The findings.
    """

    partition: str
    version: str
    slice: str
    rows: int
    drift: Mapping[str, float]
    missing: Mapping[str, float]
    prediction_drift: float | None
    metric: str | None
    labeled: int
    realized: float | None
    error: float | None
    estimated: float | None
    estimate_problem: str | None
    alerts: tuple[Alert, ...]


@dataclass(frozen=True)
class MonitorResult:
    """The outcome of `monitor`. Printing it gives a table of the latest partitions, and the current alerts.

    Attributes:
        as_of: The last partition that was considered.
        source: The path or table of the predictions.
        production: The version in production.
        observations: All measurements, oldest first.
        alerts: The alerts about late jobs, about the latest partition, and about the latest labels.
        notes: What could not be measured, and why.
        read: The partitions that this run has read, because they or their labels have changed.
        checked: Time of the run in ISO 8601 format, UTC.
        withdrawn: The versions that a rollback has taken out of production.
    """

    as_of: str
    source: str
    production: str
    observations: tuple[Observation, ...]
    alerts: tuple[Alert, ...]
    notes: tuple[str, ...]
    read: tuple[str, ...]
    checked: str = field(default="", kw_only=True, compare=False)
    withdrawn: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def exit_code(self) -> int:
        """The exit code of `sparkdl monitor`: 5 for a worse metric, else 6 for a late job, 4 for other alerts, or 0.

        The metric of a version that has been rolled back gives 4, so that it causes no second rollback.
        """
        worse = {alert.version for alert in self.alerts if alert.kind == "metric"}.difference(self.withdrawn)
        if any(version <= self.production for version in worse):
            return METRIC_CODE
        if any(alert.kind in STALE_KINDS for alert in self.alerts):
            return STALE_CODE
        return DRIFT_CODE if self.alerts else 0

    def to_json(self) -> dict[str, Any]:
        """Convert the result to a JSON-compatible dict with its attributes and `exit_code`."""
        return asdict(self) | {"exit_code": self.exit_code}

    def __repr__(self) -> str:
        latest = [each for each in self.observations if not each.slice][-MAX_PRINTED_ROWS:]
        metric = (latest[-1].metric if latest else None) or "metric"
        header = ("partition", "version", "rows", "input", "input drift", "prediction drift")
        table: list[tuple[str, ...]] = [(*header, "labeled", metric, "estimated")]
        for each in latest:
            name = choose_drifting_input(each.drift, [alert.column for alert in each.alerts])
            drift = (_format(value, ".3f") for value in (each.drift.get(name), each.prediction_drift))
            estimated = "invalid" if each.estimate_problem else _format(each.estimated, ".4g")
            realized = _format(each.realized, ".4g")
            inputs = (each.partition, each.version, f"{each.rows:,}", name, *drift)
            table.append((*inputs, f"{each.labeled:,}", realized, estimated))
        lines = [format_table(table, align="<<><>"), "", *(f"note: {note}" for note in self.notes)]
        if latest and latest[-1].estimate_problem:
            lines.append(f"note: The latest estimate is invalid, because {latest[-1].estimate_problem}.")
        return "\n".join([*lines, *([f"alert: {alert}" for alert in self.alerts] or ["No alerts."])])


def choose_drifting_input(drift: Mapping[str, float], alerted: Collection[str]) -> str:
    """Return the input with the largest drift, preferring inputs with an alert to those that always vary."""
    return max(drift, key=lambda name: (name in alerted, drift[name]), default="")


def _format(value: float | None, style: str) -> str:
    return "" if value is None else format(value, style)
