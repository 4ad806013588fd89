"""Post-training int8 quantization of large weight matrices and convolution filters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Container, iter_layers
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import MultiHeadAttention
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.cross_attention import CrossAttention
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.model import Model
from sparkdl.nn.preparation import has_fusable_products
from sparkdl.nn.transforms.fold import fuse_for_inference
from sparkdl.nn.transforms.transfer import freeze_at_values, pack_parameters
from sparkdl.ops.hadamard import RotatedInt8Matrix
from sparkdl.ops.int8 import Int8Matrix

PRODUCTS = {Dense: ("W",), MultiHeadAttention: ("W", "Wo"), CrossAttention: ("Wq", "W", "Wo")}  # used only in x @ W
MIN_DIM = 64  # smaller matrices gain nothing from int8
SCALE_SUFFIX = ":scale"  # name suffix of the tensor that holds a matrix's column scales


def quantize_model(model: Model, params: Array) -> tuple[Model, Array]:
    """Quantize dense, attention and convolution weights to int8. Return the model and its remaining float parameters.

    Matrices with fewer than 64 rows or columns stay in floating point, and so do filters that are as fast there.
    """
    model, params = _transpose_linear_weights(*fuse_for_inference(model, params))
    chosen = quantize_weights(model.net, model.in_shape, model.layout.view_by_name(params))
    return freeze_at_values(model, params, {**model.layout.constants, **chosen}) if chosen else (model, params)


def _transpose_linear_weights(model: Model, params: Array) -> tuple[Model, Array]:
    """Store the weights of an imported network with their outputs last, as the int8 product needs them."""
    net, names = model.net.transpose_linear_weights(MIN_DIM, p=model.layout.view_by_layer(params))
    if not names:
        return model, params
    weights = model.layout.view_by_name(params)
    weights |= {name: np.moveaxis(weights[name], (0, 1), (-1, -2)) for name in names}
    model = replace(model, net=net)
    return model, pack_parameters(model, weights, params.dtype)


def quantize_weights(net: Layer, in_shape: Shape, weights: Mapping[str, Array]) -> dict[str, Int8Matrix]:
    """Quantize a network's large matrices and filters to int8, and return them by parameter name."""
    types = choose_matrix_types(net, in_shape)
    names = (name for name in _find_quantizable_weights(net, in_shape) if name in weights)
    version = 2 if has_fusable_products(net, in_shape) else 1
    return {name: replace(types.get(name, Int8Matrix).quantize(weights[name]), version=version) for name in names}


def choose_matrix_types(net: Layer, in_shape: Shape) -> dict[str, type[Int8Matrix]]:
    """Return the class of each int8 matrix that is no plain `Int8Matrix`, by parameter name."""
    return {name: RotatedInt8Matrix for name, has_outliers in list_dense_weights(net, in_shape) if has_outliers}


def list_dense_weights(layer: Layer, in_shape: Shape, path: str = "") -> Iterator[tuple[str, bool]]:
    """Yield the name of each matrix of dense layers and packed transformers, and whether its inputs have outliers."""
    if isinstance(layer, Container) and not layer.is_imported:
        for child in layer.children(in_shape):
            yield from list_dense_weights(child.layer, child.in_shape, f"{path}{child.name}/")
    elif isinstance(layer, PackedTransformer):
        yield from ((path + name, layer.has_outliers) for name in layer.list_product_weights(in_shape))
    elif type(layer) is Dense:
        yield f"{path}W", False


def count_quantizable_madds(net: Layer, in_shape: Shape) -> int:
    """Return one sample's multiply-adds in the layers whose weights `quantize_weights` would quantize."""
    leaves = (pair for pair in iter_layers(net, in_shape) if not isinstance(pair[0], Container))
    return sum(
        layer.estimate_cost(shape).madds for layer, shape in leaves if any(_find_quantizable_weights(layer, shape))
    )


def export_int8_tensors(model: Model) -> dict[str, Array]:
    """Convert a model's int8 weight matrices to named arrays for saving.

    Each matrix gives two arrays: its integers under the parameter's name, and its scales under "<name>:scale".
    """
    matrices = dict(model.layout.constants)
    integers = {name: value.unpacked_weights for name, value in matrices.items()}
    return integers | {name + SCALE_SUFFIX: value.stored_scale for name, value in matrices.items()}


def split_int8_tensors(tensors: Mapping[str, Array]) -> tuple[dict[str, Array], dict[str, Int8Matrix]]:
    """Split saved tensors into float arrays and int8 matrices. Raise ValueError if a scale is missing."""
    integers = {name: w for name, w in tensors.items() if w.dtype == np.int8}
    matrices = {}
    for name, w in integers.items():
        scale = tensors.get(name + SCALE_SUFFIX)
        shapes = (w.shape[-1:], (1, *w.shape[-1:]))
        if w.ndim not in (2, 4) or scale is None or scale.dtype.kind != "f" or scale.shape not in shapes:
            raise InvalidValueError(
                f"the saved weight matrix {name} is int8 and lacks a scale for each of its columns. Quantize the "
                "original model and save it again"
            )
        matrices[name] = Int8Matrix.from_quantized(w, scale)
    floats = {
        name: t
        for name, t in tensors.items()
        if name not in integers and name.removesuffix(SCALE_SUFFIX) not in integers
    }
    return floats, matrices


def _find_quantizable_weights(layer: Layer, in_shape: Shape, path: str = "") -> Iterator[str]:
    """Yield the names of the weight matrices large enough to quantize. Shared layers appear once per use."""
    if isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from _find_quantizable_weights(child.layer, child.in_shape, f"{path}{child.name}/")
        return
    if type(layer) is Conv2D and layer.gains_from_int8(in_shape):
        yield path + "W"
    specs = layer.declare_params(in_shape)
    for name in PRODUCTS.get(type(layer)) or layer.list_product_weights(in_shape):
        if min(specs[name].shape[-2:]) >= MIN_DIM:
            yield path + name
