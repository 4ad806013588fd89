"""The perplexity metric of language models."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn import TokenMean
from sparkdl.train.metrics.regression import RowAveragedMetric


@dataclass(frozen=True)
class Perplexity(RowAveragedMetric):
    """The exponential of a language model's cross-entropy per answer token. A perfect model has the perplexity 1."""

    name = "perplexity"

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += TokenMean()(z, y, w)[:2]

    def result(self, acc: Array) -> float:
        return float(np.exp(super().result(acc)))
