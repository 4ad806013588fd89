"""Locally connected layers over images."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.initializers import HeNormal, PerPositionInitializer
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.base import declare_linear_params, estimate_linear_cost
from sparkdl.nn.layers.window import PairLike, build_sliding_window, compute_output_size
from sparkdl.ops.local import locally_connected2d, locally_connected2d_grad_data, locally_connected2d_grad_weights
from sparkdl.ops.window import Padding, Window


@dataclass(frozen=True)
class LocallyConnected2D(Layer):
    """Like `Conv2D`, but with separate weights at every output position (LeCun 1989).

    `y[n, h, w, f] = b[h, w, f] + sum_ijc x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] W[h, w, i, j, c, f]`

    Here (sh, sw) is the stride, (dh, dw) the dilation, (kh, kw) the kernel size and (top, left) the padding.

    Shapes: input (N, H, W, C); output (N, OH, OW, filters); parameters W (OH, OW, kh, kw, C, filters), b (OH, OW,
    filters).

    Args:
        filters: Number of output channels.
        kernel: Kernel size, as an integer or (height, width).
        stride: Step between windows, as an integer or one per spatial axis.
        padding: "valid" (none), "same", p, (ph, pw) or ((top, bottom), (left, right)).
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    filters: int
    kernel: PairLike
    stride: PairLike = 1
    padding: Padding = "valid"
    dilation: PairLike = 1
    bias: bool = True
    init: Initializer = HeNormal()

    def __post_init__(self) -> None:
        check_positive("LocallyConnected2D", "filters", self.filters)
        self._build_sliding_window((1, 1, 1))

    def out_shape(self, in_shape: Shape) -> Shape:
        size = compute_output_size("LocallyConnected2D", in_shape, self._build_sliding_window(in_shape))
        return (*size, self.filters)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        y, window = self.out_shape(in_shape), (*self._build_sliding_window(in_shape).kernel, in_shape[2])
        weights = ParamSpec((*y[:2], *window, self.filters), PerPositionInitializer(self.init))
        return declare_linear_params(weights, y, self.bias)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        W, win = p["W"], self._build_sliding_window(x.shape[1:])
        if (*compute_output_size("LocallyConnected2D", x.shape[1:], win), x.shape[3]) != (*W.shape[:2], W.shape[4]):
            raise InvalidValueError(
                f"LocallyConnected2D: weights {W.shape} do not match x {x.shape}; the size of the images is fixed "
                f"when the parameters are initialized."
            )
        y = locally_connected2d(np.asarray(x, W.dtype), W, win)
        if self.bias:
            y += p["b"]
        return y, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, win = cache, self._build_sliding_window(cache.shape[1:])
        g["W"] += locally_connected2d_grad_weights(x, dy, win)
        if self.bias:
            g["b"] += dy.sum(axis=0)
        return locally_connected2d_grad_data(dy, p["W"], (x.shape[1], x.shape[2]), win) if ctx.dx else dy

    def estimate_cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(self._build_sliding_window(in_shape).kernel) * in_shape[2]
        return estimate_linear_cost(self, in_shape, taps, self.bias)

    def _build_sliding_window(self, in_shape: Shape) -> Window:
        return build_sliding_window(
            "LocallyConnected2D", in_shape, self.kernel, self.stride, self.padding, self.dilation
        )
