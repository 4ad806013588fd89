"""Test that compiled kernels match NumPy for every layer, loss and optimizer."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.compiled import use_compiled_kernels
from sparkdl.nn import Ctx, Layout, ParamSpec, Zeros
from sparkdl.ops.activation import FUSED_ACTIVATIONS
from sparkdl.ops.conv import POINTWISE, conv2d, conv2d_grad_data, conv2d_grad_weights
from sparkdl.ops.epilogue import ACTIVATIONS, Epilogue, apply_epilogue, convolve_packed, pack_columns
from sparkdl.ops.fast import matmul as products
from sparkdl.ops.int8 import Int8Matrix, convolve_int8_images, matmul_int8
from sparkdl.ops.norm import activation_grad_and_sums, batch_norm
from sparkdl.ops.packed_weights import compute_checksum
from sparkdl.ops.softmax import softmax, softmax_grad
from sparkdl.ops.window import Window
from tests.catalogue import LAYERS, LOSSES, OPTIMIZERS, LayerCase, LossCase, OptimizerCase
from tests.contract.shortcuts import assert_close
from tests.support.case_groups import within

TOLERANCE = {"f4": 2e-5, "f8": 1e-12}
ROWS = 6
WINDOWS = [
    Window((3, 3), pads=((1, 1), (1, 1))),
    Window((2, 3), (2, 1), (1, 2), ((0, 1), (2, 0))),
    Window((2, 2), (2, 2)),
]


@pytest.fixture(autouse=True)
def small_products(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the compiled matmul kernel even for the catalogue's small matrices."""
    monkeypatch.setattr(products, "MIN_WORK", 0)
    monkeypatch.setattr(products, "MIN_TERMS", 1)
    monkeypatch.setattr(products, "is_blas_single_threaded", lambda: True)


class Result(NamedTuple):
    y: Array
    dx: Array
    g: Array


def misalign(array: Array, entries: int) -> Array:
    """Copy an array to an address that is offset from the allocator's alignment."""
    buffer = np.empty(entries + array.size, array.dtype)[entries:]
    buffer[:] = array.reshape(-1)
    return buffer.reshape(array.shape)


@functools.lru_cache(maxsize=1)
def draw_inputs(case: LayerCase) -> tuple[Layout, Array, Array, Array]:
    """Return the layout, and random parameters, x and dy."""
    rng = np.random.default_rng(11)
    layout = Layout(case.layer.declare_params(case.in_shape))
    params = layout.init(rng, np.float64)
    params += 0.1 * rng.standard_normal(params.shape)
    params[layout.num_trainable :] = 0.5 + rng.random(layout.size - layout.num_trainable)
    x = case.make_x(rng, (ROWS, *case.in_shape))
    dy = rng.standard_normal((ROWS, *case.layer.out_shape(case.in_shape)))
    return layout, params, x, dy


def run(case: LayerCase, dtype: str, rows: int, train: bool, compiled: bool, shift: int = 0) -> Result:
    layout, params, x, dy = draw_inputs(case)
    x, dy, params, g = (misalign(a.astype(dtype), shift) for a in (x[:rows], dy[:rows], params, np.zeros(layout.size)))
    for array in (x, dy, params):
        array.flags.writeable = False
    with use_compiled_kernels(compiled):
        p = layout.view_by_layer(params)
        y, cache = case.layer.forward(p, x, Ctx(train=train, rng=np.random.default_rng(3)))
        dx = case.layer.backward(p, cache, dy, layout.view_by_layer(g), Ctx(train=train))
    return Result(y, dx, g)


def run_loss(case: LossCase, dtype: str, rows: int, weighted: bool, compiled: bool, shift: int = 0) -> tuple[Any, ...]:
    rng = np.random.default_rng(13)
    z = misalign((3 * rng.standard_normal((rows, *case.out_shape))).astype(dtype), shift)
    y, w = case.make_targets(rng, rows), misalign(rng.random(rows), shift)
    for array in (z, y, w):
        array.flags.writeable = False
    with use_compiled_kernels(compiled):
        return case.loss(z, y, w if weighted else None)


# Rows, dtype and training mode. The layer contract covers empty batches in float64.
PASSES = [
    (0, "f4", True),
    (1, "f4", True),
    (1, "f8", False),
    (ROWS, "f4", True),
    (ROWS, "f4", False),
    (ROWS, "f8", True),
]


@within("settings", PASSES)
@pytest.mark.parametrize("case", LAYERS, ids=lambda case: case.id)
def test_compiled_layers_match_numpy(case: LayerCase, settings: tuple[int, str, bool]) -> None:
    rows, dtype, train = settings
    plain, compiled = (run(case, dtype, rows, train, on) for on in (False, True))
    for expected, got in zip(plain, compiled, strict=True):
        assert (got.dtype, got.shape) == (expected.dtype, expected.shape)
        if expected.size:
            scale = max(1.0, float(np.abs(expected).max()))
            assert_close(got, expected, rtol=TOLERANCE[dtype], atol=TOLERANCE[dtype] * scale)


