"""All nights of a model on one page, in a single file that needs no network: what was decided, why, and what serves."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any

from sparkdl.lake.registry.run_records import NightRecord, all_records
from sparkdl.lake.registry.store import Promotion, Registry
from sparkdl.lake.report.charts import Mark, bars, marks
from sparkdl.train.callbacks.monitor import direction

__all__ = ["nights_page", "write_page"]

PAGE = "index.html"
SHOWN = 400  # nights, the newest ones
TOLD = {
    "promoted": "new version",
    "kept": "kept the old one",
    "stopped": "stopped by the data",
    "failed": "failed",
    "interrupted": "interrupted",
}
STYLE = """
:root { color-scheme: light dark; --ink: #1d2328; --soft: #66707a; --line: #dde2e6; --back: #fff; --card: #f5f7f8;
  --new: #0b6bcb; --old: #8a949e; --bad: #c2410c; --good: #15803d }
@media (prefers-color-scheme: dark) { :root { --ink: #e6eaed; --soft: #9aa5af; --line: #333b43; --back: #14181c;
  --card: #1d2328; --new: #6cb2ff; --old: #7c8791; --bad: #fb923c; --good: #4ade80 } }
body { margin: 0 auto; max-width: 64rem; padding: 1rem; font: 1rem/1.5 system-ui, sans-serif; color: var(--ink);
  background: var(--back) }
h1 { font-size: 1.4rem; margin: 0 } h2 { font-size: 1.05rem; margin: 2rem 0 .3rem } p { margin: .3rem 0 }
.soft, svg text, th { color: var(--soft); fill: var(--soft) } .soft { font-size: .9rem }
.chart { overflow-x: auto; direction: rtl } .chart svg { direction: ltr; display: block; margin-right: auto }
svg text { font: 11px system-ui, sans-serif } svg .date { text-anchor: middle } .grid { stroke: var(--line) }
polyline { fill: none; stroke-width: 1.5 } .new { stroke: var(--new); fill: var(--new) } polyline.new { fill: none }
.kept { stroke: var(--new); fill: var(--back) } .old { stroke: var(--old); fill: var(--old) }
polyline.old { fill: none }
rect.bar { fill: var(--old) } rect.high { fill: var(--bad) }
table { border-collapse: collapse; width: 100% } th { text-align: left; font-weight: 500; font-size: .85rem }
td, th { padding: .45rem .7rem .45rem 0; border-top: 1px solid var(--line); vertical-align: top }
.n { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap } .when { white-space: nowrap }
.promoted { color: var(--good) } .kept-word { color: var(--soft) } .stopped, .failed, .interrupted { color: var(--bad) }
@media (max-width: 40rem) { thead { display: none } tr { display: block; padding: .6rem 0;
  border-top: 1px solid var(--line) } td { display: inline; border: 0; padding: 0 .6rem 0 0 }
  td[data-name]::before { content: attr(data-name) " "; color: var(--soft); font-size: .85rem }
  td.why { display: block } }
"""


def nights_page(name: str, records: Sequence[NightRecord], promotions: Sequence[Promotion]) -> str:
    """The page as HTML. records: of all runs, the first one first."""
    shown = list(records[-SHOWN:])
    dates = [str(record["as_of"]) for record in shown]
    metric = next((r["evaluation"]["metric"] for r in reversed(shown) if "evaluation" in r), "")
    parts = [f"<h1>{escape(name)}</h1>", _serving(promotions), _last(shown)]
    if chart := marks(dates, _scores(shown, metric), metric):
        legend = '<span class="soft">blue: the new version, hollow where it did not serve; grey: the one before</span>'
        parts.append(f'<h2>{escape(metric)}</h2>{legend}<div class="chart">{chart}</div>')
    for title, found in (("strongest drift of a column", _drift(shown)), ("new rows", _rows(shown))):
        if chart := bars(dates, found, title):
            parts.append(f'<h2>{title}</h2><div class="chart">{chart}</div>')
    parts += ["<h2>nights</h2>", _table(shown), "<h2>versions in service</h2>", _promotions(promotions)]
    head = f'<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>{escape(name)}</title>'
    body = "".join(parts)
    return f'<!doctype html><html lang="en"><head>{head}<style>{STYLE}</style></head><body>{body}</body></html>\n'


def write_page(registry: Registry) -> str:
    """Write the page beside the versions; returns its path. Call it inside the registry's lock."""
    path = posixpath.join(registry.root, PAGE)
    text = nights_page(registry.name, all_records(registry, write=True), registry.promotions())
    registry.files.write_bytes(path, text.encode())
    return path


def _serving(promotions: Sequence[Promotion]) -> str:
    if not promotions:
        return "<p>No version is in service yet.</p>"
    last = promotions[-1]
    return f"<p>Version <b>{escape(last.version)}</b> is in service since {_moment(last.when)}.</p>"


def _last(records: Sequence[NightRecord]) -> str:
    if not records:
        return ""
    last = records[-1]
    return f'<p class="soft">last run: {escape(str(last["as_of"]))}, {TOLD.get(last["decision"], "")}</p>'


def _scores(records: Sequence[NightRecord], metric: str) -> list[list[Mark]]:
    """The champion's and the challenger's metric; nights that were judged by another one are left out."""
    old, new = list[Mark](), list[Mark]()
    for i, record in enumerate(records):
        found = record.get("evaluation") or {}
        if found.get("metric") != metric:
            continue
        score, version = found["score"], record.get("version", "")
        if isinstance(score["champion"], int | float):
            old.append(Mark(i, score["champion"], "old", f"{record['as_of']}: {score['champion']:.4g}, before"))
        if isinstance(score["challenger"], int | float):
            kind = "new" if record["decision"] == "promoted" else "kept"
            text, ends = f"{record['as_of']}: {score['challenger']:.4g}, {version}", None
            if found["interval"]:  # of the gain
                ends = tuple(score["champion"] + direction(metric) * gain for gain in found["interval"])
            new.append(Mark(i, score["challenger"], kind, text, ends))
    return [old, new]


def _drift(records: Sequence[NightRecord]) -> list[Mark]:
    found = []
    for i, record in enumerate(records):
        drift: Mapping[str, Any] = (record.get("checks") or {}).get("drift") or {}
        numbers = {name: value for name, value in drift.items() if isinstance(value, int | float)}
        if numbers:
            name, value = max(numbers.items(), key=lambda item: item[1])
            warned = any(name in text for text in record["checks"]["warnings"] + record["checks"]["stops"])
            found.append(Mark(i, value, "high" if warned else "bar", f"{record['as_of']}: {name} {value:.2f}"))
    return found


def _rows(records: Sequence[NightRecord]) -> list[Mark]:
    return [
        Mark(i, record["rows"], "bar", f"{record['as_of']}: {record['rows']:,}")
        for i, record in enumerate(records)
        if record.get("rows")
    ]


def _table(records: Sequence[NightRecord]) -> str:
    heads = ("night", "", "rows", "new", "before", "seconds", "why")
    rows = "".join(f"<tr>{''.join(_cells(record))}</tr>" for record in reversed(records))
    return f"<table><thead><tr>{''.join(f'<th>{h}</th>' for h in heads)}</tr></thead><tbody>{rows}</tbody></table>"


def _cells(record: NightRecord) -> Iterator[str]:
    decision = record["decision"]
    kind = "kept-word" if decision == "kept" else decision
    yield f'<td class="when"><b>{escape(str(record["as_of"]))}</b></td>'
    yield f'<td class="when {escape(kind)}">{TOLD.get(decision, escape(str(decision)))}</td>'
    score = (record.get("evaluation") or {}).get("score") or {}
    figures = {"rows": record.get("rows"), "new": score.get("challenger"), "before": score.get("champion")}
    for name, value in (figures | {"seconds": round(sum(record.get("seconds", {}).values()), 1)}).items():
        text = "" if value is None else f"{value:,}" if isinstance(value, int) else f"{float(value):.4g}"
        yield f'<td class="n"{f" data-name={name}" if text else ""}>{text}</td>'
    told = [str(record["reason"]), *(record.get("checks") or {}).get("warnings", ())]
    yield f'<td class="why soft">{"<br>".join(map(escape, told))}</td>'


def _promotions(promotions: Sequence[Promotion]) -> str:
    rows = (
        f'<tr><td><b>{escape(p.version)}</b></td><td class="when">{_moment(p.when)}</td><td>{escape(p.by)}</td>'
        f'<td class="why soft">{escape(p.reason)}</td></tr>'
        for p in reversed(promotions[-SHOWN:])
    )
    return f"<table><tbody>{''.join(rows)}</tbody></table>"


def _moment(when: str) -> str:
    """A time for people; it is UTC."""
    return f"{escape(when[:16].replace('T', ' '))} UTC"
