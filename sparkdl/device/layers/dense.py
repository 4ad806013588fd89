"""Dense layers, embedding tables and free parameters."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.layers.shape import to_exact_tensor
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass, Rows
from sparkdl.errors import InvalidValueError


def apply_linear(x: Tensor, W: Tensor, b: Tensor | None) -> Tensor:
    """x (..., D) -> y (..., units). W (D, units), b (units,)."""
    return F.linear(x, W.T, b)


@lowers(nn.Dense)
def _apply_dense(layer: nn.Dense, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return apply_linear(x, p["W"], p["b"] if layer.bias else None)


@lowers(nn.Embedding, takes_rows=True)
def _embed(layer: nn.Embedding, p: Tensors, x: Rows, c: Pass) -> Tensor:
    x = to_exact_tensor(x, c)
    if x.is_floating_point() and layer.size > (limit := int(2 / torch.finfo(x.dtype).eps)):
        raise InvalidValueError(
            f"Embedding(size={layer.size}): {x.dtype} has exact integers up to {limit} only, too few to index this "
            "embedding table. Train in a higher precision, or hash the indices into fewer rows."
        )
    indices = c.to_indices(x, layer.size)
    y = F.embedding(indices, p["E"])
    if layer.padding_idx is None:
        return y
    is_token = indices != layer.padding_idx
    if layer.leading_only:
        is_token = is_token.cumsum(-1) > 0
    return y.where(is_token[..., None], 0)


@lowers(nn.Parameter, takes_rows=True)
def _repeat_parameter(layer: nn.Parameter, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return p["value"].expand(len(x), *layer.shape)