@within("dtype", TOLERANCE)
@within("rows", (0, 1, 6))
@pytest.mark.parametrize("case", LOSSES, ids=lambda case: case.id)
def test_compiled_losses_match_numpy(case: LossCase, rows: int, dtype: str) -> None:
    for weighted in (True, False):
        plain, compiled = (run_loss(case, dtype, rows, weighted, on) for on in (False, True))
        for expected, got in zip(plain, compiled, strict=True):
            assert np.asarray(got).dtype == np.asarray(expected).dtype
            np.testing.assert_allclose(got, expected, rtol=TOLERANCE[dtype], atol=TOLERANCE[dtype])


@within("dtype", TOLERANCE)
@pytest.mark.parametrize("case", OPTIMIZERS, ids=lambda case: case.id)
def test_compiled_optimizers_match_numpy(case: OptimizerCase, dtype: str) -> None:
    rng, segments = np.random.default_rng(12), Layout({"W": ParamSpec((30, 7), Zeros()), "b": ParamSpec((3,), Zeros())})
    start, grads = rng.standard_normal(213).astype(dtype), rng.standard_normal((4, 213)).astype(dtype)
    results = []
    for compiled in (False, True):
        params, state = start.copy(), case.optimizer.init(start)
        with use_compiled_kernels(compiled):
            for grad in grads:
                case.optimizer.step(params, grad.copy(), state, 0.1, segments.trainable_segments)
        results.append({"params": params, **state})
    plain, fast = results
    assert plain.keys() == fast.keys()
    for name, expected in plain.items():
        assert fast[name].dtype == expected.dtype
        np.testing.assert_allclose(
            fast[name], expected, rtol=20 * TOLERANCE[dtype], atol=TOLERANCE[dtype], err_msg=name
        )


@within("case", LAYERS)
def test_layers_are_bitwise_independent_of_memory_alignment(case: LayerCase) -> None:
    aligned, shifted = (run(case, "f4", ROWS, True, True, shift) for shift in (0, 7))
    for expected, got in zip(aligned, shifted, strict=True):
        assert got.tobytes() == expected.tobytes()


@within("case", LOSSES)
def test_losses_are_bitwise_independent_of_memory_alignment(case: LossCase) -> None:
    (first_loss, _, first_dz), *others = (run_loss(case, "f4", 6, True, True, shift) for shift in (0, 1, 7))
    for loss, _, dz in others:
        assert (loss, dz.tobytes()) == (first_loss, first_dz.tobytes())


def assert_matches_numpy(compute: Callable[[], Array], dtype: str) -> None:
    with use_compiled_kernels(False):
        expected = compute()
    with use_compiled_kernels(True):
        got = compute()
    assert (got.dtype, got.shape) == (expected.dtype, expected.shape)
    tolerance = TOLERANCE[dtype] * max(1, np.nanmax(np.abs(expected), initial=0))
    np.testing.assert_allclose(got, expected, rtol=0, atol=tolerance)


@pytest.mark.parametrize("dtype", TOLERANCE)
@within("activation", FUSED_ACTIVATIONS[1:])
def test_batch_norm_with_activations_matches_numpy(activation: str, dtype: str) -> None:
    rng = np.random.default_rng(0)
    x, dy = 3 * rng.standard_normal((2, 19, 37)).astype(dtype)
    mean, scale, shift = rng.standard_normal((3, 37)).astype(dtype)
    assert_matches_numpy(lambda: batch_norm(x, mean, scale, shift, activation=activation), dtype)
    backpropagate = functools.partial(activation_grad_and_sums, x, dy, mean, (scale, shift), activation, False)
    assert_matches_numpy(lambda: backpropagate()[0], dtype)
    assert_matches_numpy(lambda: backpropagate()[1], dtype)


@within("activation", ACTIVATIONS)
@within("shape", [(0, 5, 3), (1, 1, 1), (7, 20, 24), (15, 7, 41), (9, 5, 123), (53, 9, 83), (26, 1100, 144)])
def test_products_with_epilogues_match_numpy(shape: tuple[int, int, int], activation: str | None) -> None:
    rows, inner, cols = shape
    rng = np.random.default_rng(14)
    x, W, y = (rng.standard_normal(size, np.float32) for size in ((rows, inner), (inner, cols), (rows, cols)))
    x[3:4, 0] = np.nan
    scale, bias = rng.standard_normal((2, cols), np.float32)
    panels = pack_columns(W, scale)
    for epilogue in (Epilogue(None, activation), Epilogue(y, activation)):
        assert_matches_numpy(functools.partial(convolve_packed, x[None, None], panels, POINTWISE, bias, epilogue), "f4")
        assert_matches_numpy(functools.partial(matmul_int8, x, Int8Matrix.quantize(W), bias, epilogue=epilogue), "f4")
        assert_matches_numpy(lambda epilogue=epilogue: apply_epilogue(2 * y, epilogue), "f4")


