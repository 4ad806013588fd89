"""Ensembles within one network, whose members share most weights.

See BatchEnsemble (Wen et al. 2020, arXiv:2002.06715) and TabM (Gorishniy et al. 2025, arXiv:2410.24210).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Label, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator
from sparkdl.nn.initializers import MemberUniform, Signs, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.base import estimate_linear_cost
from sparkdl.nn.losses.basic import Loss, resolve_sample_weights
from sparkdl.ops.members import scale_copies, scale_copies_grad
from sparkdl.ops.scratch import allocate_aligned

FEW_ROWS = 16


@dataclass(frozen=True)
class Members(Layer):
    """Gives each ensemble member its own scaled copy of the input: `y[n, k] = x[n] * r[k]`.

    Shapes: input (N, D); output (N, count, D); parameter r (count, D).

    Args:
        count: Number of ensemble members.
        init: Initializer for the scales r.
    """

    count: int
    init: Initializer = Signs()

    def __post_init__(self) -> None:
        check_positive("Members", "count", self.count)

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) != 1:
            raise InvalidValueError(
                f"The Members layer takes samples of shape (features,); got {tuple(in_shape)}. Add a Flatten layer "
                "before this layer."
            )
        return (self.count, *in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"r": ParamSpec(self.out_shape(in_shape), self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        return scale_copies(x, p["r"]), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        dx, dr = scale_copies_grad(cache, p["r"], dy)
        add_gradient(get_accumulator(g, "r"), dr)
        return dx if ctx.dx else dy


@dataclass(frozen=True)
class MemberDense(Layer):
    """Dense layer with separate weights for each ensemble member: `y[n, k] = x[n, k] W[k] + b[k]`.

    Shapes: input (N, K, D); output (N, K, units); parameters W (K, D, units), b (K, units).

    Args:
        units: Number of outputs per member.
        init: Initializer for the weights.
    """

    units: int
    init: Initializer = MemberUniform()

    def __post_init__(self) -> None:
        check_positive("MemberDense", "units", self.units)

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) != 2:
            raise InvalidValueError(
                f"MemberDense takes samples of shape (ensemble members, features); got {tuple(in_shape)}. Add a "
                "Members layer before this layer."
            )
        return (in_shape[0], self.units)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        members, units = self.out_shape(in_shape)
        return {"W": ParamSpec((members, in_shape[1], units), self.init), "b": ParamSpec((members, units), Zeros())}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        products = np.matmul(x.transpose(1, 0, 2), p["W"])
        return np.add(products.transpose(1, 0, 2), p["b"], order="C"), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, d = cache.transpose(1, 2, 0), dy.transpose(1, 0, 2)
        add_gradient(get_accumulator(g, "W"), np.matmul(x, d))
        add_gradient(get_accumulator(g, "b"), dy.sum(axis=0))
        if not ctx.dx:
            return dy
        dx = allocate_aligned(cache.shape, np.result_type(dy, p["W"]))  # contiguous, so that no later kernel copies it
        np.matmul(d, p["W"].transpose(0, 2, 1), out=dx.transpose(1, 0, 2))
        return dx

    def estimate_cost(self, in_shape: Shape) -> Cost:
        self.out_shape(in_shape)
        return estimate_linear_cost(self, in_shape, in_shape[1], has_bias=True)


@dataclass(frozen=True)
class MemberMean(Loss):
    """Averages a loss over the K members of an ensemble: `loss_n = mean_k loss(z[n, k], y_n)`.

    The network's output has shape (N, K, ...). The prediction is the mean of the members' predictions.

    Args:
        loss: The loss applied to each member.
    """

    target = "classes"  # replaced by the inner loss's value in __post_init__

    loss: Loss

    def __post_init__(self) -> None:
        for name in ("target", "from_logits", "comparable", "of_errors", "unit"):
            object.__setattr__(self, name, getattr(self.loss, name))

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        rows, members = z.shape[:2]
        if len(y) != rows:
            raise InvalidValueError(f"MemberMean takes a target for each of the {rows} rows; got {len(y)}.")
        weights = resolve_sample_weights(w, rows).repeat(members)
        loss, weight, dz = self.loss(z.reshape(rows * members, *z.shape[2:]), y.repeat(members, axis=0), weights)
        dz /= members
        return loss / members, weight / members, dz.reshape(z.shape)

    def to_predictions(self, z: Array) -> Array:
        rows, members = z.shape[:2]
        predictions = self.loss.to_predictions(z.reshape(rows * members, *z.shape[2:]))
        predictions = predictions.reshape(rows, members, *predictions.shape[1:])
        if rows > FEW_ROWS and predictions.dtype.kind == "f" and predictions[0, 0].size > 1:
            return np.asarray(np.einsum("nk...->n...", predictions) / members)  # equal sums, several times as fast
        return np.asarray(np.add.reduce(predictions, axis=1) / members)

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        return self.loss.infer_prediction_shape(out_shape[1:])

    def with_resolved_class_weights(self, classes: Sequence[Label], counts: Sequence[int] | None = None) -> Loss:
        return replace(self, loss=self.loss.with_resolved_class_weights(classes, counts))

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if len(out_shape) < 2:
            raise InvalidValueError(
                f"MemberMean takes outputs (K, ...) of K ensemble members; the net gives {tuple(out_shape)}. End the "
                "network with a MemberDense layer."
            )
        try:
            self.loss.check_shapes(out_shape[1:], classes, target_shape)
        except ValueError as e:
            raise InvalidValueError(f"MemberMean cannot apply its loss to the output of an ensemble member: {e}") from e
