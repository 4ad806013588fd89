"""The host's part of a transformer's pass: the tokens of a batch as the rows of one matrix, with their indices.

All sizes are rounded up, so that few graphs cover all batches. The added rows are fillers: they compute finite values
that no output reads, and therefore get zero gradients.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.device.passes import MIN_BUCKET, round_up
from sparkdl.nn.layer import Ctx
from sparkdl.nn.layers.audio import AudioEncoder
from sparkdl.nn.layers.decoder import DecoderPass, TextDecoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.layers.transformer_options import NO_POOLING
from sparkdl.nn.layers.transformer_pass import SINGLE_TOKEN_POOLINGS, TransformerPass

FLASH_TILE = 128  # queries, which cost FlashAttention as much as one
MIN_SHARED = 0.25  # of the tokens; a shorter common prefix does not repay gathering its copies in every block
ANSWER_BUCKETS = 4  # for each number of rows


class Bounds(NamedTuple):
    """The largest token count of a sample, and whether attention pads the sequences instead of using FlashAttention."""

    length: int
    is_padded: bool


class Packing(NamedTuple):
    """The indices of N sequences in T rows. Attention works on S rows, which include the copies of a shared prefix.

    The arrays become tensors on the device.

    Attributes:
        lengths: The token count (N,) of each sequence, which may be 0.
        longest: An upper bound of the lengths.
        offsets: The first of the S rows (2 N + 1,) of each sequence, and then of N sequences of fillers.
        slots: The distinct places (S,) of the rows in a padded batch (N * longest,), or None if they fill it.
        positions: Each row's position (T,) in its sequence.
        owners: Each row's sequence (T,), or N for a filler.
        places: The index of each result in the flattened output, or the output's size for a result to discard.
        kept: The rows whose final states are needed, or None for all.
        weights: Each row's weight (modes, T) in each pooling mode.
        tokens: The ID (T,) of each token, or its row in the padded embeddings of a spectrogram.
        targets: The token that each kept row must predict.
        sources: For each of the S rows, the row (S,) that computes it, or None without a shared prefix.
        own: For each computed row, its row (T,) among the S rows.
        key_bias: What each row (T,) adds to its attention scores as a key.
    """

    lengths: Any
    longest: int
    offsets: Any
    slots: Any
    positions: Any = None
    owners: Any = None
    places: Any = None
    kept: Any = None
    weights: Any = None
    tokens: Any = None
    targets: Any = None
    sources: Any = None
    own: Any = None
    key_bias: Any = None


def pad_to(values: Array, size: int, fill: int = 0) -> Array:
    """Extend the last axis to `size`."""
    padded = np.full((*values.shape[:-1], size), fill, values.dtype)
    padded[..., : values.shape[-1]] = values
    return padded


def pack_lengths(net: PackedTransformer, bounds: Bounds, lengths: Array) -> Packing:
    """Return the indices of an encoder's attention and pooling, for sequences of these lengths."""
    count = len(lengths)
    packing, rows = _lay_out(bounds, lengths, round_up(lengths.sum()))
    run = TransformerPass(net, np.append(lengths, 1), Ctx())  # its pooling needs a last sequence that is not empty
    positions = pad_to(run.positions[:-1], rows)
    owners = pad_to(run.owners[:-1], rows, count)
    packing = packing._replace(positions=positions, owners=owners)
    if net.pooling == NO_POOLING:
        return packing._replace(places=owners * bounds.length + positions)
    packing = packing._replace(places=np.where(lengths > 0, np.arange(count), count))
    if net.pooling in SINGLE_TOKEN_POOLINGS:
        return packing._replace(kept=np.asarray(run.list_kept_tokens(net.depth - 1))[:-1].clip(0))
    skipped = np.minimum(net.prompt_tokens, run.lengths - 1)
    weights = [run.compute_pooling_weights(mode, skipped)[:-1] for mode in net.pooling.split("+")]
    return packing._replace(weights=pad_to(np.array(weights, float), rows))


