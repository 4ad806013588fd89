"""How products with weights and normalisations are read: `(reader, operator)` puts its outputs."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.elementwise import Affine, Power
from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm, RMSNorm
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.shape import Reduce
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Operand, Reader, Taker
from sparkdl.nn.onnx.take_math import arithmetic
from sparkdl.nn.onnx.tensors import Tensor
from sparkdl.ops.window import Pair

__all__ = ["LINEAR", "ProductSteps", "channels_last", "padding", "paired", "steps", "take_matmul"]


def channels_last(r: Reader, x: Tensor) -> Tensor:
    """A tensor (N, C, ...) of samples (..., C)."""
    return r.tensors.axes_last(x, [*range(2, len(x.axes)), 1], alone=True)


class ProductSteps(NamedTuple):
    """How windows lie over images or sequences."""

    kernel: Shape
    strides: Shape
    dilations: Shape


def steps(op: Operator, size: Shape, kernel: Shape | None = None) -> ProductSteps:
    """The steps over images of this size; those that are absent are 1."""
    if len(size) not in (1, 2, 3):
        raise InvalidValueError(f"it works along {len(size)} axes besides rows and channels; known are 1 to 3")
    names = ("kernel_shape", "strides", "dilations")
    found = ProductSteps(*(tuple(op.option(name) or (1,) * len(size)) for name in names))
    return found if kernel is None else found._replace(kernel=kernel)


def paired(sizes: Shape) -> Pair:
    """Two sizes, height and width."""
    height, width = sizes
    return height, width


def padding(op: Operator, size: Shape, win: ProductSteps) -> Any:
    """((before, after), ...) or "same" for images of this size."""
    auto, pads = op.option("auto_pad") or "NOTSET", op.option("pads")
    if auto == "SAME_UPPER":
        return "same"
    if auto == "SAME_LOWER":  # the odd element stands before
        axes = zip(size, *win, strict=True)
        total = (max((math.ceil(n / s) - 1) * s + (k - 1) * d + 1 - n, 0) for n, k, s, d in axes)
        return tuple((n - n // 2, n // 2) for n in total)
    if auto == "VALID" or not pads:
        return ((0, 0),) * len(size)
    return tuple((pads[i], pads[len(size) + i]) for i in range(len(size)))


def _conv(r: Reader, op: Operator) -> None:
    W, margin, mode = r.constant(op, 1), r.paddings.get(op.inputs[0]), "zeros"
    x = channels_last(r, r.value(op))
    kernel, strides, dilations = win = steps(op, x.shape[:-1], W.shape[2:])
    sides = padding(op, x.shape[:-1], win)
    if margin and sides != "same" and not np.any(sides):  # a convolution that pads by itself
        source = channels_last(r, margin.of)
        if source.shape[-1] == x.shape[-1]:
            sides = tuple(margin.sides.get(axis, (0, 0)) for axis in range(2, len(x.axes)))
            x, mode = source, margin.mode
    options: Any = {"groups": op.option("group"), "bias": op.has(2), "padding_mode": mode}
    if len(kernel) == 1:
        one = sides if sides == "same" else sides[0]
        layer: Layer = Conv1D(len(W), kernel[0], strides[0], one, dilations[0], **options)
    elif len(kernel) == 3:
        if options.pop("padding_mode") != "zeros":
            raise InvalidValueError("volumes are padded with zeros only")
        whole: Any = (kernel, strides, sides, dilations)
        layer = Conv3D(len(W), *whole, **options)
    else:
        layer = Conv2D(len(W), paired(kernel), paired(strides), sides, paired(dilations), **options)
    params = {"W": W.transpose(*range(2, W.ndim), 1, 0)} | ({"b": r.constant(op, 2)} if op.has(2) else {})
    r.put(op, r.tensors.layer(layer, x, params))


def _conv_transpose(r: Reader, op: Operator) -> None:
    x, W, groups = channels_last(r, r.value(op)), r.constant(op, 1), op.option("group")
    if W.ndim > 4:
        raise InvalidValueError(f"it works along {W.ndim - 2} axes besides rows and channels; known are 1 and 2")
    win = steps(op, x.shape[:-1], W.shape[2:])
    sides, extra = _margins(op, x.shape[:-1], win)
    if W.ndim == 3:  # a sequence is an image of one row
        x, W = r.tensors.rearranged(x, [(), (1,), (2,)]), W[:, :, None]
        win, sides, extra = ProductSteps(*((1, *n) for n in win)), ((0, 0), *sides), (0, *extra)
    c, f, kh, kw = W.shape
    W = W.reshape(groups, c // groups, f, kh, kw).transpose(3, 4, 1, 0, 2).reshape(kh, kw, c // groups, groups * f)
    shapes = paired(win.strides), sides, paired(extra), paired(win.dilations)
    params = {"W": W} | ({"b": r.constant(op, 2)} if op.has(2) else {})
    r.put(op, r.tensors.layer(Conv2DTranspose(groups * f, (kh, kw), *shapes, groups, op.has(2)), x, params))


def _margins(op: Operator, size: Shape, win: ProductSteps) -> tuple[Any, Shape]:
    """What a transposed convolution leaves out at the sides, and what it adds at the end."""
    extra, wanted = tuple(op.option("output_padding") or (0,) * len(size)), op.option("output_shape")
    auto = op.option("auto_pad") or "NOTSET"
    if auto.startswith("SAME") and not wanted:
        wanted = [n * s for n, s in zip(size, win.strides, strict=True)]
    if not wanted:
        return padding(op, size, win), extra
    op.seen.add("pads")  # they follow from the size
    axes = zip(size, *win, extra, wanted, strict=True)
    total = [s * (n - 1) + e + (k - 1) * d + 1 - out for n, k, s, d, e, out in axes]
    less = [(max(n, 0) // 2, max(n, 0) - max(n, 0) // 2) for n in total]
    sides = tuple(side if auto == "SAME_UPPER" else side[::-1] for side in less)
    return sides, tuple(e + max(-n, 0) for e, n in zip(extra, total, strict=True))


def take_matmul(r: Reader, a: Operand, b: Operand, learned: bool = True) -> Tensor:
    """a b as NumPy multiplies stacks of matrices, and vectors; one may be a constant, which is `learned` or stays."""
    if learned and isinstance(a, Tensor) and not isinstance(b, Tensor) and b.ndim == 2:
        return _dense(r, a, b)
    x = a if isinstance(a, Tensor) else b
    if not isinstance(x, Tensor):
        raise InvalidValueError("it multiplies two constants; one must be computed from the model's input")
    left, right = (r.tensors.constant(m, x, learned) if not isinstance(m, Tensor) else m for m in (a, b))
    gone = [-2] * (len(left.axes) == 1) + [-1] * (len(right.axes) == 1)
    left = left._replace(axes=((), *left.axes)) if len(left.axes) == 1 else left
    right = right._replace(axes=(*right.axes, ())) if len(right.axes) == 1 else right
    y = r.tensors.merged("matmul", r.tensors.broadcast([left, right], own=(-2, -1)))
    kept = [i for i in range(-len(y.axes), 0) if i not in gone]
    return y._replace(axes=tuple(y.axes[i] for i in kept))


def _dense(r: Reader, x: Tensor, W: Array, b: Array | None = None) -> Tensor:
    """x W + b for the last axis; the layer knows vectors and sequences, so that further axes are joined for it."""
    x = r.tensors.axes_last(x, [-1])
    last = len(x.shape)
    if last > 2:
        x = r.tensors.rearranged(x, [(axis,) for axis in range(1, last + 1) if x.shape[axis - 1] != 1 or axis == last])
    outer, (d, units) = x.shape[:-1], W.shape
    wide = len(outer) > 1
    rows = r.net.reshaped(x.samples, (math.prod(outer), d)) if wide else x.samples
    y = r.net.layer(Dense(units, bias=b is not None), rows, {"W": W} | ({} if b is None else {"b": b}))
    return Tensor(*(r.net.reshaped(y, (*outer, units)) if wide else y), x.axes)


def _matmul(r: Reader, op: Operator) -> None:
    r.put(op, take_matmul(r, r.operand(op, 0), r.operand(op, 1)))


def _gemm(r: Reader, op: Operator) -> None:
    """alpha A' B' + beta C; factors go into weights."""
    op.seen.add("broadcast")  # early versions ask to be told that C may be smaller; the result is the same
    alpha, beta = op.option("alpha"), op.option("beta")
    a, b = r.operand(op, 0), r.operand(op, 1)
    a, b = (_transposed(m) if op.option(name) else m for m, name in ((a, "transA"), (b, "transB")))
    if isinstance(b, np.ndarray):
        b = alpha * b
    elif isinstance(a, np.ndarray):
        a = alpha * a
    c: Operand | None = None
    if op.has(2):
        c = r.value(op, 2) if r.is_computed(op, 2) else np.asarray(r.constant(op, 2) * beta)
    bias = c.ravel() if isinstance(c, np.ndarray) and c.size == math.prod(c.shape[-1:]) else None
    if bias is not None and isinstance(a, Tensor) and isinstance(b, np.ndarray):
        if bias.size not in (1, b.shape[1]):
            raise InvalidValueError(
                f"its input 2 has {bias.size} entries; it must have {b.shape[1]}, as the product has columns"
            )
        r.put(op, _dense(r, a, b, np.broadcast_to(bias, b.shape[1:])))
        return
    y = take_matmul(r, a, b)
    if isinstance(a, Tensor) and isinstance(b, Tensor) and alpha != 1:
        y = r.tensors.layer(Affine(alpha), y)
    if isinstance(c, Tensor) and beta != 1:
        c = r.tensors.layer(Affine(beta), c)
    r.put(op, y if c is None else arithmetic(r, "add", y, c, learned=True))


def _transposed(m: Operand) -> Operand:
    return m._replace(axes=m.axes[::-1]) if isinstance(m, Tensor) else m.T


def _batch_norm(r: Reader, op: Operator) -> None:
    x = r.tensors.axes_last(r.value(op), [1])
    params = {name: r.constant(op, i) for i, name in enumerate(("gamma", "beta", "mean", "var"), 1)}
    if "is_test" in op.defaults and not op.option("is_test"):  # versions before 7
        raise InvalidValueError("it is in training mode, where it mixes the samples. Export the model for inference")
    r.put(op, r.tensors.layer(BatchNorm(op.option("momentum"), op.option("epsilon")), x, params))


def _layer_norm(r: Reader, op: Operator) -> None:
    """Over all axes from `axis` on, joined to one."""
    x, eps = r.value(op), op.option("epsilon")
    op.seen.add("stash_type")  # the precision of the parameters serves for all
    sizes, axis = r.tensors.sizes(x), op.option("axis") % len(x.axes)
    outer, inner = sizes[:axis], sizes[axis:]
    x = r.tensors.axes_last(r.tensors.reshaped(x, (*outer, math.prod(inner))), [-1])
    scale = [r.constant(op, i) if op.has(i) else np.zeros(1, np.float32) for i in (1, 2)]
    params = {name: np.broadcast_to(a, inner).ravel() for name, a in zip(("gamma", "beta"), scale, strict=True)}
    r.put(op, r.tensors.reshaped(r.tensors.layer(LayerNorm(eps), x, params), sizes))
    if not r.is_used(op, 1) and not r.is_used(op, 2):
        return
    mean = _mean(r, x)
    centred = arithmetic(r, "subtract", x, mean)
    variance = _mean(r, r.tensors.layer(Power(2), centred))
    deviation = r.tensors.layer(Power(-0.5), r.tensors.layer(Affine(1.0, eps), variance))
    for i, y in ((1, mean), (2, deviation)):
        if r.is_used(op, i):
            r.put(op, r.tensors.reshaped(y, (*outer, *(1 for _ in inner))), i)


def _mean(r: Reader, x: Tensor) -> Tensor:
    """The mean over the last axis, which stays with length 1."""
    y = r.net.layer(Reduce("mean", (len(x.shape) - 1,)), x.samples)
    return Tensor(*y, (*x.axes[:-1], ()))


def _rms_norm(r: Reader, op: Operator) -> None:
    """Over all axes from `axis` on, joined to one."""
    x, sizes = r.value(op), r.tensors.sizes(r.value(op))
    op.seen.add("stash_type")
    axis = op.option("axis") % len(sizes)
    x = r.tensors.axes_last(r.tensors.reshaped(x, (*sizes[:axis], math.prod(sizes[axis:]))), [-1])
    params = {"gamma": np.broadcast_to(r.constant(op, 1), sizes[axis:]).ravel()}
    r.put(op, r.tensors.reshaped(r.tensors.layer(RMSNorm(op.option("epsilon")), x, params), sizes))


def _group_norm(r: Reader, op: Operator) -> None:
    x, groups = channels_last(r, r.value(op)), op.option("num_groups")
    op.seen.add("stash_type")
    if op.kind == "InstanceNormalization":
        groups = x.shape[-1]
    params: dict[str, Array] = {name: r.constant(op, i) for i, name in enumerate(("gamma", "beta"), 1)}
    if op.version < 21 and op.kind == "GroupNormalization":  # one entry for each group then
        params = {name: np.repeat(a, x.shape[-1] // groups) for name, a in params.items()}
    r.put(op, r.tensors.layer(GroupNorm(groups, op.option("epsilon")), x, params))


LINEAR: dict[str, Taker] = {
    "BatchNormalization": _batch_norm,
    "Conv": _conv,
    "ConvTranspose": _conv_transpose,
    "Gemm": _gemm,
    "GroupNormalization": _group_norm,
    "InstanceNormalization": _group_norm,
    "LayerNormalization": _layer_norm,
    "MatMul": _matmul,
    "RMSNormalization": _rms_norm,
}
