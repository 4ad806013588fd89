"""Numba kernels for depthwise convolution and both of its gradients, vectorized over channels.

A band of image rows is copied into planes, one per SIMD vector of channels, with columns of zeros as padding.
Register tiles then slide along the planes without bounds checks. The last vector overlaps the one before it, so it
needs no mask. With fewer channels than lanes, a stored vector spills into the next pixels, which are written later.
Very narrow images are read in place, because the copy would cost more than it saves.
"""

from __future__ import annotations

import functools
import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import Index1, Index2, Real1, inline, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES, has_avx512
from sparkdl.compiled.kernels import Real3, Real4
from sparkdl.compiled.simd import count_lanes, get_pointer, load_vector, prefetch, store_vector
from sparkdl.compiled.tiles import build_row_loop_intrinsic, build_tile_intrinsic
from sparkdl.ops.activation import FUSED_ACTIVATIONS, activate_in_place
from sparkdl.ops.fast.activation import activate_span, can_fuse
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Pair, Window

BAND_BYTES = 1 << 17  # the planes stay in the L2 cache
AHEAD = 1024  # elements between the copied position and the prefetched one
MAX_NARROW = 4  # columns of an image that is read in place
# The two factors and the result of each pass: 0 is the convolution's input, 1 its filter and 2 its output.
FORWARD, DATA_GRAD, FILTER_GRAD = (0, 1, 2), (2, 1, 0), (0, 2, 1)

_HEIGHTS = (10, 5, 4, 3, 2, 1) if has_avx512() else (5, 4, 3, 2, 1)
_sum_products = build_row_loop_intrinsic(_HEIGHTS, 1, whole=True, lanewise=True)
# When unrolled, a higher tile would not fit the 16 registers of AVX2.
_sum_3x3_products = build_row_loop_intrinsic(_HEIGHTS if has_avx512() else (3, 2, 1), 1, whole=True, lanewise=True)
_sum_four_vectors, _sum_two_vectors = (build_tile_intrinsic(1, n, whole=True, lanewise=True) for n in (4, 2))
_sum_masked_vector = build_tile_intrinsic(1, 1, lanewise=True)


def depthwise_conv2d(
    x: Array, filters: Array, win: Window, *, bias: Array | None = None, activation: str | None = None
) -> Any:
    """Convolve each channel of x (N, H, W, C) with its filter (kh, kw, C), add the bias and apply the activation."""
    if not _are_supported(x, filters, min_bytes=1) or filters.shape[:2] != win.kernel or not can_fuse(x, activation):
        return NotImplemented
    size = (x.shape[1], x.shape[2])
    y = _allocate_with_slack((len(x), *win.out_size(size), x.shape[3]), x.dtype)
    if _is_narrow(size[1], win):
        _filter_narrow(x, filters[None], size, win, FORWARD, y)
        return activate_in_place(y if bias is None else np.add(y, bias, out=y), activation)
    columns = (win.pads[1][0], 1, win.stride[1], win.dilation[1])
    _filter_images(x, filters, win, _list_terms(size, win, FORWARD), columns, y, bias, activation)
    return y


def depthwise_grad_data(dy: Array, filters: Array, size: Pair, win: Window) -> Any:
    """Compute the input gradient of a depthwise convolution, shape (N, *size, C)."""
    size = (size[0], size[1])
    if not _are_supported(dy, filters) or (dy.shape[1:3], filters.shape[:2]) != (win.out_size(size), win.kernel):
        return NotImplemented
    dx = allocate_aligned((len(dy), *size, dy.shape[3]), dy.dtype)
    if _is_narrow(size[1], win):
        return _filter_narrow(dy, filters[None], size, win, DATA_GRAD, dx)
    # Along a row, this is a convolution with the mirrored filter, after zeros are put between the columns of dy.
    columns = (win.dilated_kernel_size[1] - 1 - win.pads[1][0], win.stride[1], 1, win.dilation[1])
    _filter_images(dy, filters[:, ::-1], win, _list_terms(size, win, DATA_GRAD), columns, dx)
    return dx


