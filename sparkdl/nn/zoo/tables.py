"""Networks for tables whose columns are read by themselves and in pairs, each from its paper.

Samples are rows of a table, of shape `Inputs`, or plain numbers (D,), each of which is a column.
"""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input, Inputs
from sparkdl.nn.containers.graph import Graph, Node
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.elementwise import Affine
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.layers.parameter import Parameter
from sparkdl.nn.layers.shape import Flatten, Permute, Reduce, Reshape, Slice, Take
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.layers.tokens import FeatureTokens
from sparkdl.nn.layers.transformer import TransformerBlock
from sparkdl.nn.zoo.parts import dense_relu

__all__ = ["columns_of", "dcn_v2", "deepfm", "dlrm", "ft_transformer", "wide_deep"]


def wide_deep(
    in_shape: Shape, classes: int, hidden: Sequence[int] = (256, 128), dim: int = 16, dropout: float = 0.0
) -> Layer:
    """Wide & Deep: a linear model of the columns and a perceptron over their vectors, whose logits are added.

    Products of columns, which the paper's linear model also has, are columns of the table here: "city x weekday" is one
    of strings like any other. (Cheng et al. 2016, arXiv:1606.07792.)
    """
    parts = _parts("wide_deep", in_shape)
    deep = Sequential([TableEmbedding(parts, dim), *_perceptron(hidden, dropout), Dense(classes)])
    nodes = [_linear(parts, classes), Node("deep", "row", deep), Node("logits", ("linear", "deep"), merge="add")]
    return _graph(nodes, in_shape)


def deepfm(
    in_shape: Shape, classes: int, hidden: Sequence[int] = (256, 128), dim: int = 16, dropout: float = 0.0
) -> Layer:
    """DeepFM: a factorisation machine and a perceptron that share the columns' vectors v_j, and a linear model.

    The machine's term is sum_{i<j} v_i * v_j = ((sum_j v_j)^2 - sum_j v_j^2) / 2, entry by entry. The paper adds up its
    entries for one logit; here each class weighs them for itself. (Guo et al. 2017, arXiv:1703.04247.)
    """
    parts = _parts("deepfm", in_shape)
    nodes = [
        _linear(parts, classes),
        Node("vectors", "row", FeatureTokens(parts, dim)),
        Node("sum", "vectors", Reduce("sum", (0,))),
        Node("square_of_sum", ("sum", "sum"), merge="multiply"),
        Node("sum_of_squares", ("vectors", "vectors"), Reduce("sum", (0,)), merge="multiply"),
        Node("pairs", ("square_of_sum", "sum_of_squares"), Sequential([Affine(0.5), Dense(classes)]), merge="subtract"),
        Node("deep", "vectors", Sequential([Flatten(), *_perceptron(hidden, dropout), Dense(classes)])),
        Node("logits", ("linear", "pairs", "deep"), merge="add"),
    ]
    return _graph(nodes, in_shape)


def dcn_v2(
    in_shape: Shape,
    classes: int,
    crosses: int = 3,
    rank: int = 0,
    hidden: Sequence[int] = (256, 128),
    dim: int = 16,
    dropout: float = 0.0,
) -> Layer:
    """Deep & Cross Network, version 2: layers that multiply the columns' vectors with each other, then a perceptron.

    Each of the `crosses` layers is x_{l+1} = x_0 * (W x_l + b) + x_l, where x_0 joins the vectors: the last one holds
    products of up to crosses + 1 columns. `rank` makes W a product of two thin matrices; 0 leaves it whole.
    (Wang et al. 2021, arXiv:2008.13535; the stacked form.)
    """
    table = TableEmbedding(_parts("dcn_v2", in_shape), dim)
    (width,) = table.out_shape(in_shape)
    nodes, x = [Node("x0", "row", table)], "x0"
    for i in range(1, crosses + 1):
        weights: Layer = Sequential([Dense(rank, bias=False), Dense(width)]) if rank else Dense(width)
        nodes += [
            Node(f"weights{i}", x, weights),
            Node(f"product{i}", ("x0", f"weights{i}"), merge="multiply"),
            Node(f"x{i}", (f"product{i}", x), merge="add"),
        ]
        x = f"x{i}"
    nodes.append(Node("logits", x, Sequential([*_perceptron(hidden, dropout), Dense(classes)])))
    return _graph(nodes, in_shape)


