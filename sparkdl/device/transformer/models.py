"""The packed transformers: their embeddings, and their pooling or the losses of their answers."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from sparkdl._base.typing import Array
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import HostRows, Pass, Rows, replace_entries
from sparkdl.device.transformer import attention
from sparkdl.device.transformer.blocks import (
    Blocks,
    get_head_size,
    get_product_dtype,
    hash_integers,
    scale,
)
from sparkdl.device.transformer.packing import (
    Bounds,
    Packing,
    pack_answers,
    pack_lengths,
    pack_spectrograms,
    pack_texts,
)
from sparkdl.nn.layers.audio import AudioEncoder
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.encoder_decoder import (
    CrossAttendingTransformer,
    EncoderDecoderPooler,
    select_encoder,
)
from sparkdl.nn.layers.encoders import TextEncoder, VisionTransformer
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.layers.transformer_pass import MIN_NORM

MAX_LOGITS = 1 << 28  # at once; the backward pass computes all but the last such chunk again
ALIGNMENT = 8  # elements, without which products use slow kernels


def map_rows(function: Callable[[Array], Array], x: Rows, c: Pass) -> Rows:
    """Rearrange rows with NumPy code, for a layer that will stage them."""
    return HostRows(x.host.map(function)) if isinstance(x, HostRows) else c.stage(lambda x: (function(x),), x)[0]


@lowers(TextEncoder, AudioEncoder, VisionTransformer, TextDecoder, SpeechDecoder, takes_rows=True)
def _run_transformer(net: PackedTransformer, p: Tensors, x: Rows, c: Pass) -> Tensor:
    shape = len(x), *net.out_shape(tuple(x.shape[1:]))
    if not len(x):
        return torch.zeros(shape, dtype=c.dtype, device=c.device)
    y, packing = compute_results(net, p, x, _count_positions(net, x), c)
    size = math.prod(shape[: len(shape) - y.ndim + 1])
    return y.new_zeros(size + 1, *y.shape[1:]).index_copy_(0, packing.places, y)[:size].view(shape)


def _count_positions(net: PackedTransformer, x: Rows) -> int:
    """Return the largest token count of a sample."""
    if isinstance(net, AudioEncoder):
        return math.prod(x.shape[1:]) // (2 * net.bands)
    if isinstance(net, VisionTransformer):
        return int(1 + x.shape[1] * x.shape[2] // net.patch**2)
    return int(x.shape[1] - (net.spectrogram_size if isinstance(net, SpeechDecoder) else 0))


def compute_results(net: PackedTransformer, p: Tensors, x: Rows, length: int, c: Pass) -> tuple[Tensor, Packing]:
    """Return the packed results, which belong at `Packing.places`, for samples of up to `length` tokens."""
    memory = None
    if isinstance(net, CrossAttendingTransformer):
        sources = map_rows(lambda rows: net.split_samples(rows)[0], x, c)
        limit = _count_positions(net.encoder, sources) if isinstance(net, SpeechDecoder) else length
        memory = compute_results(net.adapted_encoder, select_encoder(p), sources, limit, c)
    has_weighted_keys = isinstance(net, AudioEncoder) and net.padding_stride > 1
    has_bias = net.relative_bias or net.distance_buckets > 0 or has_weighted_keys
    is_padded = has_bias or not attention.has_flash_kernel(c.device, get_product_dtype(c), get_head_size(net))
    packing = _pack(net, Bounds(length, is_padded), x, c)
    options = replace(net, causal=False, windows=()) if has_weighted_keys else net  # as in NumPy
    blocks = Blocks(options, packing, c, memory, _draw_seeds(net, packing, x, c))
    if isinstance(net, SpeechDecoder) and net.languages:
        packing = _detect_languages(net, p, x, blocks)
    h = blocks.run(p, embed(net, p, x, packing, c))
    if isinstance(net, TextDecoder):
        return _compute_token_losses(scale(h, net.logit_scale), get_output_table(net, p), packing.targets, c), packing
    y = h if packing.weights is None else _pool(net, h, packing)
    y = y if net.head is None else run_layer(net.head, p.get("head", {}), y, c).to(c.dtype)
    return (F.normalize(y, eps=MIN_NORM) if net.normalize else y)[:, : net.output_dim or None], packing


def _pack(net: PackedTransformer, bounds: Bounds, x: Rows, c: Pass) -> Any:
    if isinstance(net, VisionTransformer):  # all batches of a size have the same indices
        packing = pack_lengths(net, bounds, np.full(len(x), bounds.length))
        return replace_entries(packing, [c.tensor(v) if isinstance(v, np.ndarray) else v for v in packing])
    if isinstance(net, TextDecoder):
        return c.stage(partial(pack_answers, net, bounds), x)
    if isinstance(net, AudioEncoder):
        return c.stage(partial(pack_spectrograms, net, bounds), x)
    if isinstance(net, EncoderDecoderPooler):
        x = map_rows(lambda rows: net.split_samples(rows)[1], x, c)
    return c.stage(partial(pack_texts, net, bounds), x)


def _draw_seeds(net: PackedTransformer, packing: Packing, x: Rows, c: Pass) -> Tensor | None:
    """Return a dropout seed (T,) for each row that follows from `Ctx.mask_seed` and its sample, if that is set."""
    if c.ctx.mask_seed is None or not (net.dropout and c.train and c.has_noise):
        return None
    salt = len(c.stages)  # equal inputs of two encoders get different masks
    (step,) = c.stage_context(lambda ctx: (np.array([ctx.mask_seed], np.uint32).view(np.int32),))
    (samples,) = c.stage(lambda x: (np.array([*(zlib.crc32(row[row != 0].astype(float), salt) for row in x), 0]),), x)
    return hash_integers(hash_integers(samples.int().index_select(0, packing.owners) ^ step) + packing.positions.int())


def embed(net: Any, p: Tensors, x: Rows, packing: Packing, c: Pass) -> Tensor:
    """Return the embeddings (T, D) of the rows."""
    if isinstance(net, VisionTransformer):
        grid = c.tensor(x).reshape(len(x), x.shape[1] // net.patch, net.patch, x.shape[2] // net.patch, -1)
        h = run_layer(Dense(net.width), p["patches"], grid.transpose(2, 3).flatten(3).flatten(1, 2), c)
        h = torch.cat([p["class_token"].expand(len(x), 1, -1), h.to(c.dtype)], dim=1)
        return (h + p["positions"]).flatten(0, 1)
    if isinstance(net, AudioEncoder):
        h = run_layer(net.stem, p["stem"], c.tensor(x, c.dtype).reshape(len(x), -1, net.bands), c)
        return (h + p["positions"][: h.shape[1]]).flatten(0, 1).index_select(0, packing.tokens)
    has_segments = isinstance(net, TextEncoder) and net.segments
    h = _look_up(p["tokens"]["E"], packing.tokens.abs() if has_segments else packing.tokens, c)
    if "positions" in p:
        h = h.add(_look_up(p["positions"], packing.positions + net.first_position, c), alpha=net.position_scale)
    if "types" in p:
        h = h + (_look_up(p["types"], (packing.tokens < 0).long(), c) if has_segments else p["types"][0])
    return h


def _look_up(table: Tensor, indices: Tensor, c: Pass) -> Tensor:
    return F.embedding(c.to_indices(indices, len(table)), table)


def _pool(net: PackedTransformer, h: Tensor, packing: Packing) -> Tensor:
    """h (T, D) -> (N, modes * D)."""
    zeros = h.new_zeros(len(packing.lengths) + 1, h.shape[1])  # the last row receives the fillers
    parts = []
    for mode, weights in zip(net.pooling.split("+"), packing.weights.to(h.dtype)[..., None], strict=True):
        if mode == "max":
            candidates = h.masked_fill(weights == 0, torch.finfo(h.dtype).min)
            owners = packing.owners[:, None].expand_as(h)
            parts.append(zeros.scatter_reduce(0, owners, candidates, "amax", include_self=False))
        else:
            parts.append(zeros.index_add(0, packing.owners, h * weights))
    return torch.cat(parts, dim=1)[:-1]


def get_output_table(net: TextDecoder, p: Tensors) -> Tensor:
    """Return the embeddings (V, D) whose products with a state are its logits."""
    return p["tokens"]["E"][1:] if net.tied else p["head"]["E"]


def _compute_token_losses(h: Tensor, table: Tensor, targets: Tensor, c: Pass) -> Tensor:
    """Return the cross-entropy (A,) of the states h (A, D), with logits from the embeddings `table` (V, D).

    The softmax sums in float32, so storing its result in bfloat16 loses no more than the logits already have.
    """
    size = len(table)
    dtype = get_product_dtype(c)
    table = F.pad(table.to(dtype), (0, 0, 0, -size % ALIGNMENT)) if size % ALIGNMENT else table.to(dtype)

    def compute_losses(h: Tensor, targets: Tensor) -> Tensor:
        with c.disable_autocast():
            return -F.linear(h, table)[:, :size].log_softmax(1).gather(1, targets[:, None])[:, 0]

    rows = max(1, MAX_LOGITS // size)
    *chunks, last = zip(h.to(dtype).split(rows), c.to_indices(targets, size).split(rows), strict=True)
    losses = [checkpoint(compute_losses, *chunk, use_reentrant=False, preserve_rng_state=False) for chunk in chunks]
    return torch.cat([*losses, compute_losses(*last)]).to(c.dtype)


def _detect_languages(net: SpeechDecoder, p: Tensors, x: Rows, blocks: Blocks) -> Packing:
    """Replace each second token that repeats the start token by the likeliest language token."""
    packing, c = blocks.packing, blocks.c
    first = net.start_token + 1  # as an input, the start token; as a row of the output table, the first language
    (has_unknown,) = c.stage(lambda x: (bool((x[:, net.spectrogram_size + 1] == first).any()),), x)
    if not has_unknown:
        return packing
    with torch.no_grad():
        detector = Blocks(replace(net, dropout=0.0), packing._replace(kept=None), c, blocks.memory)
        h = detector.run(p, embed(net, p, x, packing, c))
        logits = F.linear(h * net.logit_scale, get_output_table(net, p)[first : first + net.languages])
    is_unknown = (packing.positions == 1) & (packing.tokens == first)
    return packing._replace(tokens=torch.where(is_unknown, logits.argmax(1).roll(1) + first + 1, packing.tokens))
