"""Feature-interaction models for tabular data, click-through prediction and recommendation."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.limits import MAX_BLOCKS, check_limit
from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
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
from sparkdl.nn.zoo.blocks import dense_relu


def wide_deep(
    in_shape: Shape, classes: int, hidden: Sequence[int] = (256, 128), dim: int = 16, dropout: float = 0.0
) -> Layer:
    """Build Wide & Deep (Cheng et al. 2016, arXiv:1606.07792): the sum of a linear model and an MLP.

    Crossed features are not generated. Add them to the data as string columns, such as city joined with weekday.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns, or (D,) for D numeric features.
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers.
        dim: Embedding size.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    parts = _get_feature_columns("wide_deep", in_shape)
    deep = Sequential([TableEmbedding(parts, dim), *_build_mlp(hidden, dropout), Dense(classes)])
    linear = _build_linear_model_branch(parts, classes)
    nodes = [linear, Node("deep", "row", deep), Node("logits", ("linear", "deep"), merge="add")]
    return _build_graph(nodes, in_shape)


def deepfm(
    in_shape: Shape, classes: int, hidden: Sequence[int] = (256, 128), dim: int = 16, dropout: float = 0.0
) -> Layer:
    """Build DeepFM (Guo et al. 2017, arXiv:1703.04247): a linear model, a factorization machine and an MLP.

    The factorization machine and the MLP share the column embeddings v_j. The interaction term is `sum_{i<j} v_i * v_j
    = ((sum_j v_j)^2 - sum_j v_j^2) / 2`, element-wise. The paper sums its entries into one logit; here a dense layer
    maps them to the classes.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns, or (D,) for D numeric features.
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers.
        dim: Embedding size.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    parts = _get_feature_columns("deepfm", in_shape)
    nodes = [
        _build_linear_model_branch(parts, classes),
        Node("vectors", "row", FeatureTokens(parts, dim)),
        Node("sum", "vectors", Reduce("sum", (0,))),
        Node("square_of_sum", ("sum", "sum"), merge="multiply"),
        Node("sum_of_squares", ("vectors", "vectors"), Reduce("sum", (0,)), merge="multiply"),
        Node("pairs", ("square_of_sum", "sum_of_squares"), Sequential([Affine(0.5), Dense(classes)]), merge="subtract"),
        Node("deep", "vectors", Sequential([Flatten(), *_build_mlp(hidden, dropout), Dense(classes)])),
        Node("logits", ("linear", "pairs", "deep"), merge="add"),
    ]
    return _build_graph(nodes, in_shape)


def dcn_v2(
    in_shape: Shape,
    classes: int,
    crosses: int = 3,
    rank: int = 0,
    hidden: Sequence[int] = (256, 128),
    dim: int = 16,
    dropout: float = 0.0,
) -> Layer:
    """Build the stacked Deep & Cross Network v2 (Wang et al. 2021, arXiv:2008.13535).

    Each cross layer computes `x_{l+1} = x_0 * (W x_l + b) + x_l`, where x_0 is the concatenated column embeddings. An
    MLP follows.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns, or (D,) for D numeric features.
        classes: Number of output logits.
        crosses: Number of cross layers. They model interactions of up to `crosses + 1` columns.
        rank: Rank of a low-rank factorization of W. 0 uses the full matrix.
        hidden: Widths of the hidden dense layers.
        dim: Embedding size.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    check_limit("crosses", crosses, MAX_BLOCKS)
    embedding = TableEmbedding(_get_feature_columns("dcn_v2", in_shape), dim)
    (width,) = embedding.out_shape(in_shape)
    nodes, x = [Node("x0", "row", embedding)], "x0"
    for i in range(1, crosses + 1):
        weights: Layer = Sequential([Dense(rank, bias=False), Dense(width)]) if rank else Dense(width)
        nodes += [
            Node(f"weights{i}", x, weights),
            Node(f"product{i}", ("x0", f"weights{i}"), merge="multiply"),
            Node(f"x{i}", (f"product{i}", x), merge="add"),
        ]
        x = f"x{i}"
    nodes.append(Node("logits", x, Sequential([*_build_mlp(hidden, dropout), Dense(classes)])))
    return _build_graph(nodes, in_shape)


