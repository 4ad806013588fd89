"""The layers that prepare the input of a pretrained encoder: pairs of texts, windows of words, and pixels."""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.inputs import concatenate_padded
from sparkdl._base.typing import Array
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import MIN_BUCKET, Pass, Rows, round_up
from sparkdl.device.transformer.models import map_rows
from sparkdl.device.transformer.packing import pad_to
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.encoders import ImageEncoder
from sparkdl.nn.layers.text_readers import BLOCK_PAIRS, HypothesisScorer, PairEncoder, WordEncoder


@lowers(PairEncoder, takes_rows=True)
def _encode_pairs(layer: PairEncoder, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return run_layer(layer.body, p["body"], map_rows(layer.join_texts, x, c), c)


@lowers(HypothesisScorer, takes_rows=True)
def _score_hypotheses(layer: HypothesisScorer, p: Tensors, x: Rows, c: Pass) -> Tensor:
    def join(texts: Array) -> Array:
        return concatenate_padded([np.zeros((0, layer.length), np.int64), *layer.iter_pairs(texts)])

    count = len(layer.hypotheses)
    step = max(1, len(x) if c.ctx.keep else BLOCK_PAIRS // count)
    blocks = [map_rows(join, x[start : start + step], c) for start in range(0, max(1, len(x)), step)]
    h = torch.cat([run_layer(layer.body, p["body"], pairs, c) for pairs in blocks])
    return run_layer(Dense(1), p["score"], h, c).reshape(len(x), count)


@lowers(WordEncoder, takes_rows=True)
def _encode_words(layer: WordEncoder, p: Tensors, x: Rows, c: Pass) -> Tensor:
    h = run_layer(layer.body, p["body"], map_rows(functools.partial(_cut_windows, layer), x, c), c)
    sources, is_word = c.stage(functools.partial(_find_words, layer, c.pads_outputs), x)
    return h.flatten(0, 1).index_select(0, sources.flatten()).unflatten(0, sources.shape) * is_word[..., None]


@lowers(ImageEncoder, takes_rows=True)
def _encode_images(layer: ImageEncoder, p: Tensors, x: Rows, c: Pass) -> Tensor:
    images = c.tensor(x, c.dtype).reshape(len(x), layer.size, layer.size, 3)
    std = np.array(layer.std, float)
    standardized = torch.addcmul(c.tensor(-np.array(layer.mean) / std), images, c.tensor(1 / std))
    return run_layer(layer.body, p.get("body", {}), standardized, c)


def _cut_windows(layer: WordEncoder, x: Array) -> Array:
    """Return the windows (W, length) of the texts. If some have several, empty ones round their number up."""
    windows = pad_to(layer.locate_words(x)[0], layer.length)
    return windows if len(windows) == len(x) else pad_to(windows.T, round_up(len(windows))).T


def _find_words(layer: WordEncoder, pads: bool, x: Array) -> tuple[Array, Array]:
    """Return each word's row (N, words) among the tokens of all windows, and whether it is a word or padding."""
    rows, positions, window, token = layer.locate_words(x)[1]
    most = int(positions.max(initial=0))
    is_word = np.zeros((len(x), max(MIN_BUCKET, 1 << most.bit_length()) if pads else most + 1), bool)
    is_word[rows, positions] = True
    # Distinct sources spread the sums of zeros.
    sources = np.arange(is_word.size).reshape(is_word.shape) % max(1, len(x) * layer.length)
    sources[rows, positions] = window * layer.length + token
    return sources, is_word
