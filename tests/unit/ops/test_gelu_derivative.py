"""Test GELU's derivative, which the forward pass saves for the backward pass."""

import math

import numpy as np
import pytest

from sparkdl.compiled import use_compiled_kernels
from sparkdl.ops.gelu import gelu, gelu_grad, gelu_with_derivative


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-6), ("float64", 1e-13)])
def test_gelu_derivative_matches_the_formula(compiled, dtype, tolerance):
    x = np.linspace(-15, 15, 1001).astype(dtype)
    expected = [math.erfc(-v / 2**0.5) / 2 + v * math.exp(-v * v / 2) / math.sqrt(2 * math.pi) for v in x.tolist()]
    with use_compiled_kernels(compiled):
        y, derivative = gelu_with_derivative(x)
        inference_y, cdf = gelu(x)
        np.testing.assert_allclose(gelu_grad(x, cdf, np.ones_like(x)), expected, atol=tolerance)
    np.testing.assert_allclose(derivative, expected, atol=tolerance)
    assert y.tobytes() == inference_y.tobytes()  # activation checkpointing runs both and relies on this


@pytest.mark.parametrize("compiled", [False, True])
def test_the_lower_tail_keeps_its_relative_accuracy(compiled):
    x = np.arange(-12, 0, 1 / 64, dtype=np.float32)
    with use_compiled_kernels(compiled):
        _, cdf = gelu(x)
    np.testing.assert_allclose(cdf, [math.erfc(-v / 2**0.5) / 2 for v in x.tolist()], rtol=2e-5)
