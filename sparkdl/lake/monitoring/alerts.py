"""The rules that turn measurements into alerts.

A change raises an alert only if it exceeds a fixed limit, its sampling error, and the variation between earlier
partitions. The last condition prevents alerts for naturally variable columns, such as the weather. It is not applied
when the metric is compared with its value at promotion, because one bad partition would then hide the next.
"""

from __future__ import annotations

import math
import sys
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from operator import attrgetter
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.config import Config
from sparkdl.lake.formatting import format_number
from sparkdl.lake.monitoring.inputs import ColumnMeasurement
from sparkdl.lake.monitoring.measuring import Measurement
from sparkdl.lake.monitoring.outcomes import interpolate_estimate
from sparkdl.lake.monitoring.result import Alert, Observation
from sparkdl.lake.validation.distribution import HistogramComparison, NumericHistogram, choose_bucket_edges
from sparkdl.train.callbacks.monitor import get_metric_direction

HISTORY = 28  # partitions that a version was trained on, and as many after them
MIN_HISTORY = 4  # fewer partitions say too little about their variation
EARLY_FACTOR = 5  # by which a limit is then widened instead
STANDARD_ERRORS = 4.0
DECLINE_ERRORS = 3.0  # standard errors, on top of the tolerance
DECLINE_PARTITIONS = 7  # that are pooled, so that a lasting decline also shows in small ones
CHANCE_FACTOR = 1.5  # lowers the rate of false alarms from 1e-3 per column to below 1e-4
SCALE_LIMIT = math.log(1.25)
MIN_EXPECTED_VALUES = 15  # whose absence makes an empty column an alert, however sparse the column is
MIN_LABELS = 30  # fewer give an unreliable standard error
CALIBRATION_PARTITIONS = 7
MIN_CALIBRATION_ROWS = 200
LABEL_KINDS = ("label", "metric", "decline")
ORDER = attrgetter("order")

Finding = tuple[str, str]  # the kind and the message of an alert
Subject = tuple[str, str]  # "input", "prediction", "label", "metric" or "decline", and the column


class VersionFacts(NamedTuple):
    """The part of a `VersionReference` that the rules read, which is stored because the version may be pruned."""

    trained_until: str | None
    held_out: tuple[float, int] | None
    expected_shares: Mapping[str, Mapping[str, float]]
    categories: Sequence[str]
    is_stand_in: bool = False

    def was_trained_on(self, partition: str, to_sort_key: Callable[[str], Any]) -> bool:
        """Return whether the version's predictions for a partition were made after it had seen the labels."""
        until = None if self.is_stand_in else self.trained_until
        return until is not None and to_sort_key(partition) <= to_sort_key(until)


@dataclass
class _Entry:
    """A measurement, the sort key of its partition, and what its assessment leaves for later ones.

    The labels of a partition that `is_in_sample` say nothing about new rows, so later ones are not compared with them.
    `estimate_miss` is None until labels have tested the estimate, and empty if they confirm it.
    """

    measurement: Measurement
    order: Any
    is_in_sample: bool = False
    alerted: set[Subject] = field(default_factory=set)
    prediction_drift: HistogramComparison | None = None
    estimate_miss: str | None = None


def assess(
    before: Sequence[Measurement],
    measurements: Sequence[Measurement],
    versions: Mapping[str, VersionFacts],
    config: Config,
    to_sort_key: Callable[[str], Any],
    *,
    skipped: Collection[str] = (),
) -> list[Observation]:
    """Compare each measurement with the earlier ones of its slice. `before` holds those of the lake's own inputs.

    No version learns the `skipped` partitions, so they never define what is usual.
    """
    histories = defaultdict[str, list[_Entry]](list)
    for m in before:
        insort(histories[m.slice], _Entry(m, to_sort_key(m.partition)), key=ORDER)
    observations = []
    overall = set[Subject]()
    for m in sorted(measurements, key=lambda m: (to_sort_key(m.partition), m.version, m.slice)):
        facts = versions[m.version]
        now = _Entry(m, to_sort_key(m.partition), facts.was_trained_on(m.partition, to_sort_key))
        history = histories[m.slice][: bisect_left(histories[m.slice], now.order, key=ORDER)]
        until = facts.trained_until
        learned = 0 if until is None else bisect_right(history, to_sort_key(until), key=ORDER)
        observations.append(_Assessment(now, history[:learned], history[learned:], facts, config).observe(overall))
        if m.partition not in skipped:
            insort(histories[m.slice], now, key=ORDER)
        if not m.slice:  # which comes before the slices
            overall = now.alerted
    return observations


