"""The blocks of a transformer on packed rows.

They run without autocast, in one type. In 16 bits, the normalizations and sums still accumulate in float32, but the
states need no conversions between the kernels.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.lowering import Tensors, run_layer
from sparkdl.device.passes import Pass
from sparkdl.device.transformer.attention import Attention, look_up_distances, pad_sequences, spread_distances
from sparkdl.device.transformer.packing import Packing
from sparkdl.nn.layers.transformer_options import ACTIVATIONS, HEAD_NORMS, LORA_SCALE, TransformerOptions
from sparkdl.nn.param_tree import iter_parameters, map_parameters
from sparkdl.ops.rotary import compute_frequencies

HASH_FACTORS = (0x7FEB352D, 0x31848BAB)  # odd, so that each product permutes 32-bit integers


def get_product_dtype(c: Pass) -> torch.dtype:
    """Return the type of the operands of matrix products."""
    kind = "cuda" if c.device.type == "cuda" else "cpu"  # the meta device has no autocast
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else c.dtype


def get_head_size(net: TransformerOptions) -> int:
    """Return the number of features of each attention head."""
    return net.head_size or net.width // net.heads


@dataclass
class Blocks:
    """One pass through the blocks. A normalization or a projection applies if the parameters have one of its name.

    Decoding with a key-value cache replaces the public methods other than `run`.

    Attributes:
        net: The transformer.
        packing: Its rows.
        c: The pass of the network.
        memory: An encoder's outputs (S', width) and their sequences, for cross-attention.
        seeds: The seed (T,) of each row's dropout masks, if they must not depend on the batch.
        draws: The number of such masks so far.
        turns: The cosines and the signed sines of the rows' positions, by rotary base.
    """

    net: TransformerOptions
    packing: Packing
    c: Pass
    memory: tuple[Tensor, Packing] | None = None
    seeds: Tensor | None = None
    draws: int = 0
    turns: dict[float, list[Tensor]] = field(default_factory=dict)

    def run(self, p: Tensors, h: Tensor) -> Tensor:
        """Map the embeddings h (T, D) to the final states of the kept rows, both in the parameters' type."""
        net, kept = self.net, self.packing.kept
        dtype = get_product_dtype(self.c)
        with self.c.disable_autocast():
            self.start_attention(p, dtype)
            h = self._normalize(p, "embedding_norm" if net.pre_norm else "norm", scale(h, net.embedding_scale))
            h = self._apply_dropout(h.to(dtype))
            if "projection" in p:
                h = self._apply_dense(p["projection"], h)
            blocks = _convert_parameters({f"block_{i}": p[f"block_{i}"] for i in range(net.depth)}, dtype)
            for i, block in enumerate(blocks.values()):
                y = self._apply_attention(block, self._normalize(block, "norm1", h, net.pre_norm), i)
                if i == net.depth - 1 and kept is not None and self.memory is None:
                    y, h = y.index_select(0, kept), h.index_select(0, kept)
                    self.seeds = None if self.seeds is None else self.seeds.index_select(0, kept)
                    kept = None
                h = self._add_residual(block, "norm1", self._apply_dense(block["out"], y), h)
                if "cross_query" in block:
                    h = self._apply_cross_attention(block, h, i)
                y = self._apply_mlp(block, self._normalize(block, "norm2", h, net.pre_norm))
                h = self._add_residual(block, "norm2", y, h)
            h = h if kept is None else h.index_select(0, kept)
            return self._normalize(p, "norm", h.to(self.c.dtype), net.pre_norm)

    def attend(self, p: Tensors, q: Tensor, k: Tensor, v: Tensor, block: int) -> Tensor:
        """Return the self-attention (T, heads, d) for the rotated queries and keys of a block with parameters p."""
        if (sources := self.packing.sources) is not None:
            q, k, v = (each.index_select(0, sources) for each in (q, k, v))
        distances = None if self.distances is None else torch.stack(self._project_heads(p, self.distances, 0)[:2])
        y = self.attention(q, k, v, self.net.windows[block] if self.net.windows else 0, distances)
        return y if sources is None else y.index_select(0, self.packing.own)

    def attend_to_memory(self, p: Tensors, q: Tensor, block: int) -> Tensor:
        """Return the cross-attention (T, heads, d) for the queries of a block with parameters p."""
        return self.cross_attention(q, *self.project_memory(p, block))

    def project_memory(self, p: Tensors, block: int) -> tuple[Tensor, ...]:
        """Return the keys and the values (S', heads, d) of the encoder's outputs, for a block with parameters p."""
        return tuple(self._apply_dense(p["cross_kv"], self.encoded).unflatten(1, (2, self.net.heads, -1)).unbind(1))

    def start_attention(self, p: Tensors, dtype: torch.dtype) -> None:
        """Compute what the attention of all blocks shares."""
        net, packing = self.net, self.packing
        self.attention = Attention(packing, packing, net.attention_scale or None, net.causal)
        self.distances = None
        if packing.key_bias is not None:
            self.attention.bias = pad_sequences(packing.key_bias, packing)[:, None, None]
        elif net.relative_bias:
            bias = look_up_distances(net, p["relative_bias"], packing.longest, self.c)
            self.attention.bias = spread_distances(bias.T)
        elif net.distance_buckets:
            distances = look_up_distances(net, p["distances"], packing.longest, self.c)
            self.distances = self._normalize(p, "distance_norm", distances).to(dtype)
        if self.memory is not None:
            self.encoded = self.memory[0].to(dtype)
            self.cross_attention = Attention(packing, self.memory[1], net.attention_scale or None)

    def _apply_attention(self, p: Tensors, x: Tensor, block: int) -> Tensor:
        base = self.net.rotary_bases[block] if self.net.rotary_bases else self.net.rotary_base
        q, k, v = self._project_heads(p, x, base)
        return self.attend(p, q, k, v, block).flatten(1)

    def _apply_cross_attention(self, p: Tensors, h: Tensor, block: int) -> Tensor:
        q = self._apply_dense(p["cross_query"], self._normalize(p, "cross_norm", h, self.net.pre_norm))
        y = self.attend_to_memory(p, q.unflatten(1, (self.net.heads, -1)), block)
        return self._add_residual(p, "cross_norm", self._apply_dense(p["cross_out"], y.flatten(1)), h)

    def _project_heads(self, p: Tensors, x: Tensor, base: float) -> tuple[Tensor, ...]:
        """Return the queries, the keys and the values (T, heads, d). The first two are rotated unless `base` is 0."""
        heads = self._apply_dense(p["qkv"], x).unflatten(1, (-1, get_head_size(self.net)))
        counts = [self.net.heads, self.net.key_heads or self.net.heads]
        if base and not self.net.head_norms:
            qk, v = heads.split([sum(counts), counts[1]], dim=1)
            return *self._rotate(qk, base).split(counts, dim=1), v
        *qk, v = heads.split([*counts, counts[1]], dim=1)
        return *(self._rotate(self._normalize(p, name, x), base) for name, x in zip(HEAD_NORMS, qk, strict=True)), v

    def _rotate(self, x: Tensor, base: float) -> Tensor:
        if not base:
            return x
        net = self.net
        size = 2 * len(net.rotary_factors) or x.shape[2]
        if size < x.shape[2]:
            turned, rest = x.split([size, x.shape[2] - size], dim=2)
            return torch.cat([self._rotate(turned, base), rest], dim=2)
        if base not in self.turns:
            frequencies = compute_frequencies(size, base, net.rotary_scaling) / (net.rotary_factors or 1)
            signed = self.c.tensor(np.stack([-frequencies, frequencies]), torch.float64)
            angles = self.packing.positions[:, None, None, None] * signed
            self.turns[base] = [(net.rotary_gain * wave).to(x.dtype) for wave in (angles.cos(), angles.sin())]
        cos, sin = self.turns[base]
        halves = x.unflatten(2, (2, -1))
        return torch.addcmul(halves * cos, halves.flip(2), sin).flatten(2)

    def _apply_mlp(self, p: Tensors, x: Tensor) -> Tensor:
        z = self._apply_dense(p["up"], x)
        z, factors = z.chunk(2, dim=1) if self.net.gated else (z, None)
        y = run_layer(ACTIVATIONS[self.net.activation], {}, z, self.c)
        return self._apply_dense(p["down"], y if factors is None else y * factors)

    def _apply_dense(self, p: Tensors, x: Tensor) -> Tensor:
        """Apply a dense layer with its LoRA adapter and its output scale, if it has them."""
        y = torch.addmm(p["b"].to(x.dtype), x, p["W"]) if "b" in p else x @ p["W"]
        if self.net.lora_rank and "lora_A" in p:
            y.addmm_(x @ p["lora_A"], p["lora_B"], alpha=LORA_SCALE)
        return y * p["scale"] if "scale" in p else y

    def _normalize(self, p: Tensors, name: str, h: Tensor, applies: bool = True) -> Tensor:
        if not applies or name not in p:
            return h
        if self.net.norm == "rms":
            return F.rms_norm(h, h.shape[-1:], p[name]["gamma"], self.net.eps)
        return F.layer_norm(h, h.shape[-1:], p[name]["gamma"], p[name].get("beta"), self.net.eps)

    def _add_residual(self, p: Tensors, norm: str, y: Tensor, h: Tensor) -> Tensor:
        """Add the output y of a sublayer, whose normalization is named `norm`, to the sublayer's input h."""
        y = self._apply_dropout(self._normalize(p, f"output_{norm}", y))
        return self._normalize(p, norm, h.add(y, alpha=self.net.residual_scale), not self.net.pre_norm)

    def _apply_dropout(self, h: Tensor) -> Tensor:
        rate = self.net.dropout
        if self.seeds is None:
            return self.c.dropout(h, rate)
        self.draws += 1
        columns = np.random.default_rng(self.draws).integers(-(2**31), 2**31, h.shape[1], np.int32)
        bits = hash_integers(self.seeds[:, None] ^ self.c.tensor(columns))
        return h * (bits >= int(rate * 2**32) - 2**31) / (1 - rate)


def hash_integers(x: Tensor) -> Tensor:
    """Map int32 values to ones whose leading bits look random."""
    x = x * HASH_FACTORS[0]
    for factor in HASH_FACTORS[1:]:
        x = (x ^ (x >> 15)) * factor
    return x


def scale(x: Tensor, factor: float) -> Tensor:
    """Multiply by a factor, without a kernel if it is 1."""
    return x if factor == 1 else x * factor


def _convert_parameters(p: Tensors, dtype: torch.dtype) -> Tensors:
    """Convert the many small parameters together, which saves a kernel for each in both directions."""
    values = [value for _, value, _ in iter_parameters(p)]
    for is_trained in (False, True):
        chosen = [i for i, value in enumerate(values) if value.dtype != dtype and value.requires_grad == is_trained]
        if chosen:
            joined = torch.cat([values[i].flatten() for i in chosen]).to(dtype)
            for i, part in zip(chosen, joined.split([values[i].numel() for i in chosen]), strict=True):
                values[i] = part.view_as(values[i])
    return map_parameters(p, iter(values))
