"""Deciding whether a newly trained model may replace the production model, by comparing both on the same rows."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.inspection.paired_sums import GroupedMetricSums
from sparkdl.api.inspection.uncertainty import INTERVAL, MIN_ROWS, MetricFunction, draw_differences
from sparkdl.api.model import TrainedModel
from sparkdl.config import Config
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.data.spec import MIN_STORED_ROWS
from sparkdl.errors import ConflictError, DataError
from sparkdl.lake.formatting import format_number
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.promotion._damage import BASELINE_TOLERANCE, MIN_HITS, Damage, is_bounded
from sparkdl.lake.promotion.baseline import describe_baseline, find_baseline_outputs
from sparkdl.lake.promotion.histories import sum_holdout_scores
from sparkdl.lake.promotion.new_classes import ClassRecall
from sparkdl.lake.promotion.scores import MetricComparison, compute_metric_sums_for_models
from sparkdl.lake.registry.version import Version
from sparkdl.tasks.registry import get_task
from sparkdl.train import Metric
from sparkdl.train.callbacks.monitor import get_metric_direction
from sparkdl.train.metrics.classification import PerClassMetric, resolve_average

AVERAGES = "averages_classes"  # key of a version, which its successors inherit
MIN_AUC_DIFFERENCE = 0.005  # between two anomaly detectors, beyond its sampling error
MAX_LOG_LOSS = -math.log(math.ulp(1.0))  # of one row, as `LogLoss` clips probabilities
MAX_LISTED = 3  # slices listed in a message


class NoEvidenceError(DataError):
    """The metric cannot be computed on the holdout rows."""


@dataclass(frozen=True)
class PromotionVerdict:
    """The result of comparing a newly trained candidate model with the production model.

    Attributes:
        metric: Name of the metric.
        score: Metric values on the holdout rows.
        gain: Improvement over production. Positive is better, whatever the metric's direction.
        interval: 95% interval of the gain. With several partitions it includes the variation between them.
        certainty: Probability that the candidate is worse by no more than the allowed margin.
        older: Metric values on held-out rows of older partitions.
        slices: Metric values for each group of rows that share a column value, keyed as "column = value".
        unknown: Number of rows whose label neither version knows. They count as errors. They would add the same
            term to the log loss of both versions, so only the comparison of that metric with the floor counts them.
        reasons: Why the candidate must not be promoted. Empty if it passes.
        contrast: For anomaly detectors, the AUC of separating the holdout rows from copies with shuffled columns. It is
            set only if the versions clearly differ in that AUC, and then decides instead of `score`.
        partitions: Metric values on each holdout partition.
        baseline: The metric of a constant prediction, such as the mean label, if the task has one.
        warnings: Findings that do not prevent a promotion.
        unit: The unit of the counts in the comparisons: "rows", "users" or "series".
        new_classes: The candidate's recall of each class that the production version lacks or has not yet learned.
    """

    metric: str
    score: MetricComparison
    gain: float | None = None
    interval: tuple[float, float] | None = None
    certainty: float | None = None
    older: MetricComparison | None = None
    slices: Mapping[str, MetricComparison] = field(default_factory=dict)
    unknown: int = 0
    reasons: tuple[str, ...] = ()
    contrast: MetricComparison | None = field(default=None, kw_only=True)
    partitions: Mapping[str, MetricComparison] = field(default_factory=dict, kw_only=True)
    baseline: float | None = field(default=None, kw_only=True)
    warnings: tuple[str, ...] = field(default=(), kw_only=True)
    unit: str = field(default="rows", kw_only=True)
    new_classes: tuple[ClassRecall, ...] = field(default=(), kw_only=True)

    def __str__(self) -> str:
        rows, new, old = self.score
        if not rows:
            return f"The {self.metric} is unknown"
        baseline = "" if self.baseline is None else f"; baseline {format_number(self.baseline)}"
        within = " within one partition" if len(self.partitions) == 1 else ""
        score = f"{self.metric} {format_number(new)}"
        if self.metric == "log_loss" and self.unknown:
            baseline += f"; {format_number(_count_unknown_rows(self).challenger)} with the labels that no version knows"
        if old is None or self.interval is None or self.gain is None:
            return f"{score} on {rows:,} {self.unit}{baseline}"
        low, high = self.interval
        contrast = "" if self.contrast is None else f"; {_format_contrast(self.contrast)}"
        return (
            f"{score}, previously {format_number(old)}, on {rows:,} {self.unit}: "
            f"{_format_metric_improvement(self.gain)} (95% interval{within}: {_format_metric_improvement(low)} to "
            f"{_format_metric_improvement(high)}){contrast}{baseline}"
        )

    def to_json(self) -> dict[str, Any]:
        """Convert the comparison of the new and the production model to a JSON-compatible dict."""
        return asdict(self) | {
            "score": self.score._asdict(),
            "older": self.older and self.older._asdict(),
            "contrast": self.contrast and self.contrast._asdict(),
            "slices": {name: score._asdict() for name, score in self.slices.items()},
            "partitions": {value: score._asdict() for value, score in self.partitions.items()},
            "new_classes": [each._asdict() for each in self.new_classes],
        }


class Evidence(NamedTuple):
    """A verdict without a decision and, if there is a production model, draws of the gain and the size of the loss."""

    verdict: PromotionVerdict
    gains: Array | None = None
    damage: Damage | None = None


def evaluate_candidate(
    challenger: TrainedModel,
    champion: TrainedModel | None,
    holdout: Any,
    older: Any,
    config: PromotionRulesConfig,
    *,
    history: Any = None,
) -> PromotionVerdict:
    """Evaluate a candidate and the production model in one pass, and apply the promotion rules.

    Args:
        challenger: The newly trained model.
        champion: The production model, or None for the first version.
        holdout: Labeled DataFrame or Arrow table that neither model was trained on.
        older: Held-out rows of older partitions, or None.
        config: Metric and promotion rules.
        history: The rows before the holdout, from which a model of histories, such as a forecaster, predicts it.

    Raises:
        DataError: If the metric cannot be computed on the holdout rows.
        ConfigError: If the metric does not suit the models.
    """
    evidence = _compare_if_possible(challenger, champion, holdout, older, config, history)
    return apply_holdout_rules(evidence, config, is_replacement=champion is not None)


def _compare_if_possible(
    challenger: TrainedModel,
    champion: TrainedModel | None,
    holdout: Any,
    older: Any,
    config: PromotionRulesConfig,
    history: Any = None,
) -> Evidence:
    """Call `compare_models`, without the production version if that cannot score the rows.

    If the candidate is the model that cannot read the rows, its error is raised.
    """
    cause = "it predicts other targets"
    if champion is None or can_compare(challenger, champion):
        try:
            return compare_models(challenger, champion, holdout, older, config, history)
        except DataError as e:
            if champion is None or isinstance(e, ConflictError | NoEvidenceError):
                raise
            cause = "it cannot read the held-out rows"
    evidence = compare_models(challenger, None, holdout, older, config, history)
    warning = f"the production version was not compared, because {cause}."
    return evidence._replace(verdict=replace(evidence.verdict, warnings=(*evidence.verdict.warnings, warning)))


def check_safety(
    challenger: TrainedModel,
    champion: TrainedModel | None,
    holdout: Any,
    config: PromotionRulesConfig,
    *,
    older: Any = None,
    fresh: Collection[str] = (),
    recent: Sequence[str] = (),
    is_replacement: bool = False,
    adds_class: bool = False,
) -> PromotionVerdict:
    """Check a candidate that was trained on newer data, and reject it only if it is clearly or far worse.

    A gain on the `fresh` partitions, oldest first, offsets a loss of similar size elsewhere, as after a sudden drift.
    A large loss is accepted only if the last two `recent` partitions confirm the change. `recent` defaults to all
    partitions in alphabetical order. `is_replacement` is true if a production version exists but cannot be compared, so
    that `champion` is None. `adds_class` is true if the candidate has learned a new class, which costs a little
    accuracy on the other classes and may be absent from the few held-out rows. The other arguments are those of
    `evaluate_candidate`.
    """
    is_replacement |= champion is not None
    try:
        evidence = _compare_if_possible(challenger, champion, holdout, older, config)
    except NoEvidenceError:
        metric = choose_metric(challenger, config).name
        reasons = [] if np.isfinite(challenger.params).all() else ["its weights are not finite"]
        if config.floor is not None:
            reasons.append(f"there is too little evidence that its {metric} reaches the floor {config.floor:g}")
        elif is_replacement:
            reasons.append("it could not be checked on rows that neither version has learned")
        warning = f"the held-out rows are too few to compute the {metric}, so the new version was not checked."
        warning += " If this repeats, raise evaluation.holdout_fraction, or choose a data.key with more values."
        return PromotionVerdict(metric, MetricComparison(0, math.nan), reasons=tuple(reasons), warnings=(warning,))
    return apply_safety_rules(
        evidence, config, fresh=fresh, recent=recent, is_replacement=is_replacement, adds_class=adds_class
    )


def apply_holdout_rules(
    evidence: Evidence, config: PromotionRulesConfig, *, is_replacement: bool = False
) -> PromotionVerdict:
    """Make the decision of `evaluate_candidate`."""
    verdict = apply_promotion_rules(evidence.verdict, evidence.gains, config)
    if verdict.contrast is not None:
        return verdict
    return _reject_large_loss(_reject_below_baseline(verdict, config, is_replacement), evidence.damage, ())


def apply_safety_rules(
    evidence: Evidence,
    config: PromotionRulesConfig,
    *,
    fresh: Collection[str] = (),
    recent: Sequence[str] = (),
    is_replacement: bool = False,
    adds_class: bool = False,
) -> PromotionVerdict:
    """Make the decision of `check_safety`."""
    verdict, gains, damage = evidence
    parts = verdict.partitions
    newest = [parts[value] for value in fresh if value in parts]
    # A confidence of a half or more puts the burden of proof on the candidate.
    has_adapted = damage is not None and damage.is_excused(verdict.score, newest, needs_proof=config.confidence >= 0.5)
    latest = [parts[value] for value in recent or parts if value in parts]
    is_confirmed = damage is not None and damage.is_confirmed(latest)
    is_weak = verdict.score.rows < MIN_ROWS or _scores_next_to_nothing(verdict)
    verdict = _summarize_gains(_warn_of_little_evidence(verdict) if is_weak else verdict, gains, config)
    is_excused = has_adapted or is_weak or (adds_class and config.confidence < 0.5)
    verdict = _apply_limits(verdict, config, needs_gain=not is_excused)
    if not (has_adapted and damage is not None and damage.is_confirmed(latest, needs_gain=True)):
        verdict = _reject_below_baseline(verdict, config, is_replacement)
    verdict = _reject_large_loss(verdict, damage, newest)
    if (
        damage is None
        or verdict.reasons
        or is_confirmed
        or adds_class
        or not damage.is_large_elsewhere([*parts.values()])
    ):
        return verdict
    reason = "it is far worse than production except on one partition, and the latest two do not agree on a change"
    return replace(verdict, reasons=(reason,))


def _warn_of_little_evidence(verdict: PromotionVerdict) -> PromotionVerdict:
    warning = f"{verdict.score.rows:,} held-out {verdict.unit} are too little evidence to compare the versions."
    return verdict if verdict.score.champion is None else replace(verdict, warnings=(*verdict.warnings, warning))


def _reject_below_baseline(
    verdict: PromotionVerdict, config: PromotionRulesConfig, is_replacement: bool
) -> PromotionVerdict:
    """Reject a candidate that is worse than both a constant prediction and the production version.

    A registry's first version is rejected only if it is clearly worse than the constant.
    """
    rows, new, old = verdict.score
    if verdict.baseline is None or verdict.reasons:
        return verdict
    if old is None and not is_replacement:
        score = MetricComparison(rows, new, verdict.baseline)
        standard_error = 1 / math.sqrt(rows)  # the highest possible for a bounded score
        is_worse = Damage(verdict.metric, score, None, standard_error, config.margin).is_large(BASELINE_TOLERANCE)
    else:
        sign = get_metric_direction(verdict.metric)
        is_worse = sign * new < min(sign * v for v in (verdict.baseline, old) if v is not None) - config.margin
    return replace(verdict, reasons=("it is worse than a constant prediction",)) if is_worse else verdict


def can_compare(challenger: TrainedModel, champion: TrainedModel) -> bool:
    """Return whether two versions predict the same targets, or share some of their tags."""
    describe_view = get_task(challenger.data).describe_view
    has_same_view = describe_view(challenger.data) == describe_view(champion.data)
    new, old = {*challenger.data.spec.tags}, {*champion.data.spec.tags}
    return has_same_view and (new == old or not new.isdisjoint(old))


def choose_metric(model: TrainedModel, config: PromotionRulesConfig, others: Sequence[TrainedModel] = ()) -> Metric:
    """Return the metric by which `model` is compared with `others`.

    The metric's name, which is stored, includes any averaging over classes.
    """
    metric = model.bound_task.adapt_metric(config.metric or model.bound_task.primary_metric)
    return resolve_average(metric, len({label for each in (model, *others) for label in each.classes}))


def keep_average(config: Config, production: Version, model: TrainedModel) -> Config:
    """Return `config` with "f1", "precision" or "recall" averaged over all classes, if `production` used that average.

    The promotion limits were chosen for the average at that version's promotion, so this preserves their meaning.
    """
    metric = config.evaluation.metric
    if not (production.about.get(AVERAGES) and isinstance(metric, PerClassMetric) and metric.average == "auto"):
        return config
    metric = replace(metric, average="macro" if model.classes else "all_classes")
    return replace(config, evaluation=replace(config.evaluation, metric=metric))


def compare_models(
    challenger: TrainedModel,
    champion: TrainedModel | None,
    holdout: Any,
    older: Any,
    config: PromotionRulesConfig,
    history: Any = None,
) -> Evidence:
    """Measure both models and the baseline. See `evaluate_candidate` for the arguments."""
    models = [challenger] if champion is None else [challenger, champion]
    metric = choose_metric(challenger, config, models)
    task = challenger.bound_task
    groups = config.slices if champion is None else (*config.slices, PARTITION)
    tables = [holdout] if older is None else [holdout, older]
    sums, compute_metric = sum_scores(models, metric, history, tables, describe_baseline(challenger), groups)
    evidence = collect_evidence(metric.name, sums, compute_metric, len(models), config.margin)
    verdict = replace(evidence.verdict, unit=task.evaluation_unit)
    if champion is not None:
        verdict = replace(verdict, contrast=task.measure_contrast(metric, partial(_compare_detectors, models, holdout)))
    return evidence._replace(verdict=verdict)


def sum_scores(
    models: Sequence[TrainedModel],
    metric: Metric,
    history: Any,
    tables: Sequence[Any],
    baseline: Sequence[float] | None,
    groups: Sequence[str] = (),
) -> tuple[list[GroupedMetricSums], MetricFunction]:
    """Score models of any task, and a result of `describe_baseline`, on `tables`. The first is the holdout."""
    holdout = tables[0]
    if models[0].bound_task.reads_histories:
        return sum_holdout_scores(models, history, holdout)
    names = holdout.column_names if isinstance(holdout, pa.Table) else holdout.columns
    groups = [name for name in groups if name != PARTITION or name in names]
    outputs = find_baseline_outputs(models[0], baseline)
    return compute_metric_sums_for_models(models, metric, tables, groups, baseline=outputs)


def collect_evidence(
    metric: str, tables: Sequence[GroupedMetricSums], compute_metric: MetricFunction, models: int, margin: float
) -> Evidence:
    """Compare one or two `models` by their sums on the holdout and any older rows. Further sums are the baseline's."""
    scores, *rest = tables
    sign = get_metric_direction(metric)

    def compare(sums: Array) -> MetricComparison | None:
        return _compute_metric_per_model(sums[:models], compute_metric)

    totals = scores.buckets.sum(axis=1)
    score = compare(totals)
    if score is None and (rows := int(totals[0, 2])) > scores.unknown:
        raise NoEvidenceError(
            f"{metric} is undefined because all {rows:,} holdout rows have the same label. Check the latest "
            "partitions, or increase evaluation.holdout."
        )
    if score is None:
        raise NoEvidenceError(
            f"There are no usable holdout rows ({scores.unknown:,} have a label that neither version knows). Check "
            "evaluation.holdout and the latest partitions."
        )
    parts = {key: part for key, sums in sorted(scores.slices.items()) if (part := compare(sums)) is not None}
    verdict = PromotionVerdict(
        metric,
        score,
        older=compare(rest[0].buckets.sum(axis=1)) if rest else None,
        slices={
            f"{name} = {value}": part
            for (name, value), part in parts.items()
            if name != PARTITION and part.rows >= MIN_STORED_ROWS
        },
        unknown=scores.unknown,
        partitions={value: part for (name, value), part in parts.items() if name == PARTITION},
        baseline=compute_metric(models, totals[-1]) if len(totals) > models else None,
    )
    if verdict.baseline is not None and score.rows >= MIN_ROWS and sign * (score.challenger - verdict.baseline) < 0:
        warning = f"the new version's {metric} is worse than that of a constant prediction."
        verdict = replace(verdict, warnings=(warning,))
    if score.champion is None or not math.isfinite(score.champion):  # any finite candidate may replace a broken version
        return Evidence(verdict)
    by_partition = [sums for (name, _), sums in sorted(scores.slices.items()) if name == PARTITION]
    gains = sign * draw_differences(scores.buckets, by_partition, compute_metric)
    by_rows = draw_differences(scores.buckets, [], compute_metric) if is_bounded(metric) else np.empty(0)
    standard_error = float(by_rows.std()) if len(by_rows) else 0.0
    return Evidence(verdict, gains, Damage(metric, score, verdict.baseline, standard_error, margin))


