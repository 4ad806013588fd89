"""A self-contained HTML page with a model's production version, health, retraining runs and decisions."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl.errors import ConfigError
from sparkdl.lake.formatting import format_number
from sparkdl.lake.monitoring.store import read_monitoring_results
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.lake.registry.run_records import RunRecord, find_open_notice, has_found_no_data, read_all_run_records
from sparkdl.lake.registry.status import LogEntry, Promotion, RegistryStatus
from sparkdl.lake.registry.version import Version
from sparkdl.lake.report._health import VERDICTS, HealthCheck, estimate_age_limit
from sparkdl.lake.report._monitoring import render_monitoring
from sparkdl.lake.report.charts import ChartPoint, draw_bar_chart, draw_line_chart
from sparkdl.lake.report.rendering import render_template
from sparkdl.storage.outputs import write_file
from sparkdl.train.callbacks.monitor import get_metric_direction

PAGE = "index.html"
MAX_RUNS = 400  # most recent runs on the page
DECISIONS = {
    "promoted": ("ok", "promoted"),
    "kept": ("plain", "not promoted"),
    "stopped": ("bad", "stopped by data checks"),
    "quarantined": ("warn", "new data quarantined"),
    "failed": ("bad", "failed"),
    "interrupted": ("bad", "interrupted"),
}
ACTIONS = {
    "promote": "Promoted",
    "force": "Forced",
    "rollback": "Rolled back",
    "pin": "Pinned",
    "unpin": "Unpinned",
    "accept": "Accepted data",
    "acknowledge": "Acknowledged a deletion",
    "quarantine": "Changed the quarantine",
    "erase": "Promoted for an erasure",
    "delete": "Deleted",
}
ORIGINS = {"force": "forced", "rollback": "restored by a rollback", "erase": "retrained for an erasure"}


def render_page(
    name: str,
    records: Sequence[RunRecord],
    promotions: Sequence[Promotion],
    *,
    monitoring: Sequence[Mapping[str, Any]] = (),
    status: RegistryStatus | None = None,
    log: Sequence[LogEntry] | None = None,
    versions: Collection[str] | None = None,
    location: str = "REGISTRY",
    now: datetime | None = None,
) -> str:
    """Render the HTML report of a model.

    Args:
        name: The model's name.
        records: The run records, oldest first.
        promotions: The promotions, oldest first. They stand in for a missing `log`.
        monitoring: The monitor's latest result for each source of predictions, as JSON.
        status: The registry's status. By default, the last entry of the log names the production version.
        log: The registry's decisions, oldest first.
        versions: Names of the stored versions. By default, all that a run found to hold erased rows still exist.
        location: The registry's folder or URL, for the commands that the page suggests.
        now: The time at which the page is made, with a time zone. Defaults to the current time.

    Returns:
        A page that needs no other file.
    """
    now = now or datetime.now(UTC)
    location = shlex.quote(location)
    if log is None:
        log = [LogEntry(*promotion) for promotion in promotions]
    if status is None:
        status = _assume_status(log)
    shown = list(records[-MAX_RUNS:])
    kept = [(ago, record) for ago, record in enumerate(reversed(records)) if record["decision"] == "kept"]
    runs_since_rejection, rejected = kept[0] if kept else (0, None)
    health = HealthCheck(status, versions, records, monitoring, now, location)
    return render_template(
        "page.html.jinja",
        name=name,
        now=now.isoformat(timespec="seconds"),
        age_limit_s=round(estimate_age_limit(records).total_seconds()),
        location=location,
        status=status,
        findings=health.list_findings(),
        rejected=rejected,
        recalls=health.recalls,
        later=runs_since_rejection,
        records=shown,
        omitted=len(records) - len(shown),
        charts=_draw_run_charts(shown),
        monitoring=[render_monitoring(result) for result in monitoring],
        interventions=[_name_deleted_versions(entry) for entry in log if entry.action != "promote"][-MAX_RUNS:],
        promotions=[entry for entry in log if entry.action == "promote"][-MAX_RUNS:],
        forced={entry.version for entry in log if entry.action in ORIGINS},
        explain=_explain_run,
        verdicts=VERDICTS,
        label=_label_run,
        actions=ACTIONS,
        origins=ORIGINS,
    )


def write_retraining_report(registry: RegistryReader, *, update_caches: bool = True) -> str:
    """Write the report to the registry's `index.html` and return its path. Updating caches needs its lock."""
    path = posixpath.join(registry.root, PAGE)
    records = read_all_run_records(registry, update_cache=update_caches)
    status = registry.read_status()
    _, holders = find_open_notice(records, status.acknowledged)
    text = render_page(
        registry.name,
        records,
        (),
        monitoring=read_monitoring_results(registry),
        status=status,
        log=registry.read_log(update_index=update_caches),
        versions={version.name for version in registry.versions()} if holders else None,
        location=str(redact(registry.root)),
    )
    try:
        write_file(registry.files, path, text.encode(), _is_page)
    except ConfigError:
        raise ConfigError(
            f"{redact(path)} is kept, because it is not sparkdl's page. Move it to get the report."
        ) from None
    return path


