"""What each built-in metric adds to its running sums for one batch, as float64 tensors in the order of those sums."""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.applications import look_up_type
from sparkdl.device.losses.embeddings import compare_with_candidates
from sparkdl.device.losses.regression import compute_deviance, compute_pinball
from sparkdl.device.losses.wrappers import find_known
from sparkdl.device.lowering import run_loss
from sparkdl.device.passes import Pass
from sparkdl.nn.losses.basic import Head
from sparkdl.nn.losses.token_mean import TokenMean
from sparkdl.train.metrics import MatchAccuracy, Perplexity
from sparkdl.train.metrics import classification as classes
from sparkdl.train.metrics import regression as values
from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.entities import OUTSIDE, EntityF1, split_tag
from sparkdl.train.metrics.loss_ratio import LossRatio
from sparkdl.train.metrics.per_label import LabelMean

EPSILON = sys.float_info.epsilon
ROWS_PER_HISTOGRAM = 1024  # atomic additions to one address are serial, so a large batch fills several histograms


class Scored(NamedTuple):
    """The arguments of `Metric.update`, in which rows to ignore have the weight 0, and the sums already computed."""

    z: Tensor
    pred: Tensor
    y: Tensor
    w: Tensor
    c: Pass
    by_label: dict[tuple[Metric, int], list[Tensor]]


Formula = Callable[[Any, Scored], list[Tensor]]


def sums_metric(kind: type[Metric]) -> Callable[[Formula], Formula]:
    """Register `function(metric, b)` for the sums of an application's metric."""
    return functools.partial(_FORMULAS.setdefault, kind)


def can_sum(metric: Metric) -> bool:
    """Return whether a metric has a version for devices. Users' subclasses have none."""
    if type(metric) is LabelMean:
        return can_sum(metric.metric)
    return type(metric) is EntityF1 or look_up_type(_FORMULAS, type(metric)) is not None


def sum_metric(metric: Metric, b: Scored) -> list[Tensor]:
    """Return the sums of a batch."""
    formula = look_up_type(_FORMULAS, type(metric))
    assert formula is not None
    return formula(metric, b)


def sum_tags(pred: Tensor, y: Tensor, w: Tensor) -> list[Tensor]:
    """Count the true, predicted and actual positives of independent tags (N, K)."""
    predicted, actual = pred > 0.5, y > 0.5
    return [weigh(torch.cat([predicted & actual, predicted, actual], 1), w)]


def sum_entities(tags: Sequence[str], z: Tensor, y: Tensor, w: Tensor, c: Pass) -> list[Tensor]:
    """Count the right entities in logits (N, T, K), and the predicted plus the true ones. See `find_entities`."""
    prefixes, names = zip(*map(split_tag, tags), strict=True)
    rules = [
        (names.index(name), tag != OUTSIDE, tag != OUTSIDE and prefix in "BI", prefix in "IEL")
        for tag, prefix, name in zip(tags, prefixes, names, strict=True)
    ]
    y = y[:, : z.shape[1]].long()
    order = (y < 0).byte().argsort(dim=1, stable=True)  # moves the steps without a label to the end
    y = y.gather(1, order)
    both = torch.stack([z.argmax(2).gather(1, order), y.clamp(0, len(tags) - 1)])
    kinds, *flags = (c.tensor(np.array(rules))[both] * (y >= 0)[..., None]).unbind(3)
    is_entity, is_open, may_continue = (flag > 0 for flag in flags)
    continues = F.pad(is_open[..., :-1] & may_continue[..., 1:] & (kinds[..., :-1] == kinds[..., 1:]), (1, 1))
    starts = is_entity & ~continues[..., :-1]
    ends = (starts | continues[..., :-1]) & ~continues[..., 1:]
    first = (starts * torch.arange(y.shape[1], device=y.device)).cummax(2).values
    hits = ends.all(0) & (first[0] == first[1]) & (kinds[0] == kinds[1])
    return [weigh(hits.sum(1), w), weigh(starts.sum((0, 2)), w)]


