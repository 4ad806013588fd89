"""Attention between packed sequences: FlashAttention on the packed rows where it applies, or else on padded copies."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.passes import HALVES, Pass
from sparkdl.device.transformer.packing import Packing
from sparkdl.nn.layers.packed_attention import BiasedAttention, DisentangledAttention
from sparkdl.nn.layers.transformer_options import TransformerOptions

MAX_FLASH_HEAD_SIZE = 256
MIN_FLASH_CAPABILITY = (8, 0)


def has_flash_kernel(device: torch.device, dtype: torch.dtype, head_size: int) -> bool:
    """Return whether FlashAttention supports these heads."""
    if device.type != "cuda" or dtype not in HALVES or head_size % 8 or head_size > MAX_FLASH_HEAD_SIZE:
        return False
    is_built = torch.backends.cuda.is_flash_attention_available()
    return bool(is_built and torch.cuda.get_device_capability(device) >= MIN_FLASH_CAPABILITY)


@dataclass
class Attention:
    """The attention of all blocks of a pass, which share its masks.

    Attributes:
        queries: The sequences of the queries.
        keys: Those of the keys and values. In self-attention, this is the same object.
        scale: The factor of the scores, or None for `1 / sqrt(d)`.
        causal: Whether a query sees no later key.
        bias: What all blocks add to their scores. It broadcasts to (N, heads, longest, longest).
        masks: The additive mask of each window, with the bias.
    """

    queries: Packing
    keys: Packing
    scale: float | None = None
    causal: bool = False
    bias: Tensor | None = None
    masks: dict[int, Tensor | None] = field(default_factory=dict)

    def __call__(self, q: Tensor, k: Tensor, v: Tensor, window: int = 0, distances: Tensor | None = None) -> Tensor:
        """q (S, heads, d), k and v (S', key_heads, d) -> (S, heads, d).

        `distances` (2, 2 longest - 1, heads, d) holds the queries and the keys of disentangled attention.
        """
        is_dense = self.keys.slots is None and not window and q.shape == k.shape  # cuDNN is then faster
        if self.bias is None and distances is None and not is_dense and has_flash_kernel(q.device, q.dtype, q.shape[2]):
            return self._attend_packed(q, k, v, window)
        if groups := q.shape[1] // k.shape[1] - 1:  # the kernels that take a mask lack grouped queries
            k, v = (each.repeat_interleave(groups + 1, dim=1) for each in (k, v))
        q = pad_sequences(q, self.queries).transpose(1, 2)
        k, v = (pad_sequences(each, self.keys).transpose(1, 2) for each in (k, v))
        if window not in self.masks:
            self.masks[window] = self._build_mask(q, window)
        mask = self.masks[window]
        if distances is not None:
            scores = _score_distances(q, k, distances * (self.scale or q.shape[3] ** -0.5))
            mask = scores if mask is None else scores + mask
        is_causal = self.causal and mask is None
        y = F.scaled_dot_product_attention(q, k, v, mask, is_causal=is_causal, scale=self.scale)
        y = y.transpose(1, 2).flatten(0, 1)
        return y if self.queries.slots is None else y.index_select(0, self.queries.slots)

    def _attend_packed(self, q: Tensor, k: Tensor, v: Tensor, window: int) -> Tensor:
        # Unlike `varlen_attn`, this operator has the same arguments in all supported releases.
        sizes = self.queries.offsets, self.keys.offsets, self.queries.longest, self.keys.longest
        limits = {"window_size_left": window - 1, "window_size_right": 0 if self.causal else window - 1}
        attend = torch.ops.aten._flash_attention_forward
        return attend(q, k, v, *sizes, 0.0, self.causal, False, scale=self.scale, **limits)[0]

    def _build_mask(self, q: Tensor, window: int) -> Tensor | None:
        """Return the mask for padded queries q. Each query sees a key, because some kernels give NaN otherwise."""
        if self.bias is None and not window and (self.causal or self.keys.slots is None):
            return None
        steps = torch.arange(self.keys.longest, device=q.device)
        is_visible = steps < self.keys.lengths.clamp(min=1)[:, None, None, None]
        if self.causal or window:
            ages = steps[:, None] - steps
            is_near = (ages.abs() < (window or len(steps))) & ((ages >= 0) | (not self.causal))
            is_visible = (is_visible & is_near) | (ages == 0)
        bias = q.new_zeros(()) if self.bias is None else self.bias.to(q.dtype)
        return torch.where(is_visible, bias, -math.inf).contiguous()


def pad_sequences(x: Tensor, packing: Packing) -> Tensor:
    """x (S, ...) -> (N, longest, ...). The padding holds zeros and fillers."""
    if packing.slots is not None:
        x = x.new_zeros(len(packing.lengths) * packing.longest, *x.shape[1:]).index_copy_(0, packing.slots, x)
    return x.unflatten(0, (-1, packing.longest))


def look_up_distances(net: TransformerOptions, table: Tensor, longest: int, c: Pass) -> Tensor:
    """Return the table's row (2 longest - 1, D) for each distance from a key to a query, in ascending order."""
    kind = BiasedAttention if net.relative_bias else DisentangledAttention
    return F.embedding(c.tensor(kind(net, np.array([longest]), False).bucket_distances()), table)


def spread_distances(values: Tensor) -> Tensor:
    """Arrange values (..., 2 L - 1) by distance as (..., L, L) by query and key."""
    return values.unfold(-1, (values.shape[-1] + 1) // 2, 1).flip(-1)


def _score_distances(q: Tensor, k: Tensor, distances: Tensor) -> Tensor:
    """Return the scores (N, heads, L, L) that pair the contents q and k (N, heads, L, d) with their distances."""
    Q, K = distances.permute(0, 2, 3, 1)
    steps = torch.arange(q.shape[2], device=q.device)
    index = (steps[:, None] - steps + len(steps) - 1).expand(*q.shape[:3], -1)
    return (q @ K).gather(3, index) + (k @ Q).gather(3, index.mT).mT