def dlrm(
    in_shape: Shape,
    classes: int,
    bottom: Sequence[int] = (64,),
    top: Sequence[int] = (256, 128),
    dim: int = 16,
) -> Layer:
    """DLRM: a perceptron over the numbers, vectors for the categories, the dot products of all pairs, a perceptron.

    `bottom` are the units before the numbers' vector of `dim` entries, `top` those over it and the dot products.
    (Naumov et al. 2019, arXiv:1906.00091.)
    """
    parts = _parts("dlrm", in_shape)
    categories, numbers = ([part for part in parts if bool(part.size) == wanted] for wanted in (True, False))
    if not categories or not numbers:
        raise InvalidValueError(
            "dlrm multiplies categories with numbers, and the table lacks one of them. Take dcn_v2."
        )
    n = len(categories) + 1
    below = [i * n + j for i in range(n) for j in range(i)]  # each pair once
    dense = [columns_of(parts, numbers), TableEmbedding(numbers, dim), *_perceptron((*bottom, dim), 0.0)]
    nodes = [
        Node("numbers", "row", Sequential(dense)),
        Node("number", "numbers", Reshape((1, dim))),
        Node("categories", "row", Sequential([columns_of(parts, categories), FeatureTokens(categories, dim)])),
        Node("vectors", ("number", "categories"), merge="append"),
        Node("turned", "vectors", Permute((1, 0))),
        Node("pairs", ("vectors", "turned"), Sequential([Flatten(), Take(0, below)]), merge="matmul"),
        Node("logits", ("numbers", "pairs"), Sequential([*_perceptron(top, 0.0), Dense(classes)])),
    ]
    return _graph(nodes, in_shape)


def ft_transformer(
    in_shape: Shape, classes: int, dim: int = 64, heads: int = 8, blocks: int = 3, dropout: float = 0.1
) -> Layer:
    """FT-Transformer: the columns' vectors attend to each other; logits from a further one that stands for the row.

    The perceptrons of the blocks have 4/3 `dim` hidden units, gated by others (ReGLU). Each block begins with its
    normalisation, the first one too. (Gorishniy et al. 2021, arXiv:2106.11959.)
    """
    hidden = 4 * dim // 3
    gate = Graph(
        [
            Node("values", "input", Slice(1, 0, hidden)),
            Node("gates", "input", Sequential([Slice(1, hidden), ReLU()])),
            Node("gated", ("values", "gates"), merge="multiply"),
        ],
        "gated",
    )
    block = TransformerBlock(heads, 2 * hidden, dropout, activation=gate)
    head = [Slice(0, 0, 1), Flatten(), LayerNorm(), ReLU(), Dense(classes)]
    nodes = [
        Node("columns", "row", FeatureTokens(_parts("ft_transformer", in_shape), dim)),
        Node("whole", "row", Parameter((1, dim))),
        Node("logits", ("whole", "columns"), Sequential([*[block] * blocks, *head]), merge="append"),
    ]
    return _graph(nodes, in_shape)


def columns_of(parts: Sequence[Input], chosen: Sequence[Input]) -> Layer:
    """The layer that keeps the columns of the chosen parts."""
    return Take(0, [i for part, at in Inputs(parts).slices() if part in chosen for i in range(at.start, at.stop)])


def _parts(name: str, in_shape: Shape) -> tuple[Input, ...]:
    """The columns of the table; each number of a plain sample is one."""
    if isinstance(in_shape, Inputs):
        return in_shape.parts
    if len(in_shape) != 1:
        raise InvalidValueError(f"{name} takes the columns of a table; samples here have shape {tuple(in_shape)}.")
    return tuple(Input(f"x{i}", (1,)) for i in range(in_shape[0]))


def _linear(parts: Sequence[Input], classes: int) -> Node:
    """A linear model: a weight for each category and number, and class. It begins at 0."""
    return Node("linear", "row", Sequential([FeatureTokens(parts, classes, Zeros()), Reduce("sum", (0,))]))


def _perceptron(hidden: Sequence[int], dropout: float) -> list[Layer]:
    return [layer for units in hidden for layer in dense_relu(units, dropout)]


def _graph(nodes: Sequence[Node], in_shape: Shape) -> Graph:
    """The nodes over the whole row; the last one gives the logits. An unfit in_shape is refused here."""
    net = Graph(nodes, nodes[-1].name, [Input("row", tuple(in_shape))])
    net.out_shape(in_shape)
    return net
