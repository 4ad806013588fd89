"""Setting a model's decision threshold, and choosing one on labelled rows."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from numbers import Real
from typing import Any

import numpy as np

from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer
from sparkdl.data.threshold import DecisionThreshold, find_evident_positive
from sparkdl.errors import ConfigError, DataError
from sparkdl.train.metrics.histogram import BINS, ScoreHistogram, get_bin_edges

log = logging.getLogger(__name__)

FEW_HITS = 10  # true positives, below which a precision is mostly luck
RARE_SHARE = 0.4  # of the rows, below which a class is clearly the rarer of two
ROUNDING = 1e-12  # of sums of weights, so that 9 rows of 10 reach a goal of 0.9

Evaluate = Callable[..., dict[str, Any]]  # the method of a `TrainedModel`


def create_threshold(
    scorer: Scorer, evaluate: Evaluate, source: Any, positive: Label | None, **goals: Any
) -> DecisionThreshold:
    """Build the threshold for `TrainedModel.with_threshold`. For a precision, recall or cost goal, tune it on rows."""
    if not scorer.bound_task.takes_threshold(scorer.model, scorer.data):
        prediction = scorer.bound_task.describe_prediction(scorer.model.loss, scorer.data)
        raise ConfigError(
            "A threshold needs an anomaly detector, or a built-in classifier that decides one label or its tags by "
            f"their probabilities; this model {prediction}. Apply your own rule to the result of predict."
        )
    goals = {name: _check_goal(name, value) for name, value in goals.items() if value is not None}
    if source is None or len(goals) != (0 if isinstance(source, Real) else 1):
        raise ConfigError(
            "with_threshold takes a number alone, or labelled rows with one of precision, recall and costs; got a "
            f"{type(source).__name__} with {' and '.join(goals) or 'no goal'}. Write with_threshold(0.3) or "
            "with_threshold(rows, precision=0.9)."
        )
    index = _find_positive(scorer, positive)
    has_probabilities = scorer.predicts_probabilities
    if goals and not has_probabilities:
        raise ConfigError("An anomaly detector's threshold must be a score; got a goal. Pass a value of predict.")
    if goals:
        return choose_threshold(evaluate, source, DecisionThreshold(math.nan, index, **goals))
    if isinstance(source, bool) or not (0 <= source <= 1 if has_probabilities else math.isfinite(source)):
        raise ConfigError(f"The threshold must be {'in [0, 1]' if has_probabilities else 'finite'}; got {source}.")
    return DecisionThreshold(float(source), index)


def _check_goal(name: str, value: Any) -> Any:
    if name != "costs":
        if not (isinstance(value, Real) and 0 < float(value) <= 1):
            raise ConfigError(f"{name} must be above 0 and at most 1, such as 0.9; got {value!r}.")
        return float(value)
    is_pair = isinstance(value, tuple | list | np.ndarray) and len(value) == 2
    if not (is_pair and all(isinstance(cost, Real) and 0 < float(cost) < math.inf for cost in value)):
        raise ConfigError(
            f"costs must be the positive costs of a false positive and a false negative, such as (1, 5); got {value!r}."
        )
    return tuple(map(float, value))


def _find_positive(scorer: Scorer, label: Label | None) -> int | None:
    classes = scorer.classes
    if label is not None:
        if label not in classes:
            known = ", ".join(map(repr, classes[:10])) or "it has none, so omit positive"
            raise ConfigError(f"positive must be one of the model's classes ({known}); got {label!r}.")
        return classes.index(label)
    if not classes:
        return None
    # The counts never choose the class. They can only confirm that a user means the model's positive one.
    index, counts = scorer.data.positive, scorer.data.class_counts or ()
    is_rare = len(counts) == 2 and counts[index] < RARE_SHARE * sum(counts)
    if not (scorer.data.threshold or is_rare or find_evident_positive(classes) == index):
        raise ConfigError(
            f"The threshold needs a positive class, which could be any of {', '.join(map(repr, classes[:10]))}. Name "
            f"it, as in positive={classes[index]!r}."
        )
    return index


def choose_threshold(evaluate: Evaluate, data: Any, goal: DecisionThreshold, min_rows: int = 1) -> DecisionThreshold:
    """Return the threshold `goal` with a value that meets its precision, recall or cost goal on the data.

    The data must have at least `min_rows` positive rows. One pass reduces the rows to a histogram. The value is the
    edge of a bin, so its counts are exact, and rows with equal probabilities stay together.
    """
    metric = ScoreHistogram(1 if goal.positive is None else goal.positive)
    counts = evaluate(data, metrics=[metric]).get(metric.name, np.zeros((3, BINS)))
    if counts[2].sum() < min_rows or not counts[0].any():
        raise DataError(
            f"A threshold is chosen on negative rows and at least {min_rows} positive ones; got "
            f"{counts[2].sum():,.0f} positive{'' if counts[0].any() else ' and no negative'} rows. Pass more rows."
        )
    # Candidate i flags the bins from filled[i] upward. The last one flags nothing, if the top bin is empty.
    filled = np.flatnonzero(counts[:2].any(axis=0))
    filled = np.unique(np.append(filled, BINS - 1))
    fp, tp, hits = count_flagged(counts)[:, filled]
    precision = np.divide(tp, tp + fp, out=np.zeros(len(tp)), where=tp > 0)
    recall = tp / tp[0]
    if goal.costs is not None:
        score = -goal.costs[0] * fp - goal.costs[1] * (tp[0] - tp)
    elif goal.recall is not None:
        score = recall >= goal.recall * (1 - ROUNDING)
    else:
        assert goal.precision is not None
        score = tp * (precision >= goal.precision * (1 - ROUNDING))
        if not score.any():
            raise DataError(
                f"No threshold reaches a precision of {goal.precision:g} on these rows; the highest is "
                f"{math.floor(1000 * precision.max()) / 1000:g}. Lower the goal, or improve the model."
            )
    best = np.flatnonzero(score == score.max())[-1]  # of equally good candidates, the one that flags the fewest rows
    # The middle of the gap below the flagged rows keeps their decisions under another rounding, as in ONNX.
    edges = get_bin_edges()
    value = (edges[filled[best - 1] + 1] + edges[filled[best]]) / 2 if best else edges[filled[0]] / 2
    outcome = f"a precision of {precision[best]:.3f} and a recall of {recall[best]:.3f}"
    inform(log, "The threshold %.4g has %s on these rows", value, outcome, quiet=True)
    if goal.precision is not None and hits[best] < FEW_HITS:
        question(log, "The precision rests on only %d positive rows. Pass more rows, or lower the goal", hits[best])
    return replace(goal, value=float(value))


def count_flagged(histogram: Array) -> Array:
    """Return the reverse cumulative sums (3, BINS) of a `ScoreHistogram`: the totals at or above each threshold."""
    return np.cumsum(histogram[:, ::-1], axis=1)[:, ::-1]
