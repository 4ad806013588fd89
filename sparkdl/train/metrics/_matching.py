"""The metric of the in-batch contrastive loss."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.losses.contrastive import compare_with_candidates
from sparkdl.train.metrics.regression import RowAveragedMetric


@dataclass(frozen=True)
class MatchAccuracy(RowAveragedMetric):
    """Fraction of queries that are more similar to their positive than to every negative of `nn.InBatchContrastive`."""

    name = "match_accuracy"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        for own, similarities in compare_with_candidates(z, y, w):
            positives = similarities[np.arange(len(own)), own]
            similarities[np.arange(len(own)), own] = -np.inf
            acc += w[own] @ (positives > similarities.max(axis=1)), w[own].sum()