@dataclass(frozen=True)
class _Assessment:
    """The rules for one measurement, given the earlier ones that its version was and was not trained on."""

    now: _Entry
    learned: Sequence[_Entry]
    later: Sequence[_Entry]
    facts: VersionFacts
    config: Config

    def observe(self, overall: set[Subject]) -> Observation:
        """Apply the rules, and record their outcome in `now`. A slice does not repeat the `overall` alerts."""
        m = self.now.measurement
        label = ", ".join(self.config.resolve_spec().label_columns) or "prediction"
        names = (name for name in m.columns if name in self.facts.expected_shares)  # a stand-in may lack some
        findings = {("input", name): self._check_input(name) for name in names}
        # A summary, such as "photo (brightness)", is missing together with its column.
        emptied = tuple(f"{name} (" for (_, name), finding in findings.items() if finding and finding[0] == "missing")
        findings = {subject: finding for subject, finding in findings.items() if not subject[1].startswith(emptied)}
        findings["prediction", "prediction"] = self._check_predictions(("prediction", "prediction"))
        findings["label", label] = self._check_labels(("label", label))
        findings["metric", label] = self._check_metric(("metric", label))
        findings["decline", label] = None if findings["metric", label] else self._check_decline()
        found = {subject: finding for subject, finding in findings.items() if finding is not None}
        is_tested = m.rows >= self.config.evaluation.min_slice_rows and (self.learned or self.later)
        if m.slice and not is_tested:
            found = {subject: finding for subject, finding in found.items() if subject in overall}
        self.now.alerted = {*found}
        estimated = self._estimate()
        broken = [name for (group, name), (kind, _) in found.items() if group == "input" and kind != "drift"]
        return Observation(
            m.partition,
            m.version,
            m.slice,
            m.rows,
            drift={name: column.drift for name, column in m.columns.items() if not self._is_sliced_by(name)},
            missing={name: column.missing for name, column in m.columns.items()},
            prediction_drift=None if self.now.prediction_drift is None else self.now.prediction_drift.stability,
            metric=m.metric,
            labeled=m.labeled,
            realized=m.realized,
            error=m.error,
            estimated=estimated,
            estimate_problem=None if estimated is None else self._find_estimate_problem(estimated, broken),
            alerts=tuple(
                Alert(kind, subject[1], message, m.partition, m.version, m.slice)
                for subject, (kind, message) in found.items()
                if not m.slice or subject not in overall
            ),
        )

    def _select_usual(self, subject: Subject, has_value: Callable[[Measurement], object]) -> list[_Entry]:
        """Choose the earlier measurements that define what is usual.

        One with an alert counts only if the version was trained on at least two such partitions, which makes the change
        a lasting one. The history of a version that is not retrained stops growing, so that slow decay shows.
        """
        learned = list(islice((each for each in reversed(self.learned) if has_value(each.measurement)), HISTORY))
        quiet = [each for each in learned if subject not in each.alerted]
        later = (each for each in self.later if subject not in each.alerted and has_value(each.measurement))
        return [*(learned if len(learned) - len(quiet) >= 2 else quiet), *islice(later, HISTORY)]

    def _is_sliced_by(self, name: str) -> bool:
        return self.now.measurement.slice.startswith(f"{name} = ")

    def _check_input(self, name: str) -> Finding | None:
        """Return the most specific finding about an input column."""
        m = self.now.measurement
        if self._is_sliced_by(name):
            return None
        checks = self.config.checks
        own = m.columns[name]
        usual = [e.measurement.columns[name] for e in self._select_usual(("input", name), lambda m: name in m.columns)]
        expected = self.facts.expected_shares[name]
        missing = [(each.missing, each.rows) for each in usual]
        is_emptied = _is_emptied(own, [expected["missing"], *(each.missing for each in usual)], checks.nulls.warn)
        if is_emptied or (_exceeds_share(own.missing, own.rows, expected["missing"], missing, checks.nulls.warn)):
            return "missing", f"{name} is missing in {own.missing:.1%} of the rows, up from {expected['missing']:.1%}."
        if (factor := _find_rescaling(own, usual)) is not None:
            return (
                "scale",
                f"{name} is {format_number(factor, 3)} times as large as usual. Its unit or source may have changed.",
            )
        indices = [(each.drift, each.chance) for each in usual]
        unknown = [(each.unknown, each.rows) for each in usual]
        if name in self.facts.categories:
            if _exceeds_share(own.unknown, own.rows, expected["unknown"], unknown, checks.unseen.warn):
                return "unknown", f"{name} has unseen values in {own.unknown:.1%} of the rows."
        elif _exceeds_share(own.unknown, own.rows, 0.0, unknown, checks.outside.warn) and (
            # A column that always drifts, such as a counter, leaves its range as a matter of course.
            name in checks.ranges or _is_steady(indices, checks.drift.warn)
        ):
            return "unknown", f"{name} is outside its expected range in {own.unknown:.1%} of the rows."
        if _exceeds_drift(own.drift, own.chance, indices, checks.drift.warn):
            return "drift", f"{name} has drifted: its population stability index is {own.drift:.2f}."
        return None

    def _check_predictions(self, subject: Subject) -> Finding | None:
        m = self.now.measurement
        checks = self.config.checks
        usual = self._select_usual(subject, lambda m: m.quantiles)
        earlier = [each.measurement for each in usual]
        if m.quantiles and (alike := [each for each in earlier if each.summaries == m.summaries]):
            drifts = (_compare_predictions(alike, m, i) for i in range(m.summaries))
            self.now.prediction_drift = max(drifts, key=lambda drift: drift.stability)
        unscored = [(each.unscored / each.rows, each.rows) for each in earlier]
        if _exceeds_share(m.unscored / m.rows, m.rows, 0.0 if usual else 0.5, unscored, checks.nulls.warn):
            return "prediction", f"{m.unscored / m.rows:.1%} of the rows are invalid and have no prediction."
        own = self.now.prediction_drift
        if own is None or len(usual) < MIN_HISTORY:
            return None
        indices = [(drift.stability, drift.chance) for each in usual if (drift := each.prediction_drift) is not None]
        if not _exceeds_drift(own.stability, own.chance, indices, checks.drift.warn):
            return None
        return "prediction", f"the predictions have drifted: their population stability index is {own.stability:.2f}."

    def _check_labels(self, subject: Subject) -> Finding | None:
        def measure(m: Measurement) -> tuple[float, int]:
            return m.unknown_labels / (m.labeled + m.unknown_labels), m.labeled + m.unknown_labels

        if not self.now.measurement.unknown_labels:
            return None
        share, rows = measure(self.now.measurement)
        usual = [measure(each.measurement) for each in self._select_usual(subject, lambda m: m.labeled)]
        if not _exceeds_share(share, rows, 0.0, usual, self.config.checks.unseen.warn):
            return None
        return "label", f"{subject[1]} has a class that the version lacks in {share:.1%} of the rows."

    def _check_metric(self, subject: Subject) -> Finding | None:
        m = self.now.measurement
        if m.realized is None or m.error is None or m.metric is None or m.labeled < MIN_LABELS:
            return None
        sign = get_metric_direction(m.metric)
        found = f"the {m.metric} is {format_number(m.realized)} on {m.labeled:,} labeled rows"
        # The gate measures a forecaster or a recommender, which has no label, by another metric.
        floor = None if self.config.data.spec.label is None else self.config.evaluation.floor
        if floor is not None and sign * (floor - m.realized) > STANDARD_ERRORS * m.error:
            return "metric", f"{found}, which misses the floor {floor:g}."
        usual = self._select_usual(subject, lambda other: other.metric == m.metric and other.labeled >= MIN_LABELS)
        pairs = ((each.measurement.realized, each.measurement.error) for each in usual if not each.is_in_sample)
        values = [(value, error) for value, error in pairs if value is not None and error is not None]
        if not values and not m.slice and self.facts.held_out is not None:
            held_out, rows = self.facts.held_out
            values = [(held_out, m.error * math.sqrt(m.labeled / max(rows, 1)))]
        if not values:
            return None
        center = median(value for value, _ in values)
        if sign * (center - m.realized) <= _compute_margin(m.error, values, self._tolerance * abs(center)):
            return None
        return "metric", f"{found}, instead of about {format_number(center)}."

    def _check_decline(self) -> Finding | None:
        """Check if the metric is worse than at promotion, in this partition and pooled with the latest ones."""
        m = self.now.measurement
        if m.slice or m.realized is None or m.metric is None or self.facts.held_out is None or self.facts.is_stand_in:
            return None
        promoted, held_out_rows = self.facts.held_out
        sign = get_metric_direction(m.metric)
        limit = self._tolerance * abs(promoted)
        if sign * (promoted - m.realized) <= limit:
            return None
        own = (e.measurement for e in self.later if e.measurement.version == m.version)
        known = [(e.labeled, e.realized, e.error) for e in (*own, m) if None not in (e.realized, e.error)]
        for count in (1, DECLINE_PARTITIONS) if m.error is not None else ():
            rows, values, errors = np.array(known[-count:]).T
            variance = np.average(rows * errors**2, weights=rows)  # of one row
            noise = DECLINE_ERRORS * math.sqrt(variance * (1 / rows.sum() + 1 / max(held_out_rows, 1)))
            value = float(np.average(values, weights=rows))
            if rows.sum() >= MIN_LABELS and sign * (promoted - value) > limit + noise:
                found = f"the {m.metric} is {format_number(value)} on the latest {rows.sum():,.0f} labeled rows"
                return "decline", f"{found}, against {format_number(promoted)} at promotion."
        return None

    @property
    def _tolerance(self) -> float:
        assert self.config.monitor is not None
        return self.config.monitor.tolerance

    def _iterate_history(self) -> Iterator[_Entry]:
        """Yield the earlier entries, newest first."""
        return chain(reversed(self.later), reversed(self.learned))

    def _estimate(self) -> float | None:
        """Estimate the metric, with the temperature that suits the latest earlier labels of sound inputs."""
        if not self.now.measurement.estimates:
            return None
        unseen = (each for each in self._iterate_history() if not each.is_in_sample)
        sound = (e.measurement for e in unseen if all(group != "input" for group, _ in e.alerted))
        latest = list(islice((m for m in sound if m.losses), CALIBRATION_PARTITIONS))
        is_enough = sum(m.labeled for m in latest) >= MIN_CALIBRATION_ROWS
        losses = np.sum([m.losses for m in latest], axis=0) if is_enough else None
        return interpolate_estimate(np.array(self.now.measurement.estimates), losses)

    def _find_estimate_problem(self, estimated: float, broken: Sequence[str]) -> str | None:
        """Say why the estimate is invalid: the model has not seen such inputs, or the latest labels contradict it."""
        m = self.now.measurement
        if broken:
            return f"the model was not trained on such values of {', '.join(broken)}"
        if m.realized is not None and m.error is not None and m.labeled >= MIN_LABELS and not self.now.is_in_sample:
            is_miss = abs(estimated - m.realized) > max(STANDARD_ERRORS * m.error, self._tolerance * abs(m.realized))
            realized = format_number(m.realized)
            miss = f"the labels of {m.partition} gave {realized} where {format_number(estimated)} was estimated"
            self.now.estimate_miss = miss if is_miss else ""
        tested = (each.estimate_miss for each in chain([self.now], self._iterate_history()))
        return next((miss for miss in tested if miss is not None), None) or None


