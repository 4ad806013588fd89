"""One monitoring run: find the partitions that changed, measure them, and assess all of them."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import pairwise
from statistics import median_high
from typing import Any, cast

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.model import TrainedModel
from sparkdl.config import Config
from sparkdl.errors import DataError
from sparkdl.lake.monitoring.alerts import HISTORY, LABEL_KINDS, VersionFacts, assess
from sparkdl.lake.monitoring.measuring import Measurement, measure_rows
from sparkdl.lake.monitoring.outcomes import HitRate, OutcomeScorer
from sparkdl.lake.monitoring.reference import VersionReference, create_label_scorer, load_references
from sparkdl.lake.monitoring.result import Alert, MonitorResult, Observation
from sparkdl.lake.monitoring.rows import (
    DAY,
    ListedSource,
    add_prediction_values,
    assign_outcomes,
    find_lake_days,
    join_hits,
    join_labels,
    mask_missing,
    parse_numbers,
    require_columns,
    use_own_labels,
)
from sparkdl.lake.monitoring.staleness import Timeline, check_predictions, check_retraining
from sparkdl.lake.partitions.manifest import Manifest, format_partition_values
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.partitions.window import select_labeled
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.registry.status import RegistryStatus
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.serving import VERSION
from sparkdl.lake.sources.query import QuerySource
from sparkdl.lake.validation.quarantine import Quarantine
from sparkdl.nn import MAE
from sparkdl.read.io.values import MISSING_MARKERS
from sparkdl.tasks.groups import collect
from sparkdl.tasks.label_reader import LabelReader
from sparkdl.tasks.lifecycle import Outcome
from sparkdl.tasks.registry import get_task
from sparkdl.train import Metric, MetricSet
from sparkdl.train.metrics import MeanAbsoluteError

MAX_PARTITIONS = 400  # the latest ones are monitored
IGNORED = " ignored"  # follows the digest of predictions whose own labels were not used
# Files without this key counted other values as missing than the training statistics did.
MISSING_AS_TRAINED = "missing_as_trained"
MISSING_TOLERANCE = 0.01  # a share of rows that is too small to cause a drift
PREDICTIONS = "the stored predictions"
SCORING_ADVICE = "Set monitor.path to the output of `sparkdl predict --registry` or `sparkdl serve --log`."


@dataclass
class MonitorState:
    """What earlier runs have measured.

    Attributes:
        settings: The settings that the measurements depend on.
        digests: For each partition, the digest of its predictions, and those of the lake's partitions with its labels.
        measurements: The measurements of those partitions.
        before: Measurements of the lake's inputs before the first prediction, which show how much they usually vary.
        versions: What the rules need to know about each version.
    """

    settings: str = ""
    digests: dict[str, list[Any]] = field(default_factory=dict)
    measurements: list[Measurement] = field(default_factory=list)
    before: list[Measurement] = field(default_factory=list)
    versions: dict[str, VersionFacts] = field(default_factory=dict)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> MonitorState:
        """Restore the result of `to_json`. Partitions whose drift may be due to missing values become outdated."""
        measurements, before = ([*map(Measurement.from_json, data[name])] for name in ("measurements", "before"))
        versions = {name: VersionFacts(*facts) for name, facts in data["versions"].items()}
        digests = dict(data["digests"])
        if MISSING_AS_TRAINED not in data:
            for value in {m.partition for m in measurements if _has_drifted_by_missing(m, versions[m.version])}:
                digests[value] = [f"outdated {digests[value][0]}", digests[value][1]]
        return cls(data["settings"], digests, measurements, before, versions)

    def to_json(self) -> dict[str, Any]:
        """Convert the state to a JSON-compatible dict."""
        lists = {name: [*map(vars, getattr(self, name))] for name in ("measurements", "before")}
        return vars(self) | lists | {MISSING_AS_TRAINED: True}

    def is_current(self, value: str, digest: str, labels: Mapping[str, str], skipped: set[str]) -> bool:
        """Return whether a partition was measured with these digests, and without the labels of `skipped` partitions.

        Labels that the lake has dropped still count.
        """
        old_digest, old_labels = self.digests.get(value, (None, {}))
        return digest == old_digest and labels.items() <= old_labels.items() and skipped.isdisjoint(old_labels)


class MonitorRun:
    """Monitors the predictions in `scored`, each for a single row. `model` is that of the production version."""

    def __init__(
        self,
        config: Config,
        registry: Registry,
        status: RegistryStatus,
        model: TrainedModel,
        scored: ListedSource,
        lake: ListedSource,
    ) -> None:
        assert config.monitor is not None
        self._config = config
        self._registry = registry
        assert status.production is not None
        self._status = status
        self._production = status.production
        self._scored = scored
        self._lake = lake
        self._as_of = str(scored.listing.until)
        self._to_key = cache(scored.listing.to_sort_key)
        self._skipped = Quarantine(config.checks, lake.listing, status.quarantine, accepted=status.accepted).skipped
        task = get_task(model.data, model.model.loss).with_skipped_partitions(self._skipped)
        self._task = task
        has_probabilities = Scorer(model.model, model.params, model.data).predicts_probabilities
        self._column = "probability" if has_probabilities else task.result_column
        spec = config.data.spec
        self._labels = (*spec.label_columns, *filter(None, [spec.weight])) if task.needs_label_column else ()
        self._masked = {*model.data.spec.label_tasks}.intersection(self._labels)
        # A request log holds text, which evaluation would refuse as a weight or as a numeric class.
        has_numeric_classes = any(not isinstance(label, str) for label in model.data.classes)
        self._numeric_labels = {*filter(None, [spec.weight]), *(spec.label_columns if has_numeric_classes else ())}
        self._markers = set() if task.has_tags else {*spec.missing, *MISSING_MARKERS} - {*model.data.classes}
        self._keys = (config.monitor.key or spec.key) if self._labels else ()
        self._outcome_columns = (*self._keys, *self._labels)
        self._window = config.monitor.label_window or 0
        labeled = select_labeled(lake.listing, lake.listing.partition_values, self._as_of, lake.config.label_delay)
        self._labeled = [value for value in labeled if value not in self._skipped]
        has_row_keys = self._keys and not task.describe_prediction_keys(self._keys).spans_partitions
        self._logged_days = scored.list_logged_days() if has_row_keys else set()

    def update(self, state: MonitorState | None) -> tuple[MonitorState, list[str]]:
        """Measure the partitions that are new or have changed. Return the new state and those partitions."""
        config = self._config
        rules = config.evaluation
        settings = (self._keys, self._window, self._labels, self._lake.config.label_delay)
        text = repr((*settings, rules.slices, rules.metric, config.checks.ranges))
        state = state if state is not None and state.settings == text else MonitorState(text)
        lake_digests = {p.value: p.digest for p in self._lake.listing.partitions}
        digests: dict[str, list[Any]] = {}
        ignored = self._list_ignored_partitions(state)
        for value, digest, *_ in self._scored.listing.partitions[-MAX_PARTITIONS:]:
            days = self._list_lake_days(value)
            labels = {source: lake_digests[source] for day in days for source in self._list_label_sources(day)}
            marked = digest + IGNORED if value in ignored else digest
            if not state.is_current(value, marked, labels, self._skipped):
                digests[value] = [marked, labels]
        if not digests:
            return state, []
        names = self._list_versions(digests)
        references = load_references(self._registry, names, config, self._status.withdrawn, self._create_scorer)
        measured = self._measure_predictions(list(digests), references, ignored)
        before, measured = self._measure_lake(measured, references, needs_history=not state.measurements)
        every = state.digests | digests
        kept = {value: every[value] for value in sorted(every, key=self._to_key)[-MAX_PARTITIONS:]}
        measured += [m for m in state.measurements if m.partition in kept and m.partition not in digests]
        versions = state.versions | {name: _list_facts(reference) for name, reference in references.items()}
        versions = {m.version: versions[m.version] for m in measured}
        return MonitorState(text, kept, measured, before or state.before, versions), list(digests)

    def conclude(self, state: MonitorState, source: str, read: Sequence[str]) -> MonitorResult:
        """Assess the measurements up to the run's partition."""
        past = (m for m in state.measurements if self._to_key(m.partition) <= self._to_key(self._as_of))
        # Predictions that have been deleted cannot be measured again without the labels.
        tainted = {
            value for value, (_, labels) in state.digests.items() if not self._skipped.isdisjoint(labels or [value])
        }
        measurements = [m.without_labels() if m.partition in tainted else m for m in past]
        skipped = self._skipped
        observations = assess(state.before, measurements, state.versions, self._config, self._to_key, skipped=skipped)
        if not observations:
            raise DataError(f"{source} has no rows up to {self._as_of}. Score a partition first.")
        latest = [m for m in measurements if m.partition == observations[-1].partition and not m.slice]
        notes = dict.fromkeys(self._list_notes(measurements, latest, state.versions))
        return MonitorResult(
            self._as_of,
            source,
            self._production.name,
            tuple(observations),
            (*self._check_staleness({m.partition for m in measurements}), *self._select_current_alerts(observations)),
            tuple(notes),
            tuple(read),
            checked=datetime.now(UTC).isoformat(timespec="seconds"),
            withdrawn=tuple(self._status.withdrawn),
        )

    def _check_staleness(self, scored: Collection[str]) -> list[Alert]:
        settings = self._config.monitor
        assert settings is not None
        timeline = Timeline(self._lake.listing)
        found = {"stale_predictions": check_predictions(timeline, scored, settings.max_prediction_lag)}
        if self._status.pin is None:
            records = read_all_run_records(self._registry)
            as_of = self._production.about.get("as_of")
            found["stale_retraining"] = check_retraining(timeline, records, as_of, settings.max_retraining_lag)
        version = self._production.name
        return [Alert(kind, "", text, self._as_of, version, "") for kind, text in found.items() if text is not None]

    def _list_ignored_partitions(self, state: MonitorState) -> set[str]:
        """List the partitions whose own labels must not be used. Deleting a broken one from the lake repairs none."""
        broken = {entry.partition for entry in self._status.quarantine}
        broken |= {value for value, (digest, _) in state.digests.items() if digest.endswith(IGNORED)}
        return self._skipped | broken.difference(self._lake.listing.partition_values)

    def _list_later_partitions(self, value: str) -> list[str]:
        start = bisect_right(self._labeled, self._to_key(value), key=self._to_key)
        return self._labeled[start : start + self._window]

    def _list_lake_days(self, value: str) -> list[str]:
        """List a partition and, if it is a UTC day of requests, the neighbors that overlap it in other time zones."""
        shifts = (-1, 1) if value in self._logged_days else ()
        return [value, *(str(self._to_key(value) + timedelta(days=shift)) for shift in shifts)]

    def _list_label_sources(self, value: str) -> list[str]:
        """List the lake's partitions that may hold the labels of a partition, nearest first."""
        if not self._keys:
            return []
        later = self._list_later_partitions(value)
        return [value, *later] if value in self._labeled else later

    def _create_scorer(self, model: TrainedModel) -> OutcomeScorer | None:
        return create_label_scorer(model, self._config)

    def _list_row_columns(self, references: Mapping[str, VersionReference]) -> set[str]:
        """List the labels and the inputs that may be stored beside a prediction."""
        return {*self._labels, *(name for reference in references.values() for name in reference.columns)}

    def _list_versions(self, values: Collection[str]) -> list[str]:
        rows = self._scored.read(values, [VERSION])
        require_columns(rows, [VERSION], PREDICTIONS, SCORING_ADVICE)
        return list(collect(rows.select(_select_version()).distinct())[0].to_pylist())

    def _measure_predictions(
        self, values: list[str], references: Mapping[str, VersionReference], ignored: Collection[str]
    ) -> list[Measurement]:
        slices = self._config.evaluation.slices
        wanted = {VERSION, self._column, *self._keys, *slices, *self._list_row_columns(references)}
        rows = self._read_with_events(values, wanted).withColumn(VERSION, _select_version())
        require_columns(rows, [self._column], PREDICTIONS, SCORING_ADVICE)
        advice = "Correct monitor.key, or store the column. `sparkdl serve` takes it in --log-columns."
        require_columns(rows, self._keys, PREDICTIONS, advice)
        rows = self._add_labels(add_prediction_values(rows, self._column), values, ignored)
        return measure_rows(rows, references, slices, self._config.data.spec.missing)

    def _read_with_events(self, values: Collection[str], wanted: set[str]) -> DataFrame:
        """Read stored predictions, and reattach the event histories, which `score_partition` does not store."""
        joins = [events.to_join() for events in self._lake.config.events]
        needed = {name for join in joins for name in (*join.key, join.time)} - wanted
        rows = self._scored.read(values, wanted | needed)
        for table in self._lake.source.events if isinstance(self._lake.source, QuerySource) else ():
            rows = table.restore(rows, wanted)
        return rows.drop(*needed)

    def _add_labels(self, rows: DataFrame, values: Sequence[str], ignored: Collection[str]) -> DataFrame:
        days = {value: self._list_lake_days(value) for value in values}
        sources = {day: own for value in values for day in days[value] if (own := self._list_label_sources(day))}
        if self._has_own_labels(rows) and (sources or not self._keys):
            rows = mask_missing(parse_numbers(rows, self._numeric_labels), self._labels, self._markers)
            rows = use_own_labels(rows, self._labels, ignored)
        if not sources:
            return rows
        partitions = sorted({value for own in sources.values() for value in own}, key=self._to_key)
        outcomes = mask_missing(self._read_outcomes(partitions), self._labels, self._markers)
        later = assign_outcomes(outcomes, sources, self._keys, self._labels)
        listed = {day for own in days.values() for day in own} & {*self._lake.listing.partition_values}
        if self._logged_days.isdisjoint(values) or not listed:
            return self._join_outcomes(rows, later)
        features = self._config.data.spec.features
        rows = find_lake_days(rows, self._lake.read(listed, {*self._keys, *features}), days, self._keys, features)
        swap = {PARTITION: F.col(DAY), DAY: F.col(PARTITION)}
        return self._join_outcomes(rows.withColumns(swap), later).withColumns(swap)

    def _has_own_labels(self, rows: DataFrame) -> bool:
        # With a delay, the labels that the rows had when they were scored may be incomplete.
        return {*self._labels} <= {*rows.columns} and not self._lake.config.label_delay

    def _read_outcomes(self, values: Sequence[str]) -> DataFrame:
        rows = self._lake.read(values, self._outcome_columns)
        advice = "Correct monitor.key, or select the column in lake.sql."
        require_columns(rows, self._outcome_columns, "the lake", advice)
        return rows

    def _join_outcomes(self, rows: DataFrame, later: DataFrame) -> DataFrame:
        return join_labels(rows, later, self._keys, self._labels, self._masked)

    def _list_partitions_without_inputs(self, measured: Sequence[Measurement]) -> dict[str, str]:
        """Return the version that scored each partition whose inputs only the lake has."""
        return {}

    def _measure_lake(
        self, measured: list[Measurement], references: Mapping[str, VersionReference], *, needs_history: bool
    ) -> tuple[list[Measurement], list[Measurement]]:
        """Measure inputs in the lake: those before the first prediction, and those that histories were scored on.

        Return the measurements of the former, and `measured` with the latter added.
        """
        inputs = {name for reference in references.values() for name in reference.columns}
        if not measured or not inputs:
            return [], measured
        first = min(measured, key=lambda m: self._to_key(m.partition))
        sound = (value for value in self._lake.listing.partition_values if value not in self._skipped)
        earlier = [value for value in sound if needs_history and self._to_key(value) < self._to_key(first.partition)]
        versions = dict.fromkeys(earlier[-HISTORY:], first.version)
        versions |= self._list_partitions_without_inputs(measured)
        if not versions:
            return [], measured
        slices = self._config.evaluation.slices
        by_partition = F.create_map(*(F.lit(text) for pair in versions.items() for text in pair))
        rows = self._lake.read(versions, {*inputs, *slices}).withColumn(VERSION, by_partition[F.col(PARTITION)])
        found = measure_rows(rows, references, slices, self._config.data.spec.missing)
        own = {(m.partition, m.version, m.slice): m.columns for m in found}
        measured = [replace(m, columns=own.get((m.partition, m.version, m.slice), m.columns)) for m in measured]
        return [m for m in found if m.partition in earlier], measured

    def _select_current_alerts(self, observations: Sequence[Observation]) -> tuple[Alert, ...]:
        """Select the alerts about the latest partition, and about labels from the latest complete ones on."""
        labeled = [each.partition for each in observations if each.labeled]
        complete = [value for value in labeled if len(self._list_later_partitions(value)) == self._window]
        first_labels = self._to_key(complete[-1] if complete else observations[0].partition)
        return tuple(
            alert
            for each in observations
            for alert in each.alerts
            if each.partition == observations[-1].partition
            or (alert.kind in LABEL_KINDS and self._to_key(each.partition) >= first_labels)
        )

    def _list_notes(
        self, measurements: Sequence[Measurement], latest: Sequence[Measurement], versions: Mapping[str, VersionFacts]
    ) -> Iterator[str]:
        if (pin := self._status.pin) is not None:
            yield f"Version {self._production.name} is pinned, so its age raises no alert. Reason: {pin.reason}"
        if latest[0].partition != self._as_of:
            yield f"There are no predictions for {self._as_of}. The latest are for {latest[0].partition}."
        for m in latest:
            if versions[m.version].is_stand_in:
                yield f"The registry lacks version {m.version}, so another version stands in for it."
            if m.labeled and versions[m.version].was_trained_on(m.partition, self._to_key):
                yield f"Version {m.version} was trained on {m.partition}, so its metric there may be too good."
            if absent := [name for name in versions[m.version].expected_shares if name not in m.columns]:
                absent = [name for name in absent if name.rpartition(" (")[0] not in absent]  # without their summaries
                yield f"The stored predictions lack the inputs {', '.join(absent)}, so their drift is unknown."
        sliced = {m.slice for m in measurements}
        for name in self._config.evaluation.slices:
            if not any(each.startswith(f"{name} = ") for each in sliced):
                yield f"The stored predictions lack the column {name}, so they are not sliced by it."
        if not self._labels:
            return
        skipped = sorted(self._skipped & {m.partition for m in measurements}, key=self._to_key)
        if skipped:
            yield f"The labels of {format_partition_values(skipped)} are quarantined or excluded, and do not count."
        if any(m.is_ambiguous for m in measurements):
            key = ", ".join(self._keys)
            yield f"Many values of {key} have several labels, so the metric is unknown. Set a unique monitor.key."
        elif not any(m.labeled for m in measurements) and any(m.partition not in skipped for m in measurements):
            advice = "" if self._keys else " Set monitor.key to join them from the lake."
            if any(self._list_label_sources(m.partition) for m in measurements):
                advice = f" The lake has their partitions, but no label for their values of {', '.join(self._keys)}."
            estimate = " Estimates assume that the probabilities are calibrated." if latest[0].estimates else ""
            yield f"No prediction has a label yet.{advice}{estimate}"


