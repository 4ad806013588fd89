"""Deciding whether a newly trained model may replace the production model, by comparing both on the same rows."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.api import TrainedModel
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import DataError
from sparkdl.lake.promotion._histories import sum_holdout_scores
from sparkdl.lake.promotion.scores import BUCKETS, GroupedMetricSums, compute_metric_sums_for_models
from sparkdl.tasks._denoising.metrics import Ranking
from sparkdl.tasks._denoising.task import Anomaly
from sparkdl.tasks._history import HistoryTask
from sparkdl.train.callbacks.monitor import get_metric_direction

__all__ = ["MetricComparison", "PromotionVerdict", "apply_promotion_rules", "evaluate_candidate"]

DRAWS = 1000  # bootstrap resamples
INTERVAL = (0.025, 0.975)
MIN_ROWS = 10  # minimum number of evaluation rows for replacing a version
MIN_HITS = 3  # a higher-is-better metric, summed over the rows, that one of the versions must reach
MIN_AUC_DIFFERENCE = 0.005  # between two anomaly detectors, beyond its sampling error
MAX_LISTED = 3  # slices listed in a message

MetricFunction = Callable[[int, Array], float | None]  # (model index, accumulated sums) -> metric value


class MetricComparison(NamedTuple):
    """One metric's value for the candidate model and for the production model, if any, on the same rows."""

    rows: int
    challenger: float
    champion: float | None = None


