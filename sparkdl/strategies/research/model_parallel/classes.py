"""Vocabulary-parallel cross-entropy, in which each worker holds the logits of some classes.

With very many classes, the logits are larger than the weights. Workers exchange only a few scalars per row (Shoeybi et
al. 2019, arXiv:1909.08053, section 3).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn import SoftmaxCrossEntropy
from sparkdl.nn.losses.basic import resolve_sample_weights, valid_label_mask
from sparkdl.strategies.research.model_parallel.rows import TensorParallelExchange


class ShardedLossResult(NamedTuple):
    """The loss and gradient of a cross-entropy whose logits are sharded by class across workers.

    The microbatch has N samples (rows). This worker holds the labels of n samples and the logits of k classes.

    Attributes:
        loss: Loss summed over the local rows.
        weight: Sample weight summed over the local rows.
        dz: Gradient (N, k) with respect to the local logits.
        ranks: Number of classes (n,) that score above the true class.
        weights: Sample weight (n,) of each local row.
    """

    loss: float
    weight: float
    dz: Array
    ranks: Array
    weights: Array

    @property
    def top_k_metric_inputs(self) -> tuple[float, float, Array, Array]:
        """The inputs for loss and top-k accuracy: (loss sum, weight sum, true-class positions, sample weights)."""
        return self.loss, self.weight, self.ranks, self.weights


class VocabParallelCrossEntropy:
    """Softmax cross-entropy over logits that are sharded by class across tensor-parallel workers."""

    def __init__(self, loss: SoftmaxCrossEntropy, classes: int, sharing: TensorParallelExchange) -> None:
        self._loss, self._classes, self._sharing = loss, classes, sharing
        self._own = sharing.get_feature_shard(classes)
        self._costs = loss.build_class_weights(classes)

    def __call__(self, z: Array, y: Array, w: Array | None) -> ShardedLossResult:
        """Compute the cross-entropy and its gradient together with the other tensor-parallel workers.

        `z` (N, k) holds the logits of this worker's k classes for all N samples. `y` and `w` (n,) are the labels and
        weights of this worker's n samples.
        """
        sharing, smooth, c = self._sharing, self._loss.label_smoothing, self._costs
        kept = valid_label_mask("SoftmaxCrossEntropy", y, len(y), self._classes, self._loss.ignore_index)
        weights = resolve_sample_weights(w, len(y)) * kept
        every = sharing.gather(np.stack([np.where(kept, y, 0), weights], axis=1))
        labels, rows = every[:, 0].astype(np.int64), np.arange(len(z))
        here = (labels >= self._own.start) & (labels < self._own.stop)
        at = np.where(here, labels - self._own.start, 0)
        top = z.max(axis=1).astype(np.float64)
        sharing.reduce(top, "max")
        e = np.exp(z - top[:, None].astype(z.dtype))
        z_label, uniform = np.where(here, z[rows, at], 0.0), c[self._own] * (smooth / self._classes)
        sums = np.stack([e.sum(axis=1, dtype=np.float64), z_label, z @ uniform])
        sharing.reduce(sums.reshape(-1), "sum")
        total, z_label, z_uniform = sums
        sharp = (1 - smooth) * c[labels]
        mass = every[:, 1] * (sharp + smooth * c.mean())  # total mass of the target distribution
        losses = mass * (top + np.log(total)) - every[:, 1] * (sharp * z_label + z_uniform)
        dz = e * (mass / total)[:, None].astype(z.dtype) - (every[:, 1, None] * uniform).astype(z.dtype)
        dz[rows[here], at[here]] -= (every[:, 1] * sharp)[here].astype(z.dtype)
        own = sharing.local_row_range
        weight = float((weights * c[labels[own]]).sum())
        ranks = self._count_classes_above_label(z, z_label, labels, total)[own]
        return ShardedLossResult(float(losses[own].sum()), weight, dz, ranks, weights)

    def _count_classes_above_label(self, z: Array, z_label: Array, labels: Array, softmax_denominator: Array) -> Array:
        """Count the classes that score above the true class, breaking ties by class index."""
        right = z_label[:, None].astype(z.dtype)
        before = (z == right) & (np.arange(self._own.start, self._own.stop) < labels[:, None])
        ranks = ((z > right) | before).sum(axis=1)
        self._sharing.reduce(ranks, "sum")
        return np.where(np.isfinite(softmax_denominator), ranks, self._classes)  # NaN counts as a wrong prediction
