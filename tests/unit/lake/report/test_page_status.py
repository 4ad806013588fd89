"""The top of the report tells what is in production, whether it is healthy, and what a person must do."""

from __future__ import annotations

import html
import re
import shlex
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from sparkdl.__main__ import main
from sparkdl.lake import Registry, Version
from sparkdl.lake.monitoring.result import Alert, MonitorResult
from sparkdl.lake.promotion.gate import PromotionVerdict
from sparkdl.lake.promotion.scores import MetricComparison
from sparkdl.lake.registry.run_records import save_run_record
from sparkdl.lake.registry.status import LogEntry, QuarantineEntry, RegistryStatus
from sparkdl.lake.report.page import render_page, write_retraining_report
from tests.support.browser import opened

NOW = datetime(2013, 2, 10, 6, tzinfo=UTC)
SINCE = LogEntry("000002", "2013-02-10T03:00:00+00:00", "cron on etl", "mse 0.1")
RETAINED = {"partitions": ["3"], "versions": ["000001", "000002"]}
RELEASED = sorted((Path(__file__).parents[3] / "golden/releases").glob("*/**/nights"))


def make_run(day: int, decision: str = "promoted", **more: Any) -> dict[str, Any]:
    began = f"2013-02-{day:02d}T03:00:00+00:00"
    return {"as_of": str(day), "began": began, "decision": decision, "reason": f"reason {day}", **more}


def make_idle_run(day: int) -> dict[str, Any]:
    return make_run(day, "stopped", reason=f"No new data to train on up to {day}. Wait for more partitions.")


def make_rejection(day: int, version: str = "000003") -> dict[str, Any]:
    score = {"challenger": 2.0, "champion": 1.0}
    return make_run(day, "kept", version=version, evaluation={"metric": "mse", "score": score, "reasons": [f"r{day}"]})


def make_result(*kinds: str, **changes: Any) -> dict[str, Any]:
    alerts = tuple(Alert(kind, "", f"message of {kind}", "10", "000002", "") for kind in kinds)
    result = MonitorResult("10", "scored", "000002", (), alerts, (), ()).to_json()
    return result | {"checked": "2013-02-10T05:00:00+00:00"} | changes


def make_status(**more: Any) -> RegistryStatus:
    return RegistryStatus(Version("000002", "", {}), SINCE, **more)


def render(**changes: Any) -> str:
    """Render a healthy registry's page with some arguments replaced."""
    arguments = {"records": [make_run(9), make_run(10)], "monitoring": [make_result()], "status": make_status()}
    return render_page("m", promotions=(), **(arguments | {"now": NOW} | changes))


def read_top(page: str) -> str:
    """Return the text above the runs."""
    top = page.partition("<body>")[2].partition("<h2>Runs")[0]
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", top)).split())


def read_verdict(page: str) -> str:
    (verdict,) = re.findall(r'<h2 class="mark">(.*?)</h2>', page)
    return str(verdict)


