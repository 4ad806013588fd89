"""Data quality and drift checks on new partitions."""

from __future__ import annotations

import logging
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Any, NamedTuple

from sparkdl._base.logs import inform
from sparkdl._base.text import format_table
from sparkdl.config.retraining import DataCheckThresholds, DataQualityChecksConfig
from sparkdl.data.spec import MIN_STORED_ROWS
from sparkdl.lake.report.charts import draw_drift_histograms
from sparkdl.lake.validation._labels import find_ruined_labels, has_implausibly_equal_labels
from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram, HistogramComparison, NumericHistogram
from sparkdl.lake.validation.statistics import RECENT, DataProfile, ReferenceStatistics
from sparkdl.lake.validation.summaries import name_summaries
from sparkdl.storage.files import Files

log = logging.getLogger(__name__)

MAX_LISTED = 3  # unseen categories listed in a message


class _DataQualityMeasurement(NamedTuple):
    """A data quality statistic, its thresholds for warning and for stopping, and the message to report."""

    value: float
    limits: DataCheckThresholds
    text: str

    def exceeds(self, limit: str) -> bool:
        """Return whether this data quality statistic exceeds the threshold named by `limit`: "warn" or "stop"."""
        maximum = getattr(self.limits, limit)
        return maximum is not None and self.value > maximum


@dataclass(frozen=True)
class DataQualityReport:
    """The results of the data quality and drift checks that precede retraining.

    Attributes:
        rows: Row count of each new partition.
        warnings: One message per exceeded `warn` limit.
        stops: One message per exceeded `stop` limit.
        drift: Population stability index of each column that has a reference distribution.
        statistics: Reference statistics for later runs, including the new rows.
        now: Histogram of each column in the new rows.
        compared: Reference and current histogram of each column.
        moved: Columns whose drift exceeds a limit.
        ruined: The reason for each partition whose labels are missing or all equal.
        profile: Profile of the new rows.
    """

    rows: Mapping[str, int]
    warnings: tuple[str, ...]
    stops: tuple[str, ...]
    drift: Mapping[str, float]
    statistics: Mapping[str, Any]
    now: Mapping[str, ColumnHistogram]
    compared: Mapping[str, HistogramComparison]
    moved: tuple[str, ...]
    ruined: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    profile: DataProfile | None = field(default=None, kw_only=True, compare=False)

    def __repr__(self) -> str:
        """Format the failed checks, followed by a summary table of all columns."""
        messages = [f"stop: {text}" for text in self.stops] + [f"warning: {text}" for text in self.warnings]
        total = sum(self.rows.values())
        lines = [*(messages or ["All checks passed."]), "", f"{total:,} new rows in {len(self.rows)} partitions", ""]
        table: list[tuple[str, ...]] = [("column", "missing", "min", "max", "drift")]
        for name, d in self.now.items():
            ends = (d.low, d.high) if isinstance(d, NumericHistogram) else (None, None)
            drift = f"{self.drift[name]:.3f}" if name in self.drift else ""
            share = f"{100 * d.missing / max(1, d.total_row_count):.1f} %"
            table.append((name, share, *("" if end is None else f"{end:.6g}" for end in ends), drift))
        return "\n".join([*lines, format_table(table), ""])

    def write_report(self, files: Files, folder: str) -> None:
        """Write `checks.txt` and, if matplotlib is installed, `drift-COLUMN.svg` for each drifted column."""
        files.write_bytes(f"{folder}/checks.txt", str(self).encode())
        for name in self.moved:
            stem = re.sub(r"[^\w .-]", "_", name)[:50]
            stem += "" if stem == name else f"-{zlib.crc32(name.encode()):08x}"
            try:
                if (svg := draw_drift_histograms(name, self.compared[name])) is not None:
                    files.write_bytes(f"{folder}/drift-{stem}.svg", svg)
            except Exception as e:  # a plot must never fail the run
                inform(log, "Could not plot the drift of column %r: %s", name, e)


