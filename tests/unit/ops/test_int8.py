"""Test int8 matrix multiplication against its quantization error bounds."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from sparkdl._base.typing import Array
from sparkdl.compiled import blas, use_compiled_kernels
from sparkdl.compiled.byte_tiles import get_int8_register_bytes
from sparkdl.ops.conv import conv2d
from sparkdl.ops.fast import int8 as fast
from sparkdl.ops.int8 import Int8Matrix, matmul_int8
from sparkdl.ops.int8_conv import conv2d_int8
from sparkdl.ops.window import Window

SHAPES = [(1, 8, 16), (2, 3, 1), (5, 17, 33), (121, 64, 16), (130, 259, 47), (7, 1000, 300), (300, 20, 48)]
needs_kernel = pytest.mark.skipif(not get_int8_register_bytes(), reason="needs AVX2")


@pytest.fixture(params=[True, False], ids=["compiled", "numpy"], autouse=True)
def kernels(request: pytest.FixtureRequest) -> Iterator[bool]:
    with use_compiled_kernels(request.param):
        yield request.param


def drawn(*shape: int, dtype: Any = "f4") -> Array:
    array: Array = np.random.default_rng(shape).standard_normal(shape).astype(dtype)
    return array


def check(x: Array, W: Array, bias: Array | None = None) -> Array:
    """Each input is off by half a step at most, and each weight by half its scale."""
    matrix = Int8Matrix.quantize(W)
    got = matmul_int8(x, matrix, bias)
    assert (got.dtype, got.shape) == (x.dtype, (len(x), W.shape[1]))
    x, W = x.astype(np.float64), W.astype(np.float64)
    step = (np.maximum(x.max(axis=1), 0) - np.minimum(x.min(axis=1), 0))[:, None] / 126
    scale = matrix.scale.astype(np.float64)
    bound = (
        step / 2 * np.abs(W).sum(axis=0) + scale / 2 * np.abs(x).sum(axis=1)[:, None] + W.shape[0] * step * scale / 4
    )
    expected = x @ W + (0 if bias is None else bias)
    assert (np.abs(got - expected) <= 1.0001 * bound + 1e-6 * np.abs(expected).max(initial=1)).all()
    return got


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize(("rows", "inner", "cols"), SHAPES)
def test_error_is_bounded_for_all_shapes(rows: int, inner: int, cols: int, dtype: str) -> None:
    x, W, bias = drawn(rows, inner, dtype=dtype), drawn(inner, cols, dtype=dtype), drawn(cols, dtype=dtype)
    check(x, W)
    check(np.maximum(x, 0), W, bias)
    check(np.asfortranarray(-np.abs(x) - 3), np.asfortranarray(W), bias)
    assert matmul_int8(x[:0], Int8Matrix.quantize(W)).shape == (0, cols)


@pytest.mark.parametrize("sign", [1, -1])
def test_accumulators_do_not_saturate(sign: int) -> None:
    """Maximal inputs and weights are the worst case for the 16-bit partial sums."""
    x, W = np.ones((4, 4096), np.float32), np.full((4096, 20), sign, np.float32)
    np.testing.assert_allclose(check(x, W), sign * 4096, rtol=0.01)
    W[::2] *= 0.01
    check(x, W)


def test_small_integer_inputs_give_exact_products() -> None:
    rng = np.random.default_rng(3)
    w, x = rng.integers(-32, 33, (40, 24)), rng.integers(0, 127, (9, 40))
    x[:, 0], x[:, 1] = 126, 0
    matrix = Int8Matrix.from_quantized(w.astype(np.int8), np.ones(24, np.float32))
    np.testing.assert_array_equal(matrix.unpacked_weights, w)
    np.testing.assert_array_equal(matmul_int8(x.astype(np.float32), matrix), x @ w)


def test_columns_of_equal_weights_are_exact() -> None:
    """All weights of such a column round alike, so refitting the scale removes the error."""
    x, W = np.full((4, 256), 7, np.float32), np.full((256, 16), 5, np.float32)
    np.testing.assert_allclose(matmul_int8(x, Int8Matrix.quantize(W)), x @ W, rtol=1e-6)


def test_legacy_weights_are_requantized_to_avoid_overflow() -> None:
    w, x = np.full((32, 16), 60, np.int8), np.ones((2, 32), np.float32)
    np.testing.assert_allclose(
        matmul_int8(x, Int8Matrix.from_quantized(w, np.full(16, 0.5, np.float32))), 32 * 30, rtol=0.01
    )


def test_nonfinite_rows_do_not_affect_other_rows() -> None:
    x, W = drawn(9, 70), drawn(70, 30)
    whole = matmul_int8(x, Int8Matrix.quantize(W))
    for row, odd in ((1, np.nan), (2, np.inf), (4, -np.inf), (5, -np.nan)):
        x[row, 3 * row] = odd
    got = matmul_int8(x, Int8Matrix.quantize(W))
    np.testing.assert_array_equal(np.isnan(got).all(axis=1), [row in (1, 2, 4, 5) for row in range(9)])
    fine = ~np.isnan(got[:, 0])
    np.testing.assert_array_equal(got[fine], whole[fine])
    x[0] = 0
    np.testing.assert_array_equal(matmul_int8(x, Int8Matrix.quantize(0 * W), np.ones(30, np.float32))[0], 1)


@pytest.mark.parametrize("size", [1e-37, 1e-38, 1e-42])
def test_a_row_near_the_smallest_float_stays_finite(size: float) -> None:
    x = drawn(4, 32)
    x[1] *= np.float32(size / np.abs(x[1]).max())
    got = matmul_int8(x, Int8Matrix.quantize(drawn(32, 16)))
    np.testing.assert_allclose(got[1], 0, atol=1e-30)


def test_compiled_result_is_bitwise_identical_to_numpy(kernels: bool) -> None:
    x, matrix = drawn(500, 128), Int8Matrix.quantize(drawn(128, 64))
    with use_compiled_kernels(not kernels):
        other = matmul_int8(x, matrix)
    np.testing.assert_array_equal(matmul_int8(x, matrix), other)


class CountingPool(ThreadPoolExecutor):
    submitted = 0

    def submit(self, *args: Any) -> Any:
        self.submitted += 1
        return super().submit(*args)


@needs_kernel
@pytest.mark.parametrize("rows", [5, 301])
def test_threads_share_a_product_without_changing_it(rows: int, kernels: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    x, matrix, bias = drawn(rows, 70), Int8Matrix.quantize(drawn(70, 110)), drawn(110)
    expected = matmul_int8(x, matrix, bias)
    monkeypatch.setattr(fast, "MIN_SHARED_WORK", 1)
    with CountingPool(2) as pool, blas.share_products(pool, 3):
        np.testing.assert_array_equal(matmul_int8(x, matrix, bias), expected)
    assert pool.submitted == 2 * kernels


@needs_kernel
def test_the_kernel_takes_the_threads_of_the_blas(monkeypatch: pytest.MonkeyPatch) -> None:
    x, matrix = drawn(200, 70), Int8Matrix.quantize(drawn(70, 32))
    expected = matmul_int8(x, matrix)
    monkeypatch.setattr(fast, "MIN_SHARED_WORK", 1)
    monkeypatch.setattr(blas, "is_blas_single_threaded", lambda: False)
    monkeypatch.setattr(blas, "_create_blas_substitutes", blas._create_blas_substitutes.__wrapped__)
    with CountingPool(1) as pool, threadpool_limits(2, "blas"):
        monkeypatch.setattr(blas, "ThreadPoolExecutor", lambda *_: pool)
        np.testing.assert_array_equal(fast.matmul_int8(x, matrix), expected)
    assert pool.submitted == 1


@needs_kernel
@pytest.mark.parametrize("error", [0, 1])
def test_vnni_is_used_only_if_it_is_exact(error: int, monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    multiply = fast._multiply
    monkeypatch.setattr(fast, "has_vnni", lambda: True)
    monkeypatch.setattr(fast, "_multiply", lambda *args: multiply(*args[:-1], False) + error * args[-1])
    assert fast.uses_vnni.__wrapped__() == (not error)
    assert ("VNNI" in caplog.text) == bool(error)


@pytest.mark.parametrize(
    "win",
    [
        Window((3, 3), pads=((1, 1), (1, 1))),
        Window((3, 3)),
        Window((3, 3), (2, 2), pads=((0, 1), (1, 1))),
        Window((2, 3), dilation=(2, 1)),
        Window((1, 1), (2, 1)),
    ],
    ids=str,
)
@pytest.mark.parametrize(("channels", "filters", "version"), [(20, 32, 1), (20, 21, 1), (16, 32, 2)])
def test_convolution_is_close_to_float_and_treats_images_separately(
    win: Window, channels: int, filters: int, version: int
) -> None:
    x, W, bias = drawn(3, 7, 6, channels), drawn(*win.kernel, channels, filters), drawn(filters)
    x[2] *= 1000
    matrix = replace(Int8Matrix.quantize(W), version=version)
    got, expected = conv2d_int8(x, matrix, win, bias), conv2d(x, W, win, b=bias)
    assert ((got - expected).std(axis=(1, 2, 3)) < 0.05 * expected.std(axis=(1, 2, 3))).all()
    np.testing.assert_array_equal(conv2d_int8(x[1:2], matrix, win, bias), got[1:2])
    assert conv2d_int8(x[:0], matrix, win, None).shape == (0, *got.shape[1:])


def test_rounding_errors_of_a_filters_taps_cancel() -> None:
    W = drawn(3, 3, 16, 8)
    w = Int8Matrix.quantize(W - W.mean(axis=(0, 1))).unpacked_weights
    np.testing.assert_array_equal(w.sum(axis=(0, 1)), 0)
