"""Matrix products, attention and convolutions."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.precision import uses_bfloat16
from sparkdl.nn.autodiff.layers import Order, apply_layer, reorder_axes, restore_axes
from sparkdl.nn.autodiff.traced import pass_through, record, record_jointly, stop_gradient
from sparkdl.nn.gradients import add_gradient, add_product_to_gradient, get_unwritten_array
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D, Conv1DTranspose
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.operators import registry
from sparkdl.nn.param_tree import ParamTree
from sparkdl.ops.attention import attention, attention_grad, softmax_grad_in_place, softmax_in_place
from sparkdl.ops.filter_layout import copy_filters
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.matmul import matmul
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.scratch import allocate_aligned

CONVOLUTIONS: dict[int, Any] = {1: Conv1D, 2: Conv2D, 3: Conv3D}
TRANSPOSED_CONVOLUTIONS: dict[int, Any] = {1: Conv1DTranspose, 2: Conv2DTranspose}


@registry.register()
def _layer(
    x: Any,
    layer: Layer,
    names: Sequence[str],
    values: Sequence[Any],
    buffers: Sequence[str] = (),
    frozen: Sequence[str] = (),
    *,
    run: registry.Run,
) -> Any:
    """Apply any layer, with the parameters `names` taken from `values`. Unfrozen `buffers` are updated."""
    return apply_layer(layer, build_param_tree(names, values, buffers, frozen), x, run.ctx)


def build_param_tree(
    names: Sequence[str], values: Sequence[Any], buffers: Sequence[str] = (), frozen: Sequence[str] = ()
) -> ParamTree:
    """Nest the parameters of the `layer` operator by their paths."""
    p = ParamTree()
    for name, value in zip(names, values, strict=True):
        parent = p.set_by_path(name, value)
        if name in frozen:
            parent.constants |= {name.rpartition("/")[2]}
        elif name in buffers:
            parent.buffers |= {name.rpartition("/")[2]}
    return p


@registry.register()
def _linear(x: Any, weight: Any, bias: Any) -> Any:
    if weight.ndim == 1 or (bias is not None and bias.shape != weight.shape[:1]):
        return x @ weight.T + (0 if bias is None else bias)
    if stop_gradient(x).flags.c_contiguous:
        return _multiply_rows(x, weight, bias)
    # An array such as (T, N, D) over batch-first memory needs no copy this way.
    order = (*(axis for axis in registry.find_memory_order(x) if axis != x.ndim - 1), x.ndim - 1)
    return _multiply_rows(x, weight, bias, order=lambda _: order)


@registry.register()
def _dense(x: Array, W: Any, bias: Array | None) -> Array:
    """Compute x W + b for float or int8 weights W (D, units), in inference only."""
    rows = np.ascontiguousarray(x, W.dtype).reshape(math.prod(x.shape[:-1]), len(W))
    y = apply_linear(rows, W).reshape(*x.shape[:-1], W.shape[1])
    return y if bias is None else y + bias


@registry.register()
def _dense_conv2d(
    x: Array, W: Any, bias: Array | None, stride: Any, padding: Any, dilation: Any, groups: int, *, run: registry.Run
) -> Any:
    """Convolve with float or int8 filters W (kh, kw, C, F), in inference only."""
    return _convolve(build_conv2d(W.shape, bias is not None, stride, padding, dilation, groups), x, W, bias, run)


def build_conv2d(shape: Shape, has_bias: bool, stride: Any, padding: Any, dilation: Any, groups: int) -> Any:
    """Return the layer for filters (kh, kw, C, F) and the options of PyTorch's convolution."""
    window = {"kernel": shape[:2], "stride": stride, "padding": padding, "dilation": dilation}
    return _build_convolution(Conv2D, 2, shape[3], groups, has_bias, **window)


def _multiply_rows(x: Any, weight: Any, bias: Any, *, is_transposed: bool = True, order: Order = None) -> Any:
    """Compute x W + b with the kernels of `Dense`, for an x whose axes in `order` are (..., D).

    `weight` is W (D, units) or its transpose. Its further axes have the length 1, as in a pointwise convolution.
    """
    W = stop_gradient(weight).reshape(weight.shape[:2])
    W = W.T if is_transposed else W
    value = reorder_axes(stop_gradient(x), order)
    leading = value.shape[:-1]
    rows = np.ascontiguousarray(value, W.dtype).reshape(math.prod(leading), len(W))

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        dy = np.ascontiguousarray(reorder_axes(dys[0], order)).reshape(len(rows), W.shape[1])
        dx = restore_axes(matmul(dy, W.T).reshape(*leading, len(W)), order) if needs[0] else None
        factors = (dy.T, rows) if is_transposed else (rows.T, dy)
        return [dx, lambda total: add_product_to_gradient(total, *factors), channel_sum(dy) if needs[2] else None]

    y = matmul(rows, W, bias=stop_gradient(bias)).reshape(*leading, W.shape[1])
    return record_jointly([restore_axes(y, order)], [x, weight, bias], backward)[0]


