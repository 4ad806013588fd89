"""Mixup: training on convex combinations of pairs of rows (Zhang et al. 2018)."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.shards.seeding import create_generator
from sparkdl.nn import Loss

MIXUP = 4  # random stream ID in the seed tuple (seed, stream, epoch, row)


@dataclass(frozen=True)
class MixupCoefficients:
    """Mixup coefficients of a minibatch: row i becomes share[i] x[i] + (1 - share[i]) x[partner[i]]."""

    share: Array
    partner: Array

    def mix_inputs(self, x: Array) -> Array:
        """Apply mixup to x (N, ...): replace each row with a weighted average of itself and its randomly paired row."""
        share = self.share.astype(x.dtype).reshape(-1, *[1] * (x.ndim - 1))
        mixed: Array = share * x + (1 - share) * x[self.partner]
        return mixed

    def loss(self, loss: Loss, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        """Return the mixup loss sum, the sample weight sum and the gradient with respect to the outputs z.

        The loss of a row is the weighted average of its losses for its own target and for its paired row's target.
        `loss` is the model's loss function, y holds the targets, and w the sample weights (N,) or None.
        """
        w = np.ones(len(z)) if w is None else w
        own, own_weight, dz = loss(z, y, w * self.share)
        other, other_weight, dz_other = loss(z, y[self.partner], w[self.partner] * (1 - self.share))
        return own + other, own_weight + other_weight, dz + dz_other


def draw_mixup_coefficients(alpha: float, seed: int, epoch: int, rows: Array) -> MixupCoefficients:
    """Draw each row's mixup weight from Beta(alpha, alpha), and choose another row of the batch to mix it with.

    `rows` (N,) holds the rows' indices in the whole dataset, which seed the draws.
    """
    generators = (create_generator(seed, MIXUP, epoch, row) for row in rows.tolist())
    drawn = [(rng.beta(alpha, alpha), rng.random()) for rng in generators]
    share, sort_key = np.array(drawn, np.float64).reshape(len(rows), 2).T
    order = np.argsort(sort_key, kind="stable")
    partner = np.empty(len(rows), np.intp)
    partner[order] = np.roll(order, 1)
    return MixupCoefficients(share, partner)