def run_data_quality_checks(
    profile: DataProfile,
    new_partitions: Sequence[str],
    label: str | tuple[str, ...] | None,
    config: DataQualityChecksConfig,
    reference_statistics: Mapping[str, Any] | None,
    min_rows: int = MIN_STORED_ROWS,
) -> DataQualityReport:
    """Check summary statistics of new training rows against the configured data quality limits.

    Args:
        profile: Profile of the new rows.
        new_partitions: Partitions that are expected to have rows.
        label: Label column or columns, which have their own drift limits.
        config: Thresholds at which each check warns or stops the run.
        reference_statistics: Stored statistics of the model version that training starts from, or None.
        min_rows: The fewest rows of a category that the report and its statistics name. Classes are always named.
    """
    old = ReferenceStatistics() if reference_statistics is None else ReferenceStatistics.from_json(reference_statistics)
    now = profile.build_histograms(old.columns)
    rows = {value: profile.rows.get(value, 0) for value in new_partitions}
    comparisons = {name: _compare_histograms(old.columns[name], d) for name, d in now.items() if name in old.columns}
    compared = {name: c for name, c in comparisons.items() if c is not None}
    drift = {name: c.stability for name, c in compared.items()}
    measurements = [*_measure_row_counts(rows, profile.duplicate_fraction, old.partitions, config)]
    # A summary is missing together with its column, and one long text is no reason to stop.
    lenient = replace(config, nulls=DataCheckThresholds(), outside=replace(config.outside, stop=None))
    summaries = name_summaries(profile.contents)
    for name, d in now.items():
        limits = lenient if name in summaries else config
        measurements += _measure_column_quality(name, profile, d, old.columns.get(name), limits, min_rows)
    labels = label if isinstance(label, tuple) else (label,)
    drift_checks = {
        name: _measure_drift(name, comparison, old.drift.get(name, ()), config, name in labels)
        for name, comparison in compared.items()
    }
    measurements += drift_checks.values()
    stops = [check.text for check in measurements if check.exceeds("stop")]
    warnings = [check.text for check in measurements if check.exceeds("warn") and not check.exceeds("stop")]
    if (total := sum(rows.values())) < config.min_rows:
        stops.insert(0, f"the new partitions hold {total:,} rows, fewer than checks.min_rows = {config.min_rows:,}.")
    moved = tuple(name for name, check in drift_checks.items() if check.exceeds("warn") or check.exceeds("stop"))
    updated = replace(old.with_new_run(now, rows, drift), contents={**old.contents, **profile.contents})
    categories = {
        name: d for name, d in updated.columns.items() if isinstance(d, CategoryCounts) and name not in labels
    }
    frequent = {name: d.drop_rare(min_rows) for name, d in categories.items()}
    updated = replace(updated, columns={**updated.columns, **frequent})
    ruined = {}
    if isinstance(label, str) and profile.labels:
        # A run stores its statistics only if it has accepted all partitions in them.
        usual = old.columns[label] if label in compared and old.columns[label].total_row_count else now[label]
        ruined = find_ruined_labels(rows, profile.labels, usual, old.uniform_labels)
        uniform = [own.low for own in profile.labels.values() if has_implausibly_equal_labels(own, usual)]
        updated = replace(updated, uniform_labels=[*dict.fromkeys([*old.uniform_labels, *uniform])][-RECENT:])
    return DataQualityReport(
        rows, tuple(warnings), tuple(stops), drift, updated.to_json(), now,
        compared, moved, ruined=ruined, profile=profile,
    )  # fmt: skip


def _check_holdout(
    report: DataQualityReport,
    profile: DataProfile,
    partitions: Sequence[str],
    label: str | tuple[str, ...] | None,
    config: DataQualityChecksConfig,
) -> DataQualityReport:
    """Return the report on the new rows with the warnings and stops of the holdout partitions added."""
    # `min_rows` applies to the training rows. Only the model's columns are read, in which rows may well repeat.
    limits = replace(config, min_rows=0, duplicates=DataCheckThresholds())
    holdout = run_data_quality_checks(profile, partitions, label, limits, report.statistics)
    warnings = (*report.warnings, *(f"in the holdout, {text}" for text in holdout.warnings))
    stops = (*report.stops, *(f"in the holdout, {text}" for text in holdout.stops))
    return replace(report, ruined={**report.ruined, **holdout.ruined}, warnings=warnings, stops=stops)


