"""Classifiers for sequences of vectors or token ids."""

from __future__ import annotations

from sparkdl._typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.limits import MAX_BLOCKS, check_limit
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.layers.pooling import GlobalAvgPool
from sparkdl.nn.layers.recurrent import LSTM
from sparkdl.nn.layers.transformer import TransformerBlock
from sparkdl.nn.zoo.blocks import build_sequential, optional_dropout


def lstm_classifier(
    in_shape: Shape,
    classes: int,
    units: int = 128,
    layers: int = 2,
    bidirectional: bool = False,
    dropout: float = 0.0,
    vocabulary: int | None = None,
    dim: int = 128,
    padding: bool = False,
) -> Layer:
    """Build a stacked LSTM that classifies a sequence from its final hidden state.

    Args:
        in_shape: (T, D) for vectors, or (T,) for token ids.
        classes: Number of output logits.
        units: Size of the recurrent hidden state.
        layers: Number of stacked recurrent layers.
        bidirectional: Whether to read the sequence in both directions.
        dropout: Dropout rate before the output layer.
        vocabulary: Vocabulary size if the input is token ids, or None if it is vectors.
        dim: Embedding size.
        padding: Whether to skip token 0, or all-zero vectors, as padding.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    embedding = _build_token_embedding("lstm_classifier", in_shape, vocabulary, dim, padding)
    lstm = LSTM(units, layers, bidirectional, mask_value=0.0 if padding else None)
    return build_sequential([*embedding, lstm, *optional_dropout(dropout), Dense(classes)], in_shape)


def transformer_classifier(
    in_shape: Shape,
    classes: int,
    dim: int = 128,
    heads: int = 4,
    blocks: int = 2,
    dropout: float = 0.0,
    vocabulary: int | None = None,
    padding: bool = False,
) -> Layer:
    """Build a transformer encoder with positional encoding, mean pooling and a linear classifier.

    Args:
        in_shape: (T, D) for vectors, or (T,) for token ids.
        classes: Number of output logits.
        dim: Model dimension, to which vectors are projected and tokens are embedded.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
        dropout: Dropout rate in the transformer blocks.
        vocabulary: Vocabulary size if the input is token ids, or None if it is vectors.
        padding: Whether to mask token 0 as padding. Requires `vocabulary`.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    if padding and vocabulary is None:
        raise InvalidValueError(
            "transformer_classifier(padding=True) requires token ids. Set vocabulary to the vocabulary size."
        )
    check_limit("blocks", blocks, MAX_BLOCKS)
    mask_value = 0.0 if padding else None
    embedding = _build_token_embedding("transformer_classifier", in_shape, vocabulary, dim, padding) or [Dense(dim)]
    body = [TransformerBlock(heads, dropout=dropout, mask_value=mask_value) for _ in range(blocks)]
    head = [GlobalAvgPool(mask_value), LayerNorm(), Dense(classes)]
    return build_sequential([*embedding, PositionalEncoding(mask_value=mask_value), *body, *head], in_shape)


def _build_token_embedding(
    model_name: str, in_shape: Shape, vocabulary: int | None, dim: int, padding: bool
) -> list[Layer]:
    """Return a list with an Embedding layer if the inputs are token ids, or an empty list if they are vectors."""
    if len(in_shape) != (2 if vocabulary is None else 1):
        raise InvalidValueError(
            f"{model_name} takes sequences (T, D), or tokens (T,) with their vocabulary; got samples of shape "
            f"{tuple(in_shape)} with vocabulary={vocabulary}. Set vocabulary for token ids, or cast a series to floats."
        )
    return [] if vocabulary is None else [Embedding(vocabulary, dim, padding_idx=0 if padding else None)]
