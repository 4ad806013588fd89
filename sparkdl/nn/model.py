"""A model: a network, the loss it is trained with, and the shape of its input."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.compiled import enabled
from sparkdl.compiled.tiles import wide
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Inputs
from sparkdl.nn.containers.sequential import Sequential, run_backward, run_forward
from sparkdl.nn.gradients import Gradients, zero_untouched
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layers.activation import Sigmoid, Softmax
from sparkdl.nn.layout import Constants, Layout
from sparkdl.nn.losses.basic import Loss

__all__ = ["Model", "Objective", "Sums"]

Objective = Callable[[Array, Array, Array | None], tuple[float, float, Array]]  # called as a Loss
CHUNK_ROWS = 1024  # rows a prediction holds in flight at once, fewer where
CHUNK_BYTES = 32 << 20  # the input of one layer or, but for the first LEAST_ROWS, those of all layers take more:
LEAST_ROWS = 8  # what one has written is then still in the cache when the next reads it
NARROW = 4  # times as much may all layers take without AVX-512: fewer, larger products count for more there than caches


class Sums(NamedTuple):
    """What one pass over a batch adds up to: loss (weighted sum), weight, rows. Divided only after the reduction."""

    loss: float
    weight: float
    rows: int


@dataclass(frozen=True)
class Model:
    """`net` maps x (N, *in_shape) to outputs z; `loss` compares z with targets and links z to predictions.

    All methods are pure functions of the flat parameter vector described by `layout`. Frozen parameters are
    `constants` of the model and have no place in the vector (see `freeze`).
    """

    net: Layer
    loss: Loss
    in_shape: Shape
    constants: Constants | None = None

    def __post_init__(self) -> None:
        """Raises ValueError where net, loss and in_shape do not fit each other."""
        if not isinstance(self.in_shape, Inputs):
            object.__setattr__(self, "in_shape", tuple(self.in_shape))
        self.loss.check(self.out_shape)
        last = self.net
        while isinstance(last, Sequential) and last.layers:
            last = last.layers[-1]
        if self.loss.from_logits and isinstance(last, Softmax | Sigmoid):
            raise InvalidValueError(
                f"{type(self.loss).__name__} takes logits and applies the link itself, but the net ends in {last}. "
                f"Leave that layer out; predictions are probabilities all the same."
            )

    @cached_property
    def layout(self) -> Layout:
        """Names and places of the parameters."""
        return Layout(self.net.specs(self.in_shape), self.constants)

    @cached_property
    def out_shape(self) -> Shape:
        """Shape of one sample's output z."""
        return self.net.out_shape(self.in_shape)

    def with_rows(self, rows: Mapping[str, int]) -> Model:
        """The same model, where these parameters have other numbers of rows: tables of which a part is at hand."""
        model = copy.copy(self)
        vars(model)["layout"] = self.layout.resized(rows)  # all else that the model knows of itself still holds
        return model

    def init(self, rng: np.random.Generator, dtype: Any = np.float32) -> Array:
        """Fresh parameters (layout.size,)."""
        return self.layout.init(rng, dtype)

    def rows_at_once(self, dtype: Any) -> int:
        """Samples of this dtype that `outputs` takes at a time: 1024, fewer where they or their layers are large."""
        most: int = CHUNK_BYTES // np.dtype(dtype).itemsize
        factor = NARROW if enabled(dtype) and not wide() else 1
        fit = max(LEAST_ROWS, factor * most // max(self._moved, 1))
        return max(1, min(CHUNK_ROWS, fit, most // max(math.prod(self.in_shape), 1)))

    @cached_property
    def _moved(self) -> int:
        """Numbers of one sample that the layers read and write."""
        cost = self.net.cost(self.in_shape)
        return cost.moved - cost.parameters

    def outputs(self, params: Array, x: Array) -> Array:
        """x (N, *in_shape) -> z (N, *out_shape), in evaluation mode, a bounded number of rows at a time."""
        self._check_input(x)
        p, ctx = self.layout.tree(params), Ctx(keep=False)
        z = np.empty((len(x), *self.out_shape), params.dtype)
        step = self.rows_at_once(params.dtype)
        for at in range(0, len(x), step):
            rows = slice(at, at + step)
            z[rows] = self.net.forward(p, self.taken(x[rows], params.dtype), ctx)[0]
        return z

    def taken(self, x: Array, dtype: Any) -> Array:
        """x as the net takes it: in the parameters' dtype, but for named parts, whose indices that might round."""
        return x if isinstance(self.in_shape, Inputs) else x.astype(dtype, copy=False)

    def predict(self, params: Array, x: Array) -> Array:
        """x (N, *in_shape) -> predictions (N, ...): class probabilities for classification, values otherwise."""
        return self.loss.link(self.outputs(params, x))

    def accumulate(
        self,
        params: Array,
        grad: Array,
        x: Array,
        y: Array,
        w: Array | None,
        ctx: Ctx,
        objective: Objective | None = None,
        first: bool = False,
    ) -> tuple[Sums, Array]:
        """Adds into grad (layout.size,) what `Layer.backward` defines for one batch; returns its sums and outputs z.

        x (N, *in_shape); y (N, ...) as the loss takes it; w (N,) sample weights or None for ones; z (N, *out_shape).
        `objective` stands in for the loss where training minimises another one than the model is judged by.
        With `first`, grad is what this batch gives: what stood there does not count. Otherwise a batch of no rows
        changes nothing. One of no rows goes the whole way where workers communicate within the pass.
        """
        self._check_input(x)
        if len(x) == 0 and ctx.exchange.allreduce is None:
            if first:
                grad[: self.layout.size] = 0
            return Sums(0.0, 0.0, 0), np.zeros((0, *self.out_shape), params.dtype)
        z, cache = self.forward(params, x, ctx)
        with ctx.span("loss"):
            loss, weight, dz = (objective or self.loss)(z, y, w)
        self.backward(params, cache, dz, grad, replace(ctx, dx=False), first)  # nothing stands before the input
        return Sums(loss, weight, len(x)), z

    def forward(self, params: Array, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        """x (N, *in_shape) -> outputs z (N, *out_shape), and what `backward` needs."""
        self._check_input(x)
        return run_forward(self.net, self.layout.tree(params), self.taken(x, params.dtype), ctx)

    def backward(self, params: Array, cache: Any, dz: Array, grad: Array, ctx: Ctx, first: bool = False) -> Array:
        """Adds the gradients of all parameters into grad (layout.size,), from dz, that of the outputs.

        Returns the gradient of the input (N, *in_shape), which has no meaning unless ctx.dx asks for it. With `first`,
        what stood in grad does not count.
        """
        g = Gradients(self.layout.tree(grad), fresh=first)
        dz = dz.astype(params.dtype, copy=False)  # a loss of one's own may compute in the targets' float64
        dx = run_backward(self.net, self.layout.tree(params), cache, dz, g, ctx)
        zero_untouched(g)
        return dx

    def _check_input(self, x: Array) -> None:
        # Said here for all nets, since some layers, such as Flatten, would take any shape.
        if x.shape[1:] != self.in_shape:
            expected = ", ".join(["N", *map(str, self.in_shape)])
            raise InvalidValueError(f"The model takes x of shape ({expected}); got {x.shape}. Reshape it?")
