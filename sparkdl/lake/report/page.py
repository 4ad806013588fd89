"""A self-contained HTML page with a model's monitoring, retraining runs and promotions."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from typing import Any

from sparkdl.lake._monitoring.store import read_monitoring_results
from sparkdl.lake.registry.run_records import RunRecord, read_all_run_records
from sparkdl.lake.registry.store import Promotion, Registry
from sparkdl.lake.report._monitoring import render_monitoring
from sparkdl.lake.report.charts import ChartPoint, draw_bar_chart, draw_line_chart
from sparkdl.lake.report.rendering import render_template
from sparkdl.train.callbacks.monitor import get_metric_direction

__all__ = ["render_page", "write_retraining_report"]

PAGE = "index.html"
MAX_RUNS = 400  # most recent runs on the page
DECISIONS = {
    "promoted": "promoted",
    "kept": "not promoted",
    "stopped": "stopped by data checks",
    "quarantined": "new data quarantined",
    "failed": "failed",
    "interrupted": "interrupted",
}


def render_page(
    name: str,
    records: Sequence[RunRecord],
    promotions: Sequence[Promotion],
    *,
    monitoring: Sequence[Mapping[str, Any]] = (),
) -> str:
    """Render the HTML report of a model's retraining runs and promotions, both oldest first, and of its monitoring."""
    shown = list(records[-MAX_RUNS:])
    dates = [str(record["as_of"]) for record in shown]
    metric = next((r["evaluation"]["metric"] for r in reversed(shown) if "evaluation" in r), "")
    legend = "Blue: the candidate, hollow if it was not promoted. Gray: the production version at the time."
    charts = [
        (f"Holdout {metric}", legend, draw_line_chart(dates, _build_metric_chart_series(shown, metric), metric)),
        (
            "Data drift",
            "Highest population stability index of any column.",
            draw_bar_chart(dates, _build_drift_chart_points(shown), "Data drift"),
        ),
        ("New rows", "", draw_bar_chart(dates, _build_row_count_chart_points(shown), "New rows")),
    ]
    return render_template(
        "page.html.jinja",
        name=name,
        records=shown,
        promotions=promotions[-MAX_RUNS:],
        charts=charts,
        decisions=DECISIONS,
        monitoring=[render_monitoring(result) for result in monitoring],
    )


def write_retraining_report(registry: Registry, *, update_caches: bool = True) -> str:
    """Write the report to the registry's `index.html` and return its path. Updating caches needs its lock."""
    path = posixpath.join(registry.root, PAGE)
    records = read_all_run_records(registry, update_cache=update_caches)
    promotions = registry.promotions(update_index=update_caches)
    text = render_page(registry.name, records, promotions, monitoring=read_monitoring_results(registry))
    registry.files.write_bytes(path, text.encode())
    return path


def _build_metric_chart_series(records: Sequence[RunRecord], metric: str) -> list[list[ChartPoint]]:
    """Build two chart series of a metric over retraining runs: the production model's and the new model's.

    Runs that used another metric are skipped.
    """
    old, new = list[ChartPoint](), list[ChartPoint]()
    for i, record in enumerate(records):
        evaluation = record.get("evaluation") or {}
        if evaluation.get("metric") != metric:
            continue
        score = evaluation["score"]
        version = record.get("version", "")
        if isinstance(score["champion"], int | float):
            old.append(
                ChartPoint(i, score["champion"], "old", f"{record['as_of']}: {score['champion']:.4g}, production")
            )
        if isinstance(score["challenger"], int | float):
            kind = "new" if record["decision"] == "promoted" else "kept"
            text = f"{record['as_of']}: {score['challenger']:.4g}, {version}"
            ends = None
            if evaluation["interval"]:  # the interval is of the difference between the two
                ends = tuple(score["champion"] + get_metric_direction(metric) * gain for gain in evaluation["interval"])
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
            warned = name in checks["drifted"] if "drifted" in checks else bool(checks["warnings"] or checks["stops"])
            points.append(ChartPoint(i, value, "high" if warned else "bar", f"{record['as_of']}: {name} {value:.2f}"))
    return points


def _build_row_count_chart_points(records: Sequence[RunRecord]) -> list[ChartPoint]:
    return [
        ChartPoint(i, record["rows"], "bar", f"{record['as_of']}: {record['rows']:,}")
        for i, record in enumerate(records)
        if record.get("rows")
    ]
