"""Int8 products with the frozen weights of a model in training, in the forward and in the backward pass.

The parameter vector is unchanged, so strategies and checkpoints need no special case.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from sparkdl._typing import Array, Shape
from sparkdl.nn.containers.sequential import Container
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.quantize import MIN_DIM
from sparkdl.ops.int8 import Int8Matrix


@dataclass(frozen=True, eq=False)
class _TwoWayMatrix(Int8Matrix):
    """An int8 matrix with its transpose `T`, which is quantized separately because scales belong to columns."""

    T: Int8Matrix


def quantize_frozen_weights(model: Model) -> Model:
    """Return a model with the same parameter vector, whose large frozen dense matrices are int8."""
    frozen = model.layout.constants
    names = {name for name in _list_dense_weights(model.net, model.in_shape) if name in frozen}
    matrices = {name: _quantize_both_ways(frozen[name]) for name in names if min(frozen[name].shape) >= MIN_DIM}
    return replace(model, constants=FrozenParameters({**frozen, **matrices})) if matrices else model


def _quantize_both_ways(W: Array) -> _TwoWayMatrix:
    return _TwoWayMatrix(**vars(Int8Matrix.quantize(W)), T=Int8Matrix.quantize(W.T.copy()))


def _list_dense_weights(layer: Layer, in_shape: Shape, path: str = "") -> Iterator[str]:
    if isinstance(layer, Container) and not layer.is_imported:
        for child in layer.children(in_shape):
            yield from _list_dense_weights(child.layer, child.in_shape, f"{path}{child.name}/")
    elif isinstance(layer, PackedTransformer):
        yield from (path + name for name in layer.list_product_weights(in_shape))
    elif type(layer) is Dense:
        yield f"{path}W"