def depthwise_grad_weights(x: Array, dy: Array, win: Window) -> Any:
    """Compute the gradient of the depthwise filters, shape (kh, kw, C)."""
    size = (x.shape[1], x.shape[2])
    if not _are_supported(x, dy) or dy.shape[:3] != (len(x), *win.out_size(size)):
        return NotImplemented
    dfilters = np.zeros((*win.kernel, x.shape[3]), x.dtype)
    if _is_narrow(size[1], win):
        return _filter_narrow(x, dy, size, win, FILTER_GRAD, dfilters[None])[0]
    columns = (win.pads[1][0], 1, win.stride[1], win.dilation[1])
    planes = _allocate_planes(x, win, columns, dy.shape[2])
    sums = np.zeros((*win.kernel, len(planes), planes.shape[3]), x.dtype)
    geometry = np.array((*columns, win.pads[0][0], win.stride[0], win.dilation[0]), np.int64)
    _add_filter_grad(np.ascontiguousarray(x), np.ascontiguousarray(dy), geometry, planes, sums)
    dfilters[...] = sums.reshape(*win.kernel, -1)[:, :, : x.shape[3]]
    dfilters[:, :, -planes.shape[3] :] = sums[:, :, -1]
    return dfilters


def _allocate_with_slack(shape: Shape, dtype: Any) -> Array:
    """Allocate an uninitialized array with spare bytes at its end, so that a SIMD load or store may overrun it."""
    return allocate_aligned((math.prod(shape) + BYTES,), dtype)[:-BYTES].reshape(shape)


def _are_supported(images: Array, other: Array, min_bytes: int = BYTES) -> bool:
    has_channels = other.shape[-1] == images.shape[3] >= min_bytes // images.itemsize
    return supports_dtypes(images, other) and has_channels and images.size > 0 and other.size > 0


