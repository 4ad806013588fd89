"""What layers and losses of PyTorch and Keras are called here."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["unknown_name"]

OTHERS = {
    "batchnorm1d": "BatchNorm",
    "batchnorm2d": "BatchNorm",
    "batchnormalization": "BatchNorm",
    "bceloss": "BinaryCrossEntropy",
    "bcewithlogitsloss": "BinaryCrossEntropy",
    "crossentropyloss": "SoftmaxCrossEntropy",
    "l1loss": "MAE",
    "linear": "Dense",
    "module": "Layer",
    "mseloss": "MSE",
}


def unknown_name(name: str, known: Sequence[str]) -> AttributeError:
    """The error for a name that `sparkdl.nn` lacks, with the one that is probably meant."""
    found = OTHERS.get(name.lower()) or {own.lower(): own for own in known}.get(name.lower())
    hint = f"; here it is nn.{found}. help(nn.{found}) shows its arguments" if found else ""
    return AttributeError(f"module 'sparkdl.nn' has no attribute {name!r}{hint}")
