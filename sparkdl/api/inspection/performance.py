"""The first section of a model's report: its metrics on all given rows, and its curves by decision threshold."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.inspection.evaluate import DECISION_METRICS, add_missing_metrics
from sparkdl.api.inspection.thresholds import Evaluate, count_flagged
from sparkdl.train.metrics import AUC, ConfusionMatrix, Metric
from sparkdl.train.metrics.histogram import ScoreHistogram, get_bin_edges

PERCENTS = np.arange(1, 101)


def describe_performance(scorer: Scorer, evaluate: Evaluate, metrics: tuple[Metric, ...], data: Any) -> dict[str, Any]:
    """Evaluate a model in one pass. Return its scalar "metrics", and for a binary decision its counts and curves."""
    threshold, positive = scorer.data.threshold, scorer.data.positive
    is_binary = len(scorer.classes) == 2 or (scorer.classes and threshold is not None)
    if not (is_binary and scorer.bound_task.takes_threshold(scorer.model, scorer.data)):
        return {"metrics": _select_scalars(evaluate(data))}
    if len(scorer.classes) == 2:
        metrics = add_missing_metrics(metrics, AUC())
    histogram = ScoreHistogram(positive)
    results = evaluate(data, metrics=(*add_missing_metrics(metrics, *DECISION_METRICS, ConfusionMatrix()), histogram))
    performance: dict[str, Any] = {"metrics": _select_scalars(results)}
    if histogram.name not in results or not results[histogram.name][1].any():
        return performance
    confusion = np.array(results[ConfusionMatrix.name])
    decision = {
        "label": str(scorer.classes[positive]),
        "threshold": 0.5 if threshold is None else threshold.value,
        "rows": confusion.sum(),
        "is_weighted": scorer.data.spec.weight is not None,
        "positives": confusion[positive].sum(),
        "flagged": confusion[:, positive].sum(),
        "hits": confusion[positive, positive],
    }
    return performance | {"decision": decision | _trace_curves(results[histogram.name], decision["threshold"])}


def _select_scalars(results: dict[str, Any]) -> dict[str, float]:
    return {name: value for name, value in results.items() if isinstance(value, int | float)}


def _trace_curves(histogram: Array, threshold: float) -> dict[str, Any]:
    """Compute the lift curve, and the precision, recall and positive rate by threshold, from a `ScoreHistogram`."""
    fp, tp, _ = count_flagged(histogram)
    share = (fp + tp) / (fp[0] + tp[0])
    recall = tp / tp[0]
    # Rows with equal probabilities come in any order, so the recall grows linearly within a bin.
    found = np.interp(PERCENTS / 100, np.append(0, share[::-1]), np.append(0, recall[::-1]))
    values = np.union1d(np.linspace(0, 1, 101), threshold)
    at = np.searchsorted(get_bin_edges(), values, "right") - 1
    precision = [round(hits / total, 4) if total else None for hits, total in zip(tp[at], (fp + tp)[at], strict=True)]
    curves = {"lift": 100 * found / PERCENTS, "recall": recall[at], "share": share[at]}
    curves = {name: curve.round(4) for name, curve in curves.items()} | {"thresholds": values}
    return {name: curve.tolist() for name, curve in curves.items()} | {"precision": precision}
