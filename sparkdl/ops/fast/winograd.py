"""Numba kernels for Winograd convolution.

Transformed tiles are stored as (m + 2)^2 matrices, called planes: one per position in a tile, with one row per tile.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, inline, kernel, subroutine, supports_dtypes
from sparkdl.compiled.kernels import Real4, Strided3, Strided4, get_entry_point
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector
from sparkdl.compiled.tiles import build_winograd_transform_intrinsic
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.fast.products import clear_prefetch_queue, multiply_in_tiles, queue_prefetches
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer
from sparkdl.ops.window import Block, Pair, Window
from sparkdl.ops.winograd import MAX_FUSED_WEIGHTS, SKEW, A, B, G, compute_input_grad_pads

FUSED_TILES = 48  # tiles per block of that kernel; a multiple of every register tile's height

_transform_input2, _transform_input4 = (build_winograd_transform_intrinsic(B[m].T) for m in (2, 4))
_transform_output2, _transform_output4 = (build_winograd_transform_intrinsic(A[m].T) for m in (2, 4))
_transform_output_grad2, _transform_output_grad4 = (build_winograd_transform_intrinsic(A[m]) for m in (2, 4))
_transform_filter2, _transform_filter4 = (build_winograd_transform_intrinsic(G[m]) for m in (2, 4))
_transform_filter_grad2, _transform_filter_grad4 = (build_winograd_transform_intrinsic(G[m].T) for m in (2, 4))


def winograd_conv2d(x: Array, W: Array, win: Window, b: Array | None, m: int) -> Any:
    """Run a Winograd convolution with few channels in one kernel. Return NotImplemented for wider layers."""
    c, f = W.shape[2:]
    if c * f > MAX_FUSED_WEIGHTS or not supports_dtypes(x, W) or W.shape[:3] != (3, 3, x.shape[3]):
        return NotImplemented
    y = allocate_aligned((len(x), *win.out_size((x.shape[1], x.shape[2])), f), W.dtype)
    U = _get_transform_buffer("winograd_U", (m + 2) ** 2, c * f, W.dtype)
    get_entry_point(_transform_filter_planes, W.dtype)(np.ascontiguousarray(W), m, U)
    planes = _get_transform_buffer("winograd_0", len(U) + 1, FUSED_TILES * max(c, f), W.dtype)
    zeros, ((top, _), (left, _)) = np.zeros(f, W.dtype), win.pads
    bias = zeros if b is None else np.ascontiguousarray(b, W.dtype).reshape(f)
    _convolve_in_cache(np.ascontiguousarray(x), U, bias, m, top, left, y, planes, zeros, get_matmul_workspace(W.dtype))
    return y


def winograd_grad_data(dy: Array, W: Array, size: Pair, win: Window, m: int) -> Any:
    """Compute the input gradient of a Winograd convolution with few channels, or return NotImplemented."""
    window = Window((3, 3), pads=compute_input_grad_pads(size, dy.shape, win))
    return winograd_conv2d(dy, W[::-1, ::-1].transpose(0, 1, 3, 2), window, None, m)


def winograd_grad_weights(x: Array, dy: Array, win: Window, m: int, *, buffer: Array | None = None) -> Any:
    """Compute the filter gradient of a Winograd convolution with few channels, or return NotImplemented."""
    c, f, count = x.shape[3], dy.shape[3], (m + 2) ** 2
    if c * f > MAX_FUSED_WEIGHTS or not supports_dtypes(x, dy) or len(x) != len(dy):
        return NotImplemented
    V, dM = (
        _get_transform_buffer(f"winograd_{i}", count, FUSED_TILES * width, x.dtype) for i, width in enumerate((c, f))
    )
    dU, ((top, _), (left, _)) = _get_transform_buffer("winograd_dU", count, c * f, x.dtype), win.pads
    dU[...] = 0
    x, dy = np.ascontiguousarray(x), np.ascontiguousarray(dy)
    _accumulate_filter_grad_in_cache(x, dy, m, top, left, dU, V, dM, get_matmul_workspace(x.dtype))
    return transform_filter_grads(dU[:, : c * f].reshape(count, c, f), G[m])


def transform_inputs(x: Array, block: Block, win: Window, cols: int, planes: Array, m: int) -> Any:
    """Transform a block of the input images x to the Winograd domain, writing to the buffer `planes`."""
    if not supports_dtypes(x, planes):
        return NotImplemented
    (images, rows), ((top, _), (left, _)) = block, win.pads
    part, count = np.ascontiguousarray(x[images]), rows.stop - rows.start
    transform = get_entry_point(_transform_input_tiles, x.dtype)
    return transform(part, m, count, cols, top - rows.start * m, left, 0, len(part) * count * cols, planes)


def transform_outputs(planes: Array, y: Array, b: Array, m: int) -> Any:
    """Convert Winograd-domain products to output pixels and add the bias, writing to y (n, OH, OW, F)."""
    if not supports_dtypes(planes, y, b) or not y.flags.c_contiguous:
        return NotImplemented
    transform = get_entry_point(_transform_output_tiles, y.dtype)
    return transform(planes, np.ascontiguousarray(b), m, 0, _count_output_tiles(y, m)[0], y)


def transform_output_grads(dy: Array, planes: Array, m: int) -> Any:
    """Transform the output gradient dy (n, OH, OW, F) to the Winograd domain, writing to the buffer `planes`."""
    if not supports_dtypes(dy, planes):
        return NotImplemented
    transform = get_entry_point(_transform_output_grad_tiles, dy.dtype)
    return transform(np.ascontiguousarray(dy), m, 0, _count_output_tiles(dy, m)[0], planes)


def transform_filters(W: Array, G: Array) -> Any:
    """Transform the 3x3 filters W to the Winograd domain: G W G^T, where G is the transform matrix."""
    if not supports_dtypes(W, G) or W.strides[3] != W.itemsize:
        return NotImplemented
    _, _, c, f = W.shape
    U = _get_transform_buffer("winograd_U", len(G) ** 2, c * f, W.dtype)
    get_entry_point(_transform_filter_planes, W.dtype)(W, len(G) - 2, U)
    return U[:, : c * f].reshape(len(U), c, f)


def transform_filter_grads(dU: Array, G: Array) -> Any:
    """Convert the gradient of Winograd-transformed filters to the gradient of the original 3x3 filters."""
    if not supports_dtypes(dU) or not dU[0].flags.c_contiguous:
        return NotImplemented
    dW = allocate_aligned((3, 3, *dU.shape[1:]), dU.dtype)
    get_entry_point(_transform_filter_grad_planes, dU.dtype)(dU, len(G) - 2, dW)
    return dW


def _get_transform_buffer(name: str, planes: int, elements: int, dtype: np.dtype[Any]) -> Array:
    return get_scratch_buffer(name, (planes, elements + SKEW), dtype)


@inline
def _count_output_tiles(y: Any, tile_size: int) -> tuple[int, int, int]:
    """Return how many square tiles cover the images y (N, H, W, F): in total, per column and per row."""
    rows, cols = -(-y.shape[1] // tile_size), -(-y.shape[2] // tile_size)
    return len(y) * rows * cols, rows, cols


@kernel
def _convolve_in_cache(
    x: Real4,
    U: Real2,
    bias: Real1,
    tile_size: int,
    pad_top: int,
    pad_left: int,
    y: Real4,
    planes: Real2,
    zeros: Real1,
    workspace: Real1,
) -> None:
    (tiles, rows, cols), c, f = _count_output_tiles(y, tile_size), x.shape[3], y.shape[3]
    stride, queue = planes.shape[1], get_pointer(workspace)
    for first in range(0, tiles, FUSED_TILES):
        count = min(FUSED_TILES, tiles - first)
        _transform_input_tiles(x, tile_size, rows, cols, pad_top, pad_left, first, count, planes[1:])
        for p in range(len(U)):  # each product overwrites the input of the previous one, which is still in the cache
            filters, out = get_pointer(U) + p * U.shape[1], get_pointer(planes) + p * stride
            _prefetch_next_operands(queue, U, p, x, first + count, y, first, tiles)
            multiply_in_tiles(
                (out + stride, c, 0, 1), (filters, 0, f), (out, f), (get_pointer(zeros), 0), 1, c, count, f, queue
            )
        _transform_output_tiles(planes, bias, tile_size, first, count, y)


@kernel
def _accumulate_filter_grad_in_cache(
    x: Real4, dy: Real4, tile_size: int, pad_top: int, pad_left: int, dU: Real2, V: Real2, dM: Real2, workspace: Real1
) -> None:
    (tiles, rows, cols), c, f, queue = (
        _count_output_tiles(dy, tile_size),
        x.shape[3],
        dy.shape[3],
        get_pointer(workspace),
    )
    for first in range(0, tiles, FUSED_TILES):
        count = min(FUSED_TILES, tiles - first)
        _transform_input_tiles(x, tile_size, rows, cols, pad_top, pad_left, first, count, V)
        _transform_output_grad_tiles(dy, tile_size, first, count, dM)
        for p in range(len(dU)):
            inputs, grads = get_pointer(V) + p * V.shape[1], get_pointer(dM) + p * dM.shape[1]
            total = (get_pointer(dU) + p * dU.shape[1], f)
            _prefetch_next_operands(queue, dU, p, x, first + count, dy, first + count, tiles)
            multiply_in_tiles((inputs, 1, 0, c), (grads, 0, f), total, total, 1, count, c, f, queue)


@inline
def _prefetch_next_operands(
    queue: Any, U: Any, plane_index: int, x: Any, x_tile: int, y: Any, y_tile: int, num_tiles: int
) -> None:
    """Queue prefetches for matrix product number `plane_index` of a block of Winograd tiles.

    They cover the next plane of the transformed filters U, and this product's share of the pixels that the next
    transforms access: those from tile `x_tile` on in the images x, and from `y_tile` on in y.
    """
    clear_prefetch_queue(queue)
    if U.shape[1] > 2048:
        queue_prefetches(queue, get_pointer(U) + (plane_index + 1) * U.shape[1], 0, 1, U.shape[1])
    for start, per_tile, tile in (
        (get_pointer(x), x.size // num_tiles, x_tile),
        (get_pointer(y), y.size // num_tiles, y_tile),
    ):
        share = per_tile * FUSED_TILES // len(U)
        queue_prefetches(queue, start + (tile * per_tile + plane_index * share), 0, 1, share)


@inline
def _locate_tile(
    images: Any, tile: int, tile_size: int, tile_rows: int, tile_cols: int, pad_top: int, pad_left: int
) -> Any:
    """Return the pointer, strides and image bounds of a Winograd tile. An image has `tile_rows` x `tile_cols` tiles."""
    _, height, width, c = images.shape
    row = tile // tile_cols
    image = row // tile_rows
    h, w = (row - image * tile_rows) * tile_size - pad_top, (tile - row * tile_cols) * tile_size - pad_left
    return get_pointer(images) + ((image * height + h) * width + w) * c, (width * c, c, h, w, height, width)


@subroutine
def _transform_input_tiles(
    x: Real4,
    tile_size: int,
    tile_rows: int,
    tile_cols: int,
    pad_top: int,
    pad_left: int,
    first_tile: int,
    count: int,
    planes: Real2,
) -> None:
    c, stride = x.shape[3], planes.shape[1]
    vectors = -(-c // count_lanes(x))
    for i in range(count * vectors):  # with nested loops, LLVM spills the addresses of all pixels for every tile
        t = i // vectors
        k = (i - t * vectors) * count_lanes(x)
        corner, geometry = _locate_tile(x, first_tile + t, tile_size, tile_rows, tile_cols, pad_top, pad_left)
        patch, out = (corner + k, *geometry), (get_pointer(planes) + (t * c + k), (tile_size + 2) * stride, stride)
        if tile_size == 2:
            _transform_input2(patch, out, fill_vector(x, 0), c - k)
        else:
            _transform_input4(patch, out, fill_vector(x, 0), c - k)


@subroutine
def _transform_output_tiles(planes: Real2, bias: Real1, tile_size: int, first_tile: int, count: int, y: Real4) -> None:
    (_, rows, cols), f, stride = _count_output_tiles(y, tile_size), y.shape[3], planes.shape[1]
    vectors = -(-f // count_lanes(y))
    for i in range(count * vectors):
        t = i // vectors
        k = (i - t * vectors) * count_lanes(y)
        corner, geometry = _locate_tile(y, first_tile + t, tile_size, rows, cols, 0, 0)
        patch, sums = (corner + k, *geometry), (get_pointer(planes) + (t * f + k), (tile_size + 2) * stride, stride)
        if tile_size == 2:
            _transform_output2(sums, patch, load_vector(get_pointer(bias) + k, f - k), f - k)
        else:
            _transform_output4(sums, patch, load_vector(get_pointer(bias) + k, f - k), f - k)


@subroutine
def _transform_output_grad_tiles(dy: Real4, tile_size: int, first_tile: int, count: int, planes: Real2) -> None:
    (_, rows, cols), f, stride = _count_output_tiles(dy, tile_size), dy.shape[3], planes.shape[1]
    vectors = -(-f // count_lanes(dy))
    for i in range(count * vectors):
        t = i // vectors
        k = (i - t * vectors) * count_lanes(dy)
        corner, geometry = _locate_tile(dy, first_tile + t, tile_size, rows, cols, 0, 0)
        patch, out = (corner + k, *geometry), (get_pointer(planes) + (t * f + k), (tile_size + 2) * stride, stride)
        if tile_size == 2:
            _transform_output_grad2(patch, out, fill_vector(dy, 0), f - k)
        else:
            _transform_output_grad4(patch, out, fill_vector(dy, 0), f - k)


@kernel
def _transform_filter_planes(W: Strided4, tile_size: int, U: Real2) -> None:
    f, stride, size = W.shape[3], U.shape[1], W.itemsize
    row_stride, col_stride, channel_stride = W.strides[0] // size, W.strides[1] // size, W.strides[2] // size
    for c in range(W.shape[2]):
        for k in range(0, f, count_lanes(W)):
            taps = (get_pointer(W) + (c * channel_stride + k), row_stride, col_stride)
            out = (get_pointer(U) + (c * f + k), (tile_size + 2) * stride, stride)
            if tile_size == 2:
                _transform_filter2(taps, out, fill_vector(W, 0), f - k)
            else:
                _transform_filter4(taps, out, fill_vector(W, 0), f - k)


@kernel
def _transform_filter_grad_planes(dU: Strided3, tile_size: int, dW: Real4) -> None:
    size, stride = dU.shape[1] * dU.shape[2], dU.strides[0] // dU.itemsize
    for k in range(0, size, count_lanes(dU)):
        sums, out = (get_pointer(dU) + k, (tile_size + 2) * stride, stride), (get_pointer(dW) + k, 3 * size, size)
        if tile_size == 2:
            _transform_filter_grad2(sums, out, fill_vector(dU, 0), size - k)
        else:
            _transform_filter_grad4(sums, out, fill_vector(dU, 0), size - k)