def _compare_detectors(models: Sequence[TrainedModel], holdout: Any, metric: Metric) -> MetricComparison | None:
    """Compare how well two anomaly detectors find rows with shuffled columns, if either is clearly better."""
    (scores,), compute_auc = compute_metric_sums_for_models(models, metric, [holdout], _contrasts=True)
    gains = draw_differences(scores.buckets, [], compute_auc)
    if not len(gains):
        return None
    low, high = np.quantile(gains, INTERVAL)
    if low <= MIN_AUC_DIFFERENCE and high >= -MIN_AUC_DIFFERENCE:
        return None
    return _compute_metric_per_model(scores.buckets.sum(axis=1), compute_auc)


def apply_promotion_rules(
    verdict: PromotionVerdict, gains: Array | None, config: PromotionRulesConfig
) -> PromotionVerdict:
    """Decide whether a candidate model may replace the production model.

    Return a copy of `verdict` that lists any reasons for rejection. `gains` holds the candidate's improvement in the
    metric for each bootstrap resample.
    """
    score = verdict.score
    reasons = []
    if score.rows < MIN_ROWS and config.confidence <= 0.5:  # the score itself decides
        verdict = _warn_of_little_evidence(verdict)
    elif score.champion is not None and score.rows < MIN_ROWS:
        reasons.append(f"the holdout must have at least {MIN_ROWS} {verdict.unit}, but has {score.rows}")
    elif _scores_next_to_nothing(verdict):
        reasons.append(f"there is too little evidence, because both versions' {verdict.metric} is about 0")
    if (contrast := verdict.contrast) is not None and contrast.challenger < (contrast.champion or 0.0):
        reasons.append("it detects fewer rows with shuffled columns")
    verdict = _summarize_gains(replace(verdict, reasons=tuple(reasons)), gains, config)
    return _apply_limits(verdict, config, needs_gain=contrast is None)


