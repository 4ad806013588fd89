"""The part of the report that shows a result of monitoring."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from sparkdl.lake.formatting import format_number
from sparkdl.lake.monitoring.result import choose_drifting_input
from sparkdl.lake.report.charts import ChartPoint, draw_bar_chart, draw_line_chart
from sparkdl.lake.report.rendering import render_template

SLICED_PARTITIONS = 14  # of older partitions, only slices with an alert are shown
INPUT_KINDS = ("missing", "scale", "unknown", "drift")
INTERVAL = 1.96  # standard errors
UNMEASURED: dict[str, Any] = {  # for the keys that an older result lacks
    **dict.fromkeys(("rows", "prediction_drift", "metric", "realized", "error", "estimated", "estimate_problem")),
    "slice": "",
    "drift": {},
    "alerts": (),
}

Observation = Mapping[str, Any]


def render_monitoring(result: Mapping[str, Any]) -> str:
    """Render the JSON form of a `MonitorResult` as HTML."""
    observations = [UNMEASURED | each for each in result.get("observations", ())]
    for each in observations:
        each["input"] = choose_drifting_input(each["drift"], [alert.get("column") for alert in each["alerts"]])
    overall = [each for each in observations if not each["slice"]]
    dates = [each["partition"] for each in overall]
    recent = list(dict.fromkeys(dates))[-SLICED_PARTITIONS:]
    slices: dict[tuple[str, str], list[Observation]] = {}
    for each in observations:
        if each["slice"] and (each["alerts"] or each["partition"] in recent):
            slices.setdefault((each["partition"], each["version"]), []).append(each)
    metric = (overall[-1]["metric"] if overall else None) or "metric"
    charts = [
        (
            f"The {metric} in production",
            {"new": "from the labels", "old": "estimated without labels"},
            draw_line_chart(dates, _list_metric_series(overall, metric), f"The {metric} in production"),
        ),
        (
            "Input drift (PSI of the input in the table)",
            {"high": "alert"},
            draw_bar_chart(dates, _list_input_bars(overall), "Input drift"),
        ),
        (
            "Prediction drift (PSI against earlier predictions)",
            {"high": "alert"},
            draw_bar_chart(dates, _list_prediction_bars(overall), "Prediction drift"),
        ),
    ]
    return render_template(
        "monitoring.html.jinja", result=result, overall=overall, slices=slices, metric=metric, charts=charts
    )


def _list_metric_series(observations: Sequence[Observation], metric: str) -> list[list[ChartPoint]]:
    estimated = []
    realized = []
    for i, each in enumerate(observations):
        if each["metric"] != metric:
            continue
        if (value := each["estimated"]) is not None and each["estimate_problem"] is None:
            estimated.append(ChartPoint(i, value, "old", f"{each['partition']}: {format_number(value)}, estimated"))
        if (value := each["realized"]) is not None:
            margin = INTERVAL * (each["error"] or 0.0)
            text = f"{each['partition']}: {format_number(value)}, {each['version']}"
            realized.append(ChartPoint(i, value, "new", text, (value - margin, value + margin)))
    return [estimated, realized]


def _list_input_bars(observations: Sequence[Observation]) -> list[ChartPoint]:
    bars = []
    for i, each in enumerate(observations):
        if each["drift"]:
            name = each["input"]
            value = each["drift"][name]
            style = _choose_style(each, INPUT_KINDS)
            bars.append(ChartPoint(i, value, style, f"{each['partition']}: {name} {value:.2f}"))
    return bars


def _list_prediction_bars(observations: Sequence[Observation]) -> list[ChartPoint]:
    return [
        ChartPoint(i, value, _choose_style(each, ("prediction",)), f"{each['partition']}: {value:.2f}")
        for i, each in enumerate(observations)
        if (value := each["prediction_drift"]) is not None
    ]


def _choose_style(observation: Observation, kinds: Sequence[str]) -> str:
    return "high" if any(alert["kind"] in kinds for alert in observation["alerts"]) else "bar"