@registry.register()
def _matmul(x: Any, other: Any) -> Any:
    # An outer product gains nothing from the kernel, and bfloat16 would ruin the angles of a rotary embedding.
    if not _are_float_matrices(x, other) or x.shape[-1] == 1:
        return x @ other
    if other.ndim == 2:
        return _multiply_rows(x, other, None, is_transposed=False)
    if x.shape[:-2] != other.shape[:-2] or not uses_bfloat16(x.dtype):
        return x @ other  # the BLAS needs no copy of strided stacks
    a = stop_gradient(x)
    b = stop_gradient(other)
    return record(
        _multiply_stacks(a, b),
        (x, lambda dy: _multiply_stacks(dy, b.swapaxes(-1, -2))),
        (other, lambda dy: _multiply_stacks(a.swapaxes(-1, -2), dy)),
    )


@registry.register("bmm")
def _mm(x: Any, mat2: Any) -> Any:
    return _matmul(x, mat2)


@registry.register()
def _addmm(x: Any, mat1: Any, mat2: Any, beta: float, alpha: float) -> Any:
    is_bias = x.shape == mat2.shape[1:] and x.dtype == mat2.dtype
    if is_bias and beta == alpha == 1 and _are_float_matrices(mat1, mat2):
        return _multiply_rows(mat1, mat2, x, is_transposed=False)
    product = alpha * _matmul(mat1, mat2)
    return product + beta * x if beta else product  # with beta = 0, PyTorch ignores even a NaN in x


def _are_float_matrices(a: Any, b: Any) -> bool:
    """Return whether a and b are matrices or stacks of one floating-point type that can be multiplied."""
    return bool(min(a.ndim, b.ndim) > 1 and a.dtype == b.dtype and a.dtype.kind == "f" and a.shape[-1] == b.shape[-2])


def _multiply_stacks(a: Array, b: Array) -> Array:
    """Multiply matrices with equal leading axes."""
    count = math.prod(a.shape[:-2])
    return matmul(a.reshape(count, *a.shape[-2:]), b.reshape(count, *b.shape[-2:])).reshape(*a.shape[:-1], b.shape[-1])


@registry.register()
def _einsum(equation: str, tensors: Sequence[Any], path: Any) -> Any:
    return np.einsum(equation, *tensors, optimize=True)


@registry.register()
def _tensordot(x: Any, other: Any, dims_self: Sequence[int], dims_other: Sequence[int]) -> Any:
    return np.tensordot(x, other, (dims_self, dims_other))


@registry.register()
def _bilinear(x: Any, input2: Any, weight: Any, bias: Any) -> Any:
    partial = _linear(input2, weight.reshape(-1, weight.shape[2]), None).reshape(*x.shape[:-1], *weight.shape[:2])
    return (partial * x[..., None, :]).sum(-1) + (0 if bias is None else bias)


