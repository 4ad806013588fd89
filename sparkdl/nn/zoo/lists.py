"""Networks for tables with lists: baskets of categories, or numbers in time, read step by step.

Lists are of uneven length: steps that are missing are skipped. All other columns join the lists' vectors.
"""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input, Inputs
from sparkdl.nn.containers.graph import Graph, Node
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import GlobalAvgPool
from sparkdl.nn.layers.recurrent import GRU, LSTM
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.layers.tokens import ListTokens
from sparkdl.nn.layers.transformer import TransformerBlock
from sparkdl.nn.zoo.parts import dense_relu
from sparkdl.nn.zoo.tables import columns_of

__all__ = ["list_gru", "list_lstm", "list_transformer"]


def list_gru(
    in_shape: Shape,
    classes: int,
    units: int = 64,
    layers: int = 1,
    dim: int = 16,
    hidden: Sequence[int] = (128,),
    dropout: float = 0.0,
) -> Layer:
    """A GRU for each column of lists; its last state and the vectors of all other columns go into a perceptron.

    Entries of lists, categories and numbers among bins become vectors of `dim` entries. (Cho et al. 2014,
    arXiv:1406.1078.)
    """
    body = [GRU(units, layers, mask_value=0.0)]
    return _over_lists("list_gru", in_shape, classes, dim, body, dim, hidden, dropout)


def list_lstm(
    in_shape: Shape,
    classes: int,
    units: int = 64,
    layers: int = 1,
    dim: int = 16,
    hidden: Sequence[int] = (128,),
    dropout: float = 0.0,
) -> Layer:
    """The same with LSTMs. (Hochreiter and Schmidhuber 1997.)"""
    body = [LSTM(units, layers, mask_value=0.0)]
    return _over_lists("list_lstm", in_shape, classes, dim, body, dim, hidden, dropout)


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
    """The same with transformer blocks of this `width` over steps whose positions are encoded, and their mean.

    (Vaswani et al. 2017, arXiv:1706.03762.)
    """
    block = TransformerBlock(heads, dropout=dropout, mask_value=0.0)
    body = [PositionalEncoding(mask_value=0.0), *[block] * blocks, GlobalAvgPool(0.0)]
    return _over_lists("list_transformer", in_shape, classes, width, body, dim, hidden, dropout)


def _over_lists(
    name: str,
    in_shape: Shape,
    classes: int,
    width: int,
    body: Sequence[Layer],
    dim: int,
    hidden: Sequence[int],
    dropout: float,
) -> Layer:
    """Logits (classes,) from all lists, read by `body` as steps of this `width`, and from all else, joined."""
    parts = in_shape.parts if isinstance(in_shape, Inputs) else ()
    lists = [part for part in parts if len(part.shape) == 2 or (part.size and part.width > 1)]
    others = [part for part in parts if part not in lists]
    if not lists:
        raise InvalidValueError(
            f"{name} reads columns of lists, and there are none. Describe one in data.columns, as "
            '{ kind = "categories", length = 50 }, or take a network for plain sequences, such as lstm_classifier.'
        )
    nodes = []
    for i, part in enumerate(lists):
        steps = [columns_of(parts, [part]), ListTokens(part, width)]
        nodes.append(Node(f"list{i}", "row", Sequential([*steps, *body])))
    if others:
        nodes.append(Node("others", "row", Sequential([columns_of(parts, others), TableEmbedding(others, dim)])))
    head = [layer for units in hidden for layer in dense_relu(units, dropout)]
    nodes.append(Node("logits", [node.name for node in nodes], Sequential([*head, Dense(classes)])))
    net = Graph(nodes, "logits", [Input("row", tuple(in_shape))])
    net.out_shape(in_shape)
    return net
