"""Normalization operators, on the built-in layers."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl.nn.autodiff.layers import apply_transposed, reorder_axes, restore_axes
from sparkdl.nn.autodiff.traced import record_jointly, stop_gradient
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm, RMSNorm
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.operators.registry import Run, apply_channels_last, move_channels_last, register


@functools.lru_cache(maxsize=1024)
def _build_layer(cls: Any, *args: Any) -> Any:
    return cls(*args)


def _fill_affine(weight: Any, bias: Any, size: int, run: Run) -> dict[str, Any]:
    return {
        "gamma": np.ones(size, run.dtype) if weight is None else weight,
        "beta": np.zeros(size, run.dtype) if bias is None else bias,
    }


@register()
def _batch_norm(
    x: Any,
    weight: Any,
    bias: Any,
    running_mean: Any,
    running_var: Any,
    training: bool,
    momentum: float,
    eps: float,
    relu: bool | None,
    *,
    run: Run,
    activation: str | None = None,
) -> Any:
    """Return the output, after a fused ReLU or another activation, and the new running mean and variance."""
    channels = x.shape[1]
    affine = _fill_affine(weight, bias, channels, run)
    p = {name: stop_gradient(value) for name, value in affine.items()}
    p["mean"] = np.zeros(channels, run.dtype) if running_mean is None else stop_gradient(running_mean)
    p["var"] = np.ones(channels, run.dtype) if running_var is None else stop_gradient(running_var)
    layer = _build_layer(BatchNorm, 1 - momentum, eps)
    ctx = run.ctx if run.ctx.train == training else replace(run.ctx, train=training)
    values = reorder_axes(stop_gradient(x), move_channels_last)
    y, cache = layer.fused_forward(p, values, ctx, bool(relu), activation=activation)

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        dy = reorder_axes(dys[0], move_channels_last)
        dx, dgamma, dbeta = layer._compute_gradients(p, cache, dy, ctx.for_sublayer("", needs[0]), bool(relu), True)
        return [restore_axes(dx, move_channels_last), dgamma, dbeta]

    (y,) = record_jointly([restore_axes(y, move_channels_last)], [x, *affine.values()], backward)
    return [y, *cache.running]


@register()
def _activated_batch_norm(args: Sequence[Any], activation: str, *, run: Run) -> Any:
    """Compute `batch_norm(*args)`, and apply one of the `FUSED_ACTIVATIONS` to its output."""
    return _batch_norm(*args, run=run, activation=activation)


@register()
def _group_norm(x: Any, num_groups: int, weight: Any, bias: Any, eps: float, *, run: Run) -> Any:
    layer = _build_layer(GroupNorm, num_groups, eps)
    return apply_channels_last(layer, _fill_affine(weight, bias, x.shape[1], run), x, run.ctx)


@register()
def _instance_norm(
    x: Any,
    weight: Any,
    bias: Any,
    running_mean: Any,
    running_var: Any,
    use_input_stats: bool,
    momentum: float,
    eps: float,
    *,
    run: Run,
) -> Any:
    """Return the output and the new running mean and variance."""
    if not use_input_stats:
        return _batch_norm(x, weight, bias, running_mean, running_var, False, momentum, eps, False, run=run)
    if running_mean is not None and len(x):
        values = stop_gradient(x).reshape(*x.shape[:2], -1)
        running_mean = (1 - momentum) * running_mean + momentum * values.mean(axis=(0, 2))
        running_var = (1 - momentum) * running_var + momentum * values.var(axis=2, ddof=1).mean(axis=0)
    return [_group_norm(x, x.shape[1], weight, bias, eps, run=run), running_mean, running_var]


def _normalize_last_axes(layer: Layer, p: dict[str, Any], x: Any, run: Run) -> Any:
    if p["gamma"].shape == x.shape[-1:] and x.ndim > 1:
        return apply_transposed(layer, p, x, run.ctx)
    flat = {name: value.reshape(-1) for name, value in p.items()}
    return apply_transposed(layer, flat, x.reshape(-1, p["gamma"].size), run.ctx).reshape(x.shape)


@register()
def _layer_norm(x: Any, normalized_shape: Sequence[int], weight: Any, bias: Any, eps: float, *, run: Run) -> Any:
    layer = _build_layer(LayerNorm, eps)
    return _normalize_last_axes(layer, _fill_affine(weight, bias, math.prod(normalized_shape), run), x, run)


@register()
def _rms_norm(x: Any, normalized_shape: Sequence[int], weight: Any, eps: float | None, *, run: Run) -> Any:
    gamma = _fill_affine(weight, None, math.prod(normalized_shape), run)["gamma"]
    layer = _build_layer(RMSNorm, eps or float(np.finfo(run.dtype).eps))
    return _normalize_last_axes(layer, {"gamma": gamma}, x, run)


@register()
def _scale_by_rms(x: Any, weight: Any, eps: Any, *, run: Run) -> Any:
    """Compute `weight * (x * rsqrt(mean(x ** 2, -1) + eps))`, the RMS normalization of Llama and T5."""
    is_usual = np.shape(weight) == x.shape[-1:] and weight.dtype == x.dtype == run.dtype
    if is_usual and isinstance(eps, float) and eps > 0:
        return _rms_norm(x, x.shape[-1:], weight, eps, run=run)
    return weight * (x / np.sqrt((x**2).mean(-1, keepdims=True) + eps)).astype(run.dtype)