def _summarize_gains(verdict: PromotionVerdict, gains: Array | None, config: PromotionRulesConfig) -> PromotionVerdict:
    """Fill in the gain, its interval and the probability that it is within the margin."""
    _, new, old = verdict.score
    if gains is None or not len(gains) or old is None or not math.isfinite(new):
        return verdict
    low, high = np.quantile(gains, INTERVAL)
    gain = get_metric_direction(verdict.metric) * (new - old)
    certainty = float((gains >= -config.margin).mean())
    return replace(verdict, gain=gain, interval=(float(low), float(high)), certainty=certainty)


def _apply_limits(verdict: PromotionVerdict, config: PromotionRulesConfig, needs_gain: bool) -> PromotionVerdict:
    """Add a reason for each limit of `config` that the candidate misses."""
    sign = get_metric_direction(verdict.metric)
    score = verdict.score
    if not math.isfinite(score.challenger):
        return replace(verdict, reasons=(f"its {verdict.metric} is {score.challenger}",))
    reasons = list(verdict.reasons)
    if needs_gain and verdict.certainty is not None and verdict.certainty < config.confidence:
        than = f"worse by more than {config.margin:g}" if config.margin else "worse"
        if len(verdict.partitions) == 1:
            reasons.append(f"it is {than} on the only holdout partition, which is little evidence about later ones")
        else:
            reasons.append(f"it is {than} with a probability of {1 - verdict.certainty:.0%}")
    whole = _count_unknown_rows(verdict)
    if config.floor is not None and _fails_subgroup_threshold(whole, config.floor, sign):
        reasons.append(f"its {verdict.metric} {format_number(whole.challenger)} misses the floor {config.floor:g}")
    below = []
    for name, part in verdict.slices.items():
        is_large = part.rows >= config.min_slice_rows
        if config.floor is not None and is_large and _fails_subgroup_threshold(part, config.floor, sign):
            below.append(f"{name} ({format_number(part.challenger)} on {part.rows:,} rows)")
    if below:
        more = f" and {len(below) - MAX_LISTED} more" if len(below) > MAX_LISTED else ""
        reasons.append(
            f"its {verdict.metric} misses the floor {config.floor:g} for {', '.join(below[:MAX_LISTED])}{more}"
        )
    if verdict.older is not None and verdict.older.champion is not None and config.forgetting is not None:
        lost = sign * (verdict.older.champion - verdict.older.challenger)
        if not lost <= config.forgetting:
            reasons.append(f"its {verdict.metric} on older partitions is worse by {format_number(lost, 2)}")
    return replace(verdict, reasons=tuple(reasons))


