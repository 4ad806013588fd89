"""Constant folding for faster inference."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential
from sparkdl.nn.layer import Layer, Params, config_name_of
from sparkdl.nn.layers.batch_ensemble import Members
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D, Conv1DTranspose
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.shape import Reshape
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.transfer import thaw
from sparkdl.ops.int8 import Int8Matrix

__all__ = ["for_inference"]

LINEAR = Conv1D | Conv1DTranspose | Conv2D | Conv2DTranspose | Conv3D | Dense

Folded = tuple[Layer, Params]


def for_inference(model: Model, params: Array) -> tuple[Model, Array]:
    """Fold layers into their neighbors, giving a faster model with the same predictions up to rounding.

    A BatchNorm after a dense or convolutional layer is folded into it: with `s = gamma / sqrt(var + eps)`, `W' = W s`
    and `b' = (b - mean) s + beta`. A Members layer before a Dense becomes one wide dense layer with `W'_k = diag(r[k])
    W`. The result does not train like the original. Quantized models are returned unchanged.

    Args:
        model: The trained model to speed up.
        params: Its flat parameter vector.

    Returns:
        The folded model and its parameter vector.
    """
    if model.constants is not None and any(isinstance(value, Int8Matrix) for value in model.constants.values()):
        return model, params
    model, params = thaw(model, params)
    net, tree = _fold_layer(model.net, model.layout.tree(params))
    folded = replace(model, net=net)
    values, vec = dict(_flatten_params(tree)), np.empty(folded.layout.size, params.dtype)
    for name, view in folded.layout.views(vec).items():
        view[...] = values[name]
    return folded, vec


def _fold_layer(layer: Layer, p: Params) -> Folded:
    """Recursively merge adjacent sublayers for inference. Return the new layer and its renamed parameters."""
    if isinstance(layer, Sequential):
        parts = [_fold_layer(part, p.get(_make_sublayer_name(part, i), {})) for i, part in enumerate(layer.layers)]
        parts = list(_merge_adjacent_layers(parts))
        return Sequential([part for part, _ in parts]), _prefix_param_names(parts)
    if isinstance(layer, Concat):
        parts = [_fold_layer(part, p.get(_make_sublayer_name(part, i), {})) for i, part in enumerate(layer.branches)]
        return Concat([part for part, _ in parts]), _prefix_param_names(parts)
    if isinstance(layer, Residual):
        body, body_p = _fold_layer(layer.body, p.get("body", {}))
        if layer.shortcut is None:
            return Residual(body), {"body": body_p}
        shortcut, shortcut_p = _fold_layer(layer.shortcut, p.get("shortcut", {}))
        return Residual(body, shortcut), {"body": body_p, "shortcut": shortcut_p}
    if isinstance(layer, Graph):
        inner = {n.name: _fold_layer(n.layer, p.get(n.name, {})) for n in layer.nodes if n.layer is not None}
        nodes = [replace(n, layer=inner[n.name][0]) if n.name in inner else n for n in layer.nodes]
        return replace(layer, nodes=nodes), {name: own for name, (_, own) in inner.items()}
    if isinstance(layer, Checkpointed):
        block, block_p = _fold_layer(layer.block, p.get("block", {}))
        return Checkpointed(block), {"block": block_p}
    return layer, p


def _merge_adjacent_layers(parts: list[Folded]) -> Iterator[Folded]:
    """Yield the layers of a Sequential, merging adjacent pairs such as a convolution and its BatchNorm."""
    last: Folded | None = None
    for layer, p in parts:
        if isinstance(layer, BatchNorm) and last and isinstance(last[0], LINEAR):
            last = replace(last[0], bias=True), _fold_batch_norm(last[1], layer, p)
            continue
        if isinstance(layer, Dense) and last and isinstance(last[0], Members):
            yield replace(layer, units=last[0].count * layer.units), _fold_ensemble_scales(last[1]["r"], p)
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
    return {"W": linear["W"] * s, "b": (linear.get("b", 0.0) - mean) * s + beta}


def _fold_ensemble_scales(r: Array, p: Params) -> Params:
    """Merge the input scales r (K, D) of K ensemble members into the dense layer that follows them.

    W (D, H) and b (H,) become W (D, K * H) and b (K * H,).
    """
    members, inner = r.shape
    wide = {"W": (r.T[:, :, None] * p["W"][:, None]).reshape(inner, -1)}
    return wide | ({"b": np.tile(p["b"], members)} if "b" in p else {})


def _make_sublayer_name(layer: Layer, index: int) -> str:
    return f"{config_name_of(type(layer))}_{index}"


def _prefix_param_names(parts: list[Folded]) -> Params:
    return {_make_sublayer_name(layer, i): p for i, (layer, p) in enumerate(parts)}


def _flatten_params(tree: Params, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in tree.items():
        if isinstance(value, Mapping):
            yield from _flatten_params(value, f"{prefix}{name}/")
        else:
            yield prefix + name, value
