"""Stateless numerical operations on NumPy arrays: the forward and backward computations of the layers."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.ops import (
        activation,
        adaptive,
        algorithms,
        attention,
        conv,
        conv_transpose,
        depthwise,
        direct,
        dropout,
        embedding,
        fft,
        gelu,
        layer_norm,
        local,
        norm,
        pad,
        phases,
        pool,
        recurrent,
        resample,
        softmax,
        volume,
        window,
        winograd,
    )

export_lazily(__name__)

__all__ = [
    "activation",
    "adaptive",
    "algorithms",
    "attention",
    "conv",
    "conv_transpose",
    "depthwise",
    "direct",
    "dropout",
    "embedding",
    "fft",
    "gelu",
    "layer_norm",
    "local",
    "norm",
    "pad",
    "phases",
    "pool",
    "recurrent",
    "resample",
    "softmax",
    "volume",
    "window",
    "winograd",
]
