"""Importing an ONNX file for its feature columns."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Shape
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.importing.binding import describe_onnx_network
from sparkdl.api.importing.column_types import Column
from sparkdl.api.importing.columns import SHAPE_REMEDY, Network, describe_features
from sparkdl.data import PaddedTensor
from sparkdl.data.spec import DataSpec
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
    """Import an ONNX `ModelProto`, and return the network, the completed spec and the feature columns.

    Raise ValueError if the model cannot be imported.
    """
    if output is not None:
        keep_output(proto, output)
    declared = list_inputs(proto)
    groups = _bind_inputs(spec, declared)
    owners = {columns[0]: name for name, columns in groups.items() if len(columns) == 1}
    guesses = {column: Argument(name, declared[name]) for column, name in owners.items() if all(declared[name])}
    if spec.image != "none" and spec.shape is None and guesses:
        (shape,) = declared.values()
        spec = replace(spec, shape=shape if shape[-1] in (1, 3, 4) else (*shape[1:], shape[0]))
    spec, features = describe_features(spec, example, guesses)
    is_padded = any(isinstance(kind, PaddedTensor) for kind in spec.columns.values())
    if is_padded or any(len(set(column.lengths)) > 1 for column in features):
        raise ConfigError("An ONNX file takes lists of one length; got several. Pad them, or pass the PyTorch module.")
    shapes = {name: declared[name] for name in groups}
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
    spec, graph = describe_onnx_network(record, spec)
    rows = np.random.default_rng(0).integers(0, 2, (3, *imported.in_shape)).astype(np.float32)  # also valid indices
    sample = Model(net, MSE(), imported.in_shape).predict_raw(imported.params, rows)
    return Network(net, graph, sample, split_final_activation(net)[1] == Sigmoid()), spec, features


def _bind_inputs(spec: DataSpec, declared: Mapping[str, Shape]) -> dict[str, tuple[str, ...]]:
    """Map each input of an ONNX model to its feature columns, matching by name or else by position.

    If the names do not match and the numbers of inputs and features differ, each input maps to an empty tuple.
    """
    owners = {column: name for name, columns in spec.arguments.items() for column in columns}
    names = [owners.get(column, column) for column in spec.features]
    groups = {name: spec.arguments.get(name, (name,)) for name in names}
    if groups.keys() == declared.keys():
        return groups
    if spec.arguments or any(name in declared and name != own for name, own in zip(names, declared, strict=False)):
        raise ConfigError(f"The features must have the names or the order of the inputs {list(declared)}; got {names}.")
    return {own: groups[names[i]] if len(names) == len(declared) else () for i, own in enumerate(declared)}


def _suits(shape: Shape, declared: Shape) -> bool:
    return len(shape) == len(declared) and all(size in (0, own) for own, size in zip(shape, declared, strict=True))
