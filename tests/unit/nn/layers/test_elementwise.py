"""Element-wise, indexing and reduction layers, compared with SciPy, ml_dtypes and NumPy."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest
import scipy.special

from sparkdl.nn import (
    Affine,
    Clip,
    Ctx,
    Elementwise,
    Expand,
    Graph,
    Layer,
    Node,
    Pad,
    Parameter,
    Power,
    PReLU,
    Reduce,
    Slice,
    Take,
)
from tests.support.case_groups import within

X = np.concatenate([-np.logspace(-8, 1.2, 40)[::-1], [0.0], np.logspace(-8, 1.2, 40)])


def run(layer: Layer, x: Any, dy: Any = 1.0) -> tuple[np.ndarray, np.ndarray]:
    """Run a layer and return its output with any requested gradients."""
    y, cache = layer.forward({}, x, Ctx())
    return y, layer.backward({}, cache, np.broadcast_to(np.asarray(dy, x.dtype), y.shape), {}, Ctx())


@pytest.mark.parametrize(("dtype", "tolerance"), [(np.float32, 1e-6), (np.float64, 1e-13)])
def test_error_function_keeps_its_digits_near_zero(dtype: type, tolerance: float) -> None:
    x = X.astype(dtype)
    y, dx = run(Elementwise("erf"), x)
    np.testing.assert_allclose(y, scipy.special.erf(x.astype(np.float64)), rtol=tolerance)
    slope = 2 / np.sqrt(np.pi) * np.exp(-(x.astype(np.float64) ** 2))
    np.testing.assert_allclose(dx, slope, rtol=3e-5 if dtype is np.float32 else 1e-12, atol=1e-37)


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_rounding_matches_float16_and_bfloat16(name: str) -> None:
    rng = np.random.default_rng(0)
    bits = rng.integers(0, 2**32, 20_000, dtype=np.uint32).view(np.float32)
    x = np.concatenate([X, [np.inf, -np.inf, np.nan, 65519, 65520], bits[np.abs(bits) > 1e-30]]).astype(np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        expected = x.astype(np.float16 if name == "float16" else ml_dtypes.bfloat16).astype(np.float32)
        y, dx = run(Elementwise(name), x, 3.0)
    largest = float(ml_dtypes.finfo(ml_dtypes.bfloat16).max)
    inside = (np.abs(x) <= largest) | ~np.isfinite(x) if name == "bfloat16" else slice(None)
    np.testing.assert_array_equal(y[inside], expected[inside])
    assert (dx == 3).all()


def test_clip_slope_and_power_layers_match_formulas() -> None:
    x = np.array([[-2.0, 0.0, 6.0, 7.0]])
    y, dx = run(Clip(0, 6), x)
    assert y.tolist() == [[0, 0, 6, 6]]
    assert dx.tolist() == [[0, 0, 0, 0]]
    assert run(Power(0), x)[1].tolist() == [[0, 0, 0, 0]]
    assert run(Affine(2, 1), x)[0].tolist() == [[-3, 1, 13, 15]]
    slope = {"slope": np.array([0.5, 1, 1, 1])}
    assert PReLU().forward(slope, x, Ctx())[0].tolist() == [[-1, 0, 6, 7]]


def test_tied_extremes_share_gradient() -> None:
    y, dx = run(Reduce("max", (0,)), np.array([[1.0, 3.0, 3.0]]), 2.0)
    assert y.tolist() == [3]
    assert dx.tolist() == [[0, 1, 1]]


def test_repeated_take_indices_accumulate_gradient() -> None:
    y, dx = run(Take(0, (2, 0, 2)), np.array([[5.0, 6.0, 7.0]]))
    assert y.tolist() == [[7, 5, 7]]
    assert dx.tolist() == [[1, 0, 2]]


@within(
    "case",
    [
        (lambda: Clip(2, 1), (), "low must be at most high"),
        (lambda: Elementwise("sinc"), (), "function must be one of 'abs', 'acos'"),
        (lambda: Slice(0, step=0), (), "the step must not be 0"),
        (lambda: Slice(0, 5), (3,), r"selects no elements from samples of shape \(3,\)"),
        (lambda: Take(0, (3,)), (3,), "has 3 entries"),
        (lambda: Take(0, (-1,)), (), "indices must be"),
        (lambda: Pad(1, 1), (3,), r"samples of shape \(3,\) have no axis 1"),
        (lambda: Pad(0, -1), (), "must be at least 0"),
        (lambda: Reduce("median", 0), (), "how must be one of 'mean', 'sum'"),
        (lambda: Reduce("mean", (0, 0)), (), "list of distinct integers"),
        (lambda: Reduce("mean", 1), (3,), "have no axis 1"),
        (lambda: Expand((2, 3)), (2,), r"repeats along axes of length 1; got input shape \(2,\)"),
        (lambda: Parameter((0,)), (), "integers of at least 1"),
        (lambda: PReLU(), (), r"samples of shape \(\.\.\., C\)"),
        (
            lambda: Graph([Node("y", ("input", "input"), merge="matmul")], "y"),
            (2, 3),
            r"equal leading axes; got \(2, 3\)",
        ),
    ],
)
def test_invalid_arguments_are_rejected(case: tuple[Any, Any, str]) -> None:
    make, in_shape, message = case
    with pytest.raises(ValueError, match=message):
        make().out_shape(in_shape)
