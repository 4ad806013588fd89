"""Importing an ONNX file for its feature columns."""

from __future__ import annotations

import copy
import posixpath
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Shape
from sparkdl.api.filesystem import resolve_filesystem, resolve_read_path
from sparkdl.api.importing.binding import describe_onnx_network
from sparkdl.api.importing.column_types import Column, scales_arrays
from sparkdl.api.importing.columns import LIST_LENGTH, SHAPE_REMEDY, Network, describe_features
from sparkdl.api.importing.onnx_runtime import build_runtime_network
from sparkdl.api.importing.outputs import name_final_operator
from sparkdl.columns.kinds.tensors import RawString
from sparkdl.data import Tensor
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.interop.onnx.editing import (
    find_batch_axes,
    find_labels,
    is_exact_in_float32,
    keep_output,
    list_elements,
    list_inputs,
    read_model,
    set_inputs,
    widen_scalars,
)
from sparkdl.interop.onnx.source import reject_random_layers
from sparkdl.nn import MSE, Model, Sigmoid
from sparkdl.nn.imported import ImportRecord, get_import_record
from sparkdl.nn.onnx import from_onnx
from sparkdl.nn.operators.program import Argument
from sparkdl.nn.transforms.logits import split_final_activation
from sparkdl.read.names import match_column_name_case

READ_NAN = ("Imputer", "IsNaN", "TreeEnsemble")  # prefixes of the operators for which NaN is a missing value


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

    What sparkdl's layers cannot compute exactly runs on ONNX Runtime. Raise ValueError if that fails too.
    """
    reject_random_layers(proto)
    labels = find_labels(proto)
    if output is not None:
        keep_output(proto, output)
    declared = list_inputs(proto)
    elements = list_elements(proto.graph.input)
    groups = _bind_inputs(spec, declared)
    spec, features = _describe_features(spec, example, groups, declared, elements)
    is_transposed = spec.image != "none" and not _suits(features[0].shape, declared[next(iter(groups))])
    inputs = [
        _describe_input(name, declared[name], elements[name], [c for c in features if c.name in columns], is_transposed)
        for name, columns in groups.items()
    ]
    producers = {name: (node.op_type, node.input) for node in proto.graph.node for name in node.output}
    final = name_final_operator(producers, proto.graph.output[0].name)
    is_plain = all(x.varying_axis is None for x in inputs) and not any(find_batch_axes(proto).values())
    if is_plain and not labels and is_exact_in_float32(proto):
        with suppress(ValueError):  # ONNX Runtime then runs the file, or explains what is wrong with it
            network, spec = _import_layers(copy.deepcopy(proto), spec, inputs, is_transposed)
            return network._replace(final_operator=final), spec, features
    network = build_runtime_network(proto, inputs, labels, is_transposed)
    final = network.final_operator or final
    if len(inputs) == 1:
        spec, _ = describe_onnx_network(ImportRecord(inputs[0].shape, (inputs[0].shape,), (), ""), spec)
    if "double" in (elements[name] for name in groups):
        spec = replace(spec, dtype="float64")
    reads_nan = any(node.op_type.startswith(READ_NAN) for node in proto.graph.node)
    if reads_nan and not (scales_arrays(spec) or network.graph.pads_inputs):
        floats = {column for x in inputs if x.dtype == "float" and len(x.shape) < 2 for column in groups[x.name]}
        kinds = {c.name: Tensor(c.shape, spec.dtype, allow_nan=True) for c in features if c.name in floats}
        spec = replace(spec, columns=kinds | dict(spec.columns), shape=None if kinds else spec.shape)
    return network._replace(final_operator=final, ends_in_sigmoid=final == "sigmoid"), spec, features


def _describe_features(
    spec: DataSpec,
    example: Any,
    groups: Mapping[str, Sequence[str]],
    declared: Mapping[str, Shape],
    elements: Mapping[str, str],
) -> tuple[DataSpec, list[Column]]:
    """Call `describe_features` with the shapes and types that an ONNX file declares for each input's columns."""
    guesses = {}
    for name, (column,) in ((name, columns) for name, columns in groups.items() if len(columns) == 1):
        shape = declared[name]
        if all(shape[1:]) and elements[name] != "string":
            guesses[column] = Argument(name, shape, varying_axis=None if all(shape) else 0)
    if spec.image != "none" and spec.shape is None and guesses and all(shape):
        spec = replace(spec, shape=shape if shape[-1] in (1, 3, 4) else (*shape[1:], shape[0]))
    strings = {column: RawString() for name in groups if elements[name] == "string" for column in groups[name]}
    return describe_features(replace(spec, columns=strings | dict(spec.columns)), example, guesses)


