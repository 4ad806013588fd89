"""Attention over padded sequences, positional encodings and the transformer block."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.layers.dense import apply_linear
from sparkdl.device.layers.masks import fill_masked_steps, find_unmasked_steps
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.attention import build_sinusoidal_encodings
from sparkdl.nn.layers.transformer import STAGES


@lowers(nn.MultiHeadAttention)
def _run_self_attention(layer: nn.MultiHeadAttention, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    keep = find_unmasked_steps(x, layer.mask_value)
    return fill_masked_steps(_attend_to_self(layer, p, x, keep), keep, layer.mask_value)


@lowers(nn.CrossAttention)
def _run_cross_attention(layer: nn.CrossAttention, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    queries, context = x[:, : layer.queries], x[:, layer.queries :]
    q = apply_linear(queries, p["Wq"], p.get("bq"))
    k, v = apply_linear(context, p["W"], p.get("b")).chunk(2, -1)
    y = _attend(q, k, v, layer.heads, find_unmasked_steps(context, layer.mask_value), False)
    y = apply_linear(y, p["Wo"], p.get("bo"))
    return fill_masked_steps(y, find_unmasked_steps(queries, layer.mask_value), layer.mask_value)


@lowers(nn.PositionalEncoding)
def _add_positions(layer: nn.PositionalEncoding, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    P = p["P"] if layer.learned else c.tensor(build_sinusoidal_encodings(*x.shape[1:]))
    return fill_masked_steps(x + P, find_unmasked_steps(x, layer.mask_value), layer.mask_value)


@lowers(nn.TransformerBlock)
def _run_block(layer: nn.TransformerBlock, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    parts = layer.build_sublayers(x.shape[2])
    keep = find_unmasked_steps(x, layer.mask_value)

    def apply(name: str, x: Tensor) -> Tensor:
        part = parts[name]
        if isinstance(part, nn.MultiHeadAttention):
            return _attend_to_self(part, p[name], x, keep)
        return run_layer(part, p.get(name, {}), x, c)

    for norm, body, drop in STAGES:
        if layer.pre_norm:
            x = x + apply(drop, apply(body, apply(norm, x)))
        else:
            x = apply(norm, x + apply(drop, apply(body, x)))
    return fill_masked_steps(x, keep, layer.mask_value)


def _attend_to_self(layer: nn.MultiHeadAttention, p: Tensors, x: Tensor, keep: Tensor | None) -> Tensor:
    q, k, v = apply_linear(x, p["W"], p.get("b")).chunk(3, -1)
    return apply_linear(_attend(q, k, v, layer.heads, keep, layer.causal), p["Wo"], p.get("bo"))


def _attend(q: Tensor, k: Tensor, v: Tensor, heads: int, keep: Tensor | None, is_causal: bool) -> Tensor:
    """q (N, T, D), k and v (N, S, D), keep (N, S) -> y (N, T, D), which is 0 for a query without keys."""
    q, k, v = (part.unflatten(2, (heads, -1)).transpose(1, 2) for part in (q, k, v))
    if keep is None:
        y = F.scaled_dot_product_attention(q, k, v, is_causal=is_causal)
    else:
        allowed = keep[:, None, None]
        if is_causal:
            allowed = allowed & torch.ones(q.shape[2], k.shape[2], dtype=torch.bool, device=q.device).tril()
        # The fused kernels disagree on a query without keys, so it sees all of them and is then discarded.
        has_keys = allowed.any(-1, keepdim=True)
        y = F.scaled_dot_product_attention(q, k, v, allowed | ~has_keys) * has_keys
    return y.transpose(1, 2).flatten(2)
