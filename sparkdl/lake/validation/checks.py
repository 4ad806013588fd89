"""Are new rows fit to train on? What was learnt of them, held against limits and against what was trained on before."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

from sparkdl.config.retraining import ChecksConfig, Limits
from sparkdl.lake.report.charts import draw_drift
from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram, Compared, NumberBuckets
from sparkdl.lake.validation.statistics import Observed, Statistics
from sparkdl.storage.files import Files

__all__ = ["CheckReport", "check_rows"]

NAMED = 3  # unseen categories that a sentence lists


class _Figure(NamedTuple):
    """A measured value, its limits, and what to say if it exceeds one."""

    value: float
    limits: Limits
    text: str

    def beyond(self, limit: str) -> bool:
        """Whether the value exceeds the limit "warn" or "stop"."""
        most = getattr(self.limits, limit)
        return most is not None and self.value > most


@dataclass(frozen=True)
class CheckReport:
    """What the checks of a night have found.

    rows: of each new partition. warnings, stops: a sentence for each figure beyond its limit. drift: the population
    stability index of each column that was there before. statistics: for the next nights, with these rows in them.
    """

    rows: Mapping[str, int]
    warnings: tuple[str, ...]
    stops: tuple[str, ...]
    drift: Mapping[str, float]
    statistics: Mapping[str, Any]
    now: Mapping[str, ColumnHistogram]
    compared: Mapping[str, Compared]
    moved: tuple[str, ...]  # columns whose drift is beyond a limit

    def __repr__(self) -> str:
        """The report: what is wrong first, then a table of all columns."""
        told = [f"stop: {text}" for text in self.stops] + [f"warning: {text}" for text in self.warnings]
        total = sum(self.rows.values())
        lines = [*(told or ["nothing is out of bounds"]), "", f"{total:,} new rows in {len(self.rows)} partitions", ""]
        table: list[tuple[str, ...]] = [("column", "missing", "from", "to", "drift")]
        for name, d in self.now.items():
            ends = (d.low, d.high) if isinstance(d, NumberBuckets) else (None, None)
            drift = f"{self.drift[name]:.3f}" if name in self.drift else ""
            share = f"{100 * d.missing / max(1, d.rows):.1f} %"
            table.append((name, share, *("" if end is None else f"{end:.6g}" for end in ends), drift))
        widths = [max(map(len, cells)) for cells in zip(*table, strict=True)]
        for name, *cells in table:
            aligned = (cell.rjust(width) for cell, width in zip(cells, widths[1:], strict=True))
            lines.append("  ".join([name.ljust(widths[0]), *aligned]).rstrip())
        return "\n".join([*lines, ""])

    def write_report(self, files: Files, folder: str) -> None:
        """Write `checks.txt`, and for each column that moved `drift-COLUMN.svg` if matplotlib is there."""
        files.write_bytes(f"{folder}/checks.txt", str(self).encode())
        for name in self.moved:
            if (picture := draw_drift(name, self.compared[name])) is not None:
                files.write_bytes(f"{folder}/drift-{name.replace('/', '_')}.svg", picture)


def check_rows(
    seen: Observed, fresh: Sequence[str], label: str | None, config: ChecksConfig, before: Mapping[str, Any] | None
) -> CheckReport:
    """Hold new rows against the limits.

    fresh: the partitions that should have them. before: the statistics of the version in service, None without one.
    """
    old = Statistics() if before is None else Statistics.from_json(before)
    now = seen.distributions(old.columns)
    rows = {value: seen.rows.get(value, 0) for value in fresh}
    compared = {name: _compared(old.columns[name], d) for name, d in now.items() if name in old.columns}
    drift = {name: c.stability for name, c in compared.items() if c is not None}
    figures = [*_counts(rows, seen.copies, old.partitions, config)]
    for name, d in now.items():
        figures += _column(name, seen, d, old.columns.get(name), config)
    moves = {name: _move(name, v, old.drift.get(name, ()), config, name == label) for name, v in drift.items()}
    figures += moves.values()
    stops = [figure.text for figure in figures if figure.beyond("stop")]
    warnings = [figure.text for figure in figures if figure.beyond("warn") and not figure.beyond("stop")]
    if (total := sum(rows.values())) < config.min_rows:
        stops.insert(0, f"the new partitions hold {total:,} rows, fewer than checks.min_rows = {config.min_rows:,}.")
    moved = tuple(name for name, figure in moves.items() if figure.beyond("warn") or figure.beyond("stop"))
    return CheckReport(
        rows, tuple(warnings), tuple(stops), drift, old.plus(now, rows, drift).to_json(), now,
        {name: c for name, c in compared.items() if c is not None}, moved,
    )  # fmt: skip


def _counts(
    rows: Mapping[str, int], copies: float, recent: Mapping[str, int], config: ChecksConfig
) -> Iterator[_Figure]:
    """Rows of each partition against the usual ones, and copies."""
    usual = median([*(n for value, n in recent.items() if value not in rows), *rows.values()])
    for value, n in rows.items():
        factor = max(n, usual) / max(1, min(n, usual))
        yield _Figure(factor, config.rows, f"partition {value} has {n:,} rows; usual are {usual:,.0f}.")
    yield _Figure(copies, config.duplicates, f"{copies:.1%} of the rows are copies of others.")


def _column(
    name: str, seen: Observed, now: ColumnHistogram, before: ColumnHistogram | None, config: ChecksConfig
) -> Iterator[_Figure]:
    """Missing values, numbers outside the range, and categories that are new."""
    total = max(1.0, now.rows)
    if before is not None:
        then, share = before.missing / max(1.0, before.rows), now.missing / total
        yield _Figure(
            share - then, config.nulls, f"{name} is missing in {share:.1%} of the rows, before in {then:.1%}."
        )
    if isinstance(now, NumberBuckets) and now.low is not None:
        known = (before.low, before.high) if isinstance(before, NumberBuckets) else (None, None)
        low, high = config.ranges.get(name, known)
        if low is not None and high is not None:
            share = seen.outside(name, low, high)
            where = f"{name} lies outside {low:g} to {high:g} in {share:.2%} of the rows"
            yield _Figure(share, config.outside, f"{where}: it goes from {now.low:g} to {now.high:g}.")
    elif isinstance(now, CategoryCounts) and isinstance(before, CategoryCounts):
        new = before.unseen(now)
        listed = ", ".join([*new][:NAMED]) + (", ..." if len(new) > NAMED else "")
        share = sum(new.values()) / total
        yield _Figure(share, config.unseen, f"{name} has values in {share:.1%} of the rows that are new: {listed}.")


def _move(name: str, index: float, recent: Sequence[float], config: ChecksConfig, is_label: bool) -> _Figure:
    """Drift counts where no recent night had as much: the weather, for one, is another every day."""
    most = max(recent, default=0.0)
    usual = f", at most {most:.2f} in the nights before" if recent else ""
    text = f"{name} has moved: its population stability index is {index:.2f}{usual}."
    return _Figure(index if index > most else 0.0, config.label_drift if is_label else config.drift, text)


def _compared(before: ColumnHistogram, now: ColumnHistogram) -> Compared | None:
    """Both distributions side by side; None where the column has become another kind."""
    if isinstance(before, NumberBuckets) and isinstance(now, NumberBuckets):
        return before.compared(now) if before.edges == now.edges else None
    both = isinstance(before, CategoryCounts) and isinstance(now, CategoryCounts)
    return before.compared(now) if both else None  # type: ignore[arg-type]