def _describe_input(name: str, shape: Shape, element: str, columns: Sequence[Column], is_image: bool) -> Argument:
    """Describe an ONNX input, taking its dynamic sizes from its feature columns. Images are channels-last."""
    dtype = "float" if element == "double" else element
    found = columns[0].shape if len(columns) == 1 else (len(columns),)
    if not all(shape) and not found and (element == "string" or columns[0].arrow_type != pa.null()):
        found = (1,) * len(shape)
    if is_image:
        shape = (*shape[1:], *shape[:1])
    if not all(shape) and not (all(found) and _suits(found, shape)):
        raise ConfigError(f"The input {name!r} has dynamic sizes (0 in {shape}). {SHAPE_REMEDY}")
    if shape[:1] == (0,) and len(set(columns[0].lengths)) > 1:
        return Argument(name, (LIST_LENGTH, *found[1:]), dtype, varying_axis=0, length_of=name, min_length=0)
    return Argument(name, shape if all(shape) else found, dtype)


def _import_layers(
    proto: Any, spec: DataSpec, inputs: Sequence[Argument], is_transposed: bool
) -> tuple[Network, DataSpec]:
    """Convert the file to sparkdl's layers, which can be trained. Raise ValueError if that is impossible."""
    set_inputs(proto, {x.name: (x.shape[-1], *x.shape[:-1]) if is_transposed else x.shape for x in inputs})
    widen_scalars(proto)
    imported = from_onnx(proto, channels_last=is_transposed)
    net = imported.to_layer()
    record = get_import_record(net)
    assert record is not None
    spec, graph = describe_onnx_network(record, spec)
    rows = np.random.default_rng(0).integers(0, 2, (3, *imported.in_shape)).astype(np.float32)  # also valid indices
    sample = Model(net, MSE(), imported.in_shape).predict_raw(imported.params, rows)
    return Network(net, graph, sample, split_final_activation(net)[1] == Sigmoid()), spec


def _bind_inputs(spec: DataSpec, declared: Mapping[str, Shape]) -> dict[str, tuple[str, ...]]:
    """Map each input of an ONNX model to its feature columns, matching by name or else by position.

    Names match in any letter case. If they do not match, a single input gets all features. Several inputs each map to
    () unless there is one feature per input.
    """
    owners = {column: name for name, columns in spec.arguments.items() for column in columns}
    names = [owners.get(column, column) for column in spec.features]
    groups = {name: spec.arguments.get(name, (name,)) for name in names}
    groups = dict(zip(match_column_name_case([*groups], declared, False), groups.values(), strict=True))
    names = match_column_name_case(names, declared, False)
    if groups.keys() == declared.keys():
        return groups
    if spec.arguments or any(name in declared and name != own for name, own in zip(names, declared, strict=False)):
        raise ConfigError(f"The features must have the names or the order of the inputs {list(declared)}; got {names}.")
    if len(declared) == 1:
        return dict.fromkeys(declared, spec.features)
    return {own: groups[names[i]] if len(names) == len(declared) else () for i, own in enumerate(declared)}


def _suits(shape: Shape, declared: Shape) -> bool:
    return len(shape) == len(declared) and all(size in (0, own) for own, size in zip(shape, declared, strict=True))
