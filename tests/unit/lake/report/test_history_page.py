"""The HTML report is well-formed and self-contained, and escapes user text."""

from __future__ import annotations

import re
from html.parser import HTMLParser
from typing import Any

import pytest

from sparkdl.lake import Promotion
from sparkdl.lake.report.charts import ChartPoint, draw_bar_chart, draw_line_chart
from sparkdl.lake.report.page import render_page

SCRIPT = re.compile(r"<script.*?</script>", re.DOTALL)
VOID = {"meta", "polyline", "line", "br"}


class Reader(HTMLParser):
    """Parser that checks that tags are balanced and collects the visible text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.seen: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.feed(page)
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: Any) -> None:
        self.seen.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: Any) -> None:
        self.seen.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data if self.open[-1:] not in (["style"], ["script"]) else ""


def make_record(as_of: str, decision: str, new: float, old: float | None, **more: Any) -> dict[str, Any]:
    interval = None if old is None else [new - old - 0.01, new - old + 0.01]
    evaluation = {"metric": "auc", "score": {"rows": 9, "challenger": new, "champion": old}, "interval": interval}
    checks = {"warnings": [], "stops": [], "drift": {}}
    content = {"as_of": as_of, "decision": decision, "reason": f"because of {as_of}", "version": "000001", "rows": 1234}
    return {**content, "evaluation": evaluation, "checks": checks, "seconds": {"train": 2.5}, **more}


def test_page_lists_every_run() -> None:
    drift = {"warnings": ["wind has moved."], "stops": [], "drift": {"wind": 1.9, "hour": 0.1}}
    records = [
        make_record("2013-02-01", "promoted", 0.71, None),
        make_record("2013-02-02", "kept", 0.69, 0.72, checks=drift),
        {"as_of": "2013-02-03", "decision": "stopped", "reason": "nothing is new", "seconds": {}},
    ]
    page = Reader(render_page("flights", records, [Promotion("000001", "2013-02-01T03:04:05+00:00", "me", "first")]))
    for content in (
        "Version 000001 has been in production since 2013-02-01 03:04 UTC",
        "1,234",
        "0.72",
        "2.5",
        "wind has moved.",
    ):
        assert content in page.text
    assert page.text.index("because of 2013-02-02") < page.text.index("because of 2013-02-01")  # the newest first
    marks = [attributes["class"] for tag, attributes in page.seen if tag == "ellipse"]
    assert marks == ["old", "new", "kept"]
    assert "2013-02-02: wind 1.90" in page.text


def test_page_is_self_contained_and_escapes_user_text() -> None:
    name = "<script>alert(1)</script>\"'&"
    records = [
        make_record(name, "promoted", 0.7, 0.6, reason=name, version=name),
        make_record("x", name, float("nan"), 0.5),
    ]
    page = render_page(name, records, [Promotion(name, name, name, name)])
    parsed = Reader(page)
    assert name in parsed.text
    assert SCRIPT.findall(page) == SCRIPT.findall(render_page("none", [], []))  # only the page's own, without data
    assert [tag for tag, _ in parsed.seen].count("script") == 1
    assert "://" not in page
    assert not {key for _, attributes in parsed.seen for key in attributes} & {"src", "href"}
    Reader(render_page("none", [], []))


@pytest.mark.parametrize("values", [[0.5], [0.0], [0.711, 0.712], [-3.0, 1e6], [5e-7, 4e-7]])
def test_points_lie_within_the_axis_range(values: list[float]) -> None:
    chart = draw_line_chart(["a", "b"], [[ChartPoint(i, value, "new", "") for i, value in enumerate(values)]], "m")
    seen = Reader(chart).seen
    lines = [float(str(a["y1"])) for tag, a in seen if tag == "line"]
    points = [float(str(a["cy"])) for tag, a in seen if tag == "ellipse"]
    assert 2 <= len(lines) <= 7
    assert min(lines) - 0.2 <= min(points) <= max(points) <= max(lines) + 0.2
    assert len({*points}) == len(values)
    tops = [
        float(str(a["y"]))
        for tag, a in Reader(draw_bar_chart(["a"], [ChartPoint(0, 2.0, "bar", "")], "m")).seen
        if tag == "rect"
    ]
    assert tops == [10.0]


@pytest.mark.parametrize("count", [3, 365])
def test_chart_fills_its_width_with_few_labels(count: int) -> None:
    points = [ChartPoint(i, 1.0 + i, "new", "") for i in range(count)]
    seen = Reader(draw_line_chart([f"day {i}" for i in range(count)], [points], "m")).seen
    assert seen[0][1]["width"] == "100%"
    positions = [float(str(a["cx"]).removesuffix("%")) for tag, a in seen if tag == "ellipse"]
    assert positions == pytest.approx([100 * (i + 0.5) / count for i in range(count)], abs=0.01)
    assert 3 <= sum("text-anchor" in a for _, a in seen) <= 5


def test_one_ruined_candidate_does_not_flatten_the_chart() -> None:
    points = [ChartPoint(i, 0.1 + i / 1000, "new", "") for i in range(50)]
    points += [ChartPoint(50, 127.0, "kept", ""), ChartPoint(51, float("inf"), "kept", "")]
    chart = Reader(draw_line_chart([""] * 52, [points], "m"))
    heights = [float(str(a["cy"])) for tag, a in chart.seen if tag == "ellipse"]
    assert heights[0] - heights[49] > 100
    assert heights[50:] == [10.0]
    assert chart.text.count("▲") == 1
    assert "127" in chart.text
