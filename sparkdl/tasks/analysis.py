"""Summaries of a model's errors on a sample of rows, for the report."""

from __future__ import annotations

import colorsys
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Label

MAX_CLASSES = 40  # a larger confusion matrix is unreadable
MAX_CLASS_NAME = 60  # characters
CONFIDENCE_BINS = 10
MAX_MISTAKES = 24
MAX_POINTS = 400  # in the predicted-versus-actual plot
HUE_STEP = (math.sqrt(5) - 1) / 2  # keeps the colors of any number of classes apart


class ErrorAnalysis(NamedTuple):
    """The data of the report's charts, the indices of the worst rows, and what was predicted for each of them."""

    summary: dict[str, Any]
    worst: Array
    mistakes: list[dict[str, Any]]


def analyze_residuals(predicted: Array, actual: Array) -> ErrorAnalysis:
    """Find sample points (actual, predicted), quantiles of the absolute error and the largest errors of N values."""
    errors = np.abs(predicted - actual)
    step = max(1, len(actual) // MAX_POINTS)
    points = np.stack([actual[::step], predicted[::step]], axis=1)[:MAX_POINTS]
    quantiles = np.quantile(errors, (0.5, 0.9, 0.99))
    summary = {"points": np.round(points, 5).tolist(), "off": [float(f"{value:.4g}") for value in quantiles]}
    worst = np.argsort(-errors)[:MAX_MISTAKES]
    mistakes = [{"actual": float(actual[i]), "predicted": float(predicted[i])} for i in worst]
    return ErrorAnalysis(summary, worst, mistakes)


def analyze_confusion(p: Array, actual: Array, classes: Sequence[Label]) -> ErrorAnalysis:
    """Summarize the confusion of probabilities p (N, K) with the true class indices (N,), and list the worst errors.

    The index K stands for any class that the model lacks. If the predicted class need not be the most probable one,
    p has K more columns that encode it as one-hot.
    """
    predicted = p[:, -len(classes) :].argmax(axis=1)
    sure = p[np.arange(len(p)), predicted]
    if (actual >= len(classes)).any():
        classes = (*classes, "(unseen)")
    summary = _summarize_classes(predicted, sure, actual, [str(name)[:MAX_CLASS_NAME] for name in classes])
    confidence = np.where(predicted != actual, sure, -1.0)
    worst = np.argsort(-confidence, kind="stable")[: min(MAX_MISTAKES, int((confidence >= 0).sum()))]
    mistakes = [
        {"actual": str(classes[actual[i]]), "predicted": str(classes[predicted[i]]), "sure": float(confidence[i])}
        for i in worst
    ]
    return ErrorAnalysis(summary, worst, mistakes)


def _summarize_classes(predicted: Array, confidence: Array, actual: Array, names: list[str]) -> dict[str, Any]:
    """Compute accuracy, the confusion matrix (rows are true classes) and accuracy by confidence bin."""
    summary: dict[str, Any] = {"accuracy": float((predicted == actual).mean()) if len(actual) else 0.0}
    if len(names) <= MAX_CLASSES:
        counts = np.bincount(actual * len(names) + predicted, minlength=len(names) ** 2)
        summary |= {"classes": names, "confusion": counts.reshape(len(names), -1).tolist()}
    level = np.clip((confidence * CONFIDENCE_BINS).astype(np.int64), 0, CONFIDENCE_BINS - 1)
    rows, right, total = (np.bincount(level, w, CONFIDENCE_BINS) for w in (None, predicted == actual, confidence))
    levels = [(total[i] / rows[i], right[i] / rows[i], int(rows[i])) for i in np.flatnonzero(rows)]
    return summary | {"calibration": [(round(float(a), 4), round(float(b), 4), n) for a, b, n in levels]}


def choose_colors(count: int) -> Array:
    """Return an RGB color for each class, followed by black for unlabeled pixels."""
    colors = [colorsys.hsv_to_rgb(k * HUE_STEP % 1, 0.65, 0.95 - 0.2 * (k % 3)) for k in range(count)]
    return np.asarray(255 * np.array([*colors, (0, 0, 0)]), np.uint8)
