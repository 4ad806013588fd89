"""Models whose large matrices are int8, for predictions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Container
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import MultiHeadAttention
from sparkdl.nn.layers.cross_attention import CrossAttention
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.fold import for_inference
from sparkdl.nn.transforms.transfer import with_constants
from sparkdl.ops.int8 import Int8Matrix

__all__ = ["int8_tensors", "quantized", "taken_apart"]

PRODUCTS = {Dense: ("W",), MultiHeadAttention: ("W", "Wo"), CrossAttention: ("Wq", "W", "Wo")}  # x W, and nothing else
LEAST = 64  # rows and columns of a matrix for which it pays
SCALE = ":scale"  # ends the name of a tensor with a matrix's scales


def quantized(model: Model, params: Array) -> tuple[Model, Array]:
    """The model for inference whose dense layers and attention have int8 weights, and its other parameters.

    Matrices of fewer than 64 rows or columns stay in floats, and so does everything else: there it would not pay.
    """
    model, params = for_inference(model, params)
    views = model.layout.views(params)
    chosen = {name: Int8Matrix.rounded(views[name]) for name in _matrices(model.net, model.in_shape) if name in views}
    return with_constants(model, params, chosen) if chosen else (model, params)


def int8_tensors(model: Model) -> dict[str, Array]:
    """The int8 weights of a model as plain arrays: each as whole numbers, and its scales under a name of their own."""
    matrices = dict(model.layout.constants)
    whole = {name: value.whole for name, value in matrices.items()}
    return whole | {name + SCALE: value.scale for name, value in matrices.items()}


def taken_apart(tensors: Mapping[str, Array]) -> tuple[dict[str, Array], dict[str, Int8Matrix]]:
    """The floats among the tensors of a model, and the matrices of `int8_tensors`. Errors: ValueError."""
    whole = {name: w for name, w in tensors.items() if w.dtype == np.int8}
    matrices = {}
    for name, w in whole.items():
        scale = tensors.get(name + SCALE)
        if w.ndim != 2 or scale is None or scale.dtype.kind != "f" or scale.shape != w.shape[1:]:
            raise InvalidValueError(f"{name} is int8 and lacks a scale for each of its columns")
        matrices[name] = Int8Matrix.of(w, scale)
    floats = {name: t for name, t in tensors.items() if name not in whole and name.removesuffix(SCALE) not in whole}
    return floats, matrices


def _matrices(layer: Layer, in_shape: Shape, path: str = "") -> Iterator[str]:
    """The names of the weights that int8 pays for; those of a shared layer come more than once."""
    if isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from _matrices(child.layer, child.in_shape, f"{path}{child.name}/")
        return
    specs = layer.specs(in_shape)
    for name in PRODUCTS.get(type(layer), ()):
        if min(specs[name].shape) >= LEAST:
            yield path + name
