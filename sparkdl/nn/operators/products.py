"""Fusion of convolutions and linear layers with the BatchNorm, residual sum and activation that follow them.

The fused steps are for inference only. They hold arrays and functions, so they are never saved.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.containers.fusion import _ActivatedBatchNorm, _GELUInPlace, _ReLUInPlace
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.activation import GELU, ReLU, Sigmoid, SiLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.elementwise import Clip, HardSwish
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.operators.linear import build_conv2d
from sparkdl.nn.operators.program import REFERENCE, Step, iter_references
from sparkdl.nn.operators.registry import Run, register
from sparkdl.ops import winograd
from sparkdl.ops.activation import FUSED_ACTIVATIONS
from sparkdl.ops.algorithms import LARGE_KERNEL, MIN_WINOGRAD_CHANNELS
from sparkdl.ops.conv import POINTWISE
from sparkdl.ops.depthwise import depthwise_conv2d
from sparkdl.ops.epilogue import NO_EPILOGUE, Epilogue, apply_epilogue, convolve_packed, pack_columns
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.int8_conv import conv2d_int8
from sparkdl.ops.window import Window

MIN_PACKED_FILTERS = 8  # per group; with fewer, other algorithms fill their vectors with several pixels or groups
MIN_DEPTHWISE_CHANNELS = 4
# The activations of epilogues, by operator with its further arguments, or by layer.
ACTIVATIONS: dict[str, tuple[Any, ...]] = {
    "relu": (("relu",), ("relu_into",), ReLU(), _ReLUInPlace(), _ReLUInPlace(True)),
    "relu6": (("relu6",), ("hardtanh", 0, 6), Clip(0, 6)),
    "hard_swish": (("hardswish",), HardSwish()),
    "silu": (("silu",), SiLU()),
    "sigmoid": (("sigmoid",), Sigmoid()),
    "gelu": (("gelu", "none"), GELU(), _GELUInPlace(), _GELUInPlace(True)),
}


@dataclass(frozen=True, eq=False)
class BoundLayer:
    """A layer and its parameter arrays, passed together as one argument of a step."""

    layer: Layer
    p: Params


@register()
def _bound_layer(x: Array, bound: BoundLayer, *, run: Run) -> Array:
    return bound.layer.forward(bound.p, x, run.ctx)[0]


@register()
def _call(function: Any, *args: Any) -> Any:
    return function(*args)


@dataclass(frozen=True, eq=False)
class _Product:
    """A matrix product or convolution with its fused operations: activation((x W) scale + bias + residual).

    Args:
        W: A matrix (K, M) for the last axis of x, or the filters (kh, kw, C, M) of `conv`.
        bias: One number, or one for each output.
        conv: The window and the groups of a convolution.
        is_channels_first: Whether images have the shape (N, C, H, W).
        scale: One factor, or one for each output.
        activation: The activation of an `Epilogue`.
        is_matrix: Whether x is known to have two axes, so that the outputs are on PyTorch's channel axis.
    """

    W: Any
    bias: Any
    conv: Conv2D | None = None
    is_channels_first: bool = False
    scale: Any = 1.0
    activation: str | None = None
    is_matrix: bool = False

    def followed_by(self, scale: Any, shift: Any) -> _Product:
        """Return a copy that also multiplies the outputs by `scale` and then adds `shift`."""
        return replace(self, scale=self.scale * scale, bias=self.bias * scale + shift)


class _PackedProduct:
    """Computes a `_Product`, from a copy of its weights that is scaled and rearranged for the kernel only once."""

    def __init__(self, product: _Product) -> None:
        W, conv = product.W, product.conv
        self._conv = conv and replace(conv, bias=True)
        self._is_channels_first = product.is_channels_first
        self._activation = product.activation
        self._bias = np.full(W.shape[-1], product.bias, W.dtype)
        self._kernel = _choose_kernel(product)
        self._find_window = lru_cache(maxsize=16)(partial(_find_window, conv))
        scale = np.full(W.shape[-1], product.scale, W.dtype)
        if self._kernel == "packed":
            self._W: Any = pack_columns(W.reshape(-1, len(scale)), scale, conv.groups if conv else 1)
        else:
            self._W = W * scale if self._kernel == "int8" else np.multiply(W, scale, order="C")

    def __call__(self, x: Array, residual: Any = None) -> Array:
        if self._is_channels_first and x.ndim == 3:
            return np.asarray(self(x[None], residual)[0])
        x = np.asarray(x.transpose(0, 2, 3, 1) if self._is_channels_first else x, self._bias.dtype)
        win, size = self._find_window(x.shape[1:]) if self._conv else (POINTWISE, ())
        leading = (len(x), *size) if self._conv else x.shape[:-1]
        shape = (*leading, len(self._bias))
        addend = residual.transpose(0, 2, 3, 1) if self._is_channels_first and np.ndim(residual) == 4 else residual
        is_fused = residual is None or (np.shape(addend) == shape and addend.dtype == x.dtype)
        epilogue = Epilogue(None if residual is None else np.ascontiguousarray(addend), self._activation)
        images = x if self._conv else x.reshape(1, 1, math.prod(leading), x.shape[-1])
        y = self._convolve(images, win, epilogue if is_fused else NO_EPILOGUE).reshape(shape)
        y = y.transpose(0, 3, 1, 2) if self._is_channels_first else y
        return y if is_fused else apply_epilogue(y + residual, Epilogue(None, self._activation))

    def _convolve(self, x: Array, win: Window, epilogue: Epilogue) -> Array:
        W, bias = self._W, self._bias
        if self._kernel == "packed":
            return convolve_packed(x, W, win, bias, epilogue)
        if self._kernel == "int8":
            return conv2d_int8(x, W, win, bias, epilogue)
        if self._kernel == "depthwise" and epilogue.residual is None:
            return depthwise_conv2d(x, W[:, :, 0], win, bias=bias, activation=epilogue.activation)
        assert self._conv is not None
        return apply_epilogue(self._conv.forward({"W": W, "b": bias}, x, Ctx(keep=False))[0], epilogue)


def _find_window(conv: Any, shape: Shape) -> tuple[Window, Shape]:
    """Return a convolution's window and the size of its output, for images of the shape (H, W, C)."""
    win = conv._build_sliding_window(shape)
    return win, win.out_size(shape[:2])


