"""Checks that a classifier whose loss beats the baseline's also predicts better labels."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.inspection.verdict import Verdict
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.fitting.shards.sample import MAX_VALUES, MIN_ROWS, count_scorable_rows, read_weighted_rows
from sparkdl.tasks.multilabel import THRESHOLD

MAIN_METRICS = ("mean_iou", "entity_f1", "f1_binary")  # of masks and of tags, whose loss falls long before they rise
MIN_GAIN = 0.001
USEFUL_LOSS_SHARE = 0.03  # about the gain from an AUC of 0.65 on a class with 3% of the rows
CHANCE_SCORE = 1.5  # times 1 / sqrt(n), which is three standard errors of a share


def check_predicted_labels(verdict: Verdict, trained: TrainedModel, shards: Shards, backend: Backend) -> Verdict:
    """Return the verdict, with a warning added if a classifier's predicted labels are no better than the baseline's.

    This happens if the model always predicts the same label, or if its main segmentation or tagging metric does not
    improve on the baseline. `beats_baseline` is then cleared, unless a per-row classifier has a clearly better loss or
    AUC.
    """
    if not (verdict.beats_baseline and trained.bound_task.is_classification):
        return verdict
    info = trained.data
    baseline = verdict.baseline
    gains = {name: value - baseline[name] for name, value in verdict.metrics.items() if name in baseline}
    has_many = len(info.spec.label_columns) == 1 and math.prod(info.target_shape) > 1
    main = next((name for name in MAIN_METRICS if has_many and name in gains), None)
    # A constant model scores like the baseline, unless the baseline was scored on a sample.
    noise = CHANCE_SCORE / math.sqrt(verdict.sample_rows) if verdict.sample_rows < verdict.rows else 0
    may_be_constant = gains.get(main or "accuracy", 0) <= MIN_GAIN + noise
    if may_be_constant and _predicts_one_label(trained, shards, backend, verdict.split):
        has_lower_loss = -gains["loss"] > USEFUL_LOSS_SHARE * baseline["loss"]
        ranks_well = has_lower_loss or gains.get("auc", 0) > CHANCE_SCORE / math.sqrt(verdict.sample_rows)
        verdict = replace(verdict, beats_baseline=ranks_well and not has_many, is_constant=True)
        finding = f"predicts the same label for every sampled {get_label_kind(info.spec).unit}"
    elif main is not None and gains[main] <= MIN_GAIN:
        verdict = replace(verdict, beats_baseline=False)
        finding = f"has a {main} of {verdict.metrics[main]:.4g} against the baseline's {baseline[main]:.4g}"
    else:
        return verdict
    weights = 'set loss.class_weights = "balanced", ' if info.classes else ""
    warning = (
        f"the model {finding}, although its loss is {verdict.metrics['loss']:.4g} against "
        f"{baseline['loss']:.4g}. To find rare labels, {weights}train longer, or apply a lower threshold to "
        "the probabilities"
    )
    return replace(verdict, warnings=(*verdict.warnings, warning))


def _predicts_one_label(trained: TrainedModel, shards: Shards, backend: Backend, split: str) -> bool:
    """Return whether a sample of a split has different labels, but the model predicts only one."""
    count = int(max(count_scorable_rows(trained), MIN_ROWS))
    x, y, _ = read_weighted_rows(shards, backend, count, split=split, info=trained.data)
    model = trained.model
    if trained.data.classes:
        y = y[y >= 0]
    elif not np.isin(y, (0, 1)).all():  # soft targets have no labels
        return False
    step = max(1, MAX_VALUES // math.prod(model.out_shape))
    first = None
    for start in range(0, len(x), step):
        labels = _choose_labels(trained, x[start : start + step])
        first = labels[0] if first is None else first
        if (labels != first).any():
            return False
    return bool((y != y[:1]).any())


def _choose_labels(trained: TrainedModel, x: Array) -> Array:
    """Return the predicted class of each row or pixel, or a boolean mask (N, tags) for a multi-label model."""
    p = trained.model.loss.to_predictions(trained.model.predict_raw(trained.params, x))
    has_classes = trained.data.classes and p.shape[-1] > 1
    return np.asarray(p.argmax(axis=-1).ravel() if has_classes else p > THRESHOLD)
