"""Classifiers for sequences of vectors or token ids."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from sparkdl._base.inputs import Inputs
from sparkdl._base.limits import MAX_BLOCKS, check_limit
from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.layers.pooling import GlobalAvgPool
from sparkdl.nn.layers.recurrent import LSTM
from sparkdl.nn.layers.tokens import MarkSteps
from sparkdl.nn.layers.transformer import TransformerBlock
from sparkdl.nn.zoo.blocks import build_sequential, optional_dropout

Padding = bool | Literal["leading"]


def lstm_classifier(
    in_shape: Shape,
    classes: int,
    units: int = 128,
    layers: int = 2,
    bidirectional: bool = False,
    dropout: float = 0.0,
    vocabulary: int | None = None,
    dim: int = 128,
    padding: Padding = False,
) -> Layer:
    """Build a stacked LSTM that classifies a sequence from its final hidden state.

    Args:
        in_shape: (T, D) for vectors, (T,) for token ids, or an `Inputs` shape with one list of categories or words.
        classes: Number of output logits.
        units: Size of the recurrent hidden state.
        layers: Number of stacked recurrent layers.
        bidirectional: Whether to read the sequence in both directions.
        dropout: Dropout rate before the output layer.
        vocabulary: Vocabulary size if the input is token ids, or None if it is vectors.
        dim: Embedding size.
        padding: Whether to skip token 0, or all-zero vectors, as padding. "leading" skips them only at the start, which
            `fit` chooses for `data.pad`. The padding of an `Inputs` shape is always skipped.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    first, mask_value = _build_input_layers("lstm_classifier", in_shape, vocabulary, dim, padding)
    lstm = LSTM(units, layers, bidirectional, mask_value=mask_value)
    return build_sequential([*first, lstm, *optional_dropout(dropout), Dense(classes)], in_shape)


def transformer_classifier(
    in_shape: Shape,
    classes: int,
    dim: int = 128,
    heads: int = 4,
    blocks: int = 2,
    dropout: float = 0.0,
    vocabulary: int | None = None,
    padding: Padding = False,
) -> Layer:
    """Build a transformer encoder with positional encoding, mean pooling and a linear classifier.

    Args:
        in_shape: (T, D) for vectors, (T,) for token ids, or an `Inputs` shape with one list of categories or words.
        classes: Number of output logits.
        dim: Model dimension, to which vectors are projected and tokens are embedded.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
        dropout: Dropout rate in the transformer blocks.
        vocabulary: Vocabulary size if the input is token ids, or None if it is vectors.
        padding: Whether to mask token 0, or all-zero vectors, as padding. "leading" masks them only at the start, which
            `fit` chooses for `data.pad`. The padding of an `Inputs` shape is always masked.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    check_limit("blocks", blocks, MAX_BLOCKS)
    first, mask_value = _build_input_layers("transformer_classifier", in_shape, vocabulary, dim, padding)
    if len(in_shape) == 2:
        first.append(Dense(dim, bias=not padding))  # a bias would fill the padding
    body = [TransformerBlock(heads, dropout=dropout, mask_value=mask_value) for _ in range(blocks)]
    head = [GlobalAvgPool(mask_value), LayerNorm(), Dense(classes)]
    return build_sequential([*first, PositionalEncoding(mask_value=mask_value), *body, *head], in_shape)


def trim_padding(net: Layer) -> Layer:
    """Return a zoo sequence network with `trim` set, so that it skips masked padding. Keep other layers unchanged."""
    if not isinstance(net, Sequential) or all(getattr(layer, "mask_value", None) is None for layer in net.layers):
        return net
    first = net.layers[0]
    is_leading = isinstance(first, MarkSteps) or (isinstance(first, Embedding) and first.leading_only)
    return replace(net, trim="start" if is_leading else "both")


def keep_steps(net: Layer) -> Layer:
    """Return a copy of a zoo sequence network that classifies every step instead of the whole sequence."""
    assert isinstance(net, Sequential)
    layers = [replace(layer, return_sequences=True) if isinstance(layer, LSTM) else layer for layer in net.layers]
    return Sequential([layer for layer in layers if not isinstance(layer, GlobalAvgPool)])


def _build_input_layers(
    model_name: str, in_shape: Shape, vocabulary: int | None, dim: int, padding: Padding
) -> tuple[list[Layer], float | None]:
    """Return the layers that turn the input into vectors, and the value with which they fill the padding, if any."""
    if isinstance(in_shape, Inputs) and vocabulary is None:
        part, *others = in_shape.parts
        if others or not part.size or part.width == 1:
            raise InvalidValueError(
                f"{model_name} takes one column of the kind 'categories' or 'words'; got "
                f"{', '.join(each.name for each in in_shape.parts)}. Set its kind in data.columns and name only that "
                "column in data.features, or use list_lstm or list_transformer."
            )
        return [Embedding(part.size, dim, padding_idx=0)], 0.0
    if len(in_shape) != (2 if vocabulary is None else 1):
        raise InvalidValueError(
            f"{model_name} takes sequences (T, D), or tokens (T,) with their vocabulary; got samples of shape "
            f"{tuple(in_shape)} with vocabulary={vocabulary}. Set vocabulary for token ids, or cast a series to floats."
        )
    mask_value = 0.0 if padding else None
    is_leading = padding == "leading"
    if vocabulary is None:
        return [MarkSteps()] if is_leading else [], mask_value
    return [Embedding(vocabulary, dim, padding_idx=0 if padding else None, leading_only=is_leading)], mask_value
