"""Models for tabular data with list columns, such as shopping baskets or time series.

Each list column gets its own sequence encoder, which skips padding. An MLP combines the encoded lists with the
embeddings of the other columns.
"""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.inputs import Inputs
from sparkdl._base.limits import MAX_BLOCKS, check_limit
from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import GlobalAvgPool
from sparkdl.nn.layers.recurrent import GRU, LSTM
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.layers.tokens import ListTokens
from sparkdl.nn.layers.transformer import TransformerBlock
from sparkdl.nn.zoo.tables import _build_graph, _build_mlp, select_columns


def list_gru(
    in_shape: Shape,
    classes: int,
    units: int = 64,
    layers: int = 1,
    dim: int = 16,
    hidden: Sequence[int] = (128,),
    dropout: float = 0.0,
) -> Layer:
    """Build a tabular model that encodes each list column with a GRU, followed by an MLP over all columns.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns.
        classes: Number of output logits.
        units: Size of the recurrent hidden state.
        layers: Number of stacked recurrent layers.
        dim: Embedding size.
        hidden: Widths of the hidden dense layers.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    body = [GRU(units, layers, mask_value=0.0)]
    return _build_model_with_list_columns("list_gru", in_shape, classes, dim, body, dim, hidden, dropout)


def list_lstm(
    in_shape: Shape,
    classes: int,
    units: int = 64,
    layers: int = 1,
    dim: int = 16,
    hidden: Sequence[int] = (128,),
    dropout: float = 0.0,
) -> Layer:
    """Build a tabular model that encodes each list column with an LSTM, followed by an MLP over all columns.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns.
        classes: Number of output logits.
        units: Size of the recurrent hidden state.
        layers: Number of stacked recurrent layers.
        dim: Embedding size.
        hidden: Widths of the hidden dense layers.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    body = [LSTM(units, layers, mask_value=0.0)]
    return _build_model_with_list_columns("list_lstm", in_shape, classes, dim, body, dim, hidden, dropout)


def list_transformer(
    in_shape: Shape,
    classes: int,
    width: int = 64,
    heads: int = 4,
    blocks: int = 2,
    dim: int = 16,
    hidden: Sequence[int] = (128,),
    dropout: float = 0.0,
) -> Layer:
    """Build a tabular model that encodes each list column with a mean-pooled transformer, then an MLP.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns.
        classes: Number of output logits.
        width: Model dimension of the transformer.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
        dim: Embedding size of the columns that are not lists.
        hidden: Widths of the hidden dense layers.
        dropout: Dropout rate in the transformer blocks and the MLP.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    check_limit("blocks", blocks, MAX_BLOCKS)
    block = TransformerBlock(heads, dropout=dropout, mask_value=0.0)
    body = [PositionalEncoding(mask_value=0.0), *[block] * blocks, GlobalAvgPool(0.0)]
    return _build_model_with_list_columns("list_transformer", in_shape, classes, width, body, dim, hidden, dropout)


def _build_model_with_list_columns(
    model_name: str,
    in_shape: Shape,
    classes: int,
    item_dim: int,
    sequence_encoder: Sequence[Layer],
    dim: int,
    hidden: Sequence[int],
    dropout: float,
) -> Layer:
    """Build a tabular network that embeds and encodes each list column, then feeds all columns to an MLP.

    `item_dim` is the embedding size of list items, and `sequence_encoder` reduces each list to one vector.
    """
    parts = in_shape.parts if isinstance(in_shape, Inputs) else ()
    lists = [part for part in parts if len(part.shape) == 2 or (part.size and part.width > 1)]
    others = [part for part in parts if part not in lists]
    if not lists:
        raise InvalidValueError(
            f"{model_name} needs at least one list column; got none. Declare one in data.columns with the kind "
            "'categories', 'words' or 'sequence', or use lstm_classifier for plain sequences."
        )
    nodes = []
    for i, part in enumerate(lists):
        steps = [select_columns(parts, [part]), ListTokens(part, item_dim)]
        nodes.append(Node(f"list{i}", "row", Sequential([*steps, *sequence_encoder])))
    if others:
        nodes.append(Node("others", "row", Sequential([select_columns(parts, others), TableEmbedding(others, dim)])))
    logits = Node("logits", [node.name for node in nodes], Sequential([*_build_mlp(hidden, dropout), Dense(classes)]))
    nodes.append(logits)
    return _build_graph(nodes, in_shape)
