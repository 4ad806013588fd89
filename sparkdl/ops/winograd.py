"""Convolution by 3x3 filters at stride 1 with fewer multiplications: Winograd's minimal filtering F(m x m, 3 x 3).

The output is cut into m x m tiles, each reading an a x a input tile d, where a = m + 2. With constant matrices

    Y = A^T [(G W G^T) * (B^T d B)] A

where * multiplies entry by entry (Lavin & Gray 2016, arXiv:1509.09308). Over all tiles T of a block that fits the
cache, each of the a^2 entries is one matrix product over the channels: V (a^2, T, C) U (a^2, C, F). This needs 4 times
(m = 4) or 2.25 times (m = 2) fewer multiplications than direct convolution. The filter gradient uses the transposed
transforms, and the input gradient is a convolution of dy with the flipped filters.

Maximum float32 error, relative to the largest float64 output, for 16 to 512 channels of Gaussian
inputs: 1e-6 for m = 2, 2e-5 for m = 4, whose matrices hold larger numbers (im2row: 7e-7).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer
from sparkdl.ops.window import Block, Pads, Pair, Window, extract_padded_patch, iter_output_blocks, view_sliding_windows

BLOCK_ELEMENTS = 600_000  # target size of V plus M per block
MAX_TILES = 256  # a block has at least min(C + F, MAX_TILES) tiles, to keep the matrix products efficient
CHUNK_ELEMENTS, MIN_CHUNK_CHANNELS = 1 << 19, 64  # chunk size when U is computed on the fly
MAX_FUSED_WEIGHTS = 128 * 128  # C F; up to this size, one kernel transforms and multiplies tiles within the L2 cache
SKEW = 16  # padding between planes, to avoid cache conflicts at power-of-two strides

A = {
    2: np.array([[1, 0], [1, 1], [1, -1], [0, -1]], float),
    4: np.array([[1, 0, 0, 0], [1, 1, 1, 1], [1, -1, 1, -1], [1, 2, 4, 8], [1, -2, 4, -8], [0, 0, 0, 1]], float),
}
B = {
    2: np.array([[1, 0, 0, 0], [0, 1, -1, 1], [-1, 1, 1, 0], [0, 0, 0, -1]], float),
    4: np.array(
        [
            [4, 0, 0, 0, 0, 0],
            [0, -4, 4, -2, 2, 4],
            [-5, -4, -4, -1, -1, 0],
            [0, 1, -1, 2, -2, -5],
            [1, 1, 1, 1, 1, 0],
            [0, 0, 0, 0, 0, 1],
        ],
        float,
    ),
}
G = {
    2: np.array([[2, 0, 0], [1, 1, 1], [1, -1, 1], [0, 0, 2]], float) / 2,
    4: np.array([[6, 0, 0], [-4, -4, -4], [-4, 4, -4], [1, 2, 4], [1, -2, 4], [0, 0, 24]], float) / 24,
}


def supports_convolution(win: Window, groups: int) -> bool:
    """Return whether Winograd convolution applies: 3x3 filters, stride 1, no dilation and no groups."""
    return win.kernel == (3, 3) and win.stride == win.dilation == (1, 1) and groups == 1


@dispatch_to("sparkdl.ops.fast.winograd")
def winograd_conv2d(x: Array, W: Array, win: Window, b: Array | None, m: int) -> Array:
    """Convolve x (N, H, W, C) with W (3, 3, C, F) to y (N, OH, OW, F), using output tiles of size m = 2 or 4."""
    matrix = G[m].astype(W.dtype)

    def transform_filter_chunk(channels: slice) -> Array:
        return transform_filters(W[..., channels], matrix)

    bias = np.zeros(W.shape[3], W.dtype) if b is None else b
    return _convolve(x, transform_filter_chunk, win.out_size((x.shape[1], x.shape[2])), win.pads, bias, m)


@dispatch_to("sparkdl.ops.fast.winograd")
def winograd_grad_data(dy: Array, W: Array, size: Pair, win: Window, m: int) -> Array:
    """Compute the input gradient: dy (N, OH, OW, F), W (3, 3, C, F), size = (H, W) -> dx (N, H, W, C).

    m is the size of the output tiles, 2 or 4.
    """
    matrix = G[m].astype(W.dtype)

    def transform_flipped_filter_chunk(channels: slice) -> Array:
        return transform_filters(W[::-1, ::-1, channels], matrix).transpose(0, 2, 1)

    return _convolve(
        dy,
        transform_flipped_filter_chunk,
        size,
        compute_input_grad_pads(size, dy.shape, win),
        np.zeros(W.shape[2], W.dtype),
        m,
    )


@dispatch_to("sparkdl.ops.fast.winograd")
def winograd_grad_weights(x: Array, dy: Array, win: Window, m: int, *, buffer: Array | None = None) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (3, 3, C, F), possibly in `buffer`.

    m is the size of the output tiles, 2 or 4.
    """
    c, f = x.shape[3], dy.shape[3]
    matrix, planes = G[m].astype(dy.dtype), _TileBuffers(dy.shape, m, dy.dtype, (c, f))
    tile_blocks = list(planes.iter_tile_blocks())
    dU = None if len(tile_blocks) == 1 else get_scratch_buffer("winograd_dU", ((m + 2) ** 2, c, f), dy.dtype)
    for i, (block, tiles) in enumerate(tile_blocks):
        V, dM = planes.get_buffer_views(tiles)
        transform_inputs(x, block, win, planes.tiles[1], planes.buffers[0], m)
        transform_output_grads(_view_output_block(dy, block, m), planes.buffers[1], m)
        if dU is None:
            return _compute_filter_grad_in_chunks(V, dM, matrix, buffer)
        if i == 0:
            matmul(V.transpose(0, 2, 1), dM, dU)
        else:
            add_matmul(V.transpose(0, 2, 1), dM, dU)
    return np.zeros((3, 3, c, f), dy.dtype) if dU is None or not tile_blocks else transform_filter_grads(dU, matrix)


