"""3D convolution and pooling over channels-last volumes (N, D, H, W, C), such as scans and video."""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator, needs_gradient
from sparkdl.nn.initializers import HeNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers import window
from sparkdl.nn.layers.base import declare_linear_params, estimate_linear_cost
from sparkdl.nn.layers.pooling import AvgPool2D, MaxPool2D
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.volume import conv3d, conv3d_grad_data, conv3d_grad_weights
from sparkdl.ops.window import Padding, Pair, Window

Triple = tuple[int, int, int]
TripleLike = int | Triple
_Options = tuple[Pair, Pair, Padding, bool]  # size, stride, padding and ceil_mode of pooling over images
VolumePadding = str | int | Triple | tuple[Pair, Pair, Pair]


class _Window3D(NamedTuple):
    """Sliding window of a 3D convolution: its size, stride, dilation and padding in depth and in the image plane."""

    depth: Window
    image: Window

    def out_size(self, layer: str, in_shape: Shape) -> Triple:
        """Return the output depth, height and width. Raise ValueError if the window does not fit."""
        size = (self.depth.out_size((in_shape[0], 1))[0], *self.image.out_size((in_shape[1], in_shape[2])))
        if min(size) < 1:
            extent = (self.depth.dilated_kernel_size[0], *self.image.dilated_kernel_size)
            raise InvalidValueError(
                f"{layer}: a window of {extent} (depth, height, width) does not fit samples of shape {in_shape}. "
                f"Use a smaller kernel or dilation, or more padding."
            )
        return size