def weigh(scores: Tensor, w: Tensor) -> Tensor:
    """Sum scores (N,) or (N, D) over the rows."""
    return (scores * (w if scores.ndim == 1 else w[:, None])).sum(0)


def average(scores: Tensor, w: Tensor) -> list[Tensor]:
    """Return the sums of a mean of scores (N,), or of the rows' means of scores (N, D)."""
    return [weigh(scores if scores.ndim == 1 else scores.mean(1, dtype=torch.float64), w), w.sum()]


def _count(indices: Tensor, w: Tensor, size: int) -> Tensor:
    """Do as `np.bincount` does. The loss reports labels that are out of range."""
    histograms = 1 + len(w) // max(size, ROWS_PER_HISTOGRAM)
    indices = indices.clamp(0, size - 1)
    if histograms > 1:
        indices = indices + torch.arange(len(w), device=w.device) % histograms * size
    return w.new_zeros(histograms * size).index_add_(0, indices, w).view(histograms, size).sum(0)


def _predict_classes(pred: Tensor) -> Tensor:
    return (pred[:, 0] > 0.5).long() if pred.shape[1] == 1 else pred.argmax(1)


def _pick_true(pred: Tensor, y: Tensor) -> Tensor:
    return pred.gather(1, y.clamp(0, pred.shape[1] - 1)[:, None])


def _sum_log_loss(metric: Metric, b: Scored) -> list[Tensor]:
    if b.pred.shape[1] > 1:
        return average(-_pick_true(b.pred, b.y)[:, 0].double().clamp(min=EPSILON).log(), b.w)
    logs = torch.cat([1 - b.pred, b.pred], 1).double().clamp(min=EPSILON).log()
    return average((b.y - 1) * logs[:, 0] - b.y * logs[:, 1], b.w)


def _sum_top_k(metric: classes.TopKAccuracy, b: Scored) -> list[Tensor]:
    pred = torch.cat([1 - b.pred, b.pred], 1) if b.pred.shape[1] == 1 else b.pred
    true = _pick_true(pred, b.y)
    is_earlier = torch.arange(pred.shape[1], device=pred.device) < b.y[:, None]
    return average((~(pred <= true) | ((pred == true) & is_earlier)).sum(1) < metric.k, b.w)


def _sum_per_class(metric: Metric, b: Scored, unseen: int = 0) -> list[Tensor]:
    size = max(2, b.pred.shape[1]) + unseen
    decision = _predict_classes(b.pred)
    return [_count(b.y, b.w * (decision == b.y), size), _count(decision, b.w, size), _count(b.y, b.w, size)]


def _sum_confusions(metric: Metric, b: Scored) -> list[Tensor]:
    size = max(2, b.pred.shape[1])
    return [_count(b.y * size + _predict_classes(b.pred), b.w, size**2)]


def _sum_auc(metric: classes.AUC, b: Scored) -> list[Tensor]:
    p = b.pred.double()
    limit = metric.LIMIT
    log_odds = (p[:, -1].log() - (p[:, 0] if p.shape[1] == 2 else 1 - p[:, 0]).log()).clamp(-limit, limit)
    bins = ((log_odds.nan_to_num(-limit) + limit) * (metric.bins / (2 * limit))).clamp(max=metric.bins - 1)
    return [_count((b.y == 1) * metric.bins + bins.long(), b.w, 2 * metric.bins)]


def _flatten(b: Scored) -> tuple[Tensor, Tensor]:
    """Return the predictions and the targets as float64 matrices."""
    return b.pred[..., None].flatten(1).double(), b.y[..., None].flatten(1).double()


def _subtract(b: Scored) -> Tensor:
    pred, y = _flatten(b)
    return pred - y.view(pred.shape)


def _sum_r2(metric: Metric, b: Scored) -> list[Tensor]:
    _, y = _flatten(b)
    return [b.w.sum(), weigh(torch.cat([y, y.square(), _subtract(b).square()], 1), b.w)]