def compute_input_grad_pads(size: Pair, out_shape: tuple[int, ...], win: Window) -> Pads:
    """Return the padding with which a 3x3 convolution of the output gradient gives an input gradient of `size`."""
    rows, cols = ((2 - p[0], n - out + p[0]) for n, out, p in zip(size, out_shape[1:3], win.pads, strict=True))
    return rows, cols


def _compute_filter_grad_in_chunks(V: Array, dM: Array, filter_transform: Array, buffer: Array | None) -> Array:
    """Compute the filter gradient (3, 3, C, F) of a Winograd convolution, a few channels at a time.

    dW = G^T (V^T dM) G, where V (a^2, T, C) holds the T transformed input tiles of size a x a, dM (a^2, T, F) the
    transformed output gradients, and G is the constant filter transform.
    """
    planes, tiles, c = V.shape
    f = dM.shape[2]
    dW = allocate_aligned((3, 3, c, f), dM.dtype) if buffer is None else buffer
    for part in _iter_channel_chunks(c, planes * f, tiles):
        dU = get_scratch_buffer("winograd_dU", (planes, part.stop - part.start, f), dM.dtype)
        dW[:, :, part] = transform_filter_grads(matmul(V[:, :, part].transpose(0, 2, 1), dM, dU), filter_transform)
    return dW