def _is_page(content: bytes) -> bool:
    return re.search(rb"\n<title>[^<]*: (production status|retraining history)</title>\n", content) is not None


def _assume_status(log: Sequence[LogEntry]) -> RegistryStatus:
    since = log[-1] if log else None
    production = Version(since.version, "", {}) if since and since.version else None
    return RegistryStatus(production=production, since=since)


def _name_deleted_versions(entry: LogEntry) -> LogEntry:
    """Show a deletion with the versions that it has deleted. The stored entry names the one in production."""
    if entry.action != "delete":
        return entry
    names = entry.reason.removeprefix("versions ").partition(": ")[0].split(", ")
    return entry._replace(version=names[0] if len(names) == 1 else f"{len(names)} versions")


def _label_run(record: RunRecord) -> tuple[str, str]:
    """Return the tone and the words for a run's result."""
    if has_found_no_data(record):
        return "plain", "no new data"
    return DECISIONS.get(record["decision"], ("plain", record["decision"]))


def _explain_run(record: RunRecord) -> str:
    """Return a run's reason without its opening words, which repeat the version and the decision."""
    opening = r"^version \d+ was (promoted(, replacing \d+)?\.|not promoted:) "
    return re.sub(opening, "", str(record.get("reason", "")))


def _draw_run_charts(records: Sequence[RunRecord]) -> list[tuple[str, dict[str, str], str]]:
    """Return the title, the legend by CSS class, and the SVG of each chart."""
    dates = [str(record["as_of"]) for record in records]
    metric = next((r["evaluation"]["metric"] for r in reversed(records) if r.get("evaluation")), "")
    sign = 0
    with suppress(ConfigError):  # the direction of a custom metric is unknown
        sign = get_metric_direction(metric)
    direction = {1: " (higher is better)", -1: " (lower is better)", 0: ""}[sign]
    return [
        (
            f"Holdout {metric}{direction}",
            {"new": "promoted", "kept": "not promoted", "old": "production at the time"},
            draw_line_chart(dates, _build_metric_chart_series(records, metric, sign), f"Holdout {metric}"),
        ),
        (
            "Data drift (highest PSI of any column)",
            {"high": "warning"},
            draw_bar_chart(dates, _build_drift_chart_points(records), "Data drift"),
        ),
        ("New rows", {}, draw_bar_chart(dates, _build_row_count_chart_points(records), "New rows")),
    ]


def _build_metric_chart_series(records: Sequence[RunRecord], metric: str, sign: int) -> list[list[ChartPoint]]:
    """Build two chart series of a metric over retraining runs: the production model's and the new model's.

    Runs that used another metric are skipped. `sign` is 1 if higher is better, -1 if lower is, and 0 if unknown.
    """
    old, new = list[ChartPoint](), list[ChartPoint]()
    for i, record in enumerate(records):
        evaluation = record.get("evaluation") or {}
        if evaluation.get("metric") != metric:
            continue
        score = evaluation["score"]
        version = record.get("version", "")
        if isinstance(score.get("champion"), int | float):
            tooltip = f"{record['as_of']}: {format_number(score['champion'])}, production"
            old.append(ChartPoint(i, score["champion"], "old", tooltip))
        if isinstance(score["challenger"], int | float):
            kind = "new" if record["decision"] == "promoted" else "kept"
            text = f"{record['as_of']}: {format_number(score['challenger'])}, {version}"
            ends = None
            if sign and evaluation.get("interval"):  # the interval is of the difference between the two
                ends = tuple(float(score["champion"]) + sign * float(gain) for gain in evaluation["interval"])
            new.append(ChartPoint(i, score["challenger"], kind, text, ends))
    return [old, new]


def _build_drift_chart_points(records: Sequence[RunRecord]) -> list[ChartPoint]:
    points = []
    for i, record in enumerate(records):
        drift: Mapping[str, Any] = (record.get("checks") or {}).get("drift") or {}
        numbers = {name: value for name, value in drift.items() if isinstance(value, int | float)}
        if numbers:
            name, value = max(numbers.items(), key=lambda item: item[1])
            checks = record["checks"]  # older records do not list the drifted columns
            warned = name in checks["drifted"] if "drifted" in checks else checks.get("warnings") or checks.get("stops")
            points.append(ChartPoint(i, value, "high" if warned else "bar", f"{record['as_of']}: {name} {value:.2f}"))
    return points


def _build_row_count_chart_points(records: Sequence[RunRecord]) -> list[ChartPoint]:
    counted = [(i, record) for i, record in enumerate(records) if record.get("rows")]
    return [ChartPoint(i, record["rows"], "bar", f"{record['as_of']}: {record['rows']:,}") for i, record in counted]