def _sum_pinball(metric: values.Pinball, b: Scored) -> list[Tensor]:
    return average(compute_pinball(torch.sub(*_flatten(b)), b.c.tensor(np.array(metric.quantiles), b.w.dtype)), b.w)


def _sum_coverage(metric: Metric, b: Scored) -> list[Tensor]:
    pred, y = _flatten(b)
    return average(y <= pred if pred.shape == y.shape else (pred[:, :1] <= y) & (y <= pred[:, -1:]), b.w)


def _sum_deviance(metric: values.Deviance, b: Scored) -> list[Tensor]:
    pred, y = _flatten(b)
    return average(compute_deviance(y, pred.clamp(min=EPSILON), metric.power or 1.0, b.c), b.w)


def _sum_matches(metric: Metric, b: Scored) -> list[Tensor]:
    similarities = compare_with_candidates(b.z, b.y)
    positives = similarities.diagonal().clone()
    similarities.diagonal().fill_(-math.inf)
    return average(positives > similarities.amax(1), b.w)


def _sum_loss_ratio(metric: Metric, b: Scored) -> list[Tensor]:
    size = max(2, b.pred.shape[1])
    if b.y.is_floating_point():
        return [*_sum_r2(metric, b), b.w.new_zeros(2 + size)]
    return [b.w.new_zeros(4), *_sum_log_loss(metric, b), _count(b.y, b.w, size)]


def _sum_labels(mean: LabelMean, b: Scored) -> list[Tensor]:
    for head in mean.heads:  # each is reported alone and as part of the mean
        if (mean.metric, head.column) not in b.by_label:
            b.by_label[mean.metric, head.column] = _sum_label(mean.metric, head, b)
    return [part for head in mean.heads for part in b.by_label[mean.metric, head.column]]


def _sum_label(metric: Metric, head: Head, b: Scored) -> list[Tensor]:
    is_per_class = isinstance(metric, classes.PerClassMetric)
    y = b.y[:, head.column]
    is_counted = ~y.isnan() if is_per_class or isinstance(metric, classes.Accuracy) else find_known(head, b.y)
    pred = b.pred[:, head.outputs]
    y = y.where(is_counted, 1)  # which every metric accepts
    if head.classes:
        y = y.long()
    elif isinstance(metric, values.R2 | LossRatio):
        center = head.loss.to_predictions(np.zeros((1, 1))).item()
        pred, y = pred - center, y - center
    b = b._replace(pred=pred, y=y, w=b.w * is_counted)
    return [b.w.sum(), *(_sum_per_class(metric, b, unseen=1) if is_per_class else sum_metric(metric, b))]


_FORMULAS: dict[type, Formula] = {
    classes.Accuracy: lambda metric, b: average(_predict_classes(b.pred) == b.y, b.w),
    classes.LogLoss: _sum_log_loss,
    classes.TopKAccuracy: _sum_top_k,
    classes.ConfusionMatrix: _sum_confusions,
    classes.AUC: _sum_auc,
    **dict.fromkeys((classes.Precision, classes.Recall, classes.F1, classes.MeanIoU), _sum_per_class),
    values.MeanSquaredError: lambda metric, b: average(_subtract(b).square(), b.w),
    values.MeanAbsoluteError: lambda metric, b: average(_subtract(b).abs(), b.w),
    values.RootMeanSquaredError: lambda metric, b: [b.w.sum(), weigh(_subtract(b).square(), b.w)],
    values.R2: _sum_r2,
    values.Pinball: _sum_pinball,
    values.Coverage: _sum_coverage,
    values.Deviance: _sum_deviance,
    Perplexity: lambda metric, b: list(run_loss(TokenMean(), b.z, b.y, b.w, b.c)),
    MatchAccuracy: _sum_matches,
    LossRatio: _sum_loss_ratio,
    LabelMean: _sum_labels,
}