@within("sizes", [(3, 40, 1), (130, 16, 1), (12, 72, 3), (8, 12, 4)])
@within("win", WINDOWS)
def test_packed_convolution_matches_numpy(win: Window, sizes: tuple[int, int, int]) -> None:
    channels, filters, groups = sizes
    rng = np.random.default_rng(17)
    x = rng.standard_normal((2, channels, 7, 6), np.float32).transpose(0, 2, 3, 1)
    W = rng.standard_normal((*win.kernel, channels // groups, filters), np.float32)
    scale, bias = rng.standard_normal((2, filters), np.float32)
    panels = pack_columns(W.reshape(-1, filters), scale, groups)
    convolve = functools.partial(convolve_packed, x, panels, win, bias, Epilogue(None, "relu"))
    assert_matches_numpy(convolve, "f4")
    np.testing.assert_allclose(convolve(), conv2d(x, W * scale, win, groups, bias).clip(0), atol=1e-3)


@within("filters", (21, 48))
@within("win", WINDOWS)
def test_int8_convolution_matches_numpy(win: Window, filters: int) -> None:
    rng = np.random.default_rng(15)
    x = rng.standard_normal((4, 7, 6, 32), np.float32) * np.float32([1, 1000, 0, np.nan])[:, None, None, None]
    W = Int8Matrix.quantize(rng.standard_normal((*win.kernel, 32, filters), np.float32))
    for images in (x[:0], x[:1], x):
        residual = rng.standard_normal((len(images), *win.out_size((7, 6)), filters), np.float32)
        convolve = functools.partial(convolve_int8_images, images, W, win, W.scale, Epilogue(residual, "relu"))
        assert_matches_numpy(convolve, "f4")


@within("size", (0, 5, 70_000))
def test_checksum_matches_numpy(size: int) -> None:
    values = np.random.default_rng(16).standard_normal(size, np.float32)
    with use_compiled_kernels(False):
        expected = compute_checksum(values)
    with use_compiled_kernels(True):
        assert compute_checksum(values) == expected


@pytest.mark.parametrize("dtype", TOLERANCE)
@pytest.mark.parametrize("win", WINDOWS)
@pytest.mark.parametrize(
    ("groups", "channels", "outputs", "width"),
    [
        (2, 16, 16, 9),
        (3, 20, 17, 9),
        (8, 3, 4, 9),
        (16, 1, 2, 9),
        (13, 8, 8, 9),
        (2, 3, 40, 9),
        (12, 1, 1, 9),
        (101, 1, 1, 2),
    ],
)
def test_grouped_and_narrow_depthwise_convolutions_match_numpy(
    groups: int, channels: int, outputs: int, width: int, win: Window, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sparkdl.ops.fast.grouped.BLOCK_ELEMENTS", 3000)  # whole images if narrow, and else some rows
    rng = np.random.default_rng(0)
    size = (7, max(width, win.kernel[1]))
    x = rng.standard_normal((3, *size, groups * channels)).astype(dtype)
    W = rng.standard_normal((*win.kernel, channels, groups * outputs)).astype(dtype)
    dy = rng.standard_normal((3, *win.out_size(size), groups * outputs)).astype(dtype)
    results = []
    for compiled in (False, True):
        with use_compiled_kernels(compiled):
            y = conv2d(x, W, win, groups, W[0, 0, 0])
            results.append((y, conv2d_grad_data(dy, W, size, win, groups), conv2d_grad_weights(x, dy, win, groups)))
    for expected, got in zip(*results, strict=True):
        assert_close(got, expected, rtol=TOLERANCE[dtype], atol=TOLERANCE[dtype] * np.abs(expected).max())


@pytest.mark.parametrize("width", [1, 16, 49])
def test_softmax_matches_numpy_for_rows_that_end_within_a_vector(width: int) -> None:
    z, dy = np.random.default_rng(0).standard_normal((2, 4, width), np.float32)
    z[0] -= 200  # the zeros beyond the row's end must not become its maximum
    z[1, 1:] = -np.inf
    z[2, -1] = np.nan
    results = []
    for compiled in (False, True):
        with use_compiled_kernels(compiled):
            results.append((softmax(z), softmax_grad(softmax(z), dy)))
    np.testing.assert_allclose(*results, rtol=TOLERANCE["f4"], atol=1e-6)
