"""The recommender's network. It computes the padding too, so that its shapes are fixed and its rows stay resident."""

from __future__ import annotations

import functools

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.layers.tabular import look_up, read_rows
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Pass, Rows, round_up
from sparkdl.nn.layer import Ctx
from sparkdl.nn.layers.next_item import MASKED, NextItem

MAX_BLOCK_LOGITS = 1 << 27  # bounds the memory for ranking a large catalog


@lowers(NextItem, takes_rows=True)
def _predict_items(layer: NextItem, p: Tensors, x: Rows, c: Pass) -> Tensor:
    table = p["items"]["E"]
    items = c.to_indices(read_rows(x, c), len(table))
    is_item = items > 0
    c.require(is_item[:, 1:] <= is_item[:, :-1], "NextItem expects items from 1, padded with zeros on the right.")
    is_target = is_item[:, 1:] if layer.ordered else is_item & is_item[:, 1:2]
    length = is_target.shape[1]
    inputs = items[:, :length] * is_target
    targets = items[:, -length:]
    last = (is_target.sum(1, keepdim=True) - 1).clamp(min=0)
    h = _encode(layer, p, inputs, is_target, c)
    steps = torch.arange(length, device=c.device).expand_as(inputs)
    if not c.train:  # only the last item is scored
        h = h.take_along_dim(last[..., None], 1)
        targets, is_target, steps = (each.gather(1, last) for each in (targets, is_target, steps))
        last = torch.zeros_like(last)
    h = _apply(layer, "head", p, h, c).to(c.dtype)
    if c.ctx.sample is None and not (c.train and c.ctx.rng):
        rows, weights, candidates = torch.arange(len(table), device=c.device), table.new_ones(len(table)), table
    else:
        rows, weights = c.stage_context(functools.partial(_pad_candidates, layer, len(table)))
        weights = weights.to(c.dtype)
        candidates = look_up(table, rows)
    positives = (h * look_up(table, targets)).sum(2, keepdim=True)
    block_rows = max(1, MAX_BLOCK_LOGITS // (len(rows) * h.shape[1]))
    parts = (each.split(block_rows) for each in (h, positives, inputs, targets, steps, last[..., None]))
    blocks = [_score(layer, rows, weights, candidates, block, c) for block in zip(*parts, strict=True)]
    losses, ranks = map(torch.cat, zip(*blocks, strict=True))
    return torch.stack([(losses * is_target).sum(1), is_target.sum(1, dtype=c.dtype), ranks * is_target[:, 0]], 1)


def _encode(layer: NextItem, p: Tensors, inputs: Tensor, is_real: Tensor, c: Pass) -> Tensor:
    """Return the states (N, T, width) before the head. The padding affects no real position."""
    h = look_up(p["items"]["E"], inputs)
    if not layer.ordered:
        h = _apply(layer, "input", p, h, c).to(c.dtype) * is_real[..., None]
        others = (is_real.sum(1, dtype=c.dtype) - 1).clamp(min=1)
        return (h.sum(1, keepdim=True) - h) * others.rsqrt()[:, None, None]
    h = _apply(layer, "input", p, h + p["positions"][: h.shape[1]], c).to(c.dtype)
    q, k, v = _apply(layer, "qkv", p, h, c)[:, None].chunk(3, 3)
    attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
    pooled = h.cumsum(1) * c.tensor(np.arange(1, h.shape[1] + 1)[:, None] ** -0.5)
    return pooled + _apply(layer, "out", p, attended[:, 0], c) + h


def _apply(layer: NextItem, part: str, p: Tensors, h: Tensor, c: Pass) -> Tensor:
    return run_layer(layer.part_layers[part], p[part], h.flatten(0, 1), c).unflatten(0, h.shape[:2])


def _score(
    layer: NextItem, rows: Tensor, weights: Tensor, candidates: Tensor, block: tuple[Tensor, ...], c: Pass
) -> tuple[Tensor, Tensor]:
    """Return the cross-entropies (N, T), and the estimated number of items (N,) that score above each last target.

    `rows` (C,) are the sorted indices of the `candidates`. The first is the padding row, whose logit is the target's.
    """
    h, positives, inputs, targets, steps, last = block
    is_excluded = (rows == targets[..., None]) | (rows == 0)
    if not layer.repeats:
        length = inputs.shape[1]
        columns = torch.searchsorted(rows, inputs).clamp(max=len(rows) - 1)
        times = torch.arange(length, device=c.device).where(rows[columns] == inputs, length)
        first_seen = inputs.new_full((len(inputs), len(rows)), length).scatter_reduce_(1, columns, times, "amin")
        is_excluded = is_excluded | (first_seen[:, None] <= (steps[..., None] if layer.ordered else length - 1))
    with c.disable_autocast():
        scores = (h @ candidates.T).masked_fill(is_excluded, MASKED)
    is_first = torch.arange(len(rows), device=c.device) == 0
    losses = -positives.where(is_first, scores + weights.log()).log_softmax(2)[..., 0]
    is_above = scores.detach().take_along_dim(last, 1) > positives.detach().take_along_dim(last, 1)
    return losses, (is_above[:, 0] * weights).sum(1)


def _pad_candidates(layer: NextItem, table_rows: int, ctx: Ctx) -> tuple[Array, Array]:
    """Return a pass's candidates and their weights, after enough padding rows to give all steps the same size."""
    sample = layer.choose_candidates(ctx, table_rows)
    padding = (round_up(max(len(sample.rows), min(layer.negatives + 2, layer.items + 1))) - len(sample.rows), 0)
    return np.pad(sample.rows, padding), np.pad(1 / sample.probabilities, padding, constant_values=1)