def _is_emptied(own: ColumnMeasurement, usual_shares: Sequence[float], limit: float | None) -> bool:
    return limit is not None and own.missing == 1 and own.rows * (1 - max(usual_shares)) >= MIN_EXPECTED_VALUES


def _find_rescaling(own: ColumnMeasurement, usual: Sequence[ColumnMeasurement]) -> float | None:
    """Return the factor by which the magnitudes have changed, if it is unusual."""
    scales = [(each.scale, each.scale_error) for each in usual if each.scale is not None]
    if own.scale is None or not scales:
        return None
    shift = own.scale - median(scale for scale, _ in scales)
    if abs(shift) <= SCALE_LIMIT or abs(shift) <= _compute_margin(own.scale_error, scales, SCALE_LIMIT):
        return None
    return math.exp(min(shift, math.log(sys.float_info.max)))


def _widen(spread: float, count: int) -> float:
    """Widen the largest deviation among `count` partitions to one that a further partition rarely exceeds."""
    return spread * (2 + 12 / max(count, 1))


def _compute_margin(error: float, history: Sequence[tuple[float, float]], limit: float) -> float:
    """Return how far a value with this standard error may lie from the median of earlier (value, error) pairs."""
    center = median(value for value, _ in history)
    noise = STANDARD_ERRORS * math.hypot(error, median(error for _, error in history) / math.sqrt(len(history)))
    if len(history) < MIN_HISTORY:
        return noise + EARLY_FACTOR * limit
    spread = max(0.0, *(abs(value - center) - 2 * error for value, error in history))
    return max(limit, noise + _widen(spread, len(history)))