def _bind_small_product(product: _Product) -> Callable[..., Array]:
    """Return a function that computes a float product without a window in NumPy, which is fastest for a few rows."""
    W = np.multiply(product.W, product.scale, dtype=product.W.dtype, order="C")
    bias = np.full((1, W.shape[1]), product.bias, W.dtype)
    zero = np.zeros((), W.dtype)
    epilogue = Epilogue(None, product.activation)

    def multiply(x: Array, residual: Any = None) -> Array:
        y = np.asarray(x, W.dtype).dot(W) if x.ndim == 2 else np.matmul(x, W, dtype=W.dtype)
        y += bias if x.ndim == 2 else bias[0]
        y = y if residual is None else y + residual
        if product.activation == "relu":
            return np.asarray(np.maximum(y, zero, out=y))
        return apply_epilogue(y, epilogue) if product.activation else y

    return multiply


def _choose_kernel(product: _Product) -> str:
    """Choose the kernel that computes a product: "int8", "packed", "depthwise", or "layer" for `Conv2D.forward`."""
    W, conv = product.W, product.conv
    if isinstance(W, Int8Matrix):
        return "int8"
    if conv is None:
        return "packed"
    kh, kw, channels, filters = W.shape
    if channels == 1 and filters == conv.groups >= MIN_DEPTHWISE_CHANNELS:
        return "depthwise" if product.activation in FUSED_ACTIVATIONS else "layer"
    win = conv._build_sliding_window((1, 1, conv.groups))
    has_winograd = winograd.supports_convolution(win, conv.groups) and min(channels, filters) >= MIN_WINOGRAD_CHANNELS
    has_fft = kh * kw >= LARGE_KERNEL and win.stride == (1, 1)
    is_narrow = filters < MIN_PACKED_FILTERS * conv.groups
    return "layer" if has_winograd or has_fft or is_narrow or conv.algorithm != "auto" else "packed"


def fuse_products(
    steps: Sequence[Step],
    results: Sequence[str],
    constants: Mapping[str, Any],
    matrices: Iterable[str] = (),
    *,
    packs: bool = True,
) -> list[Step]:
    """Fuse each convolution or linear step whose weights are constant with the element-wise steps that follow it.

    Fusion stops at a value that has a second reader, or that is one of the graph's `results`. `matrices` names
    the inputs with two axes. Without `packs`, only linear steps are fused, and NumPy computes them.
    """
    uses = Counter([*results, *(name for step in steps for name in iter_references(step.args))])
    # BatchNorm also returns its statistics, of which a product knows nothing.
    firsts = {step.args[0][1:] for step in steps if step.operator == "getitem" and step.args[1] == 0}
    fused: dict[str, Step] = {}
    products: dict[str, _Product] = {}
    flat = set(matrices)
    for step in steps:
        fused[step.name] = step
        args = [constants.get(arg[1:], arg) if _is_reference(arg) else arg for arg in step.args]
        if (product := _find_product(step.operator, args)) and (packs or not product.conv):
            fused[step.name] = Step(step.name, "call", step.args[:1])
            products[step.name] = replace(product, is_matrix=step.args[0][1:] in flat)
        elif step.operator != "batch_norm" or (uses[step.name] == 1 and step.name in firsts):
            for position in range(2 if step.operator in ("add", "add_into", "mul") else min(len(args), 1)):
                name = step.args[position][1:] if _is_reference(step.args[position]) else ""
                if name not in products or uses[name] > 1:
                    continue
                inputs = fused[name].args
                others = args[:position] + args[position + 1 :]
                if absorbed := _absorb(products[name], step.operator, others, has_residual=len(inputs) > 1):
                    products[step.name], adds_residual = absorbed
                    residual = (step.args[1 - position],) if adds_residual else ()
                    fused[step.name] = Step(step.name, "call", (*inputs, *residual))
                    del fused[name], products[name]
                    break
        if step.name in products and products[step.name].is_matrix and len(fused[step.name].args) == 1:
            flat.add(step.name)
    bind = _PackedProduct if packs else _bind_small_product
    return [
        replace(step, args=(bind(products[name]), *step.args)) if name in products else step
        for name, step in fused.items()
    ]


