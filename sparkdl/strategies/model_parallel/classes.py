"""Cross-entropy where each worker has the outputs of some classes: no worker ever sees those of all.

With a million classes the outputs of a minibatch take more bytes than its layers' weights. What the workers exchange in
their place are a few numbers for each row (Shoeybi et al. 2019, arXiv:1909.08053, section 3).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn import SoftmaxCrossEntropy
from sparkdl.nn.losses.basic import kept_labels, row_weights
from sparkdl.strategies.model_parallel.rows import RowExchange

__all__ = ["Judged", "SlicedCrossEntropy"]


class Judged(NamedTuple):
    """What is known of the outputs for N rows, of which n are this worker's.

    loss, weight: sums over own rows. dz (N, k): the gradient of the loss of all rows, for this worker's classes.
    ranks, weights (n,): how many classes count before the right one, and the weight of each row.
    """

    loss: float
    weight: float
    dz: Array
    ranks: Array
    weights: Array

    @property
    def told(self) -> tuple[float, float, Array, Array]:
        """What `MetricSet.update_ranks` takes."""
        return self.loss, self.weight, self.ranks, self.weights


class SlicedCrossEntropy:
    """`SoftmaxCrossEntropy` over `classes` classes, of which this worker has a slice, for rows that are shared."""

    def __init__(self, loss: SoftmaxCrossEntropy, classes: int, sharing: RowExchange) -> None:
        self._loss, self._classes, self._sharing = loss, classes, sharing
        self._own = sharing.slice_of(classes)
        self._costs = loss.costs(classes)

    def __call__(self, z: Array, y: Array, w: Array | None) -> Judged:
        """z (N, k): all rows, own classes; y, w (n,): own rows, as a loss takes them."""
        sharing, smooth, c = self._sharing, self._loss.label_smoothing, self._costs
        kept = kept_labels("SoftmaxCrossEntropy", y, len(y), self._classes, self._loss.ignore_index)
        weights = row_weights(w, len(y)) * kept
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
        mass = every[:, 1] * (sharp + smooth * c.mean())  # of what the outputs are compared with
        losses = mass * (top + np.log(total)) - every[:, 1] * (sharp * z_label + z_uniform)
        dz = e * (mass / total)[:, None].astype(z.dtype) - (every[:, 1, None] * uniform).astype(z.dtype)
        dz[rows[here], at[here]] -= (every[:, 1] * sharp)[here].astype(z.dtype)
        own = sharing.own_rows
        weight = float((weights * c[labels[own]]).sum())
        return Judged(float(losses[own].sum()), weight, dz, self._ranks(z, z_label, labels, total)[own], weights)

    def _ranks(self, z: Array, z_label: Array, labels: Array, total: Array) -> Array:
        """How many classes have a greater output than the right one, or an equal one and a smaller number."""
        right = z_label[:, None].astype(z.dtype)
        before = (z == right) & (np.arange(self._own.start, self._own.stop) < labels[:, None])
        ranks = ((z > right) | before).sum(axis=1)
        self._sharing.reduce(ranks, "sum")
        return np.where(np.isfinite(total), ranks, self._classes)  # NaN is never right
