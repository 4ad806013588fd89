"""Test compiled and NumPy matrix multiplication in all memory layouts against float64."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.compiled import use_compiled_kernels
from sparkdl.compiled.blas import batch_invariant_matmul, share_products
from sparkdl.ops.fast import matmul as fast
from sparkdl.ops.matmul import add_matmul, matmul
from tests.support.case_groups import within

SHAPES = [(128, 256, 32), (7, 500, 300), (130, 259, 291), (33, 17, 1025), (1030, 8, 63), (1, 2048, 260), (300, 1, 2000)]
ERROR = {"f4": 4e-7, "f8": 1e-15}  # relative error per square root of the inner dimension


def turned(a: Array) -> Array:
    return np.ascontiguousarray(a.swapaxes(-1, -2)).swapaxes(-1, -2)


def spread(a: Array) -> Array:
    """Copy a matrix into a layout with gaps between its rows."""
    wide = np.full((*a.shape[:-1], a.shape[-1] + 5), np.nan, a.dtype)
    wide[..., 2:-3] = a
    return wide[..., 2:-3]


LAYOUTS: dict[str, Callable[[Array], Array]] = {"rows": np.ascontiguousarray, "columns": turned, "spread": spread}
PAIRS = list(itertools.product(LAYOUTS, repeat=2))


@pytest.fixture(params=[True, False], ids=["compiled", "numpy"], autouse=True)
def kernels(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[bool]:
    """Run each test with NumPy and with the compiled kernel, even for small products."""
    monkeypatch.setattr(fast, "HAS_TUNED_TILES", True)
    monkeypatch.setattr(fast, "MIN_WORK", 0)
    monkeypatch.setattr(fast, "MIN_TERMS", 1)
    monkeypatch.setattr(fast, "is_blas_single_threaded", lambda: True)
    with use_compiled_kernels(request.param):
        yield request.param


@within("dtype", ["f4", "f8"])
@within("case", [(5, 3), (300, 70), (784, 256)])
def test_batch_invariant_mode_is_bitwise_independent_of_batch_size(dtype: str, case: tuple[int, int]) -> None:
    """Only the compiled kernel guarantees this."""
    inner, cols = case
    a, b = drawn(133, inner, dtype=dtype), drawn(inner, cols, dtype=dtype)
    with use_compiled_kernels(True), batch_invariant_matmul():
        whole = matmul(a, b)
        for start, stop in ((0, 1), (1, 33), (32, 64), (50, 133)):
            assert np.array_equal(matmul(a[start:stop], b), whole[start:stop])
            assert np.array_equal(matmul(a[None, start:stop], turned(b[None]))[0], whole[start:stop])


def drawn(*shape: int, dtype: str = "f4") -> Array:
    array: Array = np.random.default_rng(shape).standard_normal(shape).astype(dtype)
    return array


def multiply_precisely(a: Array, b: Array) -> Array:
    exact = np.float64 if a.dtype == np.float32 else np.longdouble
    return a.astype(exact) @ b.astype(exact)


def check(got: Array, a: Array, b: Array) -> None:
    check_against(got, a, multiply_precisely(a, b))


def check_against(got: Array, a: Array, expected: Array) -> None:
    """Compare with a precise result, within the rounding error that the dtype and the columns of `a` allow."""
    assert got.dtype == a.dtype
    assert got.shape == expected.shape
    limit = ERROR[a.dtype.str[1:]] * a.shape[-1] ** 0.5 * max(1, np.abs(expected).max())
    np.testing.assert_allclose(got, expected.astype(float), rtol=0, atol=float(limit))


@functools.cache
def draw_product(shape: tuple[int, int, int], dtype: str) -> tuple[Array, Array, Array]:
    """Return two matrices and their precise product, which is slow to compute in extended precision."""
    rows, inner, cols = shape
    a, b = drawn(rows, inner, dtype=dtype), drawn(inner, cols, dtype=dtype)
    return a, b, multiply_precisely(a, b)


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES, ids=str)
@within("dtype", ERROR)
@within("layouts", PAIRS)
def test_all_layouts_match_the_reference(shape: tuple[int, int, int], dtype: str, layouts: tuple[str, str]) -> None:
    rows, _, cols = shape
    *operands, product = draw_product(shape, dtype)
    a, b = (LAYOUTS[name](operand) for name, operand in zip(layouts, operands, strict=True))
    bias = drawn(cols)
    check_against(matmul(a, b), a, product)
    check_against(matmul(a, b, bias=bias), a, product + bias)
    around = np.full((rows + 2, cols + 3), 7, dtype)
    out = around[1:-1, 1:-2]
    assert matmul(a, b, out, bias.astype(dtype)) is out
    check_against(out, a, product + bias)
    before = out.copy()
    assert add_matmul(a, b, out) is out
    check_against(out, a, product + before)
    out[...] = 7
    assert (around == 7).all(), "something is written beside the product"


@within("layouts", PAIRS)
def test_the_kernel_takes_all_layouts(layouts: tuple[str, str]) -> None:
    for shapes in (((60, 70), (70, 80)), ((101, 275), (275, 150)), ((3, 60, 70), (3, 70, 80))):
        a, b = (LAYOUTS[name](drawn(*shape)) for name, shape in zip(layouts, shapes, strict=True))
        actual = fast.matmul(a, b)
        assert actual is not NotImplemented
        check(actual, a, b)
        assert fast.add_matmul(a, b, np.zeros_like(actual)) is not NotImplemented


@within("layouts", PAIRS)
def test_batched_products_match_the_reference(layouts: tuple[str, str]) -> None:
    a, b = (LAYOUTS[name](x) for name, x in zip(layouts, (drawn(5, 40, 300), drawn(5, 300, 34)), strict=True))
    check(matmul(a, b), a, b)
    M = np.ones((5, 40, 100), np.float32)
    check_against(add_matmul(a, b, M[:, :, 50:84]), a, multiply_precisely(a, b) + 1)
    assert (M[:, :, :50] == 1).all()
    assert (M[:, :, 84:] == 1).all()


@within("layouts", PAIRS)
@within("threads", [2, 5])
@within("shapes", [((200, 70), (70, 33)), ((9, 70), (70, 129)), ((9, 70), (70, 63)), ((3, 20, 70), (3, 70, 200))])
@pytest.mark.quick_sample
def test_threads_share_a_product(shapes, threads, layouts, monkeypatch):
    monkeypatch.setattr(fast, "MIN_SHARED_WORK", 1)
    a, b = (LAYOUTS[name](drawn(*shape)) for name, shape in zip(layouts, shapes, strict=True))
    bias, product = drawn(b.shape[-1]), multiply_precisely(a, b)
    with ThreadPoolExecutor(threads) as pool, share_products(pool, threads):
        check_against(fast.matmul(a, b, bias=bias), a, product + bias)
        check_against(fast.add_matmul(a, b, np.ones(product.shape, a.dtype)), a, product + 1)


@pytest.mark.parametrize(("rows", "parts"), [(8, 0), (512, 2)])
def test_other_threads_compute_parts_of_large_products_only(rows, parts):
    a = np.ones((rows, 512), np.float32)
    b = np.ones((512, 512), np.float32)
    submitted = []

    class RecordingPool(ThreadPoolExecutor):
        def submit(self, function, *bounds):
            submitted.append(bounds)
            return super().submit(function, *bounds)

    with RecordingPool(2) as pool, share_products(pool, 3), batch_invariant_matmul():
        assert (fast.matmul(a, b) == 512).all()
    assert len(submitted) == parts


def test_views_of_one_array_can_be_multiplied() -> None:
    """Grouped convolution passes such views."""
    x, W = drawn(600, 4, 24), drawn(24, 4, 40)
    y = np.empty((600, 4, 40), np.float32)
    matmul(x.transpose(1, 0, 2), W.transpose(1, 0, 2), y.transpose(1, 0, 2))
    check(y.transpose(1, 0, 2), x.transpose(1, 0, 2), W.transpose(1, 0, 2))


@pytest.mark.parametrize(
    "pair",
    [
        (drawn(6, 8), drawn(8, 5)[::-1]),
        (drawn(6, 8)[:, ::2], drawn(4, 5)),
        (drawn(6, 8, dtype="f8"), drawn(8, 5)),
        (drawn(2, 3, 6, 8), drawn(2, 3, 8, 5)),
        (drawn(3, 6, 8), drawn(8, 5)),
        (np.ones((4, 3), int), np.ones((3, 2), int)),
        (drawn(0, 8), drawn(8, 5)),
        (drawn(6, 0), drawn(0, 5)),
        (drawn(6, 8), drawn(8, 0)),
        (np.broadcast_to(drawn(1, 8), (6, 8)), drawn(8, 5)),
        (drawn(6, 8).astype(">f4"), drawn(8, 5).astype(">f4")),
    ],
    ids=["upwards", "every other", "two dtypes", "stacks of stacks", "one for all", "integers", "no rows", "no terms",
         "no columns", "one row again and again", "bytes the other way round"],
)  # fmt: skip
def test_unusual_operands_match_numpy(pair: tuple[Array, Array]) -> None:
    a, b = pair
    np.testing.assert_allclose(matmul(a, b), a @ b, rtol=1e-6, atol=1e-6)
    once = matmul(a, b)
    np.testing.assert_allclose(add_matmul(a, b, once.copy()), 2 * once, rtol=1e-6, atol=1e-6)


def test_mismatched_shapes_are_rejected() -> None:
    for a, b in ((drawn(300, 40), drawn(41, 300)), (drawn(3, 30, 40), drawn(4, 40, 30))):
        with pytest.raises(ValueError, match=r"matmul|broadcast"):
            matmul(a, b)
    for out in (np.empty((300, 299), np.float32), np.empty((299, 300), np.float32)):
        with pytest.raises(ValueError):
            matmul(drawn(300, 40), drawn(40, 300), out)


def test_infinities_and_nan_reach_their_row_and_column_only() -> None:
    a, b = drawn(40, 300), drawn(300, 60)
    a[3, 250], b[7, 59] = np.inf, np.nan
    with np.errstate(invalid="ignore"):  # NumPy warns on some CPUs
        y = matmul(a, b)
    bad = np.zeros(y.shape, bool)
    bad[3], bad[:, 59] = True, True
    assert (~np.isfinite(y) == bad).all()


def test_read_only_operands_are_accepted() -> None:
    a, b = drawn(100, 300), turned(drawn(300, 70))
    for array in (a, b):
        array.flags.writeable = False
    check(matmul(a, b), a, b)
    check(matmul(a[:, 10:200], b[10:200]), a[:, 10:200], b[10:200])


def test_long_inner_products_stay_accurate() -> None:
    """Terms of one sign are the worst case for a running sum."""
    terms = 100_000
    a, b = np.full((8, terms), 0.1, np.float32), np.ones((terms, 32), np.float32)
    exact = terms * float(np.float32(0.1))
    assert np.abs(matmul(a, b) / exact - 1).max() < 2e-5


def test_kernel_rows_are_bitwise_independent_of_other_rows(kernels: bool) -> None:
    if not kernels:
        pytest.skip("not applicable to the BLAS path")
    a, b = drawn(200, 700), drawn(700, 90)
    whole = matmul(a, b)
    for rows in (slice(0, 1), slice(3, 14), slice(150, 200)):
        assert matmul(a[rows], b).tobytes() == whole[rows].tobytes()