def _is_reference(arg: Any) -> bool:
    return isinstance(arg, str) and arg.startswith(REFERENCE)


def _find_product(operator: str, args: Sequence[Any]) -> _Product | None:
    """Describe a convolution or linear step with constant weights as a `_Product`. Return None for any other step."""
    if operator == "bound_layer":
        layer, p = args[1].layer, args[1].p
        conv = layer if type(layer) is Conv2D and layer.padding_mode == "zeros" else None
        return _Product(p["W"], p.get("b", 0.0), conv) if conv or type(layer) is Dense else None
    if operator not in ("conv2d", "dense_conv2d", "dense", "linear") or any(iter_references(args[1:])):
        return None
    _, W, bias, *options = args
    if W.dtype != np.float32 or len(W.shape) < 2 or not W.size:
        return None
    W = W.transpose(2, 3, 1, 0) if operator == "conv2d" else W.T if operator == "linear" else W
    if bias is not None and bias.shape != W.shape[-1:]:
        return None
    conv = build_conv2d(W.shape, True, *options) if options else None
    return _Product(W, 0.0 if bias is None else bias, conv, conv is not None)


def _absorb(product: _Product, operator: str, args: Sequence[Any], has_residual: bool) -> tuple[_Product, bool] | None:
    """Fuse a product with the step that reads its output. `args` are the step's other arguments.

    Return the fused product and whether the step adds a residual input, or None if the step cannot be fused.
    """
    layer: Any = args[0].layer if operator == "bound_layer" else None
    if operator == "getitem" or (operator == "dropout" and not args[1]) or type(layer) is Dropout:
        return product, False
    if product.activation:
        return None
    key = layer or (operator, *(None if isinstance(arg, np.ndarray) else arg for arg in args))
    if activation := next((name for name, keys in ACTIVATIONS.items() if key in keys), None):
        return replace(product, activation=activation), False
    if has_residual:
        return None
    has_channels = product.conv or product.is_matrix
    if operator == "batch_norm" and has_channels and not args[4] and not any(iter_references(args)):
        return _normalize(product, args[:4], args[6], "relu" if args[7] else None), False
    norm = layer.norm if isinstance(layer, _ActivatedBatchNorm) else layer
    if type(norm) is BatchNorm:
        vectors = [args[0].p.get(name) for name in ("gamma", "beta", "mean", "var")]
        activation = None if norm is layer else layer.activation or "relu"
        return _normalize(product, vectors, norm.eps, activation), False
    if operator == "mul" and (factors := _spread_over_outputs(args[0], product)) is not None:
        return product.followed_by(factors, 0.0), False
    if operator == "add_into" or (operator == "add" and args[1] == 1):
        shift = _spread_over_outputs(args[0], product)
        return (product, True) if shift is None else (product.followed_by(1.0, shift), False)
    return None


def _normalize(product: _Product, vectors: Sequence[Any], eps: float, activation: str | None) -> _Product:
    """Fold a BatchNorm (gamma, beta, mean, var) into the scale and bias of a product, and set its activation."""
    gamma, beta, mean, var = vectors
    scale = (1.0 if gamma is None else gamma) / np.sqrt(var.astype(np.float64) + eps)
    folded = product.followed_by(scale, (0.0 if beta is None else beta) - mean * scale)
    return replace(folded, activation=activation)


def _spread_over_outputs(value: Any, product: _Product) -> Array | None:
    """Broadcast a finite constant to one number per output channel of a product. Return None if that is impossible."""
    if not (isinstance(value, int | float) or getattr(value, "dtype", None) == np.float32):
        return None
    outputs = product.W.shape[-1]
    try:
        spread = np.broadcast_to(value, (1, outputs, 1, 1) if product.is_channels_first else (outputs,))
    except ValueError:
        return None
    return spread.ravel() if np.isfinite(spread).all() else None
