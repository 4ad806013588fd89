"""A model for inference alone: what follows from its parameters is computed once, and not for every row."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn.containers.checkpointed import Checkpointed
from sparkdl.nn.containers.graph import Graph
from sparkdl.nn.containers.sequential import Concat, Residual, Sequential
from sparkdl.nn.layer import Layer, Params, kind_of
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
    """A model with fewer layers that gives what this one does when it is evaluated, to rounding, and its parameters.

    A BatchNorm after a dense or convolutional layer becomes part of that: with s = gamma / sqrt(var + eps) for each of
    its outputs, W' = W s and b' = (b - mean) s + beta. Members before a Dense become K dense layers side by side, the
    k-th with W' = diag(r[k]) W. Trained on, the result is another model. One that `quantized` has made stays as it is.
    """
    if model.constants is not None and any(isinstance(value, Int8Matrix) for value in model.constants.values()):
        return model, params
    model, params = thaw(model, params)
    net, tree = _fold(model.net, model.layout.tree(params))
    folded = replace(model, net=net)
    values, vec = dict(_flat(tree)), np.empty(folded.layout.size, params.dtype)
    for name, view in folded.layout.views(vec).items():
        view[...] = values[name]
    return folded, vec


def _fold(layer: Layer, p: Params) -> Folded:
    """The layer with everything inside it folded, and its parameters by their new names."""
    if isinstance(layer, Sequential):
        parts = [_fold(part, p.get(_name(part, i), {})) for i, part in enumerate(layer.layers)]
        parts = list(_joined(parts))
        return Sequential([part for part, _ in parts]), _named(parts)
    if isinstance(layer, Concat):
        parts = [_fold(part, p.get(_name(part, i), {})) for i, part in enumerate(layer.branches)]
        return Concat([part for part, _ in parts]), _named(parts)
    if isinstance(layer, Residual):
        body, body_p = _fold(layer.body, p.get("body", {}))
        if layer.shortcut is None:
            return Residual(body), {"body": body_p}
        shortcut, shortcut_p = _fold(layer.shortcut, p.get("shortcut", {}))
        return Residual(body, shortcut), {"body": body_p, "shortcut": shortcut_p}
    if isinstance(layer, Graph):
        inner = {n.name: _fold(n.layer, p.get(n.name, {})) for n in layer.nodes if n.layer is not None}
        nodes = [replace(n, layer=inner[n.name][0]) if n.name in inner else n for n in layer.nodes]
        return replace(layer, nodes=nodes), {name: own for name, (_, own) in inner.items()}
    if isinstance(layer, Checkpointed):
        block, block_p = _fold(layer.block, p.get("block", {}))
        return Checkpointed(block), {"block": block_p}
    return layer, p


def _joined(parts: list[Folded]) -> Iterator[Folded]:
    """The layers of a Sequential, those that can be taken into a neighbour."""
    last: Folded | None = None
    for layer, p in parts:
        if isinstance(layer, BatchNorm) and last and isinstance(last[0], LINEAR):
            last = replace(last[0], bias=True), _scaled(last[1], layer, p)
            continue
        if isinstance(layer, Dense) and last and isinstance(last[0], Members):
            yield replace(layer, units=last[0].count * layer.units), _side_by_side(last[1]["r"], p)
            last = Reshape((last[0].count, layer.units)), {}
            continue
        if last:
            yield last
        last = layer, p
    if last:
        yield last


def _scaled(linear: Params, norm: BatchNorm, p: Params) -> Params:
    mean, var = (p[name].astype(np.float64) for name in ("mean", "var"))
    gamma, beta = (p["gamma"], p["beta"]) if norm.affine else (1.0, 0.0)
    s = gamma / np.sqrt(var + norm.eps)
    return {"W": linear["W"] * s, "b": (linear.get("b", 0.0) - mean) * s + beta}


def _side_by_side(r: Array, p: Params) -> Params:
    """r (K, D), W (D, H), b (H,) -> W (D, K H), b (K H,)."""
    members, inner = r.shape
    wide = {"W": (r.T[:, :, None] * p["W"][:, None]).reshape(inner, -1)}
    return wide | ({"b": np.tile(p["b"], members)} if "b" in p else {})


def _name(layer: Layer, place: int) -> str:
    return f"{kind_of(type(layer))}_{place}"


def _named(parts: list[Folded]) -> Params:
    return {_name(layer, i): p for i, (layer, p) in enumerate(parts)}


def _flat(tree: Params, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in tree.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{name}/")
        else:
            yield prefix + name, value