def _measure_row_counts(
    rows: Mapping[str, int],
    duplicate_fraction: float,
    recent_row_counts: Mapping[str, int],
    config: DataQualityChecksConfig,
) -> Iterator[_DataQualityMeasurement]:
    """Measure each partition's row count relative to the median, and the fraction of duplicate rows."""
    usual = median([*(n for value, n in recent_row_counts.items() if value not in rows), *rows.values()])
    for value, n in rows.items():
        factor = max(n, usual) / max(1, min(n, usual))
        yield _DataQualityMeasurement(
            factor, config.rows, f"partition {value} has {n:,} rows; the median is {usual:,.0f}."
        )
    yield _DataQualityMeasurement(
        duplicate_fraction, config.duplicates, f"{duplicate_fraction:.1%} of the rows are duplicates."
    )


def _measure_column_quality(
    name: str,
    profile: DataProfile,
    current: ColumnHistogram,
    reference: ColumnHistogram | None,
    config: DataQualityChecksConfig,
    min_rows: int,
) -> Iterator[_DataQualityMeasurement]:
    """Measure a column's missing values, out-of-range numbers and unseen categories."""
    total = max(1.0, current.total_row_count)
    if reference is not None:
        previous_share = reference.missing / max(1.0, reference.total_row_count)
        share = current.missing / total
        finding = f"{name} is missing in {share:.1%} of the rows, up from {previous_share:.1%}."
        yield _DataQualityMeasurement(share - previous_share, config.nulls, finding)
    if isinstance(current, NumericHistogram) and current.low is not None:
        known = (reference.low, reference.high) if isinstance(reference, NumericHistogram) else (None, None)
        low, high = config.ranges.get(name, known)
        if low is not None and high is not None:
            share = profile.estimate_out_of_range_fraction(name, low, high)
            where = f"{name} is outside {low:g} to {high:g} in {share:.2%} of the rows"
            yield _DataQualityMeasurement(
                share, config.outside, f"{where}: it ranges from {current.low:g} to {current.high:g}."
            )
    elif isinstance(current, CategoryCounts) and isinstance(reference, CategoryCounts):
        new = reference.count_unseen_categories(current)
        named = [value for value, rows in new.items() if rows >= min_rows][:MAX_LISTED]
        listed = ", ".join(named + ["..."] * (len(new) > len(named))) if named else f"{len(new):,} rare ones"
        share = sum(new.values()) / total
        # The reference's own rare values are not stored, so they look unseen too.
        excess = share - reference.expected_unseen_share
        yield _DataQualityMeasurement(
            excess, config.unseen, f"{name} has unseen values in {share:.1%} of the rows: {listed}."
        )


def _measure_drift(
    name: str,
    comparison: HistogramComparison,
    recent_indices: Sequence[float],
    config: DataQualityChecksConfig,
    is_label: bool,
) -> _DataQualityMeasurement:
    """Build the drift check of one column from its population stability index.

    Drift counts only if the sample sizes do not explain the index, and the index is higher than in all recent runs,
    because some columns, like weather, vary every day.
    """
    stability_index = comparison.stability
    maximum = max(recent_indices, default=0.0)
    usual = f", at most {maximum:.2f} in recent runs" if recent_indices else ""
    text = f"{name} has drifted: its population stability index is {stability_index:.2f}{usual}."
    counted = stability_index if stability_index > max(maximum, comparison.chance) else 0.0
    return _DataQualityMeasurement(counted, config.label_drift if is_label else config.drift, text)


def _compare_histograms(before: ColumnHistogram, now: ColumnHistogram) -> HistogramComparison | None:
    """Compare two histograms of a column. Return None if their types or bucket edges differ."""
    if isinstance(before, NumericHistogram) and isinstance(now, NumericHistogram):
        return before.compare_with(now) if before.edges == now.edges else None
    both = isinstance(before, CategoryCounts) and isinstance(now, CategoryCounts)
    return before.compare_with(now) if both else None  # type: ignore[arg-type]
