"""The token-averaged cross-entropy loss of language models."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.losses.basic import Loss, check_target_count, resolve_sample_weights


@dataclass(frozen=True)
class TokenMean(Loss):
    """Averages the cross-entropies that `TextDecoder` outputs over all answer tokens of a minibatch.

    A long answer thus counts more than a short one, however the minibatch is divided among workers.

    Shapes: outputs (N, L), which are 0 outside the answers; targets (N, K), whose first column counts a row's answer
    tokens.
    """

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        check_target_count("TokenMean", z, y)
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        weights = resolve_sample_weights(w, len(z))
        dz = np.repeat(weights.astype(z.dtype)[:, None], z.shape[1], axis=1)
        return float(weights @ z.sum(axis=1, dtype=np.float64)), float(weights @ y[:, 0]), dz

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) != 1 or (target_shape is not None and len(target_shape) != 1):
            raise InvalidValueError(
                f"TokenMean needs one output per token and a vector of token counts; got the shapes {tuple(out_shape)} "
                f"and {target_shape}. Use it with TextDecoder."
            )