@dataclass(frozen=True)
class PromotionVerdict:
    """The result of comparing a newly trained candidate model with the production model.

    Attributes:
        metric: Name of the metric.
        score: Metric values on the holdout rows.
        gain: Improvement over production. Positive is better, whatever the metric's direction.
        interval: 95% bootstrap interval of the gain.
        certainty: Fraction of bootstrap resamples in which the candidate is worse by no more than the allowed margin.
        older: Metric values on held-out rows of older partitions.
        slices: Metric values for each group of rows that share a column value, keyed as "column = value".
        unknown: Number of rows skipped because neither version knows their label.
        reasons: Why the candidate must not be promoted. Empty if it passes.
        contrast: For anomaly detectors that clearly differ in it, the AUC of telling the holdout rows from copies with
            shuffled columns. It then decides instead of `score`.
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

    def __str__(self) -> str:
        rows, new, old = self.score
        if old is None or self.interval is None or self.gain is None:
            return f"{self.metric} {new:.4g} on {rows:,} rows"
        low, high = self.interval
        contrast = "" if self.contrast is None else f"; {_format_contrast(self.contrast)}"
        return (
            f"{self.metric} {new:.4g}, previously {old:.4g}, on {rows:,} rows: {_format_metric_improvement(self.gain)} "
            f"(95% interval: {_format_metric_improvement(low)} to {_format_metric_improvement(high)}){contrast}"
        )

    def to_json(self) -> dict[str, Any]:
        """Convert the comparison of the new and the production model to a JSON-compatible dict."""
        return asdict(self) | {
            "score": self.score._asdict(),
            "older": self.older and self.older._asdict(),
            "contrast": self.contrast and self.contrast._asdict(),
            "slices": {name: score._asdict() for name, score in self.slices.items()},
        }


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
    models = [challenger] if champion is None else [challenger, champion]
    metric = challenger._task._adapt_metric(config.metric or challenger._task.primary_metric)
    (scores, *rest), compute_metric = (
        sum_holdout_scores(models, history, holdout)
        if isinstance(challenger._task, HistoryTask)
        else compute_metric_sums_for_models(
            models, metric, [holdout] if older is None else [holdout, older], config.slices
        )
    )
    score = _compute_metric_per_model(scores.buckets.sum(axis=1), compute_metric)
    if score is None and (rows := int(scores.buckets[0, :, 2].sum())):
        raise DataError(
            f"{metric.name} is undefined because all {rows:,} holdout rows have the same label. Check the latest "
            "partitions, or increase evaluation.holdout."
        )
    if score is None:
        raise DataError(
            f"There are no usable holdout rows ({scores.unknown:,} have a label that neither version knows). Check "
            "evaluation.holdout and the latest partitions."
        )
    past = _compute_metric_per_model(rest[0].buckets.sum(axis=1), compute_metric) if rest else None
    gains = (
        None
        if champion is None
        else _bootstrap_metric_improvements(scores, compute_metric, get_metric_direction(metric.name))
    )
    slices = {
        f"{name} = {value}": _compute_metric_per_model(sums, compute_metric)
        for (name, value), sums in sorted(scores.slices.items())
    }
    defined = {name: part for name, part in slices.items() if part is not None}
    verdict = PromotionVerdict(metric.name, score, older=past, slices=defined, unknown=scores.unknown)
    if champion is not None and isinstance(challenger._task, Anomaly) and metric == challenger._task.primary_metric:
        verdict = replace(verdict, contrast=_compare_detectors(models, holdout))
    return apply_promotion_rules(verdict, gains, config)


def _compare_detectors(models: Sequence[TrainedModel], holdout: Any) -> MetricComparison | None:
    """Compare how well two anomaly detectors find rows with shuffled columns. Return None if neither is clearly better.

    The error on normal rows cannot rank detectors, because one that finds nothing has a low error too.
    """
    (scores,), compute_auc = compute_metric_sums_for_models(models, Ranking("auc"), [holdout], _contrasts=True)
    gains = _bootstrap_metric_improvements(scores, compute_auc, 1)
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
    sign = get_metric_direction(verdict.metric)
    score = verdict.score
    reasons = []
    if not math.isfinite(score.challenger):
        return replace(verdict, reasons=(f"its {verdict.metric} is {score.challenger}",))
    if score.champion is not None and score.rows < MIN_ROWS:
        reasons.append(f"the holdout must have at least {MIN_ROWS} rows, but has {score.rows}")
    elif _scores_next_to_nothing(verdict):
        reasons.append(f"there is too little evidence, because both versions' {verdict.metric} is about 0")
    if (contrast := verdict.contrast) is not None and contrast.challenger < (contrast.champion or 0.0):
        reasons.append("it detects fewer rows with shuffled columns")
    if gains is not None and len(gains) and score.champion is not None:
        low, high = np.quantile(gains, INTERVAL)
        certainty = float((gains >= -config.margin).mean())
        gain = sign * (score.challenger - score.champion)
        verdict = replace(verdict, gain=gain, interval=(float(low), float(high)), certainty=certainty)
        if certainty < config.confidence and contrast is None:
            than = f"worse by more than {config.margin:g}" if config.margin else "worse"
            reasons.append(f"it is {than} with a probability of {1 - certainty:.0%}")
    if config.floor is not None and _fails_subgroup_threshold(score, config.floor, sign):
        reasons.append(f"its {verdict.metric} {score.challenger:.4g} misses the floor {config.floor:g}")
    below = [
        f"{name} ({part.challenger:.4g} on {part.rows:,} rows)"
        for name, part in verdict.slices.items()
        if config.floor is not None
        and part.rows >= config.min_slice_rows
        and _fails_subgroup_threshold(part, config.floor, sign)
    ]
    if below:
        more = f" and {len(below) - MAX_LISTED} more" if len(below) > MAX_LISTED else ""
        reasons.append(
            f"its {verdict.metric} misses the floor {config.floor:g} for {', '.join(below[:MAX_LISTED])}{more}"
        )
    if verdict.older is not None and verdict.older.champion is not None and config.forgetting is not None:
        lost = sign * (verdict.older.champion - verdict.older.challenger)
        if not lost <= config.forgetting:
            reasons.append(f"its {verdict.metric} on older partitions is worse by {lost:.2g}")
    return replace(verdict, reasons=tuple(reasons))


def _scores_next_to_nothing(verdict: PromotionVerdict) -> bool:
    """Return whether both versions are so close to a metric's worst value, 0, that the holdout cannot rank them."""
    rows, new, old = verdict.score
    counts_hits = get_metric_direction(verdict.metric) > 0 and not verdict.metric.startswith("r2")
    return counts_hits and old is not None and max(new, old) * rows < MIN_HITS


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
    return f"{abs(gain):.2g} {'better' if gain > 0 else 'worse'}" if gain else "no difference"


def _compute_metric_per_model(sums: Array, compute_metric: MetricFunction) -> MetricComparison | None:
    """Compute each model's metric from its row of accumulated statistics. Return None if the metric is undefined."""
    values = [compute_metric(model, part) for model, part in enumerate(sums)]
    return None if values[0] is None else MetricComparison(int(sums[0, 2]), values[0], *values[1:])


def _bootstrap_metric_improvements(scores: GroupedMetricSums, compute_metric: MetricFunction, sign: int) -> Array:
    """Return an array with the first model's improvement over the second in each bootstrap resample.

    The evaluation rows are grouped into buckets by hash. Each resample draws buckets with replacement, the same for
    both models, so only the per-bucket sums are needed. This is a paired cluster bootstrap (Efron 1979).
    """
    draws = np.random.default_rng(0).multinomial(BUCKETS, np.full(BUCKETS, 1 / BUCKETS), DRAWS)
    new, old = (
        [compute_metric(model, sums) for sums in draws @ buckets] for model, buckets in enumerate(scores.buckets)
    )
    pairs = [(a, b) for a, b in zip(new, old, strict=True) if a is not None and b is not None]
    gains: Array = sign * np.array([a - b for a, b in pairs])
    return gains
