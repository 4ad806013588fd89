"""Int8 products of rotated operands."""

import numpy as np
import pytest

from sparkdl.compiled import use_compiled_kernels
from sparkdl.ops.hadamard import RotatedInt8Matrix, _build_hadamard, rotate_blocks
from sparkdl.ops.int8 import Int8Matrix, apply_linear


@pytest.mark.parametrize("width", [7, 24, 192])
def test_a_rotation_is_its_own_inverse(width):
    x = np.random.default_rng(0).normal(size=(3, width))
    np.testing.assert_allclose(rotate_blocks(rotate_blocks(x)), x, atol=1e-12)


@pytest.mark.parametrize("width", [64, 576, 1536])
def test_the_kernel_multiplies_by_the_matrix_that_rotates_the_weights(width):
    x = np.random.default_rng(0).normal(size=(3, width)).astype(np.float32)
    H = np.kron(_build_hadamard(64, x.dtype), np.eye(width // 64))
    with use_compiled_kernels(True):
        np.testing.assert_allclose(rotate_blocks(x), x @ H, atol=1e-5)
    with use_compiled_kernels(False):
        np.testing.assert_allclose(rotate_blocks(x), x @ H, atol=1e-5)


def test_an_outlier_costs_less_precision_after_the_rotation():
    rng = np.random.default_rng(0)
    x, W = rng.normal(size=(2, 128, 128))
    x[:, 5] *= 100
    W[5] /= 100
    plain, rotated = ((apply_linear(x, kind.quantize(W)) - x @ W).std() for kind in (Int8Matrix, RotatedInt8Matrix))
    assert rotated < 0.7 * plain
    np.testing.assert_allclose(RotatedInt8Matrix.quantize(W), W, atol=0.1)