def _count_unknown_rows(verdict: PromotionVerdict) -> MetricComparison:
    """Return the verdict's score including the rows of unknown classes, which get the maximum log loss."""
    rows, *values = verdict.score
    if verdict.metric != "log_loss" or not verdict.unknown:
        return verdict.score
    share = verdict.unknown / rows
    return MetricComparison(rows, *((1 - share) * v + share * MAX_LOG_LOSS for v in values if v is not None))


def _reject_large_loss(
    verdict: PromotionVerdict, damage: Damage | None, fresh: Sequence[MetricComparison]
) -> PromotionVerdict:
    """Reject a candidate that has passed the other rules, if it has a large loss that no gain on `fresh` excuses."""
    if damage is None or verdict.reasons:
        return verdict
    losses = {"": verdict.score} if damage.is_large() else {}
    losses |= {f" of partition {value}": part for value, part in verdict.partitions.items() if damage.is_ruined(part)}
    for where, part in losses.items():
        # Of several new partitions, only the last may show the change.
        if not any(damage.is_excused(part, gained, needs_proof=False) for gained in (fresh, fresh[-1:])):
            assert part.champion is not None
            reason = (
                f"it is far worse than production, with {verdict.metric} {format_number(part.challenger)} against "
                f"{format_number(part.champion)} on {part.rows:,} held-out {verdict.unit}{where}"
            )
            return replace(verdict, reasons=(reason,))
    return verdict


