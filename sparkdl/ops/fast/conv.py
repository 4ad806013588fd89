"""Numba kernels for `sparkdl.ops.conv`."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import Real2, kernel, supports_dtypes
from sparkdl.compiled.kernels import Real3, Real4, Real6
from sparkdl.compiled.simd import count_lanes, get_pointer, load_vector, store_vector
from sparkdl.ops.window import Window

SHORT_RUN = 16  # window rows with fewer contiguous elements are gathered one filter tap at a time


def unfold_windows(seen: Array, win: Window, groups: int, buffer: Array) -> Any:
    """Unfold the image region `seen` (n, h, w, C) into one matrix row per sliding window (im2row)."""
    if win.kernel == (1, 1) or not supports_dtypes(seen, buffer):
        return NotImplemented
    (kh, kw), (sh, sw), (dh, dw), (eh, ew) = win.kernel, win.stride, win.dilation, win.dilated_kernel_size
    # Each group of channels becomes a batch of images.
    grouped = seen.reshape(*seen.shape[:3], groups, seen.shape[3] // groups).transpose(3, 0, 1, 2, 4)
    seen = np.ascontiguousarray(grouped).reshape(groups * len(seen), *grouped.shape[2:])
    n, height, width, c = seen.shape
    oh, ow = (height - eh) // sh + 1, (width - ew) // sw + 1
    if kw * c < SHORT_RUN:
        columns = buffer[: n * oh * ow * kh * kw * c].reshape(kh, kw, c, n, oh, ow)
        _unfold_windows_to_columns(seen, columns, sh, sw, dh, dw)
        return columns.reshape(kh * kw * c, groups, n // groups * oh * ow).transpose(1, 2, 0)
    rows = buffer[: n * oh * ow * kh * kw * c].reshape(n * oh * ow, kh * kw * c)
    run, taps = _measure_contiguous_ranges(win, c)
    _unfold_windows_to_rows(seen.reshape(n, height, width * c), oh, ow, kh, taps, run, sh, sw * c, dh, dw * c, rows)
    return rows.reshape(groups, len(rows) // groups, kh * kw * c)


def fold_windows(rows: Array, shape: Shape, win: Window) -> Any:
    """Sum flattened convolution windows, one per row, back into images of `shape` (n, H, W, C), as in col2im."""
    if not supports_dtypes(rows):
        return NotImplemented
    n, height, width, c = shape
    (kh, _), (sh, sw), (dh, dw), ((top, bottom), (left, right)) = win.kernel, win.stride, win.dilation, win.pads
    oh, ow = win.out_size((height, width))
    padded = np.zeros((n, height + top + bottom, (width + left + right) * c), rows.dtype)
    run, taps = _measure_contiguous_ranges(win, c)
    _add_window_rows_to_images(np.ascontiguousarray(rows), oh, ow, kh, taps, run, sh, sw * c, dh, dw * c, padded)
    return padded.reshape(n, height + top + bottom, width + left + right, c)[:, top : top + height, left : left + width]


def _measure_contiguous_ranges(win: Window, channels: int) -> tuple[int, int]:
    """Return the length and count of the contiguous memory ranges that one row of a convolution window reads."""
    kw, dw = win.kernel[1], win.dilation[1]
    return (kw * channels, 1) if dw == 1 else (channels, kw)


@kernel
def _unfold_windows_to_rows(
    images: Real3,
    oh: int,
    ow: int,
    kh: int,
    num_runs: int,
    run_length: int,
    sh: int,
    window_stride: int,
    dh: int,
    run_stride: int,
    window_rows: Real2,
) -> None:
    r = 0
    for n in range(len(images)):
        for h in range(oh):
            for w in range(ow):
                row, at = window_rows[r], 0
                for i in range(kh):
                    line = images[n, h * sh + i * dh]
                    for j in range(num_runs):
                        part, start = row[at : at + run_length], w * window_stride + j * run_stride
                        source = line[start : start + run_length]
                        for k in range(run_length):
                            part[k] = source[k]
                        at += run_length
                r += 1


@kernel
def _unfold_windows_to_columns(images: Real4, columns: Real6, sh: int, sw: int, dh: int, dw: int) -> None:
    kh, kw, c, _, oh, ow = columns.shape
    n, height, width = images.shape[:3]
    planes = np.empty((c, height, width), images.dtype)
    for image in range(n):
        for k in range(c):
            for h in range(height):
                plane, line = planes[k, h], images[image, h]
                for w in range(width):
                    plane[w] = line[w, k]
        for i in range(kh):
            for j in range(kw):
                for k in range(c):
                    for h in range(oh):
                        out, plane = columns[i, j, k, image, h], planes[k, h * sh + i * dh, j * dw :]
                        if sw == 1:
                            for w in range(ow):
                                out[w] = plane[w]
                        else:
                            for w in range(ow):
                                out[w] = plane[w * sw]


@kernel
def _add_window_rows_to_images(
    window_rows: Real2,
    oh: int,
    ow: int,
    kh: int,
    num_runs: int,
    run_length: int,
    sh: int,
    window_stride: int,
    dh: int,
    run_stride: int,
    images: Real3,
) -> None:
    n, height, line = images.shape
    for image in range(n):
        for w in range(ow):  # overlapping stores stall the next load, so neighbors in a row are added far apart in time
            for h in range(oh):
                source = get_pointer(window_rows) + ((image * oh + h) * ow + w) * window_rows.shape[1]
                for i in range(kh):
                    for j in range(num_runs):
                        target = get_pointer(images) + (
                            (image * height + h * sh + i * dh) * line + w * window_stride + j * run_stride
                        )
                        for k in range(0, run_length, count_lanes(window_rows)):
                            total = load_vector(target + k, run_length - k) + load_vector(source + k, run_length - k)
                            store_vector(target + k, total, run_length - k)
                        source += run_length