def _is_steady(history: Sequence[tuple[float, float]], limit: float | None) -> bool:
    """Return whether earlier indices exceeded their chance levels by so little that the next will be within `limit`."""
    excess = max([0.0, *(index - chance for index, chance in history)])
    return limit is None or _widen(excess, len(history)) < limit


def _exceeds_drift(index: float, chance: float, history: Sequence[tuple[float, float]], limit: float | None) -> bool:
    """Test an index against the limit, its chance level, and earlier pairs of an index and its chance level."""
    variation = max([0.0, *(past - level / 2 for past, level in history)])
    return limit is not None and index > max(limit, CHANCE_FACTOR * chance + _widen(variation, len(history)))


def _exceeds_share(
    share: float, rows: int, expected: float, history: Sequence[tuple[float, int]], limit: float | None
) -> bool:
    """Test a fraction of `rows` against the expected one and against earlier pairs of a fraction and its row count."""
    if limit is None or share - expected <= limit:
        return False
    usual = max([expected, *(past - math.sqrt(past * (1 - past) / n) - 1 / n for past, n in history)])
    middle = (share + usual) / 2
    noise = STANDARD_ERRORS * math.sqrt(middle * (1 - middle) / rows)
    variation = min(usual - expected, (1 - usual) / 2)
    return share - usual > max(limit, noise) + variation


def _compare_predictions(earlier: Sequence[Measurement], now: Measurement, summary: int) -> HistogramComparison:
    def select(m: Measurement) -> Array:
        return np.asarray(np.reshape(m.quantiles, (m.summaries, -1))[summary])

    values = np.concatenate([*map(select, earlier)])
    edges = choose_bucket_edges(values)
    if not edges:  # the earlier predictions were constant
        edges = (float(np.nextafter(values[0], -np.inf)), float(values[0]))

    def count(m: Measurement) -> Array:
        buckets = np.bincount(np.searchsorted(edges, select(m)), minlength=len(edges) + 1)
        return np.asarray(buckets * (m.rows - m.unscored) / buckets.sum())

    before = NumericHistogram(edges, tuple(np.sum([count(m) for m in earlier], axis=0)), 0)
    return before.compare_with(NumericHistogram(edges, tuple(count(now)), 0))
