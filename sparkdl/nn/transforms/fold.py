"""Constant folding for faster inference."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential, assign_layer_names
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.batch_ensemble import Members
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D, Conv1DTranspose
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.encoders import ImageEncoder
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.layers.shape import Reshape
from sparkdl.nn.layers.text_readers import TextReader
from sparkdl.nn.layers.transformer_options import LORA_SCALE
from sparkdl.nn.model import Model
from sparkdl.nn.param_tree import iter_parameters
from sparkdl.nn.transforms.transfer import pack_parameters, unfreeze
from sparkdl.ops.int8 import Int8Matrix

LINEAR = Conv1D | Conv1DTranspose | Conv2D | Conv2DTranspose | Conv3D | Dense

Folded = tuple[Layer, Params]


def fuse_for_inference(model: Model, params: Array) -> tuple[Model, Array]:
    """Fuse adjacent layers, giving a faster model with the same predictions up to rounding.

    A BatchNorm is folded into the weight W and bias b of a preceding dense or convolutional layer: with `s = gamma /
    sqrt(var + eps)`, they become `W * s` and `(b - mean) * s + beta`. The per-member input scaling of an ensemble
    (`Members`) is folded into the following dense layer, and a LoRA adapter into its matrix. The fused model does not
    train like the original. Quantized models are returned unchanged.

    Args:
        model: The trained model to speed up.
        params: Its flat parameter vector.

    Returns:
        The folded model and its parameter vector.
    """
    if model.constants is not None and any(isinstance(value, Int8Matrix) for value in model.constants.values()):
        return model, params
    model, params = unfreeze(model, params)
    net, tree = fuse_sublayers(model.net, model.layout.view_by_layer(params))
    folded = replace(model, net=net)
    values = {"/".join(path): value for path, value, _ in iter_parameters(tree)}
    return folded, pack_parameters(folded, values, params.dtype)


def fuse_sublayers(layer: Layer, p: Params) -> Folded:
    """Recursively merge adjacent sublayers for inference. Return the new layer and its renamed parameters."""
    if isinstance(layer, Sequential):
        merged = list(_merge_adjacent_layers(_fuse_each(layer.layers, p)))
        return _assemble(partial(Sequential, trim=layer.trim), merged)
    if isinstance(layer, Concat):
        return _assemble(Concat, _fuse_each(layer.branches, p))
    if isinstance(layer, Residual):
        body, body_p = fuse_sublayers(layer.body, p.get("body", {}))
        if layer.shortcut is None:
            return Residual(body), {"body": body_p}
        shortcut, shortcut_p = fuse_sublayers(layer.shortcut, p.get("shortcut", {}))
        return Residual(body, shortcut), {"body": body_p, "shortcut": shortcut_p}
    if isinstance(layer, Graph):
        inner = {n.name: fuse_sublayers(n.layer, p.get(n.name, {})) for n in layer.nodes if n.layer is not None}
        nodes = [replace(n, layer=inner[n.name][0]) if n.name in inner else n for n in layer.nodes]
        return replace(layer, nodes=nodes), {name: own for name, (_, own) in inner.items()}
    if isinstance(layer, Checkpointed):
        block, block_p = fuse_sublayers(layer.block, p.get("block", {}))
        return Checkpointed(block), {"block": block_p}
    if isinstance(layer, ImageEncoder | TextReader) and isinstance(layer.body, PackedTransformer):
        body, body_p = fuse_sublayers(layer.body, p["body"])
        return replace(layer, body=body), {**p, "body": body_p}
    if isinstance(layer, PackedTransformer) and layer.lora_rank:
        return replace(layer, lora_rank=0), merge_adapters(p)
    return layer, p


def merge_adapters(p: Params) -> dict[str, Any]:
    """Return nested or flat parameters in which each LoRA adapter is added to its weight matrix and removed."""
    merged: dict[str, Any] = {name: merge_adapters(v) if isinstance(v, Mapping) else v for name, v in p.items()}
    for path in [name.removesuffix("lora_A") for name in merged if name.rpartition("/")[2] == "lora_A"]:
        merged[f"{path}W"] = merged[f"{path}W"] + LORA_SCALE * merged.pop(f"{path}lora_A") @ merged.pop(f"{path}lora_B")
    return merged


def _merge_adjacent_layers(layers_with_params: list[Folded]) -> Iterator[Folded]:
    """Yield the layers of a Sequential, merging adjacent pairs such as a convolution and its BatchNorm."""
    last: Folded | None = None
    for layer, p in layers_with_params:
        if isinstance(layer, BatchNorm) and last and isinstance(last[0], LINEAR):
            last = replace(last[0], bias=True), _fold_batch_norm(last[1], layer, p)
            continue
        if isinstance(layer, Dense) and last and isinstance(last[0], Members):
            yield replace(layer, units=last[0].count * layer.units), _fold_ensemble_scales_into_dense(last[1]["r"], p)
            last = Reshape((last[0].count, layer.units)), {}
            continue
        if last:
            yield last
        last = layer, p
    if last:
        yield last


def _fold_batch_norm(linear: Params, norm: BatchNorm, p: Params) -> Params:
    mean, var = (p[name].astype(np.float64) for name in ("mean", "var"))
    gamma, beta = (p["gamma"], p["beta"]) if norm.affine else (1.0, 0.0)
    s = gamma / np.sqrt(var + norm.eps)
    W = linear["W"]
    folded = W * s if isinstance(W, Int8Matrix) else (W * s).astype(W.dtype)
    return {"W": folded, "b": ((linear.get("b", 0.0) - mean) * s + beta).astype(W.dtype)}


def _fold_ensemble_scales_into_dense(scales: Array, p: Params) -> Params:
    """Multiply each ensemble member's input scales into a shared dense layer, and return the widened parameters.

    With `scales` (members, inputs), the weight (inputs, units) becomes (inputs, members * units). The bias is
    repeated for each member.
    """
    members, inner = scales.shape
    wide = {"W": (scales.T[:, :, None] * p["W"][:, None]).reshape(inner, -1)}
    return wide | ({"b": np.tile(p["b"], members)} if "b" in p else {})


def _fuse_each(layers: Sequence[Layer], p: Params) -> list[Folded]:
    return [fuse_sublayers(layer, p.get(name, {})) for name, layer in assign_layer_names(layers)]


def _assemble(container: Callable[[list[Layer]], Layer], parts: Sequence[Folded]) -> Folded:
    """Build a container from the layers, and key their parameters by the container's layer names."""
    layers = [layer for layer, _ in parts]
    return container(layers), {name: p for (name, _), (_, p) in zip(assign_layer_names(layers), parts, strict=True)}