def pack_texts(net: PackedTransformer, bounds: Bounds, x: Array) -> Packing:
    """Pack the padded token IDs of a `TextEncoder`."""
    packing = pack_lengths(net, bounds, net.count_tokens(x))
    return packing._replace(tokens=pad_to(x[x != 0].astype(float), len(packing.owners)))


def pack_spectrograms(net: AudioEncoder, bounds: Bounds, x: Array) -> Packing:
    """Pack the tokens that an `AudioEncoder` selects."""
    selected = [net.select_tokens(sample)[1] for sample in x]
    packing = pack_lengths(net, bounds, np.array([len(positions) for positions in selected]))
    rows = len(packing.owners)
    tokens = np.concatenate([i * bounds.length + positions for i, positions in enumerate(selected)])
    if net.padding_stride > 1:
        weights = np.concatenate([net.weigh_tokens(len(positions), bounds.length) for positions in selected])
        packing = packing._replace(key_bias=pad_to(np.log(weights), rows))
    return packing._replace(tokens=pad_to(tokens, rows))


def pack_answers(net: TextDecoder, bounds: Bounds, x: Array) -> Packing:
    """Pack the prompts and answers of a language model. Only the rows that predict an answer's token are kept."""
    ids = net.split_samples(x)[1] * (net.count_tokens(x) > 0)[:, None] if isinstance(net, EncoderDecoder) else x
    run = DecoderPass(net, ids, Ctx())
    samples, steps = run.outputs
    tokens = abs(ids[ids != 0]).astype(float)
    copies = len(tokens) - len(run.own)
    if isinstance(net, EncoderDecoder):
        steps = steps + net.locate_answers(x)[samples]
    if copies > MIN_SHARED * len(tokens) and not isinstance(net, EncoderDecoder):
        rows = round_up(len(run.own))
        packing, attended = _lay_out(bounds, run.lengths, rows + round_up(copies))
        packing = packing._replace(sources=pad_to(run.sources, attended), own=pad_to(run.own, rows))
        tokens = tokens[run.own]
        owners, positions = run.owners, run.positions
        kept = run.predicting
    else:
        packing, rows = _lay_out(bounds, run.lengths, round_up(len(tokens)))
        owners, positions = np.nonzero(ids)
        kept = np.flatnonzero(ids[ids != 0] < 0)
        kept = kept[positions[kept] > 0] - 1
    bucket = -(-rows // ANSWER_BUCKETS)
    answers = max(1, -(-len(kept) // bucket)) * bucket
    return packing._replace(
        positions=pad_to(positions, rows),
        owners=pad_to(owners, rows, len(x)),
        places=pad_to(samples * bounds.length + steps, answers, len(x) * bounds.length),
        kept=pad_to(kept, answers),
        tokens=pad_to(tokens, rows),
        targets=pad_to(run.targets, answers),
    )


def _lay_out(bounds: Bounds, lengths: Array, rows: int) -> tuple[Packing, int]:
    """Place the sequences in `rows` rows, or in those of a padded batch if it has fewer. Also return that number."""
    count, tokens = len(lengths), int(lengths.sum())
    longest = max(bounds.length, 2)  # FlashAttention takes a bound of 1 to mean that each sequence has one query
    if bounds.is_padded:
        longest = min(longest, max(MIN_BUCKET, 1 << int(lengths.max() - 1).bit_length()))
    rows = min(rows, count * longest)
    filler = min(longest, max(FLASH_TILE, -(-(rows - tokens) // count)))
    offsets = np.concatenate([np.cumsum(lengths) - lengths, np.minimum(tokens + filler * np.arange(count + 1), rows)])
    is_token = (np.arange(longest) < lengths[:, None]).ravel()
    slots = np.concatenate([np.flatnonzero(is_token), np.flatnonzero(~is_token)[: rows - tokens]])
    return Packing(lengths, longest, offsets.astype(np.int32), None if is_token.all() else slots), rows