def _convolve(
    x: Array, filters: Callable[[slice], Array], out_size: Pair, pads: Pads, b: Array, tile_size: int
) -> Array:
    """Run a Winograd convolution from x (N, H, W, C) to (N, *out_size, F).

    `filters` is a function that returns the Winograd-transformed filters for a slice of channels.
    """
    c, f = x.shape[3], len(b)
    y = allocate_aligned((len(x), *out_size, f), b.dtype)
    is_single_block = len(list(_TileBuffers(y.shape, tile_size, b.dtype, (c, f)).iter_tile_blocks())) <= 1
    whole = None if is_single_block else filters(slice(0, f))

    def multiply(V: Array, M: Array) -> None:
        if whole is not None:
            matmul(V, whole, M)
        else:  # with a single block U is used once, so compute it in chunks
            for part in _iter_channel_chunks(f, len(V) * c, V.shape[1]):
                matmul(V, filters(part), M[:, :, part])

    convolve_tiles(x, multiply, pads, b, tile_size, y)
    return y


def convolve_tiles(
    x: Array, multiply: Callable[[Array, Array], None], pads: Pads, b: Array, tile_size: int, y: Array
) -> None:
    """Write a Winograd convolution to y. `multiply(V, M)` writes the products of a block's transformed tiles to M."""
    planes, win = _TileBuffers(y.shape, tile_size, b.dtype, (x.shape[3], len(b))), Window((3, 3), pads=pads)
    for block, tiles in planes.iter_tile_blocks():
        transform_inputs(x, block, win, planes.tiles[1], planes.buffers[0], tile_size)
        multiply(*planes.get_buffer_views(tiles))
        transform_outputs(planes.buffers[1], _view_output_block(y, block, tile_size), b, tile_size)


