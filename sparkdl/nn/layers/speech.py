"""Whisper, an encoder-decoder that writes the words of a recording."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.cached_decoding import Memory, iter_memories
from sparkdl.nn.cost import Cost
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.audio import AudioEncoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder


@dataclass(frozen=True, kw_only=True)
class SpeechDecoder(EncoderDecoder):
    """An `EncoderDecoder` whose encoder reads a spectrogram, as in Whisper (Radford et al. 2022, arXiv:2212.04356).

    A sample is a flattened spectrogram of the encoder's full length, followed by the decoder's tokens in the form of
    `TextDecoder`. The output is the cross-entropy of each token of the transcript. The arguments not listed here are
    those of `EncoderDecoder`.

    Shapes: input (N, frames * bands + L); output (N, L).

    Args:
        encoder: An `AudioEncoder` of the same width with the pooling "none".
        languages: Number of language tokens, whose IDs follow `start_token`. If a sample's second token repeats the
            start token, it is replaced by the likeliest of them.
    """

    encoder: AudioEncoder
    languages: int = 0

    @property
    def spectrogram_size(self) -> int:
        """The number of values in a sample's spectrogram."""
        return 2 * self.encoder.positions * self.encoder.bands

    def split_samples(self, x: Array) -> tuple[Array, Array]:
        return x[:, : self.spectrogram_size], x[:, self.spectrogram_size :].astype(np.intp)

    def locate_answers(self, x: Array) -> Array:
        return np.zeros(len(x), np.intp)

    def choose_languages(self, logits: Array) -> Array:
        """Return the ID of the likeliest language token (N,), given the logits (N, V) after the start token.

        :meta private:
        """
        first = self.start_token + 1
        return np.asarray(first + logits[:, first : first + self.languages].argmax(axis=1))

    def compute_first_logits(self, memory: Memory) -> Array:
        """Return the logits (N, V) after the start token, which tell the language and whether anyone speaks.

        :meta private:
        """
        return memory.compute_logits(np.full((len(memory.counts), 1), self.start_token))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> Any:
        column = self.spectrogram_size + 1
        if self.languages and len(unknown := np.flatnonzero(x[:, column] == self.start_token + 1)):
            x = x.copy()
            for rows, memory in iter_memories(self, p, self.split_samples(x[unknown])[0]):
                x[unknown[rows], column] = self.choose_languages(self.compute_first_logits(memory)) + 1
        return super().forward(p, x, ctx)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        encoder = self.encoder.estimate_cost(self._get_source_shape(in_shape))
        # The decoder's cost already counts the whole input and all parameters.
        encoder = replace(encoder, parameters=0, moved=0)
        return encoder.in_series_with(super().estimate_cost(in_shape))

    def count_activations(self, lengths: Array | float) -> Array:
        return np.asarray(super().count_activations(lengths) + self.encoder.count_activations(self.encoder.positions))

    def _get_source_shape(self, in_shape: Shape) -> Shape:
        return (self.spectrogram_size,)

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        tokens = super()._compute_max_tokens_per_sample(in_shape) - self.spectrogram_size
        rule = f"a sample must have a spectrogram and from 2 to `positions` tokens, unlike {tuple(in_shape)}"
        self._require(2 <= tokens <= self.positions, rule, "spectrogram_size positions")
        return tokens

    def count_tokens(self, x: Array) -> Array:
        return np.asarray(np.count_nonzero(x[:, self.spectrogram_size :], axis=1))
