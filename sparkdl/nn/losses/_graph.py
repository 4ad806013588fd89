"""An imported loss, which is stored as a graph of operators."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.fields import check_fields
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.losses.basic import Loss, resolve_sample_weights
from sparkdl.ops.activation import sigmoid


@dataclass(frozen=True)
class GraphLoss(Loss):
    """A loss that `fit` has imported from PyTorch. It trains, and is saved and loaded, without PyTorch.

    Args:
        graph: Maps each row's outputs and targets, flattened and concatenated, to its loss and its weight (N, 2).
        target_shape: Shape of one row's targets.
        target: "values" for real-valued targets, or "classes" for class indices (N,).
        link: The function from outputs to predictions. "softmax" normalizes axis 1.
        from_logits: Whether the predictions are probabilities.
        comparable: Whether predictions can be compared with the targets. If False, no metrics are available.
        ignore_index: A class label whose rows are ignored. `fit` drops them from the data.
        is_batch_mean: Whether the graph gives every row the mean loss of its batch, which rules out sample weights.
    """

    graph: Layer
    target_shape: Shape = ()
    target: Literal["classes", "values"] = field(default="values", kw_only=True)  # type: ignore[misc]
    link: Literal["identity", "sigmoid", "softmax", "exp"] = field(default="identity", kw_only=True)
    from_logits: bool = field(default=False, kw_only=True)  # type: ignore[misc]
    comparable: bool = field(default=True, kw_only=True)  # type: ignore[misc]
    ignore_index: int | None = field(default=None, kw_only=True)
    is_batch_mean: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        check_fields(self)
        object.__setattr__(self, "target_shape", tuple(self.target_shape))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        rows = len(z)
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        if len(y) != rows:
            raise InvalidValueError(f"GraphLoss needs one target for each row; got {len(y)} for {rows} rows.")
        if not rows:
            return 0.0, 0.0, np.zeros_like(z)
        w = resolve_sample_weights(w, rows)
        if self.is_batch_mean and (w != w[0]).any():
            raise InvalidValueError(
                'With sample weights, the loss must return one value per row; got one number. Use reduction="none".'
            )
        x = np.concatenate([z.reshape(rows, -1), y.reshape(rows, -1)], axis=1, dtype=z.dtype)
        ctx = Ctx()
        terms, cache = self.graph.forward({}, x, ctx)
        dx = self.graph.backward({}, cache, np.outer(w, (1, 0)).astype(z.dtype), {}, ctx)
        loss, weight = w @ terms
        return float(loss), float(weight), dx[:, : z[0].size].reshape(z.shape)

    def to_predictions(self, z: Array) -> Array:
        if self.link == "softmax":
            e = np.exp(z - z.max(axis=1, keepdims=True))
            return np.asarray(e / e.sum(axis=1, keepdims=True))
        return sigmoid(z) if self.link == "sigmoid" else np.exp(z) if self.link == "exp" else z

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if classes not in (None, expected := max(2, math.prod(out_shape))):
            raise InvalidValueError(f"The network's outputs {out_shape} stand for {expected} classes; got {classes}.")
        if target_shape is not None and math.prod(target_shape) != math.prod(self.target_shape):
            raise InvalidValueError(f"GraphLoss takes targets of shape {self.target_shape}; got {target_shape}.")
        self.graph.out_shape((math.prod(out_shape) + math.prod(self.target_shape),))
