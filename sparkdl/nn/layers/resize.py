"""Layers that change the size of images without parameters."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params, add_memory_cost
from sparkdl.nn.layers.base import CopyLayer, ViewLayer, require_channel_axis
from sparkdl.nn.layers.window import PairLike, check_image_shape
from sparkdl.ops.pad import crop2d, pad2d
from sparkdl.ops.resample import upsample_bilinear, upsample_bilinear_grad, upsample_nearest, upsample_nearest_grad
from sparkdl.ops.window import Padding, Pads, Pair, resolve_padding, to_height_width

Interpolation = Literal["nearest", "bilinear"]


@dataclass(frozen=True)
class ZeroPad2D(CopyLayer):
    """Pads the borders of images with zeros.

    Shapes: input (N, H, W, C); output (N, top + H + bottom, left + W + right, C).

    Args:
        padding: Pixels to add: p, (ph, pw) or ((top, bottom), (left, right)).
    """

    padding: int | Pair | Pads = 1

    def __post_init__(self) -> None:
        parse_border_sizes("ZeroPad2D", self.padding)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_image_shape("ZeroPad2D", in_shape)
        rows, cols = parse_border_sizes("ZeroPad2D", self.padding)
        return in_shape[0] + sum(rows), in_shape[1] + sum(cols), in_shape[2]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        return pad2d(x, parse_border_sizes("ZeroPad2D", self.padding)), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return crop2d(dy, parse_border_sizes("ZeroPad2D", self.padding))


@dataclass(frozen=True)
class Crop2D(ViewLayer):
    """Removes pixels from the borders of images.

    Shapes: input (N, H, W, C); output (N, H - top - bottom, W - left - right, C).

    Args:
        crop: Pixels to remove: p, (ph, pw) or ((top, bottom), (left, right)).
    """

    crop: int | Pair | Pads = 1

    def __post_init__(self) -> None:
        parse_border_sizes("Crop2D", self.crop)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_image_shape("Crop2D", in_shape)
        rows, cols = parse_border_sizes("Crop2D", self.crop)
        h, w = in_shape[0] - sum(rows), in_shape[1] - sum(cols)
        if min(h, w) < 1:
            raise InvalidValueError(
                f"Crop2D(crop={self.crop}) removes every pixel of images of shape {tuple(in_shape)}. "
                "The crop must be smaller than the image."
            )
        return h, w, in_shape[2]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        return crop2d(x, parse_border_sizes("Crop2D", self.crop)), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return pad2d(dy, parse_border_sizes("Crop2D", self.crop))


@dataclass(frozen=True)
class PadChannels(CopyLayer):
    """Pads the channel axis with zeros.

    Shapes: input (N, ..., C); output (N, ..., before + C + after).

    Args:
        before: Number of channels to prepend.
        after: Number of channels to append.
    """

    before: int = 0
    after: int = 0

    def __post_init__(self) -> None:
        if not all(isinstance(n, int | np.integer) and n >= 0 for n in (self.before, self.after)):
            raise InvalidValueError(f"{self}: the numbers of new channels must be integers of at least 0.")

    def out_shape(self, in_shape: Shape) -> Shape:
        require_channel_axis(self, in_shape)
        return (*in_shape[:-1], self.before + in_shape[-1] + self.after)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        return np.pad(x, [(0, 0)] * (x.ndim - 1) + [(self.before, self.after)]), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return dy[..., self.before : dy.shape[-1] - self.after]


@dataclass(frozen=True)
class UpSample2D(Layer):
    """Enlarges images by integer factors.

    Shapes: input (N, H, W, C); output (N, sh * H, sw * W, C).

    Args:
        scale: The factor, as an integer or (sh, sw).
        mode: "nearest" repeats pixels. "bilinear" interpolates like PyTorch with `align_corners=False`.
    """

    scale: PairLike = 2
    mode: Interpolation = "nearest"

    def __post_init__(self) -> None:
        check_choice("UpSample2D", "mode", self.mode, get_args(Interpolation))
        self._resolve_scale_factors()

    def out_shape(self, in_shape: Shape) -> Shape:
        check_image_shape("UpSample2D", in_shape)
        sh, sw = self._resolve_scale_factors()
        return sh * in_shape[0], sw * in_shape[1], in_shape[2]

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        check_image_shape("UpSample2D", x.shape[1:])
        upsample = upsample_nearest if self.mode == "nearest" else upsample_bilinear
        return upsample(x, self._resolve_scale_factors()), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        upsample_grad = upsample_nearest_grad if self.mode == "nearest" else upsample_bilinear_grad
        return upsample_grad(dy, self._resolve_scale_factors())

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: one interpolation per axis if bilinear, otherwise only a copy.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        y = self.out_shape(in_shape)
        if self.mode == "nearest":
            return add_memory_cost(self, in_shape, Cost())
        return add_memory_cost(self, in_shape, Cost(work=3 * (y[0] * in_shape[1] * y[2] + math.prod(y)), depth=4))

    def _resolve_scale_factors(self) -> Pair:
        return to_height_width("UpSample2D: scale", self.scale)


def parse_border_sizes(layer: str, sides: Padding) -> Pads:
    """Normalize a border size to ((top, bottom), (left, right)). Raise ValueError if it is invalid."""
    try:
        if isinstance(sides, str):
            raise InvalidValueError(
                f"the border sizes must be numbers of pixels, such as 1 or ((1, 2), (1, 2)); got {sides!r}"
            )
        return resolve_padding(sides, (1, 1), (1, 1), (1, 1))
    except ValueError as e:
        raise InvalidValueError(f"{layer}: {e}.") from None