@registry.register()
def _scaled_dot_product_attention(
    query: Any,
    key: Any,
    value: Any,
    attn_mask: Any,
    dropout_p: float,
    is_causal: bool,
    scale: float | None,
    enable_gqa: bool,
    *,
    run: registry.Run,
) -> Any:
    if enable_gqa:
        key, value = (np.repeat(x, query.shape[-3] // x.shape[-3], -3) for x in (key, value))
    if scale is not None and not math.isclose(scale, query.shape[-1] ** -0.5, rel_tol=1e-12):
        query = query * (scale * math.sqrt(query.shape[-1]))
    # The kernel of the gradient needs values as wide as the keys, and does not differentiate a bias.
    axes = 4 if _is_traced(query, key, value) else 3
    is_stack = query.ndim == key.ndim == value.ndim == 4
    if not dropout_p and is_stack and key.shape[:axes] == value.shape[:axes] and key.shape[:2] == query.shape[:2]:
        if attn_mask is None:
            return _attend(query, key, value, None, is_causal)
        if (masks := _split_mask(attn_mask, (*query.shape[:3], key.shape[2]))) is not None:
            return _attend(query, key, value, masks[0], is_causal or masks[1])
        if not _is_traced(attn_mask) and not is_causal:
            bias = np.where(attn_mask, 0, -np.inf) if attn_mask.dtype == bool else attn_mask
            return _attend(query, key, value, None, False, bias)
    scores = _matmul(query, key.swapaxes(-1, -2))
    factor = query.shape[-1] ** -0.5
    if is_causal:
        attn_mask = np.tri(*scores.shape[-2:], dtype=bool)
    if attn_mask is not None and attn_mask.dtype == bool:
        scores = scores + np.where(attn_mask, run.dtype.type(0), run.dtype.type(-np.inf))
    elif attn_mask is not None:  # a mask of the smallest float would overflow if it were scaled instead
        scores = scores * factor + attn_mask
        factor = 1.0
    return _matmul(registry.OPERATORS["dropout"](_softmax_scores(scores, factor), dropout_p, True, run=run), value)


@registry.register()
def _attend_by_products(q: Any, keys: Any, v: Any, scale: Any, bias: Any, dim: int, *, run: registry.Run) -> Any:
    """Compute `softmax(q @ keys * scale + bias, dim) @ v`."""
    is_usual = q.ndim == keys.ndim == v.ndim == 4 and dim % 4 == 3 and isinstance(scale, float)
    is_usual = is_usual and all(x.dtype == run.dtype and x.size and x.shape[:2] == q.shape[:2] for x in (q, keys, v))
    if is_usual and bias is not None:
        shape = (*q.shape[:3], keys.shape[3])
        is_usual = type(bias) is np.ndarray and bias.dtype == run.dtype and bias.ndim > 0
        is_usual = is_usual and np.broadcast_shapes(bias.shape, shape) == shape
        # For a fully masked query, softmax gives NaN where attention gives zeros.
        is_usual = is_usual and (bias.min() > -np.inf or bias.max(-1).min() > -np.inf)
    if is_usual:
        return _scaled_dot_product_attention(q, keys.swapaxes(2, 3), v, bias, 0.0, False, scale, False, run=run)
    scores = _matmul(q, keys)
    scores = scores if isinstance(scale, float) and scale == 1 else scores * scale
    return _matmul(registry.OPERATORS["softmax"](scores if bias is None else scores + bias, dim, run=run), v)


def _is_traced(*arrays: Any) -> bool:
    return any(stop_gradient(x) is not x for x in arrays)


def _split_mask(mask: Any, shape: Sequence[int]) -> tuple[Array, bool] | None:
    """Return which keys (N, S) are visible and whether later ones are hidden too, or None for any other mask."""
    if not isinstance(mask, np.ndarray) or not all(shape):
        return None
    if mask.dtype != bool and not ((mask == 0) | (mask == -np.inf)).all():
        return None
    visible = mask if mask.dtype == bool else mask == 0
    keep = np.broadcast_to(visible, shape)[:, 0, -1]  # the last query sees the most
    last = keep[: len(visible) if visible.ndim == 4 else 1, None, None]
    if (visible == last).all():
        return keep, False
    return (keep, True) if (visible == last & np.tri(shape[2], shape[3], dtype=np.bool_)).all() else None


def _attend(query: Any, key: Any, value: Any, keep: Array | None, is_causal: bool, bias: Array | None = None) -> Any:
    """Run the fused kernel. Each result has the memory order of its input, so that merging the heads needs no copy."""
    q, k, v = (_make_rows_contiguous(stop_gradient(x)) for x in (query, key, value))
    y = np.empty_like(q, shape=(*q.shape[:3], v.shape[3]))
    P = attention(q, k, v, keep, is_causal, y, for_backward=_is_traced(query, key, value), bias=bias)

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        grads = [np.empty_like(x) for x in (q, k, v)]
        attention_grad(q, k, v, P, _make_rows_contiguous(dys[0]), *grads, causal=is_causal)
        return grads

    return record_jointly([y], [query, key, value], backward)[0]


def _make_rows_contiguous(x: Array) -> Array:
    return x if x.strides[-1] == x.itemsize and min(x.strides) > 0 else np.ascontiguousarray(x)


def _softmax_scores(scores: Any, scale: float) -> Any:
    """Compute softmax(scale * scores). A fully masked row gives zeros, as in PyTorch's attention."""
    shape = scores.shape
    blocks = (math.prod(shape[:-2]), 1, *shape[-2:])
    P = np.array(stop_gradient(scores), order="C").reshape(blocks)
    softmax_in_place(P, scale)

    def backpropagate(dy: Array) -> Array:
        dscores = np.array(dy, order="C").reshape(blocks)
        softmax_grad_in_place(dscores, P, scale)
        return dscores.reshape(shape)

    return record(P.reshape(shape), (scores, backpropagate))


@functools.lru_cache(maxsize=1024)
def _build_convolution(cls: Any, axes: int, filters: int, groups: int, bias: bool, **window: Any) -> Any:
    options = {name: v if isinstance(v, str) else registry.expand_option(v, axes) for name, v in window.items()}
    return cls(filters, groups=groups, bias=bias, **options)


def _convolve(layer: Layer, x: Any, W: Any, bias: Any, run: registry.Run) -> Any:
    """Apply a convolution with the contiguous channels-last weights W to x, whose batch axis is optional."""
    p = {"W": W}
    if bias is not None:
        p["b"] = bias
    if x.ndim < len(W.shape):
        return registry.apply_channels_last(layer, p, x[None], run.ctx)[0]
    return registry.apply_channels_last(layer, p, x, run.ctx)


@registry.register("conv1d", "conv3d")
def _conv2d(
    x: Any, weight: Any, bias: Any, stride: Any, padding: Any, dilation: Any, groups: int, *, run: registry.Run
) -> Any:
    filters, channels, *kernel = weight.shape
    window = {"kernel": tuple(kernel), "stride": stride, "padding": padding, "dilation": dilation}
    is_pointwise = groups == 1 and _is_pointwise(tuple(kernel), stride, padding)
    if is_pointwise and x.ndim == weight.ndim and x.shape[1] == channels:
        return _multiply_rows(x, weight, bias, order=registry.move_channels_last)
    layer = _build_convolution(CONVOLUTIONS[len(kernel)], len(kernel), filters, groups, bias is not None, **window)
    return _convolve(layer, x, _to_channels_last(weight), bias, run)


@functools.lru_cache(maxsize=1024)
def _is_pointwise(kernel: Shape, stride: Any, padding: Any) -> bool:
    return {*kernel, *np.ravel(stride)} == {1} and set(np.ravel(padding)) == {0}


def _to_channels_last(weight: Any) -> Any:
    """Copy filters (F, C, *kernel) to the layout (*kernel, C, F)."""
    filters, channels, *kernel = weight.shape
    shape = (filters, channels, math.prod(kernel))
    W = allocate_aligned(shape[::-1], weight.dtype)
    copy_filters(stop_gradient(weight).reshape(shape), W, True)
    return record(W.reshape(*kernel, channels, filters), (weight, lambda dW: functools.partial(_add_filter_grad, dW)))


def _add_filter_grad(dW: Array, total: Any) -> None:
    """Add a gradient (*kernel, C, F) to the accumulator of filters (F, C, *kernel), in place."""
    *kernel, channels, filters = dW.shape
    shape = (filters, channels, math.prod(kernel))
    converted = get_unwritten_array(total)
    if converted is None:
        converted = np.empty((filters, channels, *kernel), dW.dtype)
    copy_filters(dW.reshape(shape[::-1]), converted.reshape(shape), False)
    add_gradient(total, converted)


@registry.register("conv_transpose1d")
def _conv_transpose2d(
    x: Any,
    weight: Any,
    bias: Any,
    stride: Any,
    padding: Any,
    output_padding: Any,
    groups: int,
    dilation: Any,
    *,
    run: registry.Run,
) -> Any:
    channels, group_filters, *kernel = weight.shape
    axes = len(kernel)
    window = {"stride": stride, "padding": padding, "output_padding": output_padding, "dilation": dilation}
    cls = TRANSPOSED_CONVOLUTIONS[axes]
    filters = groups * group_filters
    layer = _build_convolution(cls, axes, filters, groups, bias is not None, kernel=tuple(kernel), **window)
    grouped = weight.reshape(groups, channels // groups, group_filters, *kernel)
    W = grouped.transpose(*range(3, 3 + axes), 1, 0, 2).reshape(*kernel, channels // groups, filters)
    return _convolve(layer, x, record(np.ascontiguousarray(stop_gradient(W)), (W, pass_through)), bias, run)