def _scores_next_to_nothing(verdict: PromotionVerdict) -> bool:
    """Return whether both versions are so close to a metric's worst value, 0, that the holdout cannot rank them."""
    rows, new, old = verdict.score
    return is_bounded(verdict.metric) and old is not None and max(new, old) * rows < MIN_HITS


def _format_contrast(contrast: MetricComparison) -> str:
    return f"auc against shuffled columns {contrast.challenger:.3f}, previously {contrast.champion:.3f}"


def _fails_subgroup_threshold(subgroup_score: MetricComparison, threshold: float, sign: int) -> bool:
    """Return whether the candidate model fails on a subset of the evaluation rows.

    The candidate fails if it scores worse than `threshold` and also worse than any production model.
    `sign` is 1 if higher scores are better, and -1 otherwise.
    """
    regressed = subgroup_score.champion is None or sign * (subgroup_score.challenger - subgroup_score.champion) < 0
    return sign * (subgroup_score.challenger - threshold) < 0 and regressed


def _format_metric_improvement(gain: float) -> str:
    """Format a gain as "0.01 better" or "0.01 worse"."""
    return f"{format_number(abs(gain), 2)} {'better' if gain > 0 else 'worse'}" if gain else "no difference"


def _compute_metric_per_model(sums: Array, compute_metric: MetricFunction) -> MetricComparison | None:
    """Compute each model's metric from its row of accumulated statistics. Return None if the metric is undefined."""
    values = [compute_metric(model, part) for model, part in enumerate(sums)]
    return None if values[0] is None else MetricComparison(int(sums[0, 2]), values[0], *values[1:])
