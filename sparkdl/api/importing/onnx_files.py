"""Importing an ONNX file for its feature columns."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._typing import Shape
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.importing.columns import SHAPE_REMEDY, Network, describe_features
from sparkdl.api.torch.modules import _describe_onnx_network
from sparkdl.api.training.columns import Column
from sparkdl.data import DataSpec, PaddedTensor
from sparkdl.errors import ConfigError
from sparkdl.nn import MSE, Model, Sigmoid
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.onnx import from_onnx
from sparkdl.nn.onnx.editing import keep_output, list_inputs, read_model, set_inputs, widen_scalar_outputs
from sparkdl.nn.operators.program import Argument
from sparkdl.nn.transforms.logits import split_final_activation


def read_onnx_file(path: str) -> Any:
    """Return the `ModelProto` in a file, locally or on a store."""
    path = resolve_read_path(path)
    files = resolve_filesystem(path)
    folder, name = posixpath.split(path)
    return read_model(name, lambda relative: files.read_bytes(posixpath.join(folder, relative)))


def import_onnx_model(
    proto: Any, spec: DataSpec, example: Any, output: str | int | None
) -> tuple[Network, DataSpec, list[Column]]:
    """Return the network, the spec and the features. Raise ValueError if the model cannot be imported."""
    if output is not None:
        keep_output(proto, output)
    declared = list_inputs(proto)
    owners = _bind_inputs(spec, declared)
    guesses = {column: Argument(name, declared[name]) for column, name in owners.items() if all(declared[name])}
    if spec.image != "none" and spec.shape is None and guesses:
        (shape,) = declared.values()
        spec = replace(spec, shape=shape if shape[-1] in (1, 3, 4) else (*shape[1:], shape[0]))
    spec, features = describe_features(spec, example, guesses)
    if any(
        len(set(column.lengths)) > 1 or isinstance(spec.columns.get(column.name), PaddedTensor) for column in features
    ):
        raise ConfigError("An ONNX file takes lists of one length; got several. Pad them, or pass the PyTorch module.")
    shapes = {name: declared[name] for name in _order_inputs(spec, declared)}
    is_transposed = spec.image != "none" and not _suits(features[0].shape, next(iter(shapes.values())))
    for column in features:
        if (name := owners.get(column.name)) and not all(shapes[name]):
            shape = (column.shape[-1], *column.shape[:-1]) if is_transposed else column.shape
            if not _suits(shape, shapes[name]):
                raise ConfigError(f"The input {name!r} has dynamic sizes (0 in {shapes[name]}). {SHAPE_REMEDY}")
            shapes[name] = shape
    set_inputs(proto, shapes)
    widen_scalar_outputs(proto)
    imported = from_onnx(proto, channels_last=is_transposed)
    net = imported.to_layer()
    record = get_import_record(net)
    assert record is not None
    spec, graph = _describe_onnx_network(record, spec)
    rows = np.random.default_rng(0).integers(0, 2, (3, *imported.in_shape)).astype(np.float32)  # also valid indices
    sample = Model(net, MSE(), imported.in_shape).predict_raw(imported.params, rows)
    return Network(net, graph, sample, split_final_activation(net)[1] == Sigmoid()), spec, features


def _group_features(spec: DataSpec) -> dict[str, tuple[str, ...]]:
    """Return the groups of `spec.arguments` and the other features by name, in the order of the features."""
    owners = {column: name for name, columns in spec.arguments.items() for column in columns}
    names = (owners.get(column, column) for column in spec.features)
    return {name: spec.arguments.get(name, (name,)) for name in names}


def _order_inputs(spec: DataSpec, declared: Mapping[str, Shape]) -> list[str]:
    """Order the inputs like the features that have their names. Without such names, they keep their order."""
    names = list(_group_features(spec))
    if set(names) == set(declared):
        return names
    if spec.arguments or any(name in declared and name != own for name, own in zip(names, declared, strict=False)):
        raise ConfigError(f"The features must have the names or the order of the inputs {list(declared)}; got {names}.")
    return list(declared)


def _bind_inputs(spec: DataSpec, declared: Mapping[str, Shape]) -> dict[str, str]:
    """Return the input of each column that fills a whole one."""
    groups = _group_features(spec).values()
    pairs = zip(groups, _order_inputs(spec, declared), strict=True) if len(groups) == len(declared) else ()
    return {columns[0]: name for columns, name in pairs if len(columns) == 1}


def _suits(shape: Shape, declared: Shape) -> bool:
    return len(shape) == len(declared) and all(size in (0, own) for own, size in zip(shape, declared, strict=True))