def _is_narrow(width: int, win: Window) -> bool:
    """Return whether an image has so few columns, or so much padding, that it is faster to read it in place."""
    return width <= max(MAX_NARROW, win.dilated_kernel_size[1] // 2)


def _filter_images(
    x: Array, filters: Array, win: Window, rows: Array, columns: Any, y: Array, bias: Any = None, activation: Any = None
) -> None:
    """Write the filtered images to y. `columns` holds the left padding, the spacing, the stride and the dilation."""
    planes = _allocate_planes(x, win, columns, y.shape[2])
    bias = np.zeros(x.shape[3], x.dtype) if bias is None else np.ascontiguousarray(bias, x.dtype)
    x, filters = map(np.ascontiguousarray, (x, filters))
    if x.shape[3] < planes.shape[3]:  # whole vectors are read
        filters, bias = (np.append(a, planes[0, 0, 0])[: a.size].reshape(a.shape) for a in (filters, bias))
    kind = FUSED_ACTIVATIONS.index(activation)
    _apply_filters(x, filters, bias, kind, rows, np.array(columns, np.int64), planes, y)


def _filter_narrow(a: Array, b: Array, size: Pair, win: Window, roles: tuple[int, int, int], out: Array) -> Array:
    """Compute a depthwise convolution of narrow images, or one of its gradients, from the operands a and b.

    `roles` is FORWARD, DATA_GRAD or FILTER_GRAD. A filter gradient is added to `out`; other results overwrite `out`.
    """
    rows, columns = (_list_terms(size, win, roles, axis) for axis in range(2))
    addend = out if roles == FILTER_GRAD else np.zeros((1, 1, 1, a.shape[3]), a.dtype)
    _sum_terms(np.ascontiguousarray(a), np.ascontiguousarray(b), rows, columns, addend, out)
    return out


def _allocate_planes(x: Array, win: Window, columns: Any, out_width: int) -> Array:
    """Return zeros (vectors, rows, columns, lanes) for a band of x that is at least twice as high as a window."""
    window_height, window_width = win.dilated_kernel_size
    lanes = BYTES // x.itemsize
    vectors = -(-x.shape[3] // lanes)
    # With odd sizes, the planes start in different cache sets.
    width = ((out_width - 1) * columns[2] + window_width) | 1
    height = min(x.shape[1], max(2 * window_height, BAND_BYTES // (vectors * width * BYTES))) | 1
    planes = allocate_aligned((vectors, height, width, lanes), x.dtype)
    planes.fill(0)
    return planes


@functools.lru_cache(maxsize=1024)
def _list_terms(size: Pair, win: Window, roles: tuple[int, int, int], axis: int = 0) -> Array:
    """Tabulate, along one image axis, which products the convolution or gradient `roles` sums for each result.

    A row of the table holds the number of products, the first index in each operand, and the step in each operand.
    """
    lengths = size[axis], win.kernel[axis], win.out_size(size)[axis]
    tap, out = np.indices(lengths[1:]).reshape(2, -1)
    pixel = out * win.stride[axis] - win.pads[axis][0] + tap * win.dilation[axis]
    terms = np.stack((pixel, tap, out), axis=1)[(pixel >= 0) & (pixel < size[axis])][:, roles]
    terms = terms[np.argsort(terms[:, 0])]
    table = np.zeros((lengths[roles[2]], 5), np.int64)
    for position, row in enumerate(table):
        if len(factors := terms[terms[:, 2] == position, :2]):
            row[:] = len(factors), *factors[0], *(factors[1] - factors[0] if len(factors) > 1 else (1, 1))
    return table


@inline
def _copy_rows(x: Any, image: int, first: int, stop: int, top: int, columns: Any, planes: Any) -> None:
    """Copy the rows `first` to `stop` of an image into planes that start at its row `top`."""
    _, height, width, c = x.shape
    vectors, plane_height, plane_width, _ = planes.shape
    lanes = count_lanes(x)
    for h in range(first, stop):
        for w in range(width):
            column = columns[0] + w * columns[1]
            if 0 <= column < plane_width:
                source = get_pointer(x) + ((image * height + h) * width + w) * c
                target = get_pointer(planes) + ((h - top) * plane_width + column) * lanes
                for v in range(vectors):
                    prefetch(source + (v * lanes + AHEAD))
                    values = load_vector(source, c) if c < lanes else load_vector(source + min(v * lanes, c - lanes))
                    store_vector(target + v * plane_height * plane_width * lanes, values)


@kernel
def _apply_filters(
    x: Real4, filters: Real3, bias: Real1, activation: int, rows: Index2, columns: Index1, planes: Real4, y: Real4
) -> None:
    n, out_height, out_width, c = y.shape
    vectors, plane_height, plane_width, _ = planes.shape
    taps = filters.shape[1]
    is_dense = columns[2] == columns[3] == 1
    lanes = count_lanes(x)
    pitch = plane_width * lanes
    for image in range(n):
        top = copied = 0  # the planes hold the rows from `top` to `copied`
        for h in range(out_height):
            count, first, first_tap, step, tap_step = rows[h]
            if count:
                stop = first + (count - 1) * step + 1
                if first < top or stop > top + plane_height:
                    top = copied = first
                _copy_rows(x, image, copied, stop, top, columns, planes)
                copied = max(copied, stop)
            target = get_pointer(y) + (image * out_height + h) * out_width * c
            for v in range(vectors):
                k = max(0, min(v * lanes, c - lanes))
                start = (v * plane_height + first - top) * pitch
                pixels = (get_pointer(planes), start, columns[2] * lanes, step * pitch, columns[3] * lanes)
                adjacent = (get_pointer(planes), start, lanes, step * pitch, lanes)
                weights = (get_pointer(filters), first_tap * taps * c + k, tap_step * taps * c, c)
                result = (target, k, c)
                addend = (get_pointer(bias), k, 0)
                # With constant sizes, LLVM unrolls the loops and loads each pixel once for all of its products.
                if is_dense and taps == 3 and count == 3:
                    _sum_3x3_products(adjacent, weights, result, addend, (3, 3), out_width, c)
                elif is_dense and taps == 5:
                    _sum_products(adjacent, weights, result, addend, (count, 5), out_width, c)
                elif is_dense and taps == 7:
                    _sum_products(adjacent, weights, result, addend, (count, 7), out_width, c)
                elif taps == 3:
                    _sum_products(pixels, weights, result, addend, (count, 3), out_width, c)
                else:
                    _sum_products(pixels, weights, result, addend, (count, taps), out_width, c)
            if activation:
                activate_span(target, out_width * c, activation, target)


@kernel
def _add_filter_grad(x: Real4, dy: Real4, geometry: Index1, planes: Real4, sums: Real4) -> None:
    """Add to `sums` (kh, kw, vectors, lanes). One partial sum per band limits the rounding error."""
    n, out_height, out_width, c = dy.shape
    vectors, plane_height, plane_width, _ = planes.shape
    kh, kw, _, _ = sums.shape
    _, _, sw, dw, padding, stride, dilation = geometry
    lanes = count_lanes(x)
    pitch = plane_width * lanes
    span = (kh - 1) * dilation + 1
    band = out_height if plane_height >= x.shape[1] else (plane_height - span) // stride + 1
    for image in range(n):
        for first in range(0, out_height, band):
            stop = min(first + band, out_height)
            top = max(0, first * stride - padding)
            _copy_rows(x, image, top, min(x.shape[1], (stop - 1) * stride - padding + span), top, geometry, planes)
            for v in range(vectors):
                k = min(v * lanes, c - lanes)
                for i in range(kh):
                    offset = i * dilation - padding
                    low = max(first, -(offset // stride))
                    count = max(0, min(stop, (x.shape[1] - 1 - offset) // stride + 1) - low)
                    start = (v * plane_height + low * stride + offset - top) * pitch
                    grads = (get_pointer(dy), (image * out_height + low) * out_width * c + k, out_width * c, c)
                    total = (get_pointer(sums), (i * kw * vectors + v) * lanes, vectors * lanes)
                    if sw == dw == 1:  # with constant steps, taps share their loads
                        adjacent = (get_pointer(planes), start, lanes, stride * pitch, lanes)
                        _sum_products(adjacent, grads, total, total, (count, out_width), kw, c)
                    else:
                        pixels = (get_pointer(planes), start, dw * lanes, stride * pitch, sw * lanes)
                        _sum_products(pixels, grads, total, total, (count, out_width), kw, c)


@kernel
def _sum_terms(a: Real4, b: Real4, rows: Index2, columns: Index2, addend: Real4, out: Real4) -> None:
    """Sum the products of a and b that the tables of `_list_terms` select, add `addend`, and write to `out`.

    `addend` is `out` itself or one pixel. If b or `out` has one image, all images of a share that image.
    """
    n, height, width, c = a.shape
    lanes = count_lanes(a)
    is_added = addend.size > c
    for image in range(n):
        for h in range(len(rows)):
            for w in range(len(columns)):
                size = (rows[h, 0], columns[w, 0])
                if is_added and not size[0] * size[1]:
                    continue
                pixel = ((image % len(out) * len(rows) + h) * len(columns) + w) * c
                first = get_pointer(a) + ((image * height + rows[h, 1]) * width + columns[w, 1]) * c
                second = get_pointer(b) + ((image % len(b) * b.shape[1] + rows[h, 2]) * b.shape[2] + columns[w, 2]) * c
                k = 0
                while k < c:
                    left = (first, k, 0, rows[h, 3] * width * c, columns[w, 3] * c)
                    right = (second, k, rows[h, 4] * b.shape[2] * c, columns[w, 4] * c)
                    result = (get_pointer(out), pixel + k, 0)
                    start = (get_pointer(addend), pixel * is_added + k, 0)
                    vectors = 4 if c - k >= 4 * lanes else 2 if c - k >= 2 * lanes else 1
                    if vectors == 4:
                        _sum_four_vectors(left, right, result, start, size, c - k)
                    elif vectors == 2:
                        _sum_two_vectors(left, right, result, start, size, c - k)
                    else:
                        _sum_masked_vector(left, right, result, start, size, c - k)
                    k += vectors * lanes