def _iter_channel_chunks(channels: int, elements: int, tiles: int) -> Iterator[slice]:
    """Yield cache-sized channel slices, given the number of elements per channel.

    Each slice rereads all transformed tiles, so a slice has at least about as many channels as there are tiles.
    """
    limit = max(
        MIN_CHUNK_CHANNELS,
        max(CHUNK_ELEMENTS // elements, min(tiles, 4 * MIN_CHUNK_CHANNELS)) // MIN_CHUNK_CHANNELS * MIN_CHUNK_CHANNELS,
    )
    for start in range(0, channels, limit):
        yield slice(start, min(start + limit, channels))


@dispatch_to("sparkdl.ops.fast.winograd")
def transform_filters(W: Array, G: Array) -> Array:
    """Apply the Winograd transform U = G W G^T to the filters W (3, 3, C, F).

    Return U (a^2, C, F), for input tiles of size a x a. The next call in this thread may overwrite U.
    """
    return _transform_2d(G, W)


@dispatch_to("sparkdl.ops.fast.winograd")
def transform_filter_grads(dU: Array, G: Array) -> Array:
    """Convert the gradient of Winograd-transformed filters to the gradient of the original 3x3 filters.

    dW = G^T dU G maps dU (a^2, C, F) to dW (3, 3, C, F), where G is the constant filter transform.
    """
    a, (c, f) = len(G), dU.shape[1:]
    return _transform_2d(G.T, dU.reshape(a, a, c, f)).reshape(3, 3, c, f)


@dispatch_to("sparkdl.ops.fast.winograd")
def transform_inputs(x: Array, block: Block, win: Window, cols: int, planes: Array, m: int) -> None:
    """Apply the Winograd input transform to each tile of a block of images, writing to `planes`.

    A tile has m + 2 pixels per side, where `m` is the output tile size, and `cols` tiles make up a row. Row i of
    `planes` starts with element i of every transformed tile, ordered by image, row, column and channel.
    """
    a, c = m + 2, x.shape[3]
    tiled = Window((a, a), (m, m), (1, 1), win.pads)
    tiles = view_sliding_windows(extract_padded_patch(x, block, tiled, cols), tiled).transpose(3, 4, 0, 1, 2, 5)
    transformed = _transform_2d(B[m].T.astype(planes.dtype), tiles.reshape(a, a, -1, c))
    planes[:, : transformed[0].size] = transformed.reshape(a * a, -1)


@dispatch_to("sparkdl.ops.fast.winograd")
def transform_outputs(planes: Array, y: Array, b: Array, m: int) -> None:
    """Convert Winograd-domain products to output pixels and add the bias, writing to y (n, OH, OW, F).

    Each tile M in the buffer `planes` becomes A^T M A + b. Pixels beyond the image edge are dropped.
    """
    n, oh, ow, f = y.shape
    a, rows, cols = m + 2, -(-oh // m), -(-ow // m)
    M = planes[:, : n * rows * cols * f].reshape(a, a, n * rows * cols, f)
    transformed = _transform_2d(A[m].T.astype(planes.dtype), M).reshape(m, m, n, rows, cols, f)
    whole = transformed.transpose(2, 3, 0, 4, 1, 5).reshape(n, m * rows, m * cols, f)
    np.add(whole[:, :oh, :ow], b, out=y)


@dispatch_to("sparkdl.ops.fast.winograd")
def transform_output_grads(dy: Array, planes: Array, m: int) -> None:
    """Transform the output gradient dy (n, OH, OW, F) to the Winograd domain, writing to the buffer `planes`.

    Each tile becomes A dy A^T. Tiles that cross the image edge are padded with zeros.
    """
    n, oh, ow, f = dy.shape
    rows, cols = -(-oh // m), -(-ow // m)
    whole = np.zeros((n, m * rows, m * cols, f), dy.dtype)
    whole[:, :oh, :ow] = dy
    tiles = whole.reshape(n, rows, m, cols, m, f).transpose(2, 4, 0, 1, 3, 5).reshape(m, m, -1, f)
    transformed = _transform_2d(A[m].astype(planes.dtype), tiles)
    planes[:, : transformed[0].size] = transformed.reshape((m + 2) ** 2, -1)


class _TileBuffers:
    """Scratch buffers for the transformed inputs V and outputs M of one block of Winograd tiles."""

    def __init__(self, shape: tuple[int, ...], m: int, dtype: np.dtype[np.float32], widths: tuple[int, ...]) -> None:
        n, oh, ow = shape[:3]
        self.shape, self.widths, self.tiles = (n, -(-oh // m), -(-ow // m)), widths, (-(-oh // m), -(-ow // m))
        self.limit = max(min(sum(widths), MAX_TILES), BLOCK_ELEMENTS // ((m + 2) ** 2 * sum(widths)))
        largest = max((t for _, t in self.iter_tile_blocks()), default=0)
        self.buffers = [
            get_scratch_buffer(f"winograd_{i}", ((m + 2) ** 2, largest * width + SKEW), dtype)
            for i, width in enumerate(widths)
        ]

    def iter_tile_blocks(self) -> Iterator[tuple[Block, int]]:
        """Yield each block's (image slice, tile row slice) and its number of tiles."""
        for images, rows in iter_output_blocks(self.shape, self.limit):
            yield (images, rows), (images.stop - images.start) * (rows.stop - rows.start) * self.shape[2]

    def get_buffer_views(self, tiles: int) -> list[Array]:
        """Return buffer views for the Winograd-transformed inputs (a^2, T, C) and outputs (a^2, T, F) of T tiles."""
        pairs = zip(self.buffers, self.widths, strict=True)
        return [buffer[:, : tiles * width].reshape(len(buffer), tiles, width) for buffer, width in pairs]


def _view_output_block(y: Array, block: Block, tile_size: int) -> Array:
    """Return the view of the convolution output y (N, OH, OW, F) that a block of Winograd tiles covers."""
    images, rows = block
    return y[images, rows.start * tile_size : rows.stop * tile_size]


def _transform_2d(T: Array, d: Array) -> Array:
    """Apply a Winograd transform matrix T to the first two axes of d, computing T d T^T.

    Shapes: T (r, q), d (q, q, ...) -> (r * r, ...).
    """
    r, q = T.shape
    rest = d.shape[2:]
    first = T @ d.reshape(q, q * math.prod(rest))
    both: Array = np.matmul(T, first.reshape(r, q, math.prod(rest)))
    return both.reshape(r * r, *rest)