CASES = {
    "healthy": ({}, "Healthy", "Page made 2013-02-10 06:00 UTC"),
    "earlier failure": ({"records": [make_run(9, "failed"), make_run(10)]}, "Healthy", ""),
    "one rejection": ({"records": [make_rejection(9), make_run(10)]}, "Healthy", "Rejected because r9."),
    "result without a time": ({"monitoring": [make_result(checked="")]}, "Healthy", ""),
    "a day without data": ({"records": [make_run(10), make_idle_run(11)]}, "Healthy", ""),
    "an empty partition": ({"records": [make_run(9), make_run(10, "stopped", rows=0)]}, "Healthy", ""),
    "days without data": ({"records": [*map(make_idle_run, range(6, 11))]}, "Needs attention", "5 runs found no"),
    "data check": ({"records": [make_run(10, "stopped", rows=5)]}, "Unhealthy", "stopped by the data checks"),
    "interruption": ({"records": [make_run(10, "interrupted")]}, "Needs attention", "was interrupted"),
    "interruptions": ({"records": [make_run(10, "interrupted")] * 2}, "Unhealthy", "2 runs did not finish"),
    "no production": ({"status": RegistryStatus()}, "Unhealthy", "sparkdl retrain"),
    "failure": ({"records": [make_run(10, "failed")]}, "Unhealthy", "reason 10"),
    "metric": ({"monitoring": [make_result("drift", "metric")]}, "Unhealthy", "sparkdl registry rollback"),
    "drift": ({"monitoring": [make_result("drift")]}, "Needs attention", "message of drift"),
    "future kind": ({"monitoring": [make_result(alerts=[{"message": "late"}])]}, "Needs attention", "late"),
    "rejections": ({"records": [make_rejection(day) for day in (8, 9, 10)]}, "Needs attention", "because r10."),
    "page remade later": ({"now": NOW + timedelta(days=9)}, "Needs attention", "Retraining is overdue"),
    "quarantine": (
        {"status": make_status(quarantine=(QuarantineEntry("7", "", "no labels"),))},
        "Needs attention",
        "7: no labels",
    ),
    "old quarantine": (
        {
            "status": make_status(quarantine=(QuarantineEntry("3", "", "no labels"),)),
            "records": [make_run(day) for day in range(4, 11)],
        },
        "Healthy",
        "",
    ),
    "retained": ({"records": [make_run(10, retained=RETAINED)]}, "Needs attention", "sparkdl erase CONFIG"),
    "retained before a failure": (
        {"records": [make_run(9, retained=RETAINED), make_run(10, "failed")]},
        "Unhealthy",
        "sparkdl erase CONFIG",
    ),
    "retained, then deleted": ({"records": [make_run(10, retained=RETAINED)], "versions": ["000003"]}, "Healthy", ""),
    "not monitored": ({"monitoring": []}, "Health unknown", "sparkdl monitor"),
    "other version": ({"monitoring": [make_result(production="000001")]}, "Health unknown", "version 000001"),
    "earlier partition": ({"monitoring": [make_result(as_of="9", checked="")]}, "Health unknown", "as of 9"),
    "checked before the run": (
        {"monitoring": [make_result(checked="2013-02-10T02:00:00+00:00")]},
        "Health unknown",
        "2013-02-10 02:00 UTC",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_verdict_and_its_cause_are_above_the_runs(case: str) -> None:
    changes, verdict, text = CASES[case]
    page = render(**changes)
    assert read_verdict(page) == verdict
    assert text in read_top(page)


def test_alert_from_before_a_rollback_does_not_advise_another() -> None:
    top = read_top(render(monitoring=[make_result("metric", production="000003")]))
    assert "message of metric" in top
    assert "registry rollback" not in top


def test_a_deletion_is_listed_with_the_deleted_version() -> None:
    page = render(log=[SINCE._replace(action="delete", reason="versions 000001: a request")])
    assert "<b>Deleted</b></td><td>000001</td>" in page


def test_ordinary_numbers_have_no_exponent() -> None:
    verdict = PromotionVerdict("mse", MetricComparison(50, 23456.7, 23556.4), 99.7, (0.0123, 1234.0))
    page = render(records=[make_run(10, reason=str(verdict), evaluation=verdict.to_json())])
    assert "mse 23,457, previously 23,556, on 50 rows: 100 better (95% interval: 0.012 better to 1,234 better)" in page
    assert "e+0" not in page


def test_weekly_runs_are_not_overdue_after_five_days() -> None:
    assert read_verdict(render(records=[make_run(3), make_run(10)], now=NOW + timedelta(days=5))) == "Healthy"


def test_quarantine_of_a_run_record_is_not_shown() -> None:
    page = render(records=[make_run(10, checks={"quarantined": [{"partition": "7", "reason": "accepted since"}]})])
    assert "accepted since" not in page


def test_texts_of_the_status_and_the_monitor_are_escaped() -> None:
    text = "<img src=x>\"'&"
    entry = LogEntry(text, text, text, text, text)
    status = RegistryStatus(Version(text, "", {}), entry, entry, {text: text}, (QuarantineEntry(text, "", text, text),))
    alert = dict.fromkeys(("kind", "message", "partition", "version", "slice"), text)
    observed = {"partition": text, "version": text, "metric": text, "realized": 1.0, "alerts": [alert]}
    observations = [observed, observed | {"slice": text}]
    result = make_result(source=text, as_of=text, alerts=[alert], observations=observations, notes=[text])
    records = [make_rejection(10, text) | {"told": text, "retained": {"partitions": [text], "versions": [text]}}]
    page = render(status=status, log=[entry], monitoring=[result], records=records, location=text)
    assert "<img" not in page
    assert text in read_top(page)


def test_page_follows_the_registry_and_its_commands_work(tmp_path: Path) -> None:
    registry = Registry.at(str(tmp_path / "my registry"), "m")
    for parent in (None, "000001"):
        registry.promote(registry.publish(lambda _: None, {"parent": parent}).name, parent, "better")
    registry.publish(lambda _: None, {"parent": "000002"})
    save_run_record(registry, make_rejection(10))
    registry.rollback(reason="doubled prices")
    registry.pin("until Monday")

    def write() -> str:
        return Path(write_retraining_report(registry)).read_text("utf-8")

    def run_suggested(word: str) -> None:
        (command,) = re.findall(rf"<code>sparkdl (registry {word} .*?)</code>", write())
        assert main(shlex.split(html.unescape(command))) == 0

    page = write()
    (line,) = [line for line in page.splitlines() if "in production since" in line]
    assert "000001" in line
    for text in ("pinned", "until Monday", "restored by a rollback", "doubled prices", registry.read_log()[-1].by):
        assert text in read_top(page)
    assert "000002" in page.partition("Withdrawn versions")[2].partition("</section>")[0]
    run_suggested("unpin")
    run_suggested("promote")
    top = read_top(write())
    assert "forced Version 000003 has been in production" in top
    assert "A person has promoted it since." in top
    assert "pinned" not in top


@pytest.mark.parametrize("nights", RELEASED, ids=lambda path: str(path.relative_to(path.parents[3])))
def test_registries_of_earlier_releases_get_a_page(nights: Path, tmp_path: Path) -> None:
    shutil.copytree(nights.parent, tmp_path / "m")
    registry = Registry.at(str(tmp_path), "m")
    page = Path(write_retraining_report(registry)).read_text("utf-8")
    assert f"Version {registry.require_production_version().name} has been in production" in read_top(page)


MEASURE = """<script>
const top_of = (selector) => Math.round(document.querySelector(selector).getBoundingClientRect().top);
const chart = Math.round(document.querySelector("svg.chart").getBoundingClientRect().width);
document.title = [top_of(".runs tbody"), chart, document.documentElement.scrollWidth].join(" ");
</script>"""


@pytest.mark.long
@pytest.mark.parametrize(("count", "days"), [(3, 0), (365, 6)])
def test_first_screen_in_a_browser(count: int, days: int, tmp_path: Path) -> None:
    records = [make_rejection(10)] * (count - 1) + [make_run(10, "failed", reason="long " * 500, retained=RETAINED)]
    status = make_status(pin=SINCE, quarantine=tuple(QuarantineEntry(str(i), "", "no labels") for i in range(count)))
    now = datetime.now(UTC) - timedelta(days=days)
    page = render(records=records, status=status, monitoring=[make_result("metric", *["drift"] * count)], now=now)
    dom = opened(page + MEASURE, tmp_path, width=1366)
    runs_top, chart_width, page_width = map(int, re.findall(r"<title>(.*?)</title>", dom)[0].split())
    assert runs_top < 768
    assert 1100 < chart_width < page_width <= 1366
    assert ("This page is 6 days old" in read_top(dom)) == bool(days)
    assert ('role="alert" hidden' in dom) != bool(days)
