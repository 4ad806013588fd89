"""Numba kernel that resamples images with one sparse interpolation matrix per axis."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Index2, Real2, kernel, supports_dtypes
from sparkdl.ops.fast.gather import compute_channel_block_offsets, gather_channel_blocks
from sparkdl.ops.window import Pair


def upsample_nearest_grad(dy: Array, scale: Pair) -> Any:
    """Compute the input gradient of nearest-neighbor upsampling by summing each block of dy."""
    sizes = [n // s for n, s in zip(dy.shape[1:3], scale, strict=True)]
    rows, cols = (np.eye(n, dtype=dy.dtype).repeat(s, axis=1) for n, s in zip(sizes, scale, strict=True))
    return resample_separable(dy, rows, cols)


def resample_separable(x: Array, rows: Array, cols: Array) -> Any:
    """Resample x (N, H, W, C) to (N, OH, OW, C) with the matrices rows (OH, H) and cols (OW, W)."""
    if not supports_dtypes(x, rows, cols):
        return NotImplemented
    n, h, w, c = x.shape
    y = np.empty((n, len(rows), len(cols), c), x.dtype)
    (row, row_weight), (pixel, weight) = _list_nonzeros_per_row(rows), _list_nonzeros_per_row(cols)
    starts = np.stack([compute_channel_block_offsets(v, c) for v in pixel.T])
    flat = np.ascontiguousarray(x).reshape(n * h, w * c)
    _resample_images(
        flat, h, row, row_weight, starts, weight.T.repeat(c, axis=1), y.reshape(n * len(rows), len(cols) * c)
    )
    return y


def _list_nonzeros_per_row(matrix: Array) -> tuple[Array, Array]:
    """Return the column indices and values of each row's nonzero entries, zero-padded to equal length."""
    used = matrix != 0
    max_entries = int(used.sum(axis=1).max(initial=0))
    at = np.argsort(~used, axis=1, kind="stable")[:, :max_entries]
    entries = np.take_along_axis(matrix, at, axis=1)
    return np.where(entries == 0, at[:, :1], at), entries  # padding reuses a column that the row reads anyway


@kernel
def _resample_images(
    x: Real2, height: int, source_rows: Index2, row_weights: Real2, col_offsets: Index2, col_weights: Real2, y: Real2
) -> None:
    out, line, moved = len(source_rows), np.empty(x.shape[1], x.dtype), np.empty(y.shape[1], x.dtype)
    for r in range(len(y)):
        image, h, target = r // out, r % out, y[r]
        line[:] = 0
        for t in range(source_rows.shape[1]):
            source, s = x[image * height + source_rows[h, t]], row_weights[h, t]
            for k in range(len(line)):
                line[k] += s * source[k]
        target[:] = 0
        for t in range(len(col_offsets)):
            gather_channel_blocks(line, col_offsets[t], moved)
            w = col_weights[t]
            for k in range(len(target)):
                target[k] += w[k] * moved[k]
