"""Batch normalization."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import check_above_zero
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator
from sparkdl.nn.initializers import Ones, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.base import require_channel_axis
from sparkdl.nn.layout import has_frozen_parameter
from sparkdl.ops import norm


class _BatchNormCache(NamedTuple):
    x: Array
    mean: Array
    inv: Array  # 1 / sqrt(var + eps)
    running: tuple[Array, Array]  # the next mean and var
    n: int  # values of a channel in the whole minibatch
    activation: str | None = None


@dataclass(frozen=True)
class BatchNorm(Layer):
    """Batch normalization for each channel of the last axis (Ioffe and Szegedy 2015).

    `y = gamma * (x - mean) / sqrt(var + eps) + beta`

    Training uses the batch's mean and biased variance, and updates `running = momentum * running + (1 - momentum) *
    batch` with the unbiased variance. A single value leaves the running variance unchanged. Evaluation, and training
    with frozen buffers, use the running statistics. With `sync_batch_norm`, the batch statistics cover all workers.

    Shapes: input and output (N, ..., C); parameters gamma and beta (C,); buffers mean and var (C,).

    Args:
        momentum: Fraction of the running statistics that is kept, as in Keras. PyTorch's momentum is 1 minus this.
        eps: Added to the variance for numerical stability.
        affine: Whether to learn the scale gamma and the shift beta.
        init: Initializer for gamma.
    """

    momentum: float = 0.9
    eps: float = 1e-5
    affine: bool = True
    init: Initializer = Ones()

    def __post_init__(self) -> None:
        if not 0 <= self.momentum <= 1:
            raise InvalidValueError(f"BatchNorm(momentum={self.momentum}): momentum must be in [0, 1].")
        check_above_zero("BatchNorm", "eps", self.eps)

    def out_shape(self, in_shape: Shape) -> Shape:
        return require_channel_axis(self, in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        c = self.out_shape(in_shape)[-1:]
        affine = {"gamma": ParamSpec(c, self.init), "beta": ParamSpec(c, Zeros())} if self.affine else {}
        return affine | {"mean": ParamSpec(c, Zeros(), trainable=False), "var": ParamSpec(c, Ones(), trainable=False)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _BatchNormCache]:
        return self.fused_forward(p, x, ctx)

    def fused_forward(
        self, p: Params, x: Array, ctx: Ctx, relu: bool = False, *, activation: str | None = None
    ) -> tuple[Array, _BatchNormCache]:
        """Run the forward pass, fused with a following activation function.

        Args:
            p: The layer's parameter arrays, by name.
            x: Input batch (N, ..., C).
            ctx: Options of this pass, such as training mode and the random generator.
            relu: Whether to apply ReLU to the normalized values.
            activation: Another function to apply instead: "relu6", "hard_swish", "silu" or "sigmoid". The cache
                records it for the backward pass.

        Returns:
            The output, with the shape of x, and a cache of the values that the backward pass needs.
        """
        running = p["mean"], p["var"]
        if x.ndim < 2 or x.shape[-1:] != running[0].shape:
            raise InvalidValueError(f"BatchNorm expects x of shape (N, ..., {len(p['mean'])}); got {x.shape}.")
        x = np.ascontiguousarray(x, running[0].dtype)
        mean, var = running
        n = x.size // x.shape[-1]
        if self._uses_batch_stats(p, ctx):
            sums = norm.channel_sums_and_square_sums(x)
            if ctx.exchange.allreduce is not None:
                sums, n = _allreduce_moments(sums, n, ctx.exchange.allreduce)
            mean, var = norm.compute_mean_var(sums, n)
            running = self._update_running_stats(running, mean, var, n)
        inv = 1 / np.sqrt(var + self.eps)
        gamma, beta = (p["gamma"], p["beta"]) if self.affine else (1, np.zeros_like(mean))
        y = norm.batch_norm(x, mean, gamma * inv, beta, relu, activation=activation)
        return y, _BatchNormCache(x, mean, inv, running, n, activation)

    def backward(self, p: Params, cache: _BatchNormCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self.fused_backward(p, cache, dy, g, ctx)

    def fused_backward(
        self,
        p: Params,
        cache: _BatchNormCache,
        dy: Array,
        g: Grads,
        ctx: Ctx,
        relu: bool = False,
        *,
        overwrite: bool = False,
    ) -> Array:
        """Run the backward pass, including that of a fused ReLU if `relu` is set.

        Args:
            p: The layer's parameter arrays, by name.
            cache: The cache that `fused_forward` returned.
            dy: Gradient of the loss with respect to the layer's output.
            g: Arrays by parameter name, to which the gradients are added in place.
            ctx: Options of this pass, such as training mode and the random generator.
            relu: Whether the forward pass applied ReLU.
            overwrite: Whether the input gradient may reuse the memory of dy.

        Returns:
            The input gradient (N, ..., C).
        """
        for name, value in zip(("mean", "var"), cache.running, strict=True):
            add_gradient(get_accumulator(g, name), len(cache.x) * value)
        dx, dgamma, dbeta = self._compute_gradients(p, cache, dy, ctx, relu, overwrite)
        if self.affine:
            add_gradient(get_accumulator(g, "beta"), dbeta)
            add_gradient(get_accumulator(g, "gamma"), dgamma)
        return dx

    def _compute_gradients(
        self, p: Params, cache: _BatchNormCache, dy: Array, ctx: Ctx, relu: bool, overwrite: bool = False
    ) -> tuple[Array, Array, Array]:
        """Return the gradients of the input, gamma and beta."""
        x, mean, inv, _, n, activation = cache
        dy = np.ascontiguousarray(dy)
        scale, shift = (p["gamma"] * inv, p["beta"]) if self.affine else (inv, np.zeros_like(inv))
        uses_batch_stats = self._uses_batch_stats(p, ctx)
        # The mask of a ReLU is cheaper to compute twice than to store.
        gate = (scale, shift) if relu and uses_batch_stats else None
        activation = "relu" if relu else activation
        if activation is None or gate is not None:
            sums = norm.batch_norm_grad_sums(x, dy, mean, gate)
        else:
            dy, sums = norm.activation_grad_and_sums(x, dy, mean, (scale, shift), activation, overwrite)
            overwrite = True
        dgamma = sums[1] * inv
        dbeta = sums[0].copy()  # the allreduce overwrites the sums
        if not ctx.dx:
            return dy, dgamma, dbeta
        if not uses_batch_stats:
            return norm.batch_norm(dy, np.zeros_like(mean), scale, np.zeros_like(mean)), dgamma, dbeta
        if ctx.exchange.allreduce is not None:
            ctx.exchange.allreduce(sums.reshape(-1))  # a view: messages have one axis
        return norm.batch_norm_grad(x, dy, mean, inv, scale, sums, n, gate, overwrite=overwrite), dgamma, dbeta

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the inference cost per sample: one multiplication and one addition per element.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        return add_memory_cost(self, in_shape, Cost(work=2 * math.prod(self.out_shape(in_shape)), depth=2))

    def _uses_batch_stats(self, p: Params, ctx: Ctx) -> bool:
        """Return whether this pass uses batch statistics and updates the running statistics."""
        return ctx.train and not has_frozen_parameter(p, "mean", "var")

    def _update_running_stats(
        self, running: tuple[Array, Array], mean: Array, var: Array, n: int
    ) -> tuple[Array, Array]:
        """Return the updated running mean and variance after a batch with `n` values per channel."""
        kept, new = self.momentum, 1 - self.momentum
        if n == 0:
            return running
        old_mean, old_var = running
        new_var = old_var if n == 1 else kept * old_var + new * (n / (n - 1)) * var
        return kept * old_mean + new * mean, new_var


def _allreduce_moments(sums: Array, n: int, allreduce: Callable[[Array], None]) -> tuple[Array, int]:
    """Sum batch statistics over all workers in one allreduce, for synchronized batch normalization.

    `sums` (2, channels) holds the sums of the inputs and of their squares. `n` is the number of values per channel.
    """
    packed = np.append(sums, float(n))
    allreduce(packed)
    return packed[:-1].reshape(sums.shape), int(packed[-1])
