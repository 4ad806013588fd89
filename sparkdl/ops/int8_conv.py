"""Convolution with int8 filters. Each window or Winograd tile is quantized on its own, like a row of a dense layer."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.compiled.blas import batch_invariant_matmul, get_blas_substitutes, get_product_helpers, share_products
from sparkdl.ops import winograd
from sparkdl.ops.conv import _iter_im2row_matrices
from sparkdl.ops.int8 import Int8Matrix, matmul_int8
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Window

MIN_CHANNELS = 128  # of inputs and outputs; narrower layers do not repay the quantization of their inputs
MAX_SIDE = 5  # of the filters; larger ones are faster with the FFT
# Tiles of 4 x 4 outputs are too inexact in int8, and in float32 they save as much as int8 does with tiles of 2 x 2. The
# latter win only on wide layers with small images, where transforming and reading the float filters takes long.
MIN_WINOGRAD_CHANNELS, MAX_WINOGRAD_PIXELS = 256, 16 * 16

_winograd_filters: WeakKeyDictionary[Int8Matrix, list[Int8Matrix]] = WeakKeyDictionary()


def is_faster_in_int8(in_shape: Shape, filters: int, win: Window) -> bool:
    """Return whether a convolution without groups gains from int8. The rule is the same for all processors."""
    height, width, channels = in_shape
    side = max(win.kernel)
    if side > MAX_SIDE or min(height, width) < 2 * side - 2:  # float32 skips the padding of tiny images
        return False
    if winograd.supports_convolution(win, 1):
        return min(channels, filters) >= MIN_WINOGRAD_CHANNELS and height * width <= MAX_WINOGRAD_PIXELS
    return min(channels, filters) >= MIN_CHANNELS


@contextmanager
def isolate_rows(weights: Iterable[object]) -> Iterator[None]:
    """Make float matrix products batch-invariant in a `with` block, if `weights` include int8 convolution filters.

    Quantization would otherwise enlarge the rounding differences of the float layers to whole steps.
    """
    with ExitStack() as stack:
        if any(isinstance(W, Int8Matrix) and len(W.shape) > 2 for W in weights):
            stack.enter_context(batch_invariant_matmul())
            if helpers := get_product_helpers() or get_blas_substitutes():  # the float products bypass the BLAS
                stack.enter_context(share_products(*helpers))
        yield


def conv2d_int8(x: Array, W: Int8Matrix, win: Window, b: Array | None) -> Array:
    """Convolve x (N, H, W, C) with int8 filters W (kh, kw, C, F), and add b (F,), giving y (N, OH, OW, F)."""
    y = allocate_aligned((len(x), *win.out_size((x.shape[1], x.shape[2])), W.shape[3]), W.dtype)
    if winograd.supports_convolution(win, 1):
        bias = np.zeros(W.shape[3], W.dtype) if b is None else b
        winograd.convolve_tiles(x, functools.partial(_multiply_planes, W), win.pads, bias, 2, y)
        return y
    for block, (rows,) in _iter_im2row_matrices(x, y.shape, win, 1):
        matmul_int8(rows, W, b, out=y[block].reshape(len(rows), -1))
    return y


def _multiply_planes(W: Int8Matrix, V: Array, M: Array) -> None:
    """Write the products of the transformed tiles V (16, T, C) and the transformed filters to M (16, T, F)."""
    if W not in _winograd_filters:
        transformed = winograd.transform_filters(np.ascontiguousarray(W), winograd.G[2].astype(W.dtype))
        _winograd_filters[W] = [Int8Matrix.quantize(plane) for plane in transformed]
    for i, U in enumerate(_winograd_filters[W]):
        matmul_int8(V[i], U, out=M[i])
