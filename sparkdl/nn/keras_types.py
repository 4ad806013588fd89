"""Recognition of Keras models, without importing Keras."""

from __future__ import annotations

import os

from sparkdl.errors import InvalidTypeError

ROUTE = (
    'Call model.export("net.onnx", format="onnx"), and pass sparkdl.nn.onnx.from_onnx("net.onnx") as the network. '
    "See docs/networks.md."
)


def reject_keras_model(value: object) -> None:
    """Raise TypeError for a Keras model or layer, a list of such layers, or the path of a saved Keras model."""
    if isinstance(value, str | os.PathLike) and str(value).endswith((".keras", ".h5")):
        raise InvalidTypeError(f"A Keras model must be imported through ONNX; got the file {value}. {ROUTE}")
    for item in value if isinstance(value, list | tuple) else [value]:
        cls = item if isinstance(item, type) else type(item)
        if any(base.__module__.partition(".")[0] in ("keras", "tf_keras") for base in cls.__mro__):
            raise InvalidTypeError(f"A Keras model must be imported through ONNX; got a {cls.__name__}. {ROUTE}")