class _ForecastRun(MonitorRun):
    """Monitors predictions from histories, whose inputs and actual values are in the lake. See `Outcome`."""

    metric: Metric = MeanAbsoluteError()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._outcome = cast(Outcome, self._task.describe_outcome())
        self._labels = (self._outcome.column,)
        self._keys = self._outcome.keys
        self._outcome_columns = self._outcome.inputs
        self._window = self._window or _count_label_partitions(self._outcome, self._lake.listing)

    def _list_label_sources(self, value: str) -> list[str]:
        return self._list_later_partitions(value)

    def _create_scorer(self, model: TrainedModel) -> OutcomeScorer:
        labels = LabelReader.for_numbers(get_task(model.data), self._outcome.column)
        return OutcomeScorer(MetricSet(MAE(), (self.metric,), (1,)), labels, (1,))

    def _list_row_columns(self, references: Mapping[str, VersionReference]) -> set[str]:
        return set()

    def _has_own_labels(self, rows: DataFrame) -> bool:
        return False

    def _read_outcomes(self, values: Sequence[str]) -> DataFrame:
        if self._outcome.needs_history:
            values = self._labeled[: self._labeled.index(values[-1]) + 1]
        outcomes: DataFrame = self._task.tabulate_outcomes(super()._read_outcomes(values), PARTITION)
        return outcomes

    def _list_partitions_without_inputs(self, measured: Sequence[Measurement]) -> dict[str, str]:
        listed = self._lake.listing.partition_values
        return {m.partition: m.version for m in measured if m.partition in listed}


