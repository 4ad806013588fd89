"""Matrix products, convolutions and attention with bfloat16 operands."""

import os
import platform
import subprocess
import sys
import threading

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.compiled import use_compiled_kernels
from sparkdl.compiled.precision import get_amx_mode, round_to_bfloat16, use_precision
from sparkdl.ops import recurrent
from sparkdl.ops.algorithms import ALGORITHMS, ConvProblem, choose_by_heuristic
from sparkdl.ops.attention import attention
from sparkdl.ops.fast import matmul as matmul_kernels
from sparkdl.ops.fast import recurrent as recurrent_kernels
from sparkdl.ops.matmul import add_matmul, matmul, measure_bfloat16_speedup
from sparkdl.ops.packed_weights import PackedWeights
from sparkdl.ops.window import Window
from tests.support.amx import use_amx
from tests.support.case_groups import within

SAME = Window((3, 3), pads=((1, 1), (1, 1)))

with_kernels = pytest.mark.parametrize("bfloat16", ["compiled", "amx"], indirect=True)


def draw(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


def measure_error(actual, exact):
    return np.linalg.norm(actual - exact) / np.linalg.norm(exact)


@pytest.fixture(params=["compiled", "amx", "numpy"])
def bfloat16(request):
    with use_compiled_kernels(request.param != "numpy"), use_precision("bfloat16"):
        tiles = "auto" if get_amx_mode() == "native" else "emulate"
        with use_amx(tiles if request.param == "amx" else "0"):
            yield


@pytest.fixture
def packed_shapes(bfloat16, monkeypatch):
    """The shapes of the matrices that are packed for reuse."""
    shapes = []
    pack = matmul_kernels.pack_in_bfloat16
    for module in (matmul_kernels, recurrent_kernels):
        monkeypatch.setattr(module, "pack_in_bfloat16", lambda b: shapes.append(b.shape) or pack(b))
    return shapes


@within("orders", ["CC", "CF", "FC", "FF"])
@pytest.mark.parametrize(
    ("rows", "inner", "cols"),
    [(1, 1, 1), (1, 5, 3), (7, 1, 9), (5, 33, 1), (13, 31, 47), (49, 257, 65), (97, 513, 32), (50, 250, 900)],
)
def test_a_product_is_that_of_the_rounded_operands(rows, inner, cols, orders, bfloat16):
    a = np.asarray(draw(rows, inner), order=orders[0])
    b = np.asarray(draw(inner, cols), order=orders[1])
    exact = round_to_bfloat16(a).astype(np.float64) @ round_to_bfloat16(b)
    np.testing.assert_allclose(matmul(a, b, bias=draw(cols)), exact + draw(cols), atol=1e-4)
    np.testing.assert_allclose(add_matmul(a, b, np.ones((rows, cols), np.float32)), exact + 1, atol=1e-4)


def test_stacks_and_other_strides_are_rounded_too(bfloat16):
    b = draw(3, 20, 9)
    for a in (draw(7, 3, 20).transpose(1, 0, 2), draw(3, 14, 40)[:, ::2, ::2], np.broadcast_to(draw(7, 1), (3, 7, 20))):
        np.testing.assert_allclose(matmul(a, b), round_to_bfloat16(a) @ round_to_bfloat16(b), atol=1e-5)
    row = draw(1, 40)[:, ::2]
    np.testing.assert_array_equal(matmul(draw(5, 1), row), round_to_bfloat16(draw(5, 1)) * round_to_bfloat16(row))


def test_sums_have_the_bits_that_define_the_instruction():
    a = round_to_bfloat16(draw(53, 512))
    b = round_to_bfloat16(draw(512, 117))
    expected = np.zeros((53, 117), np.float32)
    for block in (0, 256):
        total = np.zeros_like(expected)
        for k in range(block, block + 256):
            total += a[:, k ^ 1, None] * b[k ^ 1]  # the odd term of a pair comes first, and a product is exact
        expected += total
    with use_compiled_kernels(True), use_precision("bfloat16"), use_amx("0"):
        np.testing.assert_array_equal(matmul(a, b), expected)
        np.testing.assert_array_equal(matmul(a[5:6], b[:, 70:]), expected[5:6, 70:])


def test_rounding_itself_keeps_subnormal_numbers_and_takes_any_float():
    given = np.array([0x00418000, 0x80008001, 0x7FFFFFFF], np.uint32).view(np.float32)
    assert round_to_bfloat16(given).view(np.uint32).tolist() == [0x00420000, 0x80010000, 0x7FFFFFFF]
    assert round_to_bfloat16(np.array(1 + 3 * 2**-8)) == np.float32(1 + 2**-6)


def test_operands_round_to_even_and_keep_special_values(bfloat16):
    given = [0x3F808000, 0x3F818000, 0x3F808001, 0x7F7FFFFF, 0xFF800000, 0x7FFFFFFF, 0x7F800001, 0x00400000, 0x007FFFFF]
    x = np.array(given, np.uint32).view(np.float32)[:, None]
    expected = [1, 1 + 2**-6, 1 + 2**-7, np.inf, -np.inf, np.nan, np.nan, 0, 0]
    one = np.ones((1, 1), np.float32)
    with np.errstate(invalid="ignore"):
        np.testing.assert_array_equal(matmul(x, one)[:, 0], expected)
        np.testing.assert_array_equal(matmul(one, x.T)[0], expected)


def test_float64_and_other_threads_are_not_rounded(bfloat16):
    a = draw(200, 200)
    results = [matmul(a.astype(np.float64), a.astype(np.float64))]
    thread = threading.Thread(target=lambda: results.append(matmul(a, a)))
    thread.start()
    thread.join()
    assert [measure_error(result, a @ a) < 1e-6 for result in (*results, matmul(a, a))] == [True, True, False]


@pytest.mark.parametrize(
    ("name", "low", "high"),
    [("im2row", 1e-3, 3e-3), ("unpadded", 1e-3, 3e-3), ("winograd2", 1e-3, 5e-3), ("winograd4", 0, 1e-4)],
)
def test_a_convolution_uses_bfloat16_only_where_the_error_allows(name, low, high, bfloat16):
    x, W, dy = draw(2, 4, 4, 144), draw(3, 3, 144, 128), draw(2, 4, 4, 128)

    def run(algorithm):
        y = algorithm.forward(x, W, SAME, 1, None)
        return y, algorithm.grad_weights(x, dy, SAME, 1), algorithm.grad_data(dy, W, (4, 4), SAME, 1)

    with use_precision("float32"):
        exact = run(ALGORITHMS["im2row"])
    for actual, expected in zip(run(ALGORITHMS[name]), exact, strict=True):
        assert low < measure_error(actual, expected) < high


def test_wide_convolutions_move_to_an_algorithm_that_gains():
    problem = ConvProblem((64, 8, 8, 512), 512, SAME, 1, "float32")
    with use_compiled_kernels(True):
        assert choose_by_heuristic(problem) == "winograd4"
        with use_precision("bfloat16"):
            assert choose_by_heuristic(problem) == "winograd2"


@with_kernels
@within("order", ["C", "F", "strided"])
@within("shape", [(1, 1, 1), (33, 70, 17), (5, 1100, 40), (34, 600, 800), (3, 257, 1100)])
def test_packed_weights_give_the_same_bits(shape, order, bfloat16):
    a = draw(*shape[:2])
    b = draw(shape[1], shape[2] + 3)[:, 3:] if order == "strided" else np.asarray(draw(*shape[1:]), order=order)

    def multiply():
        return matmul(a, b, bias=draw(shape[2])), add_matmul(a, b, draw(shape[0], shape[2])), matmul(a[-1:], b)

    expected = multiply()
    with PackedWeights(b).reuse():
        np.testing.assert_equal(multiply(), expected)


def test_only_the_weights_are_reused_and_only_inside_the_block(bfloat16):
    a, weights, other = draw(3, 40), draw(40, 5), draw(40, 6)
    with PackedWeights(weights).reuse():
        before = matmul(a, weights), matmul(a, other)
        other *= 2
        np.testing.assert_array_equal(matmul(a, other), 2 * before[1])
    weights *= 2
    np.testing.assert_array_equal(matmul(a, weights), 2 * before[0])


@with_kernels
def test_scoring_packs_each_weight_once(packed_shapes):
    model = nn.Model(nn.Sequential([nn.Dense(7), nn.ReLU(), nn.Dense(2)]), nn.MSE(), (5,), precision="bfloat16")
    params = model.init(np.random.default_rng(0))
    x = draw(2500, 5)
    z = model.predict_raw(params, x)
    assert packed_shapes == [(5, 7), (7, 2)]
    np.testing.assert_array_equal(z[-9:], model.predict_raw(params, x[-9:]))


@with_kernels
@within("masked", [False, True])
def test_an_lstm_rounds_its_steps_and_packs_its_weights_once(masked, packed_shapes):
    U, start = draw(20, 80) / 4, draw(35, 20)
    keep = np.ones((6, 35, 1), bool) if masked else None

    def run():
        gates = draw(6, 35, 80)
        h, c, squashed = recurrent.lstm(gates, U, start, start, keep)
        return h, *recurrent.lstm_grad(gates, U, c, squashed, draw(6, 35, 20), start, start, keep)

    packed_shapes.clear()
    rounded = run()
    assert packed_shapes == [(20, 80), (80, 20)]
    with use_precision("float32"):
        for actual, exact in zip(rounded, run(), strict=True):
            assert 1e-4 < measure_error(actual, exact) < 1e-2


def test_attention_over_long_sequences_uses_bfloat16():
    q, k, v = draw(3, 1, 2, 100, 24)
    exact, rounded = np.empty((2, *q.shape), np.float32)
    with use_compiled_kernels(True):
        attention(q, k, v, None, True, exact)
        with use_precision("bfloat16"):
            attention(q, k, v, None, True, rounded)
    assert 1e-3 < measure_error(rounded, exact) < 1e-2


@pytest.mark.long
def test_the_speedup_can_be_measured():
    assert isinstance(measure_bfloat16_speedup(), float)


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="compiles for x86")
def test_a_cpu_with_the_instruction_gets_it_and_its_own_cache_entries(tmp_path):
    program = """
from sparkdl.compiled import kernel_status
from sparkdl.compiled.kernels import KERNELS
from sparkdl.ops.fast import bfloat16
assert kernel_status().has_bfloat16
for kernel in [k for k in KERNELS if k.function.__name__ in ("_multiply_packed", "_pair_along_rows")]:
    kernel.load_or_compile("float32")
    print(kernel.cache.name, kernel.numba_dispatcher.inspect_asm(kernel.signature("float32")))
"""
    features = "+avx,+avx2,+fma,+avx512f,+avx512bw,+avx512dq,+avx512vl,+avx512bf16"
    target = {"NUMBA_CPU_NAME": "x86-64", "NUMBA_CPU_FEATURES": features, "NUMBA_CACHE_DIR": str(tmp_path)}
    target["SPARKDL_COMPILED"] = "auto"
    printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | target, text=True)
    assert "_multiply_packed-native-" in printed
    assert printed.count("vdpbf16ps") >= 24
    assert "vcvtne2ps2bf16" in printed
    assert "vfmadd" not in printed
