"""The loss of the recommender's network."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.next_item import LOSS, TARGETS
from sparkdl.nn.losses.basic import Loss, resolve_sample_weights


@dataclass(frozen=True)
class SampledSoftmax(Loss):
    """Sampled softmax cross-entropy for `NextItem`. The network sums it per row, and this loss averages the sums.

    Shapes: outputs (N, 3). The loss ignores the targets (N,), which are for the metrics.
    """

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        if y.shape != z.shape[:1]:
            raise InvalidValueError(f"SampledSoftmax needs targets of shape {z.shape[:1]}; got {y.shape}.")
        w = resolve_sample_weights(w, len(z))
        dz = np.zeros_like(z)
        dz[:, LOSS] = w
        return float(w @ z[:, LOSS]), float(w @ z[:, TARGETS]), dz

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if out_shape != (3,) or target_shape not in (None, ()):
            raise InvalidValueError(
                f"SampledSoftmax needs the outputs (3,) of NextItem and scalar targets; got {tuple(out_shape)} and "
                f'{target_shape}. Use the model "recommender".'
            )
