"""Test the fused convolution and max pooling of inference against the separate layers of training."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.compiled import use_compiled_kernels
from sparkdl.ops.fast import conv_pool

CASES = {  # convolution, input shape, whether the fused kernel applies
    "one-channel": (nn.Conv2D(32, 3, algorithm="direct"), (8, 8, 1), True),
    "odd-sizes": (nn.Conv2D(37, 3, padding="valid", bias=False, algorithm="direct"), (9, 13, 3), True),
    "strided": (nn.Conv2D(70, (3, 5), (2, 3), dilation=(2, 1), algorithm="direct"), (13, 20, 2), True),
    "reflected": (nn.Conv2D(16, 3, padding_mode="reflect", algorithm="direct"), (6, 32, 16), True),
    "dilated-columns": (nn.Conv2D(20, 3, dilation=2, algorithm="direct"), (7, 7, 2), False),
    "few-filters": (nn.Conv2D(4, 5, algorithm="direct"), (8, 8, 1), False),
    "winograd": (nn.Conv2D(20, 3, algorithm="winograd2"), (6, 6, 16), False),
}


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("rows", [0, 3])
@pytest.mark.parametrize("case", CASES)
def test_inference_is_bitwise_identical_to_the_separate_layers(case, rows, dtype, monkeypatch):
    conv, shape, is_fused = CASES[case]
    net, rng = nn.Sequential([conv, nn.ReLU(), nn.MaxPool2D()]), np.random.default_rng(0)
    layout = nn.Layout(net.declare_params(shape))
    p = layout.view_by_layer(rng.standard_normal(layout.size).astype(dtype))
    x = rng.standard_normal((rows, *shape)).astype(dtype)
    x[:1, 2, 2] = np.nan
    calls, kernel = [], conv_pool._convolve_and_pool_images
    monkeypatch.setattr(conv_pool, "_convolve_and_pool_images", lambda *args: calls.append(kernel(*args)))
    with use_compiled_kernels(True):
        fused, separate = (net.forward(p, x, nn.Ctx(keep=keep))[0] for keep in (False, True))
    with use_compiled_kernels(False):
        plain, _ = net.forward(p, x, nn.Ctx(keep=False))
    assert len(calls) == is_fused
    np.testing.assert_array_equal(fused, separate, strict=True)
    np.testing.assert_allclose(fused[1:], plain[1:], atol=1e-4 if dtype == "float32" else 1e-12)


def test_an_image_that_is_too_small_to_pool_is_rejected():
    net = nn.Sequential([nn.Conv2D(16, 3, algorithm="direct"), nn.MaxPool2D()])
    layout = nn.Layout(net.declare_params((2, 2, 1)))
    with pytest.raises(ValueError, match="MaxPool2D"):
        net.forward(layout.view_by_layer(np.ones(layout.size)), np.ones((1, 1, 1, 1)), nn.Ctx(keep=False))
