"""Convolution with int8 filters.

A pointwise convolution quantizes each pixel, and any other each image. Filters of version 1 quantize each window or
Winograd tile instead.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.blas import batch_invariant_matmul, get_blas_substitutes, get_product_helpers, share_products
from sparkdl.compiled.byte_tiles import GROUP, has_vnni
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.ops import winograd
from sparkdl.ops.algorithms import ConvProblem, estimate_winograd_cost
from sparkdl.ops.conv import _iter_im2row_matrices
from sparkdl.ops.epilogue import NO_EPILOGUE, Epilogue, apply_epilogue
from sparkdl.ops.int8 import Int8Matrix, convolve_int8_images, has_int8_kernel, matmul_int8
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Window

# The least numbers of input and output channels. Narrower layers gain little from int8, and as the first layers of a
# network they would lose the most accuracy.
MIN_POINTWISE_CHANNELS, MIN_CHANNELS = (80, 64), (64, 128)
MAX_SIDE = 7  # of the filters; larger ones are faster with the FFT
INT8_COST, VNNI_COST = 0.4, 0.28  # of a multiply-add, relative to float32
SCORED_IMAGES = 8  # share one transform of the float filters

_winograd_filters: WeakKeyDictionary[Int8Matrix, list[Int8Matrix]] = WeakKeyDictionary()


def is_faster_in_int8(in_shape: Shape, filters: int, win: Window) -> bool:
    """Return whether a convolution without groups gains from int8, by counting the operations of both precisions."""
    height, width, channels = in_shape
    side = max(win.kernel)
    min_channels, min_filters = MIN_POINTWISE_CHANNELS if side == 1 else MIN_CHANNELS
    if channels < min_channels or filters < min_filters or (side > 1 and channels % GROUP):
        return False
    if side > MAX_SIDE or min(height, width) < 2 * side - 2:  # float32 skips the padding of tiny images
        return False
    if not winograd.supports_convolution(win, 1):
        return True
    problem = ConvProblem((SCORED_IMAGES, *in_shape), filters, win, 1, "float32")
    cost = VNNI_COST if has_int8_kernel("float32") and has_vnni() else INT8_COST
    return cost * 9 * channels * filters < estimate_winograd_cost(problem, 4, are_kernels_enabled())


@contextmanager
def isolate_rows(weights: Iterable[object], *, always: bool = False) -> Iterator[None]:
    """Make float matrix products batch-invariant in a `with` block, if `weights` include int8 convolution filters.

    Quantization would otherwise enlarge the rounding differences of the float layers to whole steps.
    """
    with ExitStack() as stack:
        if always or any(isinstance(W, Int8Matrix) and len(W.shape) > 2 for W in weights):
            stack.enter_context(batch_invariant_matmul())
            if helpers := get_product_helpers() or get_blas_substitutes():  # the float products bypass the BLAS
                stack.enter_context(share_products(*helpers))
        yield


def conv2d_int8(x: Array, W: Int8Matrix, win: Window, b: Array | None, epilogue: Epilogue = NO_EPILOGUE) -> Array:
    """Convolve x (N, H, W, C) with int8 filters W (kh, kw, C, F), and add b (F,), giving y (N, OH, OW, F)."""
    if win.kernel == (1, 1) and win.pads == ((0, 0), (0, 0)):
        pixels = x[:, :: win.stride[0], :: win.stride[1]]
        y = matmul_int8(pixels.reshape(-1, x.shape[3]), W, b, epilogue=epilogue)
        return y.reshape(*pixels.shape[:3], W.shape[-1])
    if W.version > 1 and win.kernel != (1, 1):
        return convolve_int8_images(x, W, win, b, epilogue)
    y = allocate_aligned((len(x), *win.out_size((x.shape[1], x.shape[2])), W.shape[3]), W.dtype)
    if winograd.supports_convolution(win, 1):
        bias = np.zeros(W.shape[3], W.dtype) if b is None else b
        winograd.convolve_tiles(x, functools.partial(_multiply_planes, W), win.pads, bias, 2, y)
        return apply_epilogue(y, epilogue)
    for block, (rows,) in _iter_im2row_matrices(x, y.shape, win, 1):
        matmul_int8(rows, W, b, out=y[block].reshape(len(rows), -1))
    return apply_epilogue(y, epilogue)


def _multiply_planes(W: Int8Matrix, V: Array, M: Array) -> None:
    """Write the products of the transformed tiles V (16, T, C) and the transformed filters to M (16, T, F)."""
    if W not in _winograd_filters:
        transformed = winograd.transform_filters(np.ascontiguousarray(W), winograd.G[2].astype(W.dtype))
        _winograd_filters[W] = [Int8Matrix.quantize(plane) for plane in transformed]
    for i, U in enumerate(_winograd_filters[W]):
        matmul_int8(V[i], U, out=M[i])
