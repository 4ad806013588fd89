"""Pooling and interpolation over the axes after the channels."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.autodiff.traced import record, stop_gradient
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv1d import AvgPool1D, MaxPool1D
from sparkdl.nn.layers.conv3d import AvgPool3D, MaxPool3D
from sparkdl.nn.layers.pooling import AvgPool2D, MaxPool2D
from sparkdl.nn.operators.registry import OPERATORS, Run, apply_channels_last, expand_option
from sparkdl.ops.resample import resample_separable

MAX_POOLS: dict[int, Any] = {1: MaxPool1D, 2: MaxPool2D, 3: MaxPool3D}
AVERAGE_POOLS: dict[int, Any] = {1: AvgPool1D, 2: AvgPool2D, 3: AvgPool3D}
INTERPOLATIONS = {
    **{f"upsample_nearest{axes}d": "nearest" for axes in (1, 2, 3)},
    **{f"upsample_nearest_exact{axes}d": "nearest_exact" for axes in (1, 2, 3)},
    **dict.fromkeys(("upsample_linear1d", "upsample_bilinear2d", "upsample_trilinear3d"), "linear"),
    "upsample_bicubic2d": "cubic",
}
CUBIC = -0.75  # the parameter of Keys' kernel that PyTorch uses


def _pool(layer: Layer, axes: int, x: Any, run: Run) -> Any:
    if x.ndim == axes + 1:
        return apply_channels_last(layer, {}, x[None], run.ctx)[0]
    return apply_channels_last(layer, {}, x, run.ctx)


def _max_pool(
    axes: int, x: Any, kernel_size: Any, stride: Any, padding: Any, dilation: Any, ceil_mode: bool, *, run: Run
) -> Any:
    window = (expand_option(option, axes) for option in (kernel_size, stride or kernel_size, padding))
    return _pool(MAX_POOLS[axes](*window, ceil_mode, expand_option(dilation, axes)), axes, x, run)


def _average_pool(
    axes: int,
    x: Any,
    kernel_size: Any,
    stride: Any,
    padding: Any,
    ceil_mode: bool,
    count_include_pad: bool,
    *,
    run: Run,
) -> Any:
    window = (expand_option(option, axes) for option in (kernel_size, stride or kernel_size, padding))
    return _pool(AVERAGE_POOLS[axes](*window, ceil_mode, count_include_pad), axes, x, run)


def _list_adaptive_windows(size: int, out: int) -> list[slice]:
    return [slice(i * size // out, -(-(i + 1) * size // out)) for i in range(out)]


def _resample(x: Any, matrices: Sequence[Array]) -> Any:
    """Multiply each of the last axes of x by its matrix (new length, old length)."""
    matrices = [matrix.astype(x.dtype) for matrix in matrices]
    if x.ndim == 4 and len(matrices) == 2 and x.size:
        rows, cols = matrices
        y = _resample_images(stop_gradient(x), rows, cols)
        return record(y, (x, lambda dy: _resample_images(dy, rows.T, cols.T)))
    for axis, matrix in enumerate(matrices, -len(matrices)):
        if not np.array_equal(matrix, np.eye(len(matrix))):
            x = np.moveaxis(np.moveaxis(x, axis, -1) @ matrix.T, -1, axis)
    return x


def _resample_images(x: Array, rows: Array, cols: Array) -> Array:
    return resample_separable(x.transpose(0, 2, 3, 1), rows, cols).transpose(0, 3, 1, 2)


def _adaptive_average_pool(x: Any, output_size: Sequence[int]) -> Any:
    if x.ndim == 4 and tuple(output_size) == (1, 1):
        return OPERATORS["mean"](x, (2, 3), True)
    sizes = x.shape[-len(output_size) :]
    matrices = [np.zeros(shape) for shape in zip(output_size, sizes, strict=True)]
    for matrix in matrices:
        for row, window in zip(matrix, _list_adaptive_windows(*matrix.T.shape), strict=True):
            row[window] = 1 / len(row[window])
    return x if sizes == tuple(output_size) else _resample(x, matrices)


def _adaptive_max_pool(x: Any, output_size: Sequence[int]) -> Any:
    # The last axis comes first, so that the first of equal values in C order is chosen.
    for axis, out in enumerate(reversed(output_size), 1):
        last = np.moveaxis(x, -axis, -1)
        at = [window.start + last[..., window].argmax(-1) for window in _list_adaptive_windows(last.shape[-1], out)]
        x = np.moveaxis(np.take_along_axis(last, np.stack(at, -1), -1), -1, -axis)
    return [x]


@functools.lru_cache(maxsize=64)
def _build_interpolation(mode: str, size: int, out: int, factor: float | None, align_corners: bool) -> Array:
    """Return the matrix (out, size) of an interpolation. PyTorch locates nearest neighbors in float32."""
    step = 1 / factor if factor else size / out
    i = np.arange(out)
    if mode.startswith("nearest"):
        at = (i + (0.5 if mode == "nearest_exact" else 0)).astype(np.float32) * np.float32(step)
        nearest: Array = np.eye(size)[np.minimum(at.astype(np.intp), size - 1)]
        return nearest
    at = i * ((size - 1) / max(out - 1, 1)) if align_corners else (i + 0.5) * step - 0.5
    matrix = np.zeros((out, size))
    for offset in (0, 1) if mode == "linear" else (-1, 0, 1, 2):
        neighbor = np.floor(at).astype(np.intp) + offset
        d = np.abs(at - neighbor)
        cubic = np.where(d <= 1, ((CUBIC + 2) * d - CUBIC - 3) * d * d + 1, CUBIC * (((d - 5) * d + 8) * d - 4))
        matrix[i, neighbor.clip(0, size - 1)] += 1 - d if mode == "linear" else cubic
    return matrix


def _interpolate(
    mode: str, x: Any, output_size: Sequence[int] | None, align_corners: bool | None, scale_factors: Any
) -> Any:
    matrices = []
    for i, size in enumerate(x.shape[2:]):
        factor = scale_factors and scale_factors[i]
        out = output_size[i] if output_size else int(size * factor)
        is_kept = out == size and mode != "cubic"
        matrices.append(np.eye(size) if is_kept else _build_interpolation(mode, size, out, factor, bool(align_corners)))
    return _resample(x, matrices)


for _axes in (1, 2, 3):
    OPERATORS[f"max_pool{_axes}d"] = functools.partial(_max_pool, _axes)
    OPERATORS[f"avg_pool{_axes}d"] = functools.partial(_average_pool, _axes)
    OPERATORS[f"adaptive_avg_pool{_axes}d"] = _adaptive_average_pool
    OPERATORS[f"adaptive_max_pool{_axes}d"] = _adaptive_max_pool
OPERATORS |= {name: functools.partial(_interpolate, mode) for name, mode in INTERPOLATIONS.items()}