def dlrm(
    in_shape: Shape, classes: int, bottom: Sequence[int] = (64,), top: Sequence[int] = (256, 128), dim: int = 16
) -> Layer:
    """Build DLRM (Naumov et al. 2019, arXiv:1906.00091), a recommendation model with dot-product interactions.

    Args:
        in_shape: An `Inputs` shape with at least one categorical and one numeric column.
        classes: Number of output logits.
        bottom: Hidden widths of the MLP that maps the numeric features to one embedding.
        top: Hidden widths of the MLP over that embedding and the dot products of all pairs of embeddings.
        dim: Embedding size.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    parts = _get_feature_columns("dlrm", in_shape)
    categories, numbers = ([part for part in parts if bool(part.size) == wanted] for wanted in (True, False))
    if not categories or not numbers:
        raise InvalidValueError(
            f"dlrm needs at least one categorical and one numeric feature; got {len(categories)} and {len(numbers)}. "
            "Use dcn_v2 instead."
        )
    n = len(categories) + 1
    lower_triangle = [i * n + j for i in range(n) for j in range(i)]  # each pair once
    dense = [select_columns(parts, numbers), TableEmbedding(numbers, dim), *_build_mlp((*bottom, dim), 0.0)]
    nodes = [
        Node("numbers", "row", Sequential(dense)),
        Node("number", "numbers", Reshape((1, dim))),
        Node("categories", "row", Sequential([select_columns(parts, categories), FeatureTokens(categories, dim)])),
        Node("vectors", ("number", "categories"), merge="append"),
        Node("turned", "vectors", Permute((1, 0))),
        Node("pairs", ("vectors", "turned"), Sequential([Flatten(), Take(0, lower_triangle)]), merge="matmul"),
        Node("logits", ("numbers", "pairs"), Sequential([*_build_mlp(top, 0.0), Dense(classes)])),
    ]
    return _build_graph(nodes, in_shape)


def ft_transformer(
    in_shape: Shape, classes: int, dim: int = 64, heads: int = 8, blocks: int = 3, dropout: float = 0.1
) -> Layer:
    """Build FT-Transformer (Gorishniy et al. 2021, arXiv:2106.11959): self-attention over column tokens.

    The logits come from a learned [CLS] token. Feed-forward layers use ReGLU with 4/3 `dim` hidden units. Every block,
    including the first, is pre-normalized.

    Args:
        in_shape: An `Inputs` shape that describes the feature columns, or (D,) for D numeric features.
        classes: Number of output logits.
        dim: Embedding size.
        heads: Number of attention heads.
        blocks: Number of transformer blocks.
        dropout: Dropout rate in the transformer blocks.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    check_limit("blocks", blocks, MAX_BLOCKS)
    hidden = 4 * dim // 3
    values = Node("values", "input", Slice(1, 0, hidden))
    gates = Node("gates", "input", Sequential([Slice(1, hidden), ReLU()]))
    gate = Graph([values, gates, Node("gated", ("values", "gates"), merge="multiply")], "gated")
    block = TransformerBlock(heads, 2 * hidden, dropout, activation=gate)
    head = [Slice(0, 0, 1), Flatten(), LayerNorm(), ReLU(), Dense(classes)]
    nodes = [
        Node("columns", "row", FeatureTokens(_get_feature_columns("ft_transformer", in_shape), dim)),
        Node("whole", "row", Parameter((1, dim))),
        Node("logits", ("whole", "columns"), Sequential([*[block] * blocks, *head]), merge="append"),
    ]
    return _build_graph(nodes, in_shape)


def select_columns(columns: Sequence[Input], chosen: Sequence[Input]) -> Layer:
    """Build a layer that selects features from a row. `columns` lists all features, and `chosen` the ones to keep."""
    return Take(
        0, [i for part, at in Inputs(columns).iter_column_slices() if part in chosen for i in range(at.start, at.stop)]
    )


def _get_feature_columns(model_name: str, in_shape: Shape) -> tuple[Input, ...]:
    """Return the input columns, treating each entry of a plain vector as one numeric column."""
    if isinstance(in_shape, Inputs):
        return in_shape.parts
    if len(in_shape) != 1:
        raise InvalidValueError(f"{model_name} needs tabular columns or flat vectors; got shape {tuple(in_shape)}.")
    return tuple(Input(f"x{i}", (1,)) for i in range(in_shape[0]))


def _build_linear_model_branch(columns: Sequence[Input], classes: int) -> Node:
    """Build a zero-initialized linear model with one weight per class for each category and numeric feature."""
    return Node("linear", "row", Sequential([FeatureTokens(columns, classes, Zeros()), Reduce("sum", (0,))]))


def _build_mlp(hidden: Sequence[int], dropout: float) -> list[Layer]:
    return [layer for units in hidden for layer in dense_relu(units, dropout)]


def _build_graph(nodes: Sequence[Node], in_shape: Shape) -> Graph:
    """Build a Graph whose last node is the output, and check that it accepts `in_shape`."""
    net = Graph(nodes, nodes[-1].name, [Input("row", tuple(in_shape))])
    net.out_shape(in_shape)
    return net
