"""A network for tables: every column as a vector, then a small ensemble that shares its layers."""

from __future__ import annotations

from sparkdl._typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Inputs
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.initializers import LecunUniform
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.batch_ensemble import MemberDense, Members
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.zoo.parts import dropped

__all__ = ["tabular"]


def tabular(
    in_shape: Shape, classes: int, members: int = 4, hidden: int = 128, dim: int = 16, dropout: float = 0.1
) -> Sequential:
    """Two hidden layers over the columns' vectors of `dim` entries, for each of `members` that scale them apart.

    Outputs are (members, classes); `MemberMean` trains them together and averages their predictions. Samples are rows
    of a table, of shape `Inputs`. (Gorishniy et al. 2025, TabM, arXiv:2410.24210.)
    """
    if not isinstance(in_shape, Inputs):
        raise InvalidValueError(
            f"tabular takes the columns of a table, and samples here are plain arrays of shape {tuple(in_shape)}. Take "
            "mlp, or name scalar columns in data.features."
        )
    block = [Dense(hidden, init=LecunUniform()), ReLU(), *dropped(dropout)]
    return Sequential((TableEmbedding(in_shape.parts, dim), Members(members), *block, *block, MemberDense(classes)))
