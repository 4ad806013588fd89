"""The default model for tabular data."""

from __future__ import annotations

from sparkdl._base.fields import check_positive
from sparkdl._base.inputs import Inputs
from sparkdl._base.limits import MAX_BAGS, check_limit
from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.bags import join_bags
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.initializers import LecunUniform
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.batch_ensemble import MemberDense, Members
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.zoo.blocks import optional_dropout


def tabular(
    in_shape: Shape,
    classes: int,
    members: int = 4,
    hidden: int = 128,
    dim: int = 16,
    dropout: float = 0.1,
    *,
    bags: int = 1,
    frequency_scale: float = 0.0,
) -> Sequential:
    """Build a TabM model: column embeddings and a weight-sharing ensemble of two-layer MLPs.

    The output has shape (members * bags, classes). The `MemberMean` loss trains all members and averages their
    predictions (Gorishniy et al. 2025, arXiv:2410.24210).

    Args:
        in_shape: An `Inputs` shape that describes the feature columns.
        classes: Number of output logits.
        members: Number of ensemble members.
        hidden: Width of both hidden layers.
        dim: Embedding size.
        dropout: Dropout rate after each hidden dense layer.
        bags: Number of independent copies of the network, which share no weights. On a small table, `fit` trains them
            on different folds.
        frequency_scale: Scale of the periodic embeddings of numbers, or 0 for none. See `TableEmbedding`.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    if not isinstance(in_shape, Inputs):
        raise InvalidValueError(
            f"The 'tabular' model needs tabular columns; got plain arrays of shape {tuple(in_shape)}. "
            "Use 'mlp', or list scalar columns in data.features."
        )
    check_positive("tabular", "bags", bags)
    check_limit("bags", bags, MAX_BAGS)
    block = [Dense(hidden, init=LecunUniform()), ReLU(), *optional_dropout(dropout)]
    embedding = TableEmbedding(in_shape.parts, dim, frequency_scale=frequency_scale)
    net = Sequential((embedding, Members(members), *block, *block, MemberDense(classes)))
    return net if bags == 1 else join_bags(net, bags, in_shape)