@dataclass(frozen=True)
class Conv3D(Layer):
    """3D convolution over channels-last volumes.

    `y[n, d, h, w] = b + sum_ijk x[n, d*sd - front + i*dd, h*sh - top + j*dh, w*sw - left + k*dw] W[i, j, k]`

    It is computed as a 2D convolution, with the depth slices under the kernel stacked as channels.

    In the formula, (sd, sh, sw) is the stride, (dd, dh, dw) the dilation and (front, top, left) the padding.

    Shapes: input (N, D, H, W, C); output (N, OD, OH, OW, filters); parameters W (kd, kh, kw, C / groups, filters), b
    (filters,).

    Args:
        filters: Number of output channels.
        kernel: Kernel size, as an integer or (depth, height, width).
        stride: Step between windows, as an integer or (depth, height, width).
        padding: "valid" (none), "same", an integer, three integers or three (before, after) pairs.
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.
        groups: Number of channel groups that are convolved separately. It must divide C and `filters`; `groups=C` is a
            depthwise convolution.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    filters: int
    kernel: TripleLike
    stride: TripleLike = 1
    padding: VolumePadding = "same"
    dilation: TripleLike = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()

    def __post_init__(self) -> None:
        window.check_filter_groups("Conv3D", self.filters, self.groups)
        self._build_sliding_window((1, 1, 1, self.groups))

    def out_shape(self, in_shape: Shape) -> Shape:
        return (*self._build_sliding_window(in_shape).out_size("Conv3D", in_shape), self.filters)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        depth, image = self._build_sliding_window(in_shape)
        kernel = (depth.kernel[0], *image.kernel, in_shape[3] // self.groups, self.filters)
        return declare_linear_params(ParamSpec(kernel, self.init), (self.filters,), self.bias)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        W = p["W"]
        window.check_input_fits_weights("Conv3D", x, W, self.filters, self.groups)
        self.out_shape(x.shape[1:])
        x = np.ascontiguousarray(x, W.dtype)
        return conv3d(x, W, *self._build_sliding_window(x.shape[1:]), self.groups, p["b"] if self.bias else None), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, dy, windows = cache, np.ascontiguousarray(dy), self._build_sliding_window(cache.shape[1:])
        if needs_gradient(g, "W"):
            add_gradient(get_accumulator(g, "W"), conv3d_grad_weights(x, dy, *windows, self.groups))
        if self.bias:
            add_gradient(get_accumulator(g, "b"), channel_sum(dy))
        return conv3d_grad_data(dy, p["W"], x.shape[1:], *windows, self.groups) if ctx.dx else dy

    def estimate_cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(self.declare_params(in_shape)["W"].shape[:-1])
        return estimate_linear_cost(self, in_shape, taps, self.bias)

    def _build_sliding_window(self, in_shape: Shape) -> _Window3D:
        window.check_axes("Conv3D", in_shape, "DHWC")
        window.check_channel_groups("Conv3D", in_shape, self.groups)
        options = {"kernel": self.kernel, "stride": self.stride, "dilation": self.dilation}
        k, s, d = (_to_depth_height_width("Conv3D", name, value) for name, value in options.items())
        over_depth, over_plane = _split_depth_and_plane_padding("Conv3D", self.padding)
        depth = window.build_sliding_window("Conv3D", (in_shape[0], 1, 1), (k[0], 1), (s[0], 1), over_depth, (d[0], 1))
        return _Window3D(depth, window.build_sliding_window("Conv3D", in_shape[1:], k[1:], s[1:], over_plane, d[1:]))


@dataclass(frozen=True)
class _Pool3D(Layer):
    """Base class for separable 3D pooling: first over each (H, W) slice, then along the depth axis."""

    size: TripleLike = 2
    stride: TripleLike | None = None
    padding: VolumePadding = "valid"
    ceil_mode: bool = False

    def __post_init__(self) -> None:
        try:
            _ = self._plane_and_depth_pools
        except ValueError as e:
            raise InvalidValueError(str(e).replace("Pool2D", "Pool3D")) from None

    @property
    @abstractmethod
    def _plane_and_depth_pools(self) -> tuple[Layer, Layer]:
        """The two 2D layers that implement 3D pooling: the first pools height and width, the second pools depth."""

    def out_shape(self, in_shape: Shape) -> Shape:
        window.check_axes(type(self).__name__, in_shape, "DHWC")
        (d, *image), (over_plane, over_depth) = in_shape, self._plane_and_depth_pools
        oh, ow, c = over_plane.out_shape(tuple(image))
        return over_depth.out_shape((d, oh * ow, c))[0], oh, ow, c

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Shape, Any, Any]]:
        shape, (over_plane, over_depth) = self.out_shape(x.shape[1:]), self._plane_and_depth_pools
        n, d, *image = x.shape
        slices, first = over_plane.forward({}, x.reshape(n * d, *image), ctx)
        y, second = over_depth.forward({}, slices.reshape(n, d, shape[1] * shape[2], shape[3]), ctx)
        return y.reshape(n, *shape), (x.shape, first, second)

    def backward(self, p: Params, cache: tuple[Shape, Any, Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, first, second = cache
        (n, od, oh, ow, c), (over_plane, over_depth) = dy.shape, self._plane_and_depth_pools
        slices = over_depth.backward({}, second, dy.reshape(n, od, oh * ow, c), g, ctx)
        return over_plane.backward({}, first, slices.reshape(n * shape[1], oh, ow, c), g, ctx).reshape(shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        (over_plane, over_depth), (_, oh, ow, c) = self._plane_and_depth_pools, self.out_shape(in_shape)
        planes = over_plane.estimate_cost(in_shape[1:]).repeat_in_parallel(in_shape[0])
        both = planes.in_series_with(over_depth.estimate_cost((in_shape[0], oh * ow, c)))
        return add_memory_cost(self, in_shape, replace(both, moved=0))

    def _split_plane_and_depth_options(self) -> tuple[_Options, _Options]:
        """Return (size, stride, padding, ceil_mode) for pooling over height and width, and for pooling over depth."""
        name = type(self).__name__
        k = _to_depth_height_width(name, "size", self.size)
        s = _to_depth_height_width(name, "stride", self.size if self.stride is None else self.stride)
        over_depth, over_plane = _split_depth_and_plane_padding(name, self.padding)
        return (k[1:], s[1:], over_plane, self.ceil_mode), ((k[0], 1), (s[0], 1), over_depth, self.ceil_mode)


@dataclass(frozen=True)
class MaxPool3D(_Pool3D):
    """3D max pooling.

    Shapes: input (N, D, H, W, C); output (N, OD, OH, OW, C).

    Args:
        size: Window size, as an integer or one per spatial axis.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", an integer, three integers or three (before, after) pairs.
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.
    """

    dilation: TripleLike = 1

    @property
    def _plane_and_depth_pools(self) -> tuple[Layer, Layer]:
        d = _to_depth_height_width("MaxPool3D", "dilation", self.dilation)
        over_plane, over_depth = self._split_plane_and_depth_options()
        return MaxPool2D(*over_plane, d[1:]), MaxPool2D(*over_depth, (d[0], 1))


@dataclass(frozen=True)
class AvgPool3D(_Pool3D):
    """3D average pooling.

    Shapes: input (N, D, H, W, C); output (N, OD, OH, OW, C).

    Args:
        size: Window size, as an integer or one per spatial axis.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", an integer, three integers or three (before, after) pairs.
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        count_include_pad: Whether padding zeros count toward the mean. Padding added by `ceil_mode` never does.
    """

    count_include_pad: bool = False

    @property
    def _plane_and_depth_pools(self) -> tuple[Layer, Layer]:
        over_plane, over_depth = self._split_plane_and_depth_options()
        return AvgPool2D(*over_plane, self.count_include_pad), AvgPool2D(*over_depth, self.count_include_pad)


def build_volume_windows(layer: Conv3D, in_shape: Shape) -> tuple[Window, Window]:
    """Return a convolution's windows over (depth, 1) and over (height, width)."""
    return layer._build_sliding_window(in_shape)


def split_volume_pooling(layer: MaxPool3D | AvgPool3D) -> tuple[Layer, Layer]:
    """Return the 2D layers that pool each plane, and then the depth."""
    return layer._plane_and_depth_pools


def _to_depth_height_width(layer_name: str, option_name: str, value: Any) -> Triple:
    """Expand one or three positive integers to (depth, height, width)."""
    values = tuple(value) if isinstance(value, tuple | list) else (value,) * 3
    if len(values) != 3 or not all(isinstance(n, int | np.integer) and n > 0 for n in values):
        raise InvalidValueError(
            f"{layer_name}: {option_name} must be an integer >= 1 or three such integers, (depth, height, width); got "
            f"{value!r}."
        )
    return values


def _split_depth_and_plane_padding(layer: str, padding: Any) -> tuple[Padding, Padding]:
    """Split a 3D padding option into the padding of the depth axis and the padding of height and width."""
    if isinstance(padding, str):
        return padding, padding
    sides = tuple(padding) if isinstance(padding, tuple | list) else (padding,) * 3
    pairs: tuple[Any, ...] = tuple(side if isinstance(side, tuple | list) else (side, side) for side in sides)
    if len(pairs) != 3:
        raise InvalidValueError(
            f'{layer}: padding must be "same", "valid", an integer, or three integers or (before, after) pairs for '
            f"depth, height and width; got {padding!r}."
        )
    return (pairs[0], (0, 0)), (pairs[1], pairs[2])
