"""Per-sample normalization layers, which keep no running statistics."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import check_above_zero, check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth
from sparkdl.nn.gradients import Grads
from sparkdl.nn.initializers import Ones, Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.base import require_channel_axis
from sparkdl.nn.layers.window import check_channel_groups
from sparkdl.ops.layer_norm import group_norm, group_norm_grad, layer_norm, layer_norm_grad, rms_norm, rms_norm_grad


class _NormCache(NamedTuple):
    x: Array  # (R, D) or (N, P, C)
    mean: Array
    inv: Array  # 1 / sqrt(var + eps)


@dataclass(frozen=True)
class LayerNorm(Layer):
    """Layer normalization over the last axis (Ba et al. 2016).

    `y = gamma * (x - mean) / sqrt(var + eps) + beta`, with the biased variance. To normalize a whole image or sequence,
    use `GroupNorm(1)`.

    Shapes: input and output (N, ..., D); parameters gamma and beta (D,).

    Args:
        eps: Added to the variance for numerical stability.
        affine: Whether to learn the scale gamma and the shift beta.
        bias: Whether `affine` includes the shift.
    """

    eps: float = 1e-5
    affine: bool = True
    bias: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        check_above_zero(type(self).__name__, "eps", self.eps)

    def out_shape(self, in_shape: Shape) -> Shape:
        return require_channel_axis(self, in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = _declare_affine_params(self, in_shape)
        return {name: spec for name, spec in specs.items() if self.bias or name != "beta"}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _NormCache]:
        gamma, beta = _get_affine_params(self, p, x)
        rows = np.ascontiguousarray(x, gamma.dtype).reshape(math.prod(x.shape[:-1]), x.shape[-1])
        y, mean, inv = layer_norm(rows, gamma, beta, self.eps)
        return y.reshape(x.shape), _NormCache(rows, mean, inv)

    def backward(self, p: Params, cache: _NormCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, mean, inv = cache
        dx, dgamma, dbeta = layer_norm_grad(x, dy.reshape(x.shape), _get_affine_params(self, p, x)[0], mean, inv)
        _add_affine_grads(self, g, dgamma, dbeta)
        return dx.reshape(dy.shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        width = self.out_shape(in_shape)[-1]
        return _estimate_normalization_cost(self, in_shape, math.prod(in_shape[:-1]), width)


@dataclass(frozen=True)
class GroupNorm(Layer):
    """Group normalization (Wu and He 2018).

    `y = gamma * (x - mean) / sqrt(var + eps) + beta`. The mean and biased variance are computed per sample and channel
    group, over all positions.

    Shapes: input and output (N, ..., C); parameters gamma and beta (C,).

    Args:
        groups: Number of channel groups. It must divide C; `groups=C` is instance normalization.
        eps: Added to the variance for numerical stability.
        affine: Whether to learn the scale gamma and the shift beta.
    """

    groups: int = 32
    eps: float = 1e-5
    affine: bool = True

    def __post_init__(self) -> None:
        check_positive("GroupNorm", "groups", self.groups)
        check_above_zero(type(self).__name__, "eps", self.eps)

    def out_shape(self, in_shape: Shape) -> Shape:
        require_channel_axis(self, in_shape)
        check_channel_groups("GroupNorm", tuple(in_shape), self.groups)
        return in_shape

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return _declare_affine_params(self, self.out_shape(in_shape))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _NormCache]:
        self.out_shape(x.shape[1:])
        gamma, beta = _get_affine_params(self, p, x)
        pixels = np.ascontiguousarray(x, gamma.dtype).reshape(len(x), math.prod(x.shape[1:-1]), x.shape[-1])
        y, mean, inv = group_norm(pixels, self.groups, gamma, beta, self.eps)
        return y.reshape(x.shape), _NormCache(pixels, mean, inv)

    def backward(self, p: Params, cache: _NormCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, mean, inv = cache
        gamma, _ = _get_affine_params(self, p, x)
        dx, dgamma, dbeta = group_norm_grad(x, dy.reshape(x.shape), self.groups, gamma, mean, inv)
        _add_affine_grads(self, g, dgamma, dbeta)
        return dx.reshape(dy.shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        group_size = math.prod(self.out_shape(in_shape)) // self.groups
        return _estimate_normalization_cost(self, in_shape, self.groups, group_size)


@dataclass(frozen=True)
class RMSNorm(Layer):
    """Root mean square normalization over the last axis (Zhang and Sennrich 2019).

    `y = gamma * x / sqrt(mean(x^2) + eps)`

    Shapes: input and output (N, ..., D); parameter gamma (D,).

    Args:
        eps: Added to the mean square for numerical stability.
        affine: Whether to learn the scale gamma.
    """

    eps: float = 1e-5
    affine: bool = True

    def __post_init__(self) -> None:
        check_above_zero(type(self).__name__, "eps", self.eps)

    def out_shape(self, in_shape: Shape) -> Shape:
        return require_channel_axis(self, in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        width = self.out_shape(in_shape)[-1:]
        return {"gamma": ParamSpec(width, Ones())} if self.affine else {}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Array]]:
        gamma = _get_scale_param(self, p, x)
        rows = np.ascontiguousarray(x, gamma.dtype).reshape(math.prod(x.shape[:-1]), x.shape[-1])
        y, inv = rms_norm(rows, gamma, self.eps)
        return y.reshape(x.shape), (rows, inv)

    def backward(self, p: Params, cache: tuple[Array, Array], dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, inv = cache
        dx, dgamma = rms_norm_grad(x, dy.reshape(x.shape), _get_scale_param(self, p, x), inv)
        if self.affine:
            g["gamma"] += dgamma
        return dx.reshape(dy.shape)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: a mean square, square root, division and scaling.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        rows, n = math.prod(in_shape[:-1]), self.out_shape(in_shape)[-1]
        work, depth = rows * (3 * n + 2), compute_reduction_depth(n) + 5
        return add_memory_cost(self, in_shape, Cost(work=work + rows * n * self.affine, depth=depth + self.affine))


def _estimate_normalization_cost(layer: LayerNorm | GroupNorm, in_shape: Shape, groups: int, group_size: int) -> Cost:
    """Estimate the forward compute cost of normalizing `groups` groups of `group_size` values each."""
    work, depth = groups * (5 * group_size + 2), 2 * compute_reduction_depth(group_size) + 7
    operations = Cost(work=work + 2 * groups * group_size * layer.affine, depth=depth + 2 * layer.affine)
    return add_memory_cost(layer, in_shape, operations)


def _declare_affine_params(layer: LayerNorm | GroupNorm, in_shape: Shape) -> dict[str, ParamSpec]:
    c = require_channel_axis(layer, in_shape)[-1:]
    return {"gamma": ParamSpec(c, Ones()), "beta": ParamSpec(c, Zeros())} if layer.affine else {}


def _get_affine_params(layer: LayerNorm | GroupNorm, p: Params, x: Array) -> tuple[Array, Array]:
    """Return a normalization layer's scale (gamma) and shift (beta), or ones and zeros if it learns neither."""
    gamma = _get_scale_param(layer, p, x)
    return gamma, p["beta"] if layer.affine and "beta" in p else np.zeros_like(gamma)


def _get_scale_param(layer: LayerNorm | GroupNorm | RMSNorm, p: Params, x: Array) -> Array:
    if not layer.affine:
        return np.ones(x.shape[-1], np.result_type(x.dtype, np.float32))  # integers are normalized too
    gamma: Array = p["gamma"]
    if x.ndim < 2 or gamma.shape != x.shape[-1:]:
        raise InvalidValueError(f"{type(layer).__name__} expects x of shape (N, ..., {len(gamma)}); got {x.shape}.")
    return gamma


def _add_affine_grads(layer: LayerNorm | GroupNorm, g: Grads, dgamma: Array, dbeta: Array) -> None:
    """Add the gradients of a normalization layer's scale and shift, if it has them, to the gradient dict `g`."""
    if layer.affine:
        g["gamma"] += dgamma
    if layer.affine and "beta" in g:
        g["beta"] += dbeta
