"""Max, average, global and adaptive pooling."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params, add_memory_cost
from sparkdl.nn.layers import window
from sparkdl.nn.layers.base import Layer1D
from sparkdl.ops import adaptive
from sparkdl.ops.pool import avg_pool, avg_pool_grad, count_window_elements, max_pool, max_pool_grad, max_pool_values
from sparkdl.ops.window import Padding, Pads, Pair, Window, to_height_width


@dataclass(frozen=True)
class MaxPool2D(Layer):
    """2D max pooling.

    Padding acts as -inf and may be at most half the window. NaN propagates. On ties, the gradient goes to the first
    maximum.

    Shapes: input (N, H, W, C); output (N, OH, OW, C).

    Args:
        size: Window size, as an integer or one per spatial axis.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", p, (ph, pw) or ((top, bottom), (left, right)).
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.

    Example:
        >>> from sparkdl import nn
        >>> nn.MaxPool2D(2).out_shape((28, 28, 8))
        (14, 14, 8)
    """

    size: window.PairLike = 2
    stride: window.PairLike | None = None
    padding: Padding = "valid"
    ceil_mode: bool = False
    dilation: window.PairLike = 1

    def __post_init__(self) -> None:
        build_pooling_window(self, (1, 1, 1))

    def out_shape(self, in_shape: Shape) -> Shape:
        win, _ = build_pooling_window(self, in_shape)
        size = window.compute_output_size("MaxPool2D", in_shape, win)
        if win.dilation != (1, 1) and not count_window_elements((in_shape[0], in_shape[1]), win).all():
            raise InvalidValueError(
                f"MaxPool2D: with dilation {win.dilation} and padding {win.pads} some pooling windows cover only "
                f"padding for inputs of shape {tuple(in_shape)}. Reduce the dilation or the padding."
            )
        return (*size, in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        self.out_shape(x.shape[1:])
        win, size = build_pooling_window(self, x.shape[1:])[0], (x.shape[1], x.shape[2])
        if not ctx.keep:
            y = max_pool_values(x, win)
            return y, (y, size)
        y, argmax = max_pool(x, win)
        return y, (argmax, size)

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        argmax, size = cache
        return max_pool_grad(dy, argmax, size, build_pooling_window(self, (*size, 1))[0])

    def estimate_cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(build_pooling_window(self, in_shape)[0].kernel)
        operations = Cost(work=(taps - 1) * math.prod(self.out_shape(in_shape)), depth=compute_reduction_depth(taps))
        return add_memory_cost(self, in_shape, operations)


@dataclass(frozen=True)
class AvgPool2D(Layer):
    """2D average pooling. Padding may be at most half the window.

    Shapes: input (N, H, W, C); output (N, OH, OW, C).

    Args:
        size: Window size, as an integer or one per spatial axis.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", p, (ph, pw) or ((top, bottom), (left, right)).
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        count_include_pad: Whether padding zeros count toward the mean. Padding added by `ceil_mode` never does.
    """

    size: window.PairLike = 2
    stride: window.PairLike | None = None
    padding: Padding = "valid"
    ceil_mode: bool = False
    count_include_pad: bool = False

    def __post_init__(self) -> None:
        build_pooling_window(self, (1, 1, 1))

    def out_shape(self, in_shape: Shape) -> Shape:
        win, _ = build_pooling_window(self, in_shape)
        return (*window.compute_output_size("AvgPool2D", in_shape, win), in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Pair]:
        window.compute_output_size("AvgPool2D", x.shape[1:], build_pooling_window(self, x.shape[1:])[0])
        size = x.shape[1], x.shape[2]
        return avg_pool(x, *self._build_window_and_divisors(size)), size

    def backward(self, p: Params, cache: Pair, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return avg_pool_grad(dy, cache, *self._build_window_and_divisors(cache))

    def estimate_cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(build_pooling_window(self, in_shape)[0].kernel)
        operations = Cost(work=taps * math.prod(self.out_shape(in_shape)), depth=compute_reduction_depth(taps) + 1)
        return add_memory_cost(self, in_shape, operations)

    def _build_window_and_divisors(self, size: Pair) -> tuple[Window, Array]:
        win, pads = build_pooling_window(self, (*size, 1))
        return win, count_window_elements(size, win, pads if self.count_include_pad else ((0, 0), (0, 0)))


@dataclass(frozen=True)
class GlobalAvgPool(Layer):
    """Averages each channel over all positions.

    Shapes: input (N, T, C), (N, H, W, C) or (N, D, H, W, C); output (N, C).

    Args:
        mask_value: For sequences, steps whose features all equal this value are ignored. A fully masked sequence gives
            0.
    """

    mask_value: float | None = None

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) not in (2, 4):
            window.check_image_shape("GlobalAvgPool", in_shape)
        if len(in_shape) != 2 and self.mask_value is not None:
            raise InvalidValueError(
                f"GlobalAvgPool(mask_value={self.mask_value}) takes sequences (T, C); got {in_shape}. Omit mask_value "
                "for images and volumes."
            )
        return in_shape[-1:]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Shape, Array | None]]:
        self.out_shape(x.shape[1:])
        keep = window.find_unmasked_steps(x, self.mask_value)
        if keep is None:
            return x.mean(axis=tuple(range(1, x.ndim - 1))), (x.shape, None)
        weights = keep / np.maximum(keep.sum(axis=1, keepdims=True), 1).astype(x.dtype)
        return np.einsum("nt,ntc->nc", weights, x), (x.shape, weights)

    def backward(self, p: Params, cache: tuple[Shape, Array | None], dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, weights = cache
        if weights is not None:
            dx: Array = weights[:, :, None] * dy[:, None]
            return dx
        each = dy / math.prod(shape[1:-1])
        return np.broadcast_to(each.reshape(len(dy), *[1] * (len(shape) - 2), shape[-1]), shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        self.out_shape(in_shape)
        depth = compute_reduction_depth(math.prod(in_shape[:-1])) + 1
        return add_memory_cost(self, in_shape, Cost(work=math.prod(in_shape), depth=depth))


def build_pooling_window(layer: MaxPool2D | AvgPool2D, in_shape: Shape) -> tuple[Window, Pads]:
    """Resolve a pooling layer's size, stride, dilation and padding for an input shape.

    Return the `Window`, whose padding includes any extra that `ceil_mode` needs, and the padding without that extra.
    """
    name = type(layer).__name__
    size = to_height_width(f"{name}: size", layer.size)
    stride = size if layer.stride is None else layer.stride
    dilation = layer.dilation if isinstance(layer, MaxPool2D) else 1
    win = window.build_sliding_window(name, in_shape, size, stride, layer.padding, dilation)
    if any(2 * max(pads) > k for pads, k in zip(win.pads, win.dilated_kernel_size, strict=True)):
        raise InvalidValueError(
            f"{name}: padding must be at most half the size of the pooling window, or a window could cover only "
            f"padding; got padding {win.pads} with size {win.dilated_kernel_size}."
        )
    if not layer.ceil_mode:
        return win, win.pads
    # A single window that overhangs the padded input is cut to it, so that memory does not grow with the window.
    padded = (n + sum(pads) for n, pads in zip(in_shape, win.pads, strict=False))
    spans = zip(padded, win.kernel, win.stride, win.dilation, strict=True)
    kernel, stride = zip(*((n, n) if d == 1 and 0 < k - n < s else (k, s) for n, k, s, d in spans), strict=True)
    win = win._replace(kernel=kernel, stride=stride)
    axes = zip(in_shape, win.dilated_kernel_size, win.stride, win.pads, strict=False)
    rows, cols = ((lo, hi + _compute_ceil_mode_padding(n + lo, hi, k, s)) for n, k, s, (lo, hi) in axes)
    return win._replace(pads=(rows, cols)), win.pads


def _compute_ceil_mode_padding(input_end: int, end_padding: int, kernel: int, stride: int) -> int:
    """Return the extra end padding that `ceil_mode` needs for a partial last window, or 0 if there is none."""
    rest = (input_end + end_padding - kernel) % stride
    last = input_end + end_padding - kernel - rest + stride  # start of the partial window
    return stride - rest if rest and last < input_end else 0


class _AdaptivePool2D(Layer):
    """Base class for pooling of images to a fixed output size."""

    size: window.PairLike

    def __post_init__(self) -> None:
        self._resolve_output_size()

    def out_shape(self, in_shape: Shape) -> Shape:
        window.check_image_shape(type(self).__name__, in_shape)
        return (*self._resolve_output_size(), in_shape[2])

    def _resolve_output_size(self) -> Pair:
        return to_height_width(f"{type(self).__name__}: size", self.size)


@dataclass(frozen=True)
class AdaptiveAvgPool2D(_AdaptivePool2D):
    """2D average pooling to a fixed output size, for any input size.

    On an axis of length n with m outputs, window i spans floor(i n / m) to ceil((i + 1) n / m), as in PyTorch.

    Shapes: input (N, H, W, C); output (N, *size, C).

    Args:
        size: Output size, as an integer or (height, width).
    """

    size: window.PairLike

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Pair]:
        self.out_shape(x.shape[1:])
        y = adaptive.adaptive_avg_pool(np.ascontiguousarray(x), self._resolve_output_size())
        return y, (x.shape[1], x.shape[2])

    def backward(self, p: Params, cache: Pair, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return adaptive.adaptive_avg_pool_grad(np.ascontiguousarray(dy), cache)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return _estimate_adaptive_pooling_cost(self, in_shape, count_division=True)


@dataclass(frozen=True)
class AdaptiveMaxPool2D(_AdaptivePool2D):
    """2D max pooling to a fixed output size, with the windows of `AdaptiveAvgPool2D`.

    Shapes: input (N, H, W, C); output (N, *size, C). On ties, the gradient goes to the first maximum.

    Args:
        size: Output size, as an integer or (height, width).
    """

    size: window.PairLike

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        self.out_shape(x.shape[1:])
        y, argmax = adaptive.adaptive_max_pool(x, self._resolve_output_size())
        return y, (argmax, (x.shape[1], x.shape[2]))

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return adaptive.adaptive_max_pool_grad(dy, *cache)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return _estimate_adaptive_pooling_cost(self, in_shape, count_division=False)


@dataclass(frozen=True)
class AdaptiveAvgPool1D(Layer1D):
    """1D average pooling to a fixed output length, with the windows of `AdaptiveAvgPool2D`.

    Shapes: input (N, T, C); output (N, size, C).

    Args:
        size: Output length.
    """

    size: int

    def __post_init__(self) -> None:
        check_positive("AdaptiveAvgPool1D", "size", self.size)

    @property
    def equivalent_2d_layer(self) -> AdaptiveAvgPool2D:
        return AdaptiveAvgPool2D((1, self.size))


@dataclass(frozen=True)
class AdaptiveMaxPool1D(Layer1D):
    """1D max pooling to a fixed output length, with the windows of `AdaptiveAvgPool2D`.

    Shapes: input (N, T, C); output (N, size, C).

    Args:
        size: Output length.
    """

    size: int

    def __post_init__(self) -> None:
        check_positive("AdaptiveMaxPool1D", "size", self.size)

    @property
    def equivalent_2d_layer(self) -> AdaptiveMaxPool2D:
        return AdaptiveMaxPool2D((1, self.size))


def _estimate_adaptive_pooling_cost(layer: _AdaptivePool2D, in_shape: Shape, count_division: bool) -> Cost:
    """Return the cost of adaptive pooling: k - 1 operations for a window of k values, plus any division."""
    out = layer.out_shape(in_shape)
    bounds = (adaptive.compute_window_bounds(n, m) for n, m in zip(in_shape[:2], out[:2], strict=True))
    lengths = [stop - start for start, stop in bounds]
    work = math.prod(int(each.sum()) for each in lengths) * out[2] - (not count_division) * math.prod(out)
    depth = compute_reduction_depth(math.prod(int(n.max()) for n in lengths)) + count_division
    return add_memory_cost(layer, in_shape, Cost(work=work, depth=depth))
