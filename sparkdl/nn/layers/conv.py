"""Convolution over images.

Transposed convolution over images.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, sums_of_products, tree
from sparkdl.nn.gradients import add, add_product, place, wanted
from sparkdl.nn.initializers import HeNormal, Zeros
from sparkdl.nn.layer import Ctx, Grads, Initializer, Layer, Params, ParamSpec, priced
from sparkdl.nn.layers._window import (
    NONE,
    PairLike,
    check_choice,
    check_image,
    check_margin,
    image_window,
    out_size,
    positive,
)
from sparkdl.ops.algorithms import ALGORITHM_CHOICES, Algorithm, Problem, choose, choose_name
from sparkdl.ops.conv_transpose import conv2d_transpose, conv2d_transpose_grad_data, conv2d_transpose_grad_weights
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.pad import MODES, PaddingMode, pad2d, pad2d_grad
from sparkdl.ops.window import Padding, Pair, Window, pair

__all__ = ["Conv2D", "Conv2DTranspose"]


@dataclass(frozen=True)
class Conv2D(Layer):
    """x (N, H, W, C) -> y (N, OH, OW, filters); W (kh, kw, C/groups, filters), b (filters,), absent unless `bias`.

        y[n, h, w, f] = b[f] + sum_ijc x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] W[i, j, c, f]

    `kernel`, `stride` and `dilation` are an integer or (height, width). `padding` is "valid" (none), "same"
    (OH = ceil(H / stride); an odd element goes to the bottom and right, ONNX's SAME_UPPER), p, (ph, pw) or
    ((top, bottom), (left, right)). With `groups`, the k-th of that many equal slices of the channels meets the k-th
    slice of the filters only; groups = C is the depthwise convolution. `padding_mode` says what fills the padding:
    "zeros", "reflect" (mirrored about the edge pixel), "replicate" (the edge pixel) or "circular".

    `algorithm` says how it is computed, not what: "auto" leaves that to a rule that looks at the shapes, "tuned" times
    the candidates once; "im2row", "direct" (stride 1), "fft", "winograd2" and "winograd4" (3x3 at stride 1) take that
    one (see `sparkdl.ops.algorithms`).
    """

    filters: int
    kernel: PairLike
    stride: PairLike = 1
    padding: Padding = "same"
    dilation: PairLike = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()
    padding_mode: PaddingMode = "zeros"
    algorithm: str = "auto"

    def __post_init__(self) -> None:
        positive("Conv2D", "filters", self.filters)
        positive("Conv2D", "groups", self.groups)
        if self.filters % self.groups:
            raise InvalidValueError(
                f"Conv2D(filters={self.filters}, groups={self.groups}): filters must be a multiple of groups."
            )
        check_choice("Conv2D", "padding_mode", self.padding_mode, MODES)
        check_choice("Conv2D", "algorithm", self.algorithm, ALGORITHM_CHOICES)
        self._window((1, 1, self.groups))

    def out_shape(self, in_shape: Shape) -> Shape:
        win = self._window(in_shape)
        if self.padding_mode != "zeros":
            check_margin("Conv2D", in_shape, win.pads, self.padding_mode)
        return (*out_size("Conv2D", in_shape, win), self.filters)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        kernel, c = self._window(in_shape).kernel, in_shape[2]
        specs = {"W": ParamSpec((*kernel, c // self.groups, self.filters), self.init)}
        if self.bias:
            specs["b"] = ParamSpec((self.filters,), Zeros())
        return specs

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        W, win = p["W"], self._window(x.shape[1:])
        if x.shape[3] != W.shape[2] * self.groups:
            raise InvalidValueError(
                f"Conv2D(filters={self.filters}, groups={self.groups}) expects x of shape (N, H, W, "
                f"{W.shape[2] * self.groups}), as its weights {W.shape} say; got {x.shape}. Channels go last."
            )
        self.out_shape(x.shape[1:])
        x, size = np.ascontiguousarray(x, W.dtype), (x.shape[1], x.shape[2])
        if self.padding_mode != "zeros":
            x, win = pad2d(x, win.pads, self.padding_mode), win._replace(pads=NONE)
        algorithm = self._algorithm(x, win)
        return algorithm.forward(x, W, win, self.groups, p["b"] if self.bias else None), (x, size)

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        (x, size), dy = cache, np.ascontiguousarray(dy)
        win = image = self._window((*size, x.shape[3]))
        if self.padding_mode != "zeros":
            win = win._replace(pads=NONE)
        algorithm = self._algorithm(x, win)
        if _is_product(win) and self.groups == 1:
            add_product(place(g, "W"), x.reshape(-1, x.shape[3]).T, dy.reshape(-1, self.filters))
        elif wanted(g, "W"):
            add(place(g, "W"), algorithm.grad_weights(x, dy, win, self.groups))
        if self.bias:
            add(place(g, "b"), channel_sum(dy))
        if not ctx.dx:
            return dy
        dx = algorithm.grad_data(dy, p["W"], (x.shape[1], x.shape[2]), win, self.groups)
        return dx if win is image else pad2d_grad(dx, size, image.pads, self.padding_mode)

    def cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(self._window(in_shape).kernel) * in_shape[2] // self.groups
        return priced(self, in_shape, sums_of_products(math.prod(self.out_shape(in_shape)), taps, self.bias))

    def settled(self, shape: Shape, dtype: str) -> Conv2D:
        """Returns the same layer, computed for any number of rows as for inputs of this shape (N, H, W, C)."""
        problem = Problem(tuple(shape), self.filters, self._window(shape[1:]), self.groups, dtype)
        return replace(self, algorithm=choose_name(self.algorithm, problem))

    def _algorithm(self, x: Array, win: Window) -> Algorithm:
        return choose(self.algorithm, Problem(x.shape, self.filters, win, self.groups, x.dtype.str))

    def _window(self, in_shape: Shape) -> Window:
        win = image_window("Conv2D", in_shape, self.kernel, self.stride, self.padding, self.dilation)
        if in_shape[2] % self.groups:
            raise InvalidValueError(
                f"Conv2D(groups={self.groups}): the channels must be a multiple of groups; samples are {in_shape}."
            )
        return win


def _is_product(win: Window) -> bool:
    """Whether the pixels as they lie are the rows of a matrix product."""
    return win == Window((1, 1))


@dataclass(frozen=True)
class Conv2DTranspose(Layer):
    """x (N, H, W, C) -> y (N, OH, OW, filters); W (kh, kw, C/groups, filters), b (filters,), absent unless `bias`.

        y[n, h*sh - top + i*dh, w*sw - left + j*dw, f] += sum_c x[n, h, w, c] W[i, j, c, f],   and y += b

    the adjoint of a convolution from y to x with the same options (Zeiler et al. 2010). `padding` "same" gives
    OH = H * sh. Otherwise padding is what that convolution pads, so it crops here:
    OH = (H - 1) sh - top - bottom + (kh - 1) dh + 1 + `output_padding`, where output_padding, less than the stride,
    tells apart the image sizes that the convolution maps to one H.
    """

    filters: int
    kernel: PairLike
    stride: PairLike = 1
    padding: Padding = "same"
    output_padding: PairLike = 0
    dilation: PairLike = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()

    def __post_init__(self) -> None:
        positive("Conv2DTranspose", "filters", self.filters)
        positive("Conv2DTranspose", "groups", self.groups)
        if self.filters % self.groups:
            raise InvalidValueError(
                f"Conv2DTranspose(filters={self.filters}, groups={self.groups}): filters must be a multiple of groups."
            )
        win, extra = self._window((1, 1)), self._extra()
        if any(e >= s for e, s in zip(extra, win.stride, strict=True)):
            raise InvalidValueError(
                f"Conv2DTranspose(output_padding={self.output_padding}) must be less than the stride {win.stride}: "
                f"a whole stride more is another row of x."
            )
        if self.padding == "same" and extra != (0, 0):
            raise InvalidValueError('Conv2DTranspose: "same" fixes the output size; leave output_padding at 0.')

    def out_shape(self, in_shape: Shape) -> Shape:
        self._check(in_shape)
        size = self._size((in_shape[0], in_shape[1]))
        if min(size) < 1:
            raise InvalidValueError(
                f"Conv2DTranspose: padding {self.padding} crops all of the output of samples {in_shape}."
            )
        return (*size, self.filters)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self._check(in_shape)
        kernel = self._window((1, 1)).kernel
        specs = {"W": ParamSpec((*kernel, in_shape[2] // self.groups, self.filters), self.init)}
        if self.bias:
            specs["b"] = ParamSpec((self.filters,), Zeros())
        return specs

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        W, (oh, ow, _) = p["W"], self.out_shape(x.shape[1:])
        if x.shape[3] != W.shape[2] * self.groups:
            raise InvalidValueError(
                f"Conv2DTranspose(filters={self.filters}, groups={self.groups}) expects x of shape (N, H, W, "
                f"{W.shape[2] * self.groups}), as its weights {W.shape} say; got {x.shape}. Channels go last."
            )
        x = np.ascontiguousarray(x, W.dtype)
        bias = p["b"] if self.bias else None
        return conv2d_transpose(x, W, (oh, ow), self._window((oh, ow)), self.groups, bias), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        dy = np.ascontiguousarray(dy)
        win = self._window((dy.shape[1], dy.shape[2]))
        g["W"] += conv2d_transpose_grad_weights(cache, dy, win, self.groups)
        if self.bias:
            g["b"] += channel_sum(dy)
        return conv2d_transpose_grad_data(dy, p["W"], win, self.groups) if ctx.dx else dy

    def cost(self, in_shape: Shape) -> Cost:
        """Every product is added to an output that starts at the bias or at zero."""
        win = self._window((1, 1))
        madds = math.prod(in_shape) * math.prod(win.kernel) * self.filters // self.groups
        # The elements of a window that meet in one output lie stride / gcd(stride, dilation) apart.
        axes = zip(in_shape, win.kernel, win.stride, win.dilation, strict=False)
        overlapping = math.prod(min(n, -(-k * math.gcd(s, d) // s)) for n, k, s, d in axes) * in_shape[2] // self.groups
        return priced(self, in_shape, Cost(madds, 2 * madds, 1 + tree(overlapping + 1)))

    def _check(self, in_shape: Shape) -> None:
        check_image("Conv2DTranspose", in_shape)
        if in_shape[2] % self.groups:
            raise InvalidValueError(
                f"Conv2DTranspose(groups={self.groups}): the channels must be a multiple of groups; "
                f"samples are {in_shape}."
            )

    def _extra(self) -> Pair:
        return pair("Conv2DTranspose: output_padding", self.output_padding, 0)

    def _window(self, out_size: Pair) -> Window:
        """The window of the convolution from an output (OH, OW) back to the input."""
        return image_window("Conv2DTranspose", (*out_size, 1), self.kernel, self.stride, self.padding, self.dilation)

    def _size(self, size: Pair) -> Pair:
        win = self._window((1, 1))
        if self.padding == "same":
            return size[0] * win.stride[0], size[1] * win.stride[1]
        axes = zip(size, win.stride, win.pads, win.extent, self._extra(), strict=True)
        oh, ow = ((n - 1) * s - sum(pads) + e + extra for n, s, pads, e, extra in axes)
        return oh, ow
