"""Matrix multiplication with int8 weights and dynamically quantized inputs.

Each weight column has its own scale, and each input row its own step size and zero point (Jacob et al. 2018,
arXiv:1712.05877). Integer sums are exact, so they are the same on every CPU.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, get_int8_register_bytes
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.ops.epilogue import NO_EPILOGUE, Epilogue, PackedMatrix, apply_epilogue
from sparkdl.ops.matmul import matmul
from sparkdl.ops.window import Window, view_sliding_windows

STEPS = 126  # quantization steps between a row's minimum and maximum; rounding can make it 127
LARGEST = 127
LARGEST_SUM = 32767 // (STEPS + 1)  # limit for eight weights whose products share a 16-bit accumulator
ROUNDING_MARGIN = 4  # rounding can add this much to a sum of eight weights, and twice as much in filters


@dataclass(frozen=True, eq=False)
class Int8Matrix:
    """A weight matrix W (K, M) quantized to integers w, with W[k, m] ~ scale[m] w[k, m].

    The filters (kh, kw, C, M) of a convolution count as a matrix of K = kh kw C rows.

    Attributes:
        strips: w as bytes in the kernel's layout (ceil(M / 16), K / 4, 16, 4), with K and M zero-padded.
        scale: Per-column scales (M,).
        totals: Column sums of w (M,).
        shape: The unpadded shape: (K, M), or that of the filters.
        version: With 1, a convolution quantizes each window, and the network is not prepared for scoring, so that
            stored models keep their predictions. With 2, a convolution quantizes each image.
    """

    strips: Array
    scale: Array
    totals: Array
    shape: Shape
    version: int = field(default=1, kw_only=True)

    @classmethod
    def quantize(cls, W: Array) -> Self:
        """Quantize float weights W (K, M), keeping |w| <= 127 and the kernel's partial sums within 16 bits."""
        shape = W.shape
        W = W.reshape(math.prod(shape[:-1]), shape[-1])
        size = np.abs(W)
        bounds = _compute_accumulator_bounds(size)
        taps = math.prod(shape[:-2])
        limit = LARGEST_SUM - ROUNDING_MARGIN * min(taps, 2)
        scale = np.maximum(size.max(axis=0, initial=0) / LARGEST, bounds / limit)
        # In place, because the page faults of a new array cost more than its arithmetic.
        w = np.divide(W, np.where(scale > 0, scale, 1), out=size)
        if taps > 1:
            # Neighboring pixels are similar, so the errors cancel if each tap makes up for the previous one's.
            sums = np.rint(w.reshape(taps, -1).cumsum(axis=0))
            w = np.diff(sums, axis=0, prepend=sums[:1] * 0).clip(-LARGEST, LARGEST).reshape(w.shape)
        np.rint(w, out=w)
        squares = np.einsum("km,km->m", w, w)
        # Refit the scale to the rounded weights by least squares.
        scale = np.where(squares > 0, np.einsum("km,km->m", W, w) / np.maximum(squares, 1), 1).astype(W.dtype)
        return cls.from_quantized(w.astype(np.int8).reshape(shape), scale)

    @classmethod
    def from_quantized(cls, w: Array, scale: Array) -> Self:
        """Build a matrix from int8 weights w (K, M) and their `stored_scale`.

        Weights from older models are requantized if they would overflow the kernel's 16-bit accumulators.
        """
        shape = w.shape
        w = w.reshape(math.prod(shape[:-1]), shape[-1])
        if (_compute_accumulator_bounds(np.abs(w, dtype=np.int16)) > LARGEST_SUM).any():
            return cls.quantize(w.reshape(shape) * scale)
        padded = _pad_to_tiles(w)
        interleaved = np.stack([padded[k::4] for k in range(4)], axis=2)  # NumPy transposes single bytes slowly
        strips = interleaved.reshape(-1, padded.shape[1] // COLUMNS, COLUMNS, 4).transpose(1, 0, 2, 3)
        totals = w.sum(axis=0, dtype=np.int64).astype(scale.dtype)
        return cls(np.ascontiguousarray(strips).view(np.uint8), scale.ravel(), totals, shape, version=scale.ndim)

    @property
    def stored_scale(self) -> Array:
        """The scales as files hold them, with the shape (M,) in version 1 and (1, M) in version 2."""
        return self.scale if self.version == 1 else self.scale[None]

    @property
    def unpacked_weights(self) -> Array:
        """The unpacked int8 weights, in `shape`."""
        w = self.strips.view(np.int8).transpose(1, 3, 0, 2)
        padded = w.reshape(-1, len(self.strips) * COLUMNS)
        return padded[: math.prod(self.shape[:-1]), : self.shape[-1]].reshape(self.shape)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The floating-point dtype of the scales and of matrix products."""
        return self.scale.dtype

    @property
    def size(self) -> int:
        """The number of weights, K * M."""
        return math.prod(self.shape)

    def multiply(self, x: Array, bias: Array | None) -> Array:
        """Compute x @ W + bias (R, M) for x (R, K)."""
        return matmul_int8(x, self, bias)

    def __mul__(self, factors: Array) -> Int8Matrix:
        """Multiply each column by one of the factors (M,), without rounding the weights again."""
        return replace(self, scale=(self.scale * factors).astype(self.dtype))

    def __len__(self) -> int:
        return self.shape[0]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        """Dequantize to floats."""
        W: Array = self.unpacked_weights * self.scale
        return W if dtype is None else W.astype(dtype, copy=False)


def has_int8_kernel(dtype: Any) -> bool:
    """Return whether this process has a compiled int8 product, without which int8 is slower than floats."""
    return are_kernels_enabled(dtype) and get_int8_register_bytes() > 0


def apply_linear(x: Array, W: Array | Int8Matrix | PackedMatrix, bias: Array | None = None) -> Array:
    """Compute x @ W + bias (R, M) for x (R, K) and float, int8 or packed weights W (K, M)."""
    return W.multiply(x, bias) if isinstance(W, Int8Matrix | PackedMatrix) else matmul(x, W, bias=bias)


@dispatch_to("sparkdl.ops.fast.int8")
def matmul_int8(
    x: Array, W: Int8Matrix, bias: Array | None = None, *, out: Array | None = None, epilogue: Epilogue = NO_EPILOGUE
) -> Array:
    """Compute x @ W + bias (R, M) for x (R, K) and int8 weights W (K, M), quantizing x row by row.

    Each row becomes the integers q = rint(rate x) + zero in [0, 127], and

        y[m] = step scale[m] (sum_k q[k] w[k, m] - zero sum_k w[k, m]) + bias[m]

    A row with entries that are not finite gives NaN, and one whose range is too small to invert counts as zero.
    `out` must be contiguous and have the dtype of x.
    """
    rate, zero, step = (each[:, None] for each in _compute_quantization_params(x))
    y = _multiply_rounded(x, rate, zero, step, W)
    out = np.empty(y.shape, x.dtype) if out is None else out
    out[...] = y if bias is None else y + bias
    return apply_epilogue(out, epilogue)


@dispatch_to("sparkdl.ops.fast.int8")
def convolve_int8_images(x: Array, W: Int8Matrix, win: Window, bias: Array | None, epilogue: Epilogue) -> Array:
    """Convolve x (N, H, W, C) with int8 filters (kh, kw, C, F), quantizing each image like a row of `matmul_int8`."""
    images = x.reshape(len(x), math.prod(x.shape[1:]))
    rate, zero, step = (each[:, None, None, None] for each in _compute_quantization_params(images))
    windows = view_sliding_windows(np.pad(x, ((0, 0), *win.pads, (0, 0))), win)
    y = _multiply_rounded(windows.reshape(*windows.shape[:3], math.prod(W.shape[:3])), rate, zero, step, W)
    return apply_epilogue(y if bias is None else y + bias, epilogue)


def _multiply_rounded(x: Array, rate: Array, zero: Array, step: Array, W: Int8Matrix) -> Array:
    w = W.unpacked_weights.reshape(x.shape[-1], W.shape[-1]).astype(x.dtype)
    with np.errstate(invalid="ignore"):
        q = np.rint(x * rate) + zero
        y: Array = (q @ w - zero * W.totals) * (step * W.scale)
    return y


def _compute_quantization_params(x: Array) -> tuple[Array, Array, Array]:
    """Compute the inverse scale, zero point and scale, each (R,), that quantize the rows of x (R, K) to 8 bits."""
    low, high = (np.asarray(f(x, axis=1, initial=0), x.dtype) for f in (np.min, np.max))
    with np.errstate(invalid="ignore", over="ignore"):
        span = high - low
        finite = np.isfinite(span)
        rate = np.divide(STEPS, span, out=np.zeros_like(span), where=finite & (span > 0))
        rate[np.isinf(rate)] = 0
        return rate, np.rint(-np.where(finite, low, 0) * rate), np.where(finite, span / STEPS, np.nan)


def _compute_accumulator_bounds(size: Array) -> Array:
    """Return, per column of the absolute weights `size` (K, M), the largest sum that shares a 16-bit accumulator.

    Within a group of 16 rows, one accumulator takes rows 0, 1, 4, 5, ... and the other rows 2, 3, 6, 7, ...
    """
    padded = _pad_to_tiles(size)
    groups = padded.reshape(-1, GROUP // 4, 2, 2, padded.shape[1])
    sums: Array = groups.sum(axis=(1, 3), dtype=size.dtype).max(axis=(0, 1), initial=0)
    return sums[: size.shape[1]]


def _pad_to_tiles(w: Array) -> Array:
    """Zero-pad the weights w (K, M) to a multiple of the block size of the int8 matrix product."""
    rows, columns = w.shape
    return np.pad(w, ((0, -rows % GROUP), (0, -columns % COLUMNS))) if rows % GROUP or columns % COLUMNS else w
