"""Layers over volumes against their definitions and torch."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.nn import AvgPool3D, BatchNorm, Conv3D, Ctx, GlobalAvgPool, Layer, MaxPool3D
from sparkdl.ops import volume
from tests.support.onnx_node import channels_first, channels_last

RNG = np.random.default_rng(31)


def run(layer: Layer, x: Array, dy: Array | None = None) -> tuple[Array, Array, dict[str, Array], dict[str, Array]]:
    """Run a layer and return its output with any requested gradients."""
    p = {name: RNG.standard_normal(spec.shape) for name, spec in layer.declare_params(x.shape[1:]).items()}
    y, cache = layer.forward(p, x, Ctx(train=True))
    g = {name: np.zeros_like(a) for name, a in p.items()}
    dx = layer.backward(p, cache, RNG.standard_normal(y.shape) if dy is None else dy, g, Ctx(train=True))
    return y, dx, p, g


CONVOLUTIONS: dict[str, tuple[Conv3D, dict[str, Any]]] = {
    "valid": (Conv3D(4, 3, padding="valid"), {}),
    "same": (Conv3D(4, 3), {"padding": 1}),
    "options": (
        Conv3D(4, (2, 3, 1), (2, 1, 3), (1, 2, 0), (2, 1, 1)),
        {"stride": (2, 1, 3), "padding": (1, 2, 0), "dilation": (2, 1, 1)},
    ),
    "groups": (Conv3D(4, (3, 2, 2), 2, (1, 1, 0), groups=2), {"stride": 2, "padding": (1, 1, 0), "groups": 2}),
    "pixel": (Conv3D(4, 1), {}),
}


@pytest.mark.long
@pytest.mark.parametrize("few", [True, False], ids=["sample-by-sample", "at-once"])
@pytest.mark.parametrize(("layer", "options"), CONVOLUTIONS.values(), ids=CONVOLUTIONS)
def test_convolution_matches_torch(
    layer: Conv3D, options: dict[str, Any], few: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch = pytest.importorskip("torch")
    if few:
        monkeypatch.setattr(volume, "BLOCK_ELEMENTS", 1)
    x = RNG.standard_normal((3, 5, 6, 7, 2))
    dy = RNG.standard_normal((3, *layer.out_shape(x.shape[1:])))
    y, dx, p, g = run(layer, x, dy)
    tx, tW, tb = (
        torch.tensor(np.ascontiguousarray(a), requires_grad=True)
        for a in (channels_first(x), p["W"].transpose(4, 3, 0, 1, 2), p["b"])
    )
    ty = torch.nn.functional.conv3d(tx, tW, tb, **options)
    expected = torch.autograd.grad(ty, (tx, tW, tb), torch.tensor(channels_first(dy)))
    np.testing.assert_allclose(y, channels_last(ty.detach().numpy()), rtol=1e-10, atol=1e-10)
    np.testing.assert_allclose(dx, channels_last(expected[0].numpy()), rtol=1e-10, atol=1e-10)
    np.testing.assert_allclose(g["W"], expected[1].numpy().transpose(2, 3, 4, 1, 0), rtol=1e-10, atol=1e-10)
    np.testing.assert_allclose(g["b"], expected[2].numpy(), rtol=1e-10, atol=1e-10)


def test_convolution_matches_definition() -> None:
    x, layer = RNG.standard_normal((2, 4, 5, 5, 3)), Conv3D(2, (2, 3, 2), (2, 1, 1), "valid")
    y, _, p, _ = run(layer, x)
    windows = np.lib.stride_tricks.sliding_window_view(x, (2, 3, 2), (1, 2, 3))[:, ::2]
    np.testing.assert_allclose(y, np.einsum("ndhwcijk,ijkcf->ndhwf", windows, p["W"]) + p["b"], rtol=1e-12)


POOLS: dict[str, dict[str, Any]] = {
    "2": {},
    "overlap": {"size": 3, "stride": 2, "padding": 1},
    "rectangular": {"size": (1, 3, 2), "stride": (1, 2, 1), "padding": (0, 1, 1)},
    "ceil": {"size": (2, 3, 2), "stride": 2, "ceil_mode": True},
}


@pytest.mark.long
@pytest.mark.parametrize("options", POOLS.values(), ids=POOLS)
@pytest.mark.parametrize("kind", ["max", "gaps", "average", "average-of-padding"])
def test_pooling_matches_torch(options: dict[str, Any], kind: str) -> None:
    torch = pytest.importorskip("torch")
    x = RNG.integers(-2, 2, (3, 5, 6, 7, 2)).astype(np.float64)  # many ties
    tx = torch.tensor(channels_first(x), requires_grad=True)
    window = options.get("size", 2), options.get("stride"), options.get("padding", 0)
    if kind in ("max", "gaps"):
        gaps = {"dilation": (2, 1, 2)} if kind == "gaps" else {}
        layer: Layer = MaxPool3D(**options, **gaps)
        ceil = options.get("ceil_mode", False)
        ty = torch.nn.functional.max_pool3d(tx, *window, ceil_mode=ceil, **gaps)
    else:
        layer = AvgPool3D(**options, count_include_pad=kind == "average-of-padding")
        ty = torch.nn.functional.avg_pool3d(tx, *window, options.get("ceil_mode", False), layer.count_include_pad)
    dy = RNG.standard_normal(channels_last(ty.detach().numpy()).shape)
    (expected,) = torch.autograd.grad(ty, tx, torch.tensor(channels_first(dy)))
    y, dx, _, _ = run(layer, x, dy)
    np.testing.assert_allclose(y, channels_last(ty.detach().numpy()), rtol=1e-12, atol=1e-12)
    np.testing.assert_allclose(dx, channels_last(expected.numpy()), rtol=1e-12, atol=1e-12)


def test_pooling_matches_definition() -> None:
    x = RNG.standard_normal((2, 4, 6, 6, 3))
    blocks = x.reshape(2, 2, 2, 3, 2, 3, 2, 3)
    np.testing.assert_array_equal(run(MaxPool3D(), x)[0], blocks.max((2, 4, 6)))
    np.testing.assert_allclose(run(AvgPool3D(), x)[0], blocks.mean((2, 4, 6)), rtol=1e-12)
    np.testing.assert_allclose(run(GlobalAvgPool(), x)[0], x.mean((1, 2, 3)), rtol=1e-12)


@pytest.mark.parametrize("layer", [Conv3D(2, 3), MaxPool3D(), AvgPool3D()], ids=lambda layer: type(layer).__name__)
def test_volumes_have_four_axes(layer: Layer) -> None:
    with pytest.raises(ValueError, match=rf"{type(layer).__name__} expects samples of shape \(D, H, W, C\); got"):
        layer.out_shape((8, 8, 1))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Conv3D(3, 3, groups=2), "filters must be a multiple of groups"),
        (
            lambda: Conv3D(3, (3, 3)),
            r"Conv3D: kernel must be an integer >= 1 or three such integers, \(depth, height, width\); got \(3, 3\)",
        ),
        (lambda: MaxPool3D(0), "MaxPool3D: size must be an integer >= 1 or three such integers"),
        (lambda: Conv3D(3, 3, padding=(1, 1)), "Conv3D: padding must be .* three integers or .* pairs"),
        (lambda: AvgPool3D(2, padding=2), "AvgPool3D: padding must be at most half the size"),
        (lambda: Conv3D(2, 3, groups=2).out_shape((4, 4, 4, 3)), "channels must be a multiple of groups"),
        (lambda: Conv3D(2, 5, padding="valid").out_shape((4, 9, 9, 1)), r"window of \(5, 5, 5\) .* does not fit"),
    ],
)
def test_options_are_checked(make: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()


def test_batch_norm_folds_into_conv3d() -> None:
    from sparkdl.nn import MSE, Model, Sequential, fuse_for_inference

    class AnyLoss(MSE):
        def check_shapes(self, *args: Any, **options: Any) -> None:
            pass

    model = Model(Sequential([Conv3D(3, 2, bias=False), BatchNorm()]), AnyLoss(), (4, 4, 4, 2))
    params = model.init(RNG, np.float64)
    params[model.layout.num_trainable :] = 0.5 + RNG.random(6)
    folded, vec = fuse_for_inference(model, params)
    x = RNG.standard_normal((2, 4, 4, 4, 2))
    assert folded.net == Sequential([Conv3D(3, 2)])
    np.testing.assert_allclose(folded.predict_raw(vec, x), model.predict_raw(params, x), rtol=1e-10, atol=1e-12)
