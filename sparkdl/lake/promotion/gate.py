"""Whether a new version takes the place of the one in service: both on the same rows, and the rules that decide."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.api import TrainedModel
from sparkdl.config.retraining import EvaluationConfig
from sparkdl.errors import DataError
from sparkdl.lake.promotion.scores import BUCKETS, Scores, scores_of
from sparkdl.train import Metric
from sparkdl.train.callbacks.monitor import direction
from sparkdl.train.metrics import LogLoss, MeanSquaredError

__all__ = ["Score", "Verdict", "challenge", "decide"]

DRAWS = 1000  # of a bootstrap
INTERVAL = (0.025, 0.975)
FEWEST = 10  # rows that a version may be judged on
NAMED = 3  # slices that a sentence lists

Figure = Callable[[int, Array], float | None]  # (model, its sums) -> the metric


class Score(NamedTuple):
    """The metric over some rows: of the new version and of the one in service, None where there is none."""

    rows: int
    challenger: float
    champion: float | None = None


@dataclass(frozen=True)
class Verdict:
    """What came of a comparison.

    reasons: why the new version must not serve; empty where it may. gain: by how much it is better, whichever way the
    metric is better; interval: where 95 % of the bootstrap's gains lie; certainty: share of them that are not below
    -margin. older: on rows of older partitions that no version was trained on. slices: by "column = value".
    unknown: rows that count nowhere, because neither version knows their label.
    """

    metric: str
    score: Score
    gain: float | None = None
    interval: tuple[float, float] | None = None
    certainty: float | None = None
    older: Score | None = None
    slices: Mapping[str, Score] = field(default_factory=dict)
    unknown: int = 0
    reasons: tuple[str, ...] = ()

    def __str__(self) -> str:
        rows, new, old = self.score
        if old is None or self.interval is None or self.gain is None:
            return f"{self.metric} {new:.4g} on {rows:,} rows"
        low, high = self.interval
        return (
            f"{self.metric} {new:.4g}, before {old:.4g}, on {rows:,} rows: {_better(self.gain)} "
            f"(95 % interval: {_better(low)} to {_better(high)})"
        )

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return asdict(self) | {
            "score": self.score._asdict(),
            "older": self.older and self.older._asdict(),
            "slices": {name: score._asdict() for name, score in self.slices.items()},
        }


def challenge(
    challenger: TrainedModel, champion: TrainedModel | None, holdout: Any, older: Any, config: EvaluationConfig
) -> Verdict:
    """Hold a new version against the one in service, None for the first, on rows that neither was trained on.

    holdout, older: labelled rows, as `TrainedModel.evaluate` takes them, read in one pass; older may be None.

    Errors: DataError where there are no rows to judge on, ConfigError for a metric that does not fit.
    """
    models = [challenger] if champion is None else [challenger, champion]
    metric = config.metric or _usual(challenger)
    (found, *rest), figure = scores_of(models, metric, [holdout] if older is None else [holdout, older], config.slices)
    score = _score(found.buckets.sum(axis=1), figure)
    if score is None and (rows := int(found.buckets[0, :, 2].sum())):
        raise DataError(
            f"the {rows:,} rows to judge on tell no {metric.name}: all have the same label. Check the latest "
            "partitions, or hold out more of them (evaluation.holdout)."
        )
    if score is None:
        raise DataError(
            "there are no rows to judge on: none is held out, or has a label that a version knows "
            f"({found.unknown:,} have others). Check evaluation.holdout and the latest partitions."
        )
    past = _score(rest[0].buckets.sum(axis=1), figure) if rest else None
    gains = None if champion is None else _gains(found, figure, direction(metric.name))
    slices = {f"{name} = {value}": _score(sums, figure) for (name, value), sums in sorted(found.slices.items())}
    judged = {name: part for name, part in slices.items() if part is not None}
    return decide(Verdict(metric.name, score, older=past, slices=judged, unknown=found.unknown), gains, config)


def decide(found: Verdict, gains: Array | None, config: EvaluationConfig) -> Verdict:
    """The figures with what follows from them. gains: by how much the new version is better in each resample."""
    better, score, reasons = direction(found.metric), found.score, []
    if not math.isfinite(score.challenger):
        return replace(found, reasons=(f"its {found.metric} is {score.challenger}",))
    if score.champion is not None and score.rows < FEWEST:
        reasons.append(f"{score.rows:,} row{'s are' if score.rows > 1 else ' is'} too few to judge on")
    if gains is not None and len(gains) and score.champion is not None:
        low, high = np.quantile(gains, INTERVAL)
        certainty = float((gains >= -config.margin).mean())
        gain = better * (score.challenger - score.champion)
        found = replace(found, gain=gain, interval=(float(low), float(high)), certainty=certainty)
        if certainty < config.certainty:
            than = f"worse by more than {config.margin:g}" if config.margin else "worse"
            reasons.append(f"it is {than} with a probability of {1 - certainty:.0%}")
    below = [
        f"{name} ({part.challenger:.4g} on {part.rows:,} rows)"
        for name, part in found.slices.items()
        if config.floor is not None and part.rows >= config.least and _sinks(part, config.floor, better)
    ]
    if below:
        more = f" and {len(below) - NAMED} more" if len(below) > NAMED else ""
        reasons.append(f"its {found.metric} misses the floor {config.floor:g} for {', '.join(below[:NAMED])}{more}")
    if found.older is not None and found.older.champion is not None and config.forgetting is not None:
        lost = better * (found.older.champion - found.older.challenger)
        if not lost <= config.forgetting:
            reasons.append(f"it has forgotten: its {found.metric} on older partitions is worse by {lost:.2g}")
    return replace(found, reasons=tuple(reasons))


def _sinks(part: Score, floor: float, better: int) -> bool:
    """Whether the new version misses the floor, and not just as the one in service does."""
    fallen = part.champion is None or better * (part.challenger - part.champion) < 0
    return better * (part.challenger - floor) < 0 and fallen


def _better(gain: float) -> str:
    """A difference in words, as metrics are better in one direction or the other."""
    return f"{abs(gain):.2g} {'better' if gain > 0 else 'worse'}" if gain else "no difference"


def _usual(model: TrainedModel) -> Metric:
    values = model.model.loss.target == "values" and not model.model.loss.from_logits
    return MeanSquaredError() if values else LogLoss()


def _score(sums: Array, figure: Figure) -> Score | None:
    """The figures that sums (models, size) amount to; None for rows without weight."""
    found = [figure(model, part) for model, part in enumerate(sums)]
    return None if found[0] is None else Score(int(sums[0, 2]), found[0], *found[1:])


def _gains(found: Scores, figure: Figure, better: int) -> Array:
    """By how much the first model is better than the second in each resample of the buckets (DRAWS,).

    Whole buckets are drawn with replacement, the same ones for both models (the bootstrap of Efron 1979 over groups of
    rows), so it takes their sums and no rows.
    """
    draws = np.random.default_rng(0).multinomial(BUCKETS, np.full(BUCKETS, 1 / BUCKETS), DRAWS)
    new, old = ([figure(model, sums) for sums in draws @ buckets] for model, buckets in enumerate(found.buckets))
    pairs = [(a, b) for a, b in zip(new, old, strict=True) if a is not None and b is not None]
    gains: Array = better * np.array([a - b for a, b in pairs])
    return gains
