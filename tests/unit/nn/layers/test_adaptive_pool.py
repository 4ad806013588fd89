"""Pooling to a given size against its definition and torch."""

from __future__ import annotations

import math

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.nn import AdaptiveAvgPool1D, AdaptiveAvgPool2D, AdaptiveMaxPool1D, AdaptiveMaxPool2D, Ctx, Layer
from tests.support.onnx_node import channels_first, channels_last

RNG = np.random.default_rng(37)
SIZES = [(1, 1), (3, 2), (7, 7), (4, 5), (5, 8), (9, 3)]  # over (7, 5): that divide, that do not, and that are larger


def run(layer: Layer, x: Array, dy: Array | None = None) -> tuple[Array, Array]:
    y, cache = layer.forward({}, x, Ctx(train=True))
    return y, layer.backward({}, cache, np.ones_like(y) if dy is None else dy, {}, Ctx(train=True))


@pytest.mark.parametrize("size", SIZES, ids=str)
def test_windows_match_the_definition(size: tuple[int, int]) -> None:
    x = RNG.standard_normal((2, 7, 5, 3))
    mean, largest = run(AdaptiveAvgPool2D(size), x)[0], run(AdaptiveMaxPool2D(size), x)[0]
    for i, j in np.ndindex(size):
        rows = slice(math.floor(i * 7 / size[0]), math.ceil((i + 1) * 7 / size[0]))
        cols = slice(math.floor(j * 5 / size[1]), math.ceil((j + 1) * 5 / size[1]))
        np.testing.assert_allclose(mean[:, i, j], x[:, rows, cols].mean((1, 2)), rtol=1e-12, atol=1e-14)
        assert np.array_equal(largest[:, i, j], x[:, rows, cols].max((1, 2)))


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES, ids=str)
@pytest.mark.parametrize("kind", ["avg", "max"])
def test_matches_torch(size: tuple[int, int], kind: str) -> None:
    torch = pytest.importorskip("torch")
    x = RNG.integers(-2, 2, (2, 7, 5, 3)).astype(np.float64)  # many ties
    tx = torch.tensor(channels_first(x), requires_grad=True)
    ty = getattr(torch.nn.functional, f"adaptive_{kind}_pool2d")(tx, size)
    dy = RNG.standard_normal((2, *size, 3))
    (expected,) = torch.autograd.grad(ty, tx, torch.tensor(channels_first(dy)))
    y, dx = run({"avg": AdaptiveAvgPool2D, "max": AdaptiveMaxPool2D}[kind](size), x, dy)
    np.testing.assert_allclose(y, channels_last(ty.detach().numpy()), rtol=1e-12, atol=1e-12)
    np.testing.assert_allclose(dx, channels_last(expected.numpy()), rtol=1e-12, atol=1e-12)


def test_adaptive_pooling_handles_sequences() -> None:
    x = np.array([[[3.0, 0], [1, 4], [2, 2], [8, 8], [0, 1]]])
    y, dx = run(AdaptiveMaxPool1D(2), x)
    assert y.tolist() == [[[3, 4], [8, 8]]]
    assert dx.tolist() == [[[1, 0], [0, 1], [0, 0], [1, 1], [0, 0]]]
    y, dx = run(AdaptiveAvgPool1D(2), x)
    np.testing.assert_allclose(y, [[[2, 2], [10 / 3, 11 / 3]]])
    np.testing.assert_allclose(dx[0, :, 0], np.array([1, 1, 2, 1, 1]) / 3)


@pytest.mark.parametrize("cls", [AdaptiveAvgPool1D, AdaptiveMaxPool1D, AdaptiveAvgPool2D, AdaptiveMaxPool2D])
def test_arguments_are_checked(cls: type) -> None:
    with pytest.raises(ValueError, match=rf"{cls.__name__}.*size"):
        cls(0)
    with pytest.raises(ValueError, match=rf"{cls.__name__} expects samples of shape"):
        cls(2).out_shape((8,))