class _ListRun(_ForecastRun):
    """Monitors lists of structs with an "item" and a "score", by whether the user later chose any listed item."""

    metric = HitRate()

    def _list_label_sources(self, value: str) -> list[str]:
        later = self._list_later_partitions(value)
        return [] if len(later) < self._window else later  # fewer would give fewer hits

    def _join_outcomes(self, rows: DataFrame, later: DataFrame) -> DataFrame:
        return join_hits(rows, later, self._keys, self._outcome.column, self._column)


RUNS_BY_UNIT: Mapping[str, type[MonitorRun]] = {"rows": MonitorRun, "series": _ForecastRun, "users": _ListRun}


def _count_label_partitions(outcome: Outcome, listing: Manifest) -> int:
    """Count the partitions that cover the period of a prediction, at the lake's usual spacing."""
    times = [listing.to_sort_key(value) for value in listing.partition_values]
    if not outcome.days or listing.type not in ("date", "timestamp") or len(times) < 2:
        return outcome.partitions
    spacing: timedelta = median_high(later - earlier for earlier, later in pairwise(times))
    return math.ceil(timedelta(days=outcome.days) / spacing)


def _has_drifted_by_missing(m: Measurement, facts: VersionFacts) -> bool:
    """Return whether an input has drifted, and its share of missing values differs from that in training."""
    shares = facts.expected_shares
    drifted = (name for name, column in m.columns.items() if column.drift > column.chance and name in shares)
    return any(abs(m.columns[name].missing - shares[name]["missing"]) > MISSING_TOLERANCE for name in drifted)


def _select_version() -> Column:
    return F.coalesce(F.col(VERSION).cast("string"), F.lit("unknown"))


def _list_facts(reference: VersionReference) -> VersionFacts:
    shares = {name: column.expected_shares for name, column in reference.columns.items()}
    categories = [name for name, column in reference.columns.items() if column.categories is not None]
    return VersionFacts(reference.trained_until, reference.held_out, shares, categories, reference.is_stand_in)
