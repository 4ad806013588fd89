"""MLlib's multilayer perceptron, in a dense and a sparse form that share one parameter vector.

The stages train and score wide sparse vectors in the sparse form. The model that they hand out and save has the dense
form, which can be exported and quantized, and whose weights fit any network of the same `Dense` layers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.typing import Shape
from sparkdl.api.model import TrainedModel
from sparkdl.columns.encoder import Preparation, TableEncoder
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.sparse_vectors import SparseVectorFeatureEncoder
from sparkdl.data import SparseVector
from sparkdl.data.preprocess import Preprocess
from sparkdl.errors import ConfigError
from sparkdl.nn.layers.tabular import escape_column_name


def build_perceptron(sizes: Sequence[int], shape: Shape, outputs: int) -> nn.Layer:
    """Build MLlib's multilayer perceptron, whose hidden layers have sigmoid activations."""
    parts = shape.parts if isinstance(shape, Inputs) else ()
    is_sparse = len(parts) == 1 and parts[0].sparse
    inputs = parts[0].size if is_sparse else math.prod(shape)
    if (sizes[0], sizes[-1]) != (inputs, outputs):
        raise ConfigError(
            f"layers must start with the number of features ({inputs}) and end with the number of outputs "
            f"({outputs}); got {list(sizes)}."
        )
    first = [_build_sparse_dense(parts[0], sizes[1])] if is_sparse else [nn.Flatten(), nn.Dense(sizes[1])]
    rest = (layer for units in sizes[2:] for layer in (nn.Sigmoid(), nn.Dense(units)))
    return nn.Sequential((*first, *rest))


def _build_sparse_dense(x: Input, units: int) -> nn.Layer:
    """Build the equivalent of `Dense(units)` that reads only the nonzero entries of a sparse input."""
    name = escape_column_name(x)
    product = nn.Node(f"{name}_bag", x.name, nn.EmbeddingBag(x.size, units, init=nn.GlorotUniform()))
    bias = nn.Node(f"{name}_bias", product.name, nn.Parameter((units,), init=nn.Zeros()))
    total = nn.Node(f"{name}_sum", (product.name, bias.name), merge="add")
    return nn.Graph((product, bias, total), total.name, (x,))


def to_dense_form(trained: TrainedModel) -> TrainedModel:
    """Convert a model from `build_perceptron`, if it reads an unscaled sparse vector."""
    spec = trained.data.spec
    match [spec.columns.get(name) for name in spec.features]:
        case [SparseVector(size=size, numbers=(), scale="none")]:
            return _replace_input(trained, (size,), Preprocess(spec.dtype))
    return trained


def to_sparse_form(trained: TrainedModel) -> TrainedModel:
    """Undo `to_dense_form`. Any other model, and one that has been quantized since, is returned unchanged."""
    info = trained.data
    name = info.spec.features[0]
    # The settings still have the kind with which the column was read in training.
    kinds = trained.settings.get("data.columns") if trained.settings else None
    was_converted = kinds is not None and name in kinds.value and not isinstance(info.shape, Inputs)
    if not was_converted or trained.model.constants:
        return trained
    column = TableColumn(name, SparseVector(info.shape[0], scale="none"), "number")
    encoder = TableEncoder((SparseVectorFeatureEncoder(column),))
    return _replace_input(trained, encoder.shape, encoder)


def _replace_input(trained: TrainedModel, shape: Shape, preprocess: Preparation) -> TrainedModel:
    matrices = [each for each in trained.model.layout.shapes().values() if len(each) == 2]
    sizes = [matrices[0][0], *(units for _, units in matrices)]
    model = replace(trained.model, net=build_perceptron(sizes, shape, sizes[-1]), in_shape=shape)
    spec = replace(trained.data.spec, columns=preprocess.column_kinds if isinstance(preprocess, TableEncoder) else {})
    return replace(trained, model=model, data=replace(trained.data, spec=spec, shape=shape, preprocess=preprocess))
