"""Compare the SIMD kernels with NumPy at sizes that reach full vectors, partial vectors and several cache blocks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from sparkdl import nn, optim
from sparkdl._base.inputs import Input, Inputs
from sparkdl.compiled import use_compiled_kernels
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.compiled.emitter import has_avx512
from sparkdl.nn.gradients import add_product_to_gradient
from sparkdl.ops import depthwise
from sparkdl.ops.activation import (
    FUSED_ACTIVATIONS,
    activate_in_place,
    gate_by_silu,
    gate_by_silu_grad,
    gate_halves,
    gate_halves_grad,
    relu,
)
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.embedding import scatter_columns
from sparkdl.ops.norm import sum_axes
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.softmax import gather_log_softmax, gather_log_softmax_grad
from sparkdl.ops.window import Window
from sparkdl.optim.blocks import divide_and_compute_norm

BLOCK = [nn.Residual(nn.Sequential([nn.Conv2D(20, 1), nn.BatchNorm(), nn.ReLU(), nn.Conv2D(20, 1)])), nn.ReLU()]
LAYERS = {
    "dense-blocks": (nn.Dense(1111), (23, 531)),
    "merged-pixels": (nn.Conv2D(5, 5, algorithm="direct"), (7, 12, 2)),
    "merged-strided": (nn.Conv2D(4, 5, 2, algorithm="direct"), (9, 16, 16)),
    "direct-one-vector": (nn.Conv2D(16, 3, algorithm="direct"), (5, 32, 16)),
    "direct-wide": (nn.Conv2D(115, 3, 2, algorithm="direct"), (9, 29, 19)),
    "winograd2": (nn.Conv2D(35, 3, algorithm="winograd2"), (13, 18, 17)),
    "winograd4": (nn.Conv2D(16, 3, algorithm="winograd4"), (13, 18, 70)),
    "winograd-chunks": (nn.Conv2D(150, 3, algorithm="winograd4"), (5, 6, 140)),
    "unpadded": (nn.Conv2D(130, 3, 2, algorithm="unpadded"), (3, 4, 140)),
    "depthwise": (nn.Conv2D(115, 3, groups=115), (5, 7, 115)),
    "depthwise-strided": (nn.Conv2D(40, 5, (2, 3), dilation=2, groups=40), (11, 13, 40)),
    "depthwise-tiny-image": (nn.Conv2D(115, 7, groups=115), (2, 3, 115)),
    "groups": (nn.Conv2D(18, 3, 2, groups=3), (6, 5, 24)),
    "narrow-groups": (nn.Conv2D(6, 3, dilation=2, groups=3), (6, 5, 6)),
    "rms-norm": (nn.RMSNorm(), (11, 37)),
    "depthwise-3x3": (nn.Conv2D(24, 3, groups=24), (11, 9, 24)),
    "depthwise-3x3-strided": (nn.Conv2D(40, 3, 2, groups=40), (8, 7, 40)),
    "depthwise-3x3-unpadded": (nn.Conv2D(16, 3, padding=0, groups=16), (4, 70, 16)),
    "depthwise-3x3-overpadded": (nn.Conv2D(8, 3, padding=4, groups=8), (1, 2, 8)),
    "gelu-in-place": (nn.Sequential([nn.Dense(37), nn.GELU(), nn.Dense(5)]), (9,)),
    "relu-dropout": (nn.Sequential([nn.Dense(37), nn.ReLU(), nn.Dropout(0.3), nn.Dense(5)]), (9,)),
    "members": (nn.Members(3), (37,)),
    "member-heads": (
        nn.Sequential([nn.Dense(37), nn.ReLU(), nn.MemberDense(19), nn.GELU(), nn.MemberDense(2)]),
        (3, 9),
    ),
    "batch-norm": (nn.BatchNorm(), (7, 3, 37)),
    "pool-narrow": (nn.MaxPool2D(), (7, 9, 6)),
    "pool-wide": (nn.MaxPool2D(), (4, 6, 37)),
    "lstm": (nn.LSTM(83, return_sequences=True), (4, 9)),
    "lstm-stepwise": (nn.LSTM(260), (3, 9)),
    "in-place-gradients": (nn.Sequential(BLOCK * 2), (3, 3, 20)),
}


def draw(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def assert_kernels_match_numpy(compute, tolerance=5e-5):
    with use_compiled_kernels(False):
        expected = compute()
    with use_compiled_kernels(True), single_threaded_blas():
        actual = compute()
    for got, want in zip(actual, expected, strict=True):
        np.testing.assert_allclose(got, want, rtol=0, atol=tolerance * np.abs(want).max(), equal_nan=False)


@pytest.mark.parametrize("name", LAYERS)
def test_layer_matches_numpy_and_keeps_its_inputs(name):
    layer, shape = LAYERS[name]
    layout = nn.Layout(layer.declare_params(shape))
    p = layout.view_by_layer(layout.init(np.random.default_rng(1)) + 0.01 * draw(layout.size))
    x, dy = draw(7, *shape), draw(7, *layer.out_shape(shape), seed=1)

    def compute():
        grad = np.zeros(layout.size + 1, np.float32)
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(2))
        y, cache = layer.forward(p, x, ctx)
        return y, layer.backward(p, cache, dy, layout.view_by_layer(grad), ctx), grad, x.copy(), dy.copy()

    assert_kernels_match_numpy(compute)


@pytest.mark.parametrize(
    ("queries", "keys", "width"),
    [(1, 1, 4), (19, 35, 24), (64, 64, 64), (70, 300, 32), (3, 5, 70), (150, 150, 20), (520, 520, 4)],
)
@pytest.mark.parametrize("causal", [False, True])
def test_attention_matches_numpy(queries, keys, width, causal):
    (q, dy), (k, v) = (draw(2, 3, n, 2, width, seed=i).swapaxes(2, 3) for i, n in enumerate((queries, keys)))
    keep = draw(3, keys) > -0.5
    keep[1] = False

    def compute():
        out, *grads = map(np.empty_like, (q, q, k, v))
        P = attention(q, k, v, keep, causal, out)
        attention_grad(q, k, v, P, dy, *grads, causal=causal)
        inferred = np.empty_like(q)
        attention(q, k, v, keep, causal, inferred, for_backward=False)
        np.testing.assert_array_equal(inferred, out)
        return P, out, *grads

    assert_kernels_match_numpy(compute)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_partial_vector_is_stored_without_touching_its_neighbors(dtype):
    x = np.arange(1, 41, dtype=dtype)
    for count in range(1, 34):
        around = np.full(count + 32, -1, dtype)
        with use_compiled_kernels(True):
            relu(x[:count], out=around[16:-16])
        assert around.tolist() == [*[-1] * 16, *x[:count], *[-1] * 16]


@pytest.mark.parametrize("activation", FUSED_ACTIVATIONS)
def test_depthwise_kernels_match_numpy_for_random_windows(activation, monkeypatch):
    monkeypatch.setattr("sparkdl.ops.fast.depthwise.BAND_BYTES", 0)  # several bands per image
    rng = np.random.default_rng(FUSED_ACTIVATIONS.index(activation))

    def compute():
        return (
            depthwise.depthwise_conv2d(x, filters, win, bias=filters[0, 0], activation=activation),
            depthwise.depthwise_grad_data(dy, filters, size, win),
            depthwise.depthwise_grad_weights(x, dy, win),
        )

    for limit in (30, 30, 4) * 8:
        kernel, stride, dilation, size = (tuple(rng.integers(1, stop, 2).tolist()) for stop in (8, 4, 3, limit))
        win = Window(kernel, stride, dilation, tuple(map(tuple, rng.integers(-1, 6, (2, 2)).tolist())))
        if min(win.out_size(size)) > 0:
            c = 21 if limit == 30 else 101  # narrow images have tiles of one, two and four vectors
            x, filters, dy = draw(2, *size, c), draw(*kernel, c), draw(2, *win.out_size(size), c)
            assert_kernels_match_numpy(compute)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("activation", FUSED_ACTIVATIONS)
def test_fused_activations_keep_their_relative_precision_and_nan(activation, dtype):
    x = np.array([np.nan, -1e30, -200, 200, 1e30, *np.arange(-80, 80, 0.625)], dtype)
    with use_compiled_kernels(False):
        expected = activate_in_place(x.astype(np.float64), activation)
    with use_compiled_kernels(True):
        np.testing.assert_allclose(activate_in_place(x, activation), expected, 30 * np.finfo(dtype).eps, 1e-37)


@pytest.mark.parametrize("axes", [(2, 3), (0, 2, 3), (0,), (2,), (1,), (0, 3)])
@pytest.mark.parametrize("shape", [(3, 23, 21, 19), (5, 3, 2, 19), (1, 9, 1, 8)])
def test_sums_over_axes_match_numpy_in_any_memory_order(shape, axes):
    x = draw(*shape).transpose(0, 3, 1, 2)
    factors = (None, x.copy("K") + 1, x.copy("C"), x[:1], x > 0)
    assert_kernels_match_numpy(lambda: [sum_axes(a, axes, b) for a in (x, x.copy("C"), x[::-1]) for b in factors])


def test_silu_gate_matches_numpy():
    x, values, dy = 30 * draw(3, 5, 37)
    assert_kernels_match_numpy(lambda: (gate_by_silu(x, values), *gate_by_silu_grad(x, values, dy)), 1e-6)
    joined = np.hstack([x, values])
    assert_kernels_match_numpy(lambda: (gate_halves(joined), gate_halves_grad(joined, dy)), 1e-6)


@pytest.mark.parametrize("classes", [3, 16, 37])
def test_gathered_log_softmax_matches_numpy(classes):
    z = 20 * draw(5, classes) - 200
    z[0, 1] = -np.inf
    z[1, -1] = 100
    y = np.array([0, 2, 1, 1, 0])

    def compute():
        chosen, shifts = gather_log_softmax(z, y)
        return chosen, shifts[:, 0], shifts[:, 1], gather_log_softmax_grad(z, y, shifts, draw(5))

    assert_kernels_match_numpy(compute, 1e-6)


def test_scattering_columns_adds_duplicates():
    dy = draw(5, 4)
    at = np.array([2, 0, 2, 5])
    assert_kernels_match_numpy(lambda: [scatter_columns(dy, at, 7)])
    np.testing.assert_allclose(scatter_columns(dy, at, 7), dy @ np.eye(7)[at], atol=1e-6)


@pytest.mark.parametrize("dim", [3, 16, 37])
def test_table_embedding_matches_numpy(dim):
    columns = [Input("a", (2,), bins=5), Input("b", size=7, dim=19), Input("c", (2,), bins=3), Input("d", size=4)]
    layer = nn.TableEmbedding(columns, dim)
    layout = nn.Layout(layer.declare_params(Inputs(columns)))
    p = layout.view_by_layer(draw(layout.size))
    x = np.array([[2.25, 0.5, 6, -1, 0, 0], [-1, 0, 2, 3, 1.5, 3], [5, -2, 6, 0.5, -1, 3]])

    def compute():
        grad = np.ones(layout.size, np.float32)
        y, cache = layer.forward(p, x, nn.Ctx())
        layer.backward(p, cache, draw(*y.shape), layout.view_by_layer(grad), nn.Ctx())
        return y, grad

    assert_kernels_match_numpy(compute)


@pytest.mark.parametrize("row", [[0, 0, 4], [0, 0, 1e300], [6, 0, 1], [np.nan, 0, 1]])
def test_table_embedding_never_reads_beyond_a_table(row):
    columns = [Input("a", (2,), bins=5), Input("b", size=4)]
    layer = nn.TableEmbedding(columns)
    layout = nn.Layout(layer.declare_params(Inputs(columns)))
    with use_compiled_kernels(True), np.errstate(invalid="ignore"), pytest.raises(IndexError):
        layer.forward(layout.view_by_layer(draw(layout.size)), np.array([row], float), nn.Ctx())


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("optimizer", [optim.SGD(0.1, 0.9), optim.Adam(), optim.Nadam()])
def test_momentum_without_gradients_does_not_become_subnormal(optimizer, compiled):
    params = np.ones(40, np.float32)
    state = optimizer.init(params)
    momentum = state[optimizer.state_vector_names[0]]
    momentum[:] = [1e-38, -1e-44, 1e-20, np.nan] * 10
    with use_compiled_kernels(compiled):
        optimizer.step(params, np.zeros_like(params), state, 0.1, ())
    np.testing.assert_allclose(momentum, [0, 0, 9e-21, np.nan] * 10, rtol=1e-6)


@pytest.mark.parametrize(
    "optimizer",
    [
        optim.SGD(0.1, 0.9, weight_decay=0.1),
        optim.SGD(0.1, 0.9, True, weight_decay=0.1, decoupled=True),
        optim.Adam(weight_decay=0.1),
        optim.AdamW(),
    ],
)
@pytest.mark.parametrize("size", [5, 70_001])
def test_update_is_bitwise_identical_to_numpy(optimizer, size):
    def compute():
        params, norms = draw(size), []
        state = optimizer.init(params)
        for grad in draw(3, size, seed=1):
            norms.append(divide_and_compute_norm(grad, 7.0))
            optimizer.step(params, grad, state, 0.1, ())
        return params, norms, *state.values()

    assert_kernels_match_numpy(compute, tolerance=0)


def test_optimizer_subclass_keeps_its_own_update():
    class SignSGD(optim.SGD):
        def update(self, w, g, slots, s, lr, t):
            w -= lr * np.sign(g)

    optimizer, params = SignSGD(momentum=0.9), np.zeros(2, np.float32)
    optimizer.step(params, np.array([3, -5], np.float32), optimizer.init(params), 1.0, ())
    assert params.tolist() == [-1, 1]


@pytest.mark.parametrize("name", ["direct-wide", "winograd2", "depthwise", "batch-norm", "pool-wide"])
def test_gradient_with_wrong_channels_raises_instead_of_reaching_a_kernel(name):
    layer, shape = LAYERS[name]
    layout, ctx = nn.Layout(layer.declare_params(shape)), nn.Ctx(train=True)
    p, g = (layout.view_by_layer(np.ones(layout.size, np.float32)) for _ in range(2))
    y, cache = layer.forward(p, draw(2, *shape), ctx)
    with pytest.raises(ValueError, match=r"broadcast|shape"):
        layer.backward(p, cache, np.tile(y, 3), g, ctx)


def test_large_arrays_start_on_a_cache_line():
    arrays = [allocate_aligned((100, width), dtype) for width in range(100, 108) for dtype in ("u1", "f4", "f8")]
    assert {array.ctypes.data % 64 for array in arrays} == {0}


@pytest.mark.long
@pytest.mark.skipif(not has_avx512(), reason="not applicable: the other tests already run without AVX-512")
def test_kernels_are_correct_when_compiled_for_avx2():
    avx2 = {"NUMBA_CPU_NAME": "haswell", "NUMBA_CPU_FEATURES": "+sse4.2,+avx,+avx2,+fma,+bmi,+bmi2"}
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not long", __file__]
    env = os.environ | avx2 | {"PYTEST_ADDOPTS": ""}  # this run's options may need plugins that the other lacks
    subprocess.run(command, env=env, cwd=Path(__file__).parents[3], check=True)


def test_a_long_and_narrow_weight_gradient_is_the_product():
    x, dy = draw(4100, 50), draw(4100, 3, seed=1)
    total = np.ones((50, 3), np.float32)
    add_product_to_gradient(total, x.T, dy)
    np.testing.assert_allclose(total, 1 + x.T.astype(np.float64) @ dy, atol=1e-3)


@pytest.mark.parametrize("channels", [1, 4, 7, 12])
@pytest.mark.parametrize(("side", "stride"), [(3, 1), (3, 2), (5, 1)])
def test_depthwise_vectors_that_spill_into_the_next_pixels_are_overwritten(channels, side, stride):
    rng = np.random.default_rng(0)
    shapes = (2, 8, 23, channels), (side, side, channels), channels
    x, filters, bias = (rng.standard_normal(shape, np.float32) for shape in shapes)
    win = nn.Conv2D(channels, side, stride, padding="same")._build_sliding_window(x.shape[1:])
    results = []
    for is_compiled in (False, True):
        with use_compiled_kernels(is_compiled):
            results.append(depthwise.depthwise_conv2d(x, filters, win, bias=bias, activation="relu"))
    np.testing.assert_allclose(*results, atol=1e-4)
