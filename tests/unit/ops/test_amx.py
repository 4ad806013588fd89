"""Products, convolutions, recurrences and attention on AMX tiles: emulated everywhere, and native where they exist."""

import os
import pickle
import platform
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from llvmlite import binding

from sparkdl import nn
from sparkdl.compiled import precision, use_compiled_kernels
from sparkdl.compiled.blas import share_products
from sparkdl.compiled.fingerprint import list_portable_settings
from sparkdl.compiled.precision import get_amx_mode, round_to_bfloat16, use_precision
from sparkdl.ops import amx_conv
from sparkdl.ops.algorithms import ALGORITHMS, ConvProblem, choose_by_heuristic
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.fast import amx
from sparkdl.ops.fast import amx_conv as conv_kernels
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.matmul import matmul
from sparkdl.ops.window import Window
from tests.support.amx import use_amx
from tests.support.case_groups import within

# The results of `multiply_seeded_operands` on an Intel Xeon with AMX.
RECORDED = Path(__file__).parents[2] / "golden" / "amx_products.npz"
SAME = Window((3, 3), pads=((1, 1), (1, 1)))


def draw(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


def measure_error(actual, exact):
    return np.linalg.norm(actual - exact) / np.linalg.norm(exact)


@pytest.fixture(params=["emulate", "auto"], ids=["emulated", "native"])
def tiles(request):
    with use_compiled_kernels(True), use_amx(request.param), use_precision("bfloat16"):
        if get_amx_mode() == "off":
            pytest.skip("needs AMX")
        yield


def multiply_seeded_operands():
    rng = np.random.RandomState(0)
    results = []
    for shape in [(1, 1, 1), (32, 32, 32), (33, 70, 17), (5, 1100, 40), (2, 31, 800)]:
        for left_order, right_order in ("CC", "CF", "FC", "FF"):
            a = rng.randn(*shape[:2]).astype("f4", order=left_order)
            b = rng.randn(*shape[1:]).astype("f4", order=right_order)
            results.append(matmul(a, b, bias=rng.randn(shape[2]).astype("f4")).ravel())
    return np.concatenate(results)


def test_products_have_the_bits_of_the_hardware(tiles):
    np.testing.assert_array_equal(multiply_seeded_operands(), np.load(RECORDED)["results"])


def test_scoring_packs_filters_once(tiles, monkeypatch):
    packed = []
    pack = conv_kernels._pack_filters
    monkeypatch.setattr(conv_kernels, "_pack_filters", lambda *args: packed.append(args) or pack(*args))
    model = nn.Model(
        nn.Sequential([nn.Conv2D(2, 2, algorithm="amx"), nn.Flatten()]), nn.MSE(), (2, 2, 1), precision="auto"
    )
    model.predict_raw(model.init(np.random.default_rng(0)), draw(2500, 2, 2, 1))
    assert len(packed) == 1


def test_threads_share_a_product_without_changing_its_bits(tiles):
    a, b = draw(130, 512), draw(512, 1024)
    submitted = []

    class Pool(ThreadPoolExecutor):
        def submit(self, *args):
            submitted.append(args)
            return super().submit(*args)

    with Pool(1) as pool, share_products(pool, 2):
        shared = matmul(a, b)
    assert submitted
    np.testing.assert_array_equal(shared, matmul(a, b))


@within("block_elements", [1, 1 << 15])
@within(
    "case",
    [
        ((3, 8, 8, 32), 64, SAME),
        ((2, 5, 7, 40), 33, SAME),
        ((1, 21, 70, 3), 5, Window((3, 3))),
        ((5, 1, 1, 1), 1, Window((5, 5), pads=((2, 2), (2, 2)))),
        ((2, 6, 5, 17), 9, Window((2, 4), pads=((0, 1), (3, 2)))),
        ((4, 1, 9, 8), 8, Window((1, 3), pads=((0, 0), (2, 0)))),
    ],
)
def test_a_convolution_is_that_of_the_rounded_operands(case, block_elements, tiles, monkeypatch):
    shape, filters, win = case
    monkeypatch.setattr(conv_kernels, "BLOCK_ELEMENTS", block_elements)
    monkeypatch.setattr(amx_conv, "conv2d", None)
    monkeypatch.setattr(amx_conv, "conv2d_grad_weights", None)
    given = draw(*shape), draw(*win.kernel, shape[3], filters), draw(shape[0], *win.out_size(shape[1:3]), filters)

    def run(name, x, W, dy):
        algorithm = ALGORITHMS[name]
        y = algorithm.forward(x, W, win, 1, draw(filters).astype(x.dtype))
        return y, algorithm.grad_weights(x, dy, win, 1), algorithm.grad_data(dy, W, shape[1:3], win, 1)

    with use_compiled_kernels(False):
        exact = run("im2row", *(round_to_bfloat16(each).astype(np.float64) for each in given))
    for actual, expected in zip(run("amx", *given), exact, strict=True):
        np.testing.assert_allclose(actual, expected, atol=2e-4)


def test_an_image_does_not_affect_the_others(tiles):
    x, W = draw(3, 4, 4, 16), draw(3, 3, 16, 8)
    alone = amx_conv.amx_conv2d(x[1:2], W, SAME)
    x[::2] = np.nan
    np.testing.assert_array_equal(amx_conv.amx_conv2d(x, W, SAME)[1:2], alone)


def test_narrow_convolutions_move_to_the_tiles_but_no_first_layer_does(tiles):
    problems = [ConvProblem((64, 16, 16, c), f, SAME, 1, "float32") for c, f in ((3, 32), (32, 64), (128, 128))]
    assert [choose_by_heuristic(problem) == "amx" for problem in problems] == [False, True, True]
    with use_amx("0"):
        assert "amx" not in map(choose_by_heuristic, problems)


@pytest.mark.parametrize(("tokens", "low", "high"), [(16, 0, 1e-6), (63, 1e-3, 1e-2)])
def test_attention_uses_the_tiles_for_heads_that_repay_packing(tokens, low, high, tiles):
    q, k, v, dy = draw(4, 2, 2, tokens, 48)

    def run():
        y, *grads = np.empty((4, *q.shape), np.float32)
        attention_grad(q, k, v, attention(q, k, v, None, True, y), dy, *grads, causal=True)
        return y, *grads

    rounded = run()
    with use_precision("float32"):
        for actual, exact in zip(rounded, run(), strict=True):
            assert low <= measure_error(actual, exact) < high


def test_a_processor_that_only_claims_amx_falls_back(monkeypatch):
    if binding.get_host_cpu_features().get("amx-tile"):
        pytest.skip("not applicable: the processor has AMX")
    monkeypatch.setattr(precision, "cpu_features", lambda: precision.AMX_FEATURES)
    assert not precision._request_tiles.__wrapped__()


@pytest.mark.parametrize("is_exact", [True, False])
def test_tiles_are_used_only_if_they_match_their_emulation(is_exact, monkeypatch, caplog):
    with use_compiled_kernels(True):
        emulated = amx.create_workspace(False)
        native = emulated if is_exact else get_matmul_workspace(np.dtype("f4"))
        monkeypatch.setattr(amx, "create_workspace", lambda is_native: native if is_native else emulated)
        monkeypatch.setattr(precision, "_request_tiles", lambda: True)
        monkeypatch.setattr(precision, "_verify_tiles", precision._verify_tiles.__wrapped__)
        with use_amx("auto"):
            assert get_amx_mode() == ("native" if is_exact else "off")
    assert ("AMX" in caplog.text) != is_exact


def test_an_unknown_setting_is_refused():
    with use_amx("yes"), pytest.raises(ValueError, match=r"SPARKDL_AMX.*'yes'"):
        get_amx_mode()


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable: compiles for x86")
def test_portable_code_for_avx512_holds_the_instructions(tmp_path):
    program = """
import pickle, sys
from sparkdl.compiled.kernels import KERNELS
from sparkdl.ops.fast import amx
code = {}
for kernel in KERNELS:
    if kernel.function.__name__ in ("pack_tiles", "multiply_tiles", "multiply_on_tiles"):
        kernel.load_or_compile("float32")
        code[kernel.function.__name__] = kernel.numba_dispatcher.inspect_asm(kernel.signature("float32"))
pickle.dump(code, sys.stdout.buffer)
"""
    target = list_portable_settings()[-1] | {"NUMBA_CACHE_DIR": str(tmp_path), "SPARKDL_COMPILED": "auto"}
    code = pickle.loads(subprocess.check_output([sys.executable, "-c", program], env=os.environ | target))
    assert code["multiply_tiles"].count("tdpbf16ps") >= 4
    assert "vcvtne2ps2bf16" in code["pack_tiles"]
    assert "ldtilecfg" in code["multiply_on_tiles"]
