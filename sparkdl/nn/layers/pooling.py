"""Pooling over images.

Pooling to a given size, whatever the size of the samples.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, tree
from sparkdl.nn.layer import Ctx, Grads, Layer, Params, priced
from sparkdl.nn.layers._window import PairLike, as_image, check_image, counted, image_window, out_size, positive
from sparkdl.ops.adaptive import adaptive_avg, adaptive_avg_grad, adaptive_max, adaptive_max_grad, bounds
from sparkdl.ops.pool import avg_pool, avg_pool_grad, coverage, largest, max_pool, max_pool_grad
from sparkdl.ops.window import Padding, Pads, Pair, Window, pair

__all__ = [
    "AdaptiveAvgPool1D",
    "AdaptiveAvgPool2D",
    "AdaptiveMaxPool1D",
    "AdaptiveMaxPool2D",
    "AvgPool2D",
    "GlobalAvgPool",
    "MaxPool2D",
]


@dataclass(frozen=True)
class MaxPool2D(Layer):
    """x (N, H, W, C) -> y (N, OH, OW, C): the largest value of each window.

    `size`, `stride` (`size` if None), `padding` and `dilation` are as for `Conv2D`. Padding is -inf, and at most half
    the window on a side, so that every window holds a value. NaN gives NaN; the gradient goes to one position of each
    window, the first among equals. With `ceil_mode`, OH and OW round up: a last window may overhang the padded image,
    unless it would start beyond the image.
    """

    size: PairLike = 2
    stride: PairLike | None = None
    padding: Padding = "valid"
    ceil_mode: bool = False
    dilation: PairLike = 1

    def __post_init__(self) -> None:
        _window(self, (1, 1, 1))

    def out_shape(self, in_shape: Shape) -> Shape:
        win, _ = _window(self, in_shape)
        size = out_size("MaxPool2D", in_shape, win)
        if win.dilation != (1, 1) and not coverage((in_shape[0], in_shape[1]), win).all():
            raise InvalidValueError(
                f"MaxPool2D: with dilation {win.dilation} and padding {win.pads} some windows miss samples of shape "
                f"{tuple(in_shape)}. Use less of both?"
            )
        return (*size, in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        self.out_shape(x.shape[1:])
        win, size = _window(self, x.shape[1:])[0], (x.shape[1], x.shape[2])
        if not ctx.keep:
            y = largest(x, win)
            return y, (y, size)
        y, at = max_pool(x, win)
        return y, (at, size)

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        at, size = cache
        return max_pool_grad(dy, at, size, _window(self, (*size, 1))[0])

    def cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(_window(self, in_shape)[0].kernel)
        return priced(self, in_shape, Cost(work=(taps - 1) * math.prod(self.out_shape(in_shape)), depth=tree(taps)))


@dataclass(frozen=True)
class AvgPool2D(Layer):
    """x (N, H, W, C) -> y (N, OH, OW, C): the mean of each window.

    Options are those of `MaxPool2D`, but there is no dilation. The mean is over the elements that lie on the image;
    with `count_include_pad` zeros of the padding count as elements too. What overhangs the padded image in `ceil_mode`
    never counts.
    """

    size: PairLike = 2
    stride: PairLike | None = None
    padding: Padding = "valid"
    ceil_mode: bool = False
    count_include_pad: bool = False

    def __post_init__(self) -> None:
        _window(self, (1, 1, 1))

    def out_shape(self, in_shape: Shape) -> Shape:
        return (*out_size("AvgPool2D", in_shape, _window(self, in_shape)[0]), in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Pair]:
        out_size("AvgPool2D", x.shape[1:], _window(self, x.shape[1:])[0])
        size = x.shape[1], x.shape[2]
        return avg_pool(x, *self._counted(size)), size

    def backward(self, p: Params, cache: Pair, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return avg_pool_grad(dy, cache, *self._counted(cache))

    def cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(_window(self, in_shape)[0].kernel)
        return priced(self, in_shape, Cost(work=taps * math.prod(self.out_shape(in_shape)), depth=tree(taps) + 1))

    def _counted(self, size: Pair) -> tuple[Window, Array]:
        win, pads = _window(self, (*size, 1))
        return win, coverage(size, win, pads if self.count_include_pad else ((0, 0), (0, 0)))


@dataclass(frozen=True)
class GlobalAvgPool(Layer):
    """x (N, H, W, C), (N, T, C) or (N, D, H, W, C) -> y (N, C): the mean over each image, sequence or volume.

    Steps of a sequence whose entries all equal `mask_value` do not count; the mean of none is 0.
    """

    mask_value: float | None = None

    def out_shape(self, in_shape: Shape) -> Shape:
        if len(in_shape) not in (2, 4):
            check_image("GlobalAvgPool", in_shape)
        if len(in_shape) != 2 and self.mask_value is not None:
            raise InvalidValueError(
                f"GlobalAvgPool(mask_value={self.mask_value}) takes sequences (T, C); got {in_shape}."
            )
        return in_shape[-1:]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Shape, Array | None]]:
        self.out_shape(x.shape[1:])
        keep = counted(x, self.mask_value)
        if keep is None:
            return x.mean(axis=tuple(range(1, x.ndim - 1))), (x.shape, None)
        share = keep / np.maximum(keep.sum(axis=1, keepdims=True), 1).astype(x.dtype)
        return np.einsum("nt,ntc->nc", share, x), (x.shape, share)

    def backward(self, p: Params, cache: tuple[Shape, Array | None], dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, share = cache
        if share is not None:
            dx: Array = share[:, :, None] * dy[:, None]
            return dx
        each = dy / math.prod(shape[1:-1])
        return np.broadcast_to(each.reshape(len(dy), *[1] * (len(shape) - 2), shape[-1]), shape)

    def cost(self, in_shape: Shape) -> Cost:
        self.out_shape(in_shape)
        depth = tree(math.prod(in_shape[:-1])) + 1
        return priced(self, in_shape, Cost(work=math.prod(in_shape), depth=depth))


def _window(layer: MaxPool2D | AvgPool2D, in_shape: Shape) -> tuple[Window, Pads]:
    """The pooling window over samples (H, W, C), its padding widened by what overhangs; and the padding proper."""
    name = type(layer).__name__
    size = pair(f"{name}: size", layer.size)
    stride = size if layer.stride is None else layer.stride
    dilation = layer.dilation if isinstance(layer, MaxPool2D) else 1
    win = image_window(name, in_shape, size, stride, layer.padding, dilation)
    if any(2 * max(pads) > k for pads, k in zip(win.pads, win.extent, strict=True)):
        raise InvalidValueError(
            f"{name}: padding must be at most half the size, or a window could miss the image; "
            f"got padding {win.pads} with size {win.extent}."
        )
    if not layer.ceil_mode:
        return win, win.pads
    axes = zip(in_shape, win.extent, win.stride, win.pads, strict=False)
    rows, cols = ((lo, hi + _overhang(n + lo, hi, k, s)) for n, k, s, (lo, hi) in axes)
    return win._replace(pads=(rows, cols)), win.pads


def _overhang(start: int, end: int, kernel: int, stride: int) -> int:
    """Elements that a window more than fits would overhang by; 0 if none would, or it started in the end padding."""
    rest = (start + end - kernel) % stride
    last = start + end - kernel - rest + stride  # where the one more window starts
    return stride - rest if rest and last < start else 0


@dataclass(frozen=True)
class AdaptiveAvgPool2D(Layer):
    """x (N, H, W, C) -> y (N, *size, C): the mean of each window.

    Along an axis of n positions, window i of m reaches from floor(i n / m) to ceil((i + 1) n / m), as in PyTorch.
    `size` is a number or (height, width).
    """

    size: PairLike

    def __post_init__(self) -> None:
        _size(self)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_image("AdaptiveAvgPool2D", in_shape)
        return (*_size(self), in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Pair]:
        self.out_shape(x.shape[1:])
        return adaptive_avg(np.ascontiguousarray(x), _size(self)), (x.shape[1], x.shape[2])

    def backward(self, p: Params, cache: Pair, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return adaptive_avg_grad(np.ascontiguousarray(dy), cache)

    def cost(self, in_shape: Shape) -> Cost:
        return _cost(self, in_shape, division=True)


@dataclass(frozen=True)
class AdaptiveMaxPool2D(Layer):
    """x (N, H, W, C) -> y (N, *size, C): the largest value of each window, which are those of `AdaptiveAvgPool2D`.

    The gradient goes to one position of each window, the first among equals.
    """

    size: PairLike

    def __post_init__(self) -> None:
        _size(self)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_image("AdaptiveMaxPool2D", in_shape)
        return (*_size(self), in_shape[2])

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        self.out_shape(x.shape[1:])
        y, at = adaptive_max(x, _size(self))
        return y, (at, (x.shape[1], x.shape[2]))

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return adaptive_max_grad(dy, *cache)

    def cost(self, in_shape: Shape) -> Cost:
        return _cost(self, in_shape, division=False)


@dataclass(frozen=True)
class AdaptiveAvgPool1D(Layer):
    """x (N, T, C) -> y (N, size, C): the mean of each window, see `AdaptiveAvgPool2D`."""

    size: int

    def __post_init__(self) -> None:
        positive("AdaptiveAvgPool1D", "size", self.size)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self._image.out_shape(as_image("AdaptiveAvgPool1D", in_shape))[1:]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Pair]:
        as_image("AdaptiveAvgPool1D", x.shape[1:])
        y, cache = self._image.forward(p, x[:, None], ctx)
        return y[:, 0], cache

    def backward(self, p: Params, cache: Pair, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self._image.backward(p, cache, dy[:, None], g, ctx)[:, 0]

    def cost(self, in_shape: Shape) -> Cost:
        return self._image.cost(as_image("AdaptiveAvgPool1D", in_shape))

    @property
    def _image(self) -> AdaptiveAvgPool2D:
        return AdaptiveAvgPool2D((1, self.size))


@dataclass(frozen=True)
class AdaptiveMaxPool1D(Layer):
    """x (N, T, C) -> y (N, size, C): the largest value of each window, see `AdaptiveMaxPool2D`."""

    size: int

    def __post_init__(self) -> None:
        positive("AdaptiveMaxPool1D", "size", self.size)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self._image.out_shape(as_image("AdaptiveMaxPool1D", in_shape))[1:]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        as_image("AdaptiveMaxPool1D", x.shape[1:])
        y, cache = self._image.forward(p, x[:, None], ctx)
        return y[:, 0], cache

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self._image.backward(p, cache, dy[:, None], g, ctx)[:, 0]

    def cost(self, in_shape: Shape) -> Cost:
        return self._image.cost(as_image("AdaptiveMaxPool1D", in_shape))

    @property
    def _image(self) -> AdaptiveMaxPool2D:
        return AdaptiveMaxPool2D((1, self.size))


def _size(layer: AdaptiveAvgPool2D | AdaptiveMaxPool2D) -> Pair:
    return pair(f"{type(layer).__name__}: size", layer.size)


def _cost(layer: AdaptiveAvgPool2D | AdaptiveMaxPool2D, in_shape: Shape, division: bool) -> Cost:
    """All elements of a window but one are added or compared."""
    out = layer.out_shape(in_shape)
    lengths = [stop - start for start, stop in (bounds(n, m) for n, m in zip(in_shape[:2], out[:2], strict=True))]
    work = math.prod(int(each.sum()) for each in lengths) * out[2] - (not division) * math.prod(out)
    return priced(layer, in_shape, Cost(work=work, depth=tree(math.prod(int(n.max()) for n in lengths)) + division))
