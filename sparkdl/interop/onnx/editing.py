"""Inspecting and preparing an ONNX model for its import: its external weights, its inputs and its outputs."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import BOOL, DOUBLE, FLOAT, INT64, require_onnx_package
from sparkdl.interop.onnx.source import _load_model_proto

INT32, STRING, UINT32, UINT64 = 6, 8, 12, 13  # ONNX element types
# The `Argument.dtype` of the element types that float32 does not hold exactly, and of booleans.
ELEMENTS = {BOOL: "bool", DOUBLE: "double", STRING: "string"} | dict.fromkeys((INT32, INT64, UINT32, UINT64), "int64")
MOVING = {"Concat", "Expand", "Flatten", "Gather", "Identity", "Reshape", "Slice", "Split", "Squeeze", "Transpose"}
MOVING |= {"Cast", "Pad", "Tile", "Unsqueeze", "Where"}
COMPARING = {"Equal", "Greater", "GreaterOrEqual", "Less", "LessOrEqual"}


def walk_nodes(graph: Any) -> Iterator[Any]:
    """Yield the nodes of a graph and of its branches and loops."""
    for node in graph.node:
        yield node
        for attribute in node.attribute:
            yield from walk_nodes(attribute.g)


def read_model(name: str, read_file: Callable[[str], bytes]) -> Any:
    """Return a `ModelProto` with its external weights. `read_file` takes paths relative to the model's folder."""
    model = _load_model_proto(read_file(name))
    read_once = functools.cache(read_file)
    attributes = (attribute for node in walk_nodes(model.graph) for attribute in node.attribute)
    constants = (tensor for attribute in attributes for tensor in (attribute.t, *attribute.g.initializer))
    for tensor in (*model.graph.initializer, *constants):
        if tensor.external_data:
            entry = require_onnx_package().external_data_helper.ExternalDataInfo(tensor)
            if (path := PurePosixPath(entry.location)).is_absolute() or ".." in path.parts:
                raise InvalidValueError(f"External weights must be in the model's folder; got {path}. Export it again.")
            start = entry.offset or 0
            tensor.raw_data = read_once(entry.location)[start : entry.length and start + entry.length]
            tensor.ClearField("data_location")
    return model


def list_sizes(value: Any) -> Shape:
    """Return the shape of an input or an output, with 0 for a dynamic size. An unknown rank counts as 2."""
    tensor = value.type.tensor_type
    return tuple(max(d.dim_value, 0) for d in tensor.shape.dim) if tensor.HasField("shape") else (0, 0)


def find_batch_axes(model: Any) -> dict[str, int]:
    """Return each input's batch axis, or -1 for a scalar. It is the first axis, unless the file shows another."""
    weights = {tensor.name for tensor in model.graph.initializer}
    inputs = [x for x in model.graph.input if x.name not in weights]
    is_dynamic = any(list_sizes(x)[:1] == (0,) for x in inputs)
    axes = {}
    for x in inputs:
        sizes = list_sizes(x)
        named = [i for i, d in enumerate(x.type.tensor_type.shape.dim) if "batch" in d.dim_param.lower()]
        guess = sizes.index(0) if is_dynamic and 0 in sizes and sizes[0] != 1 else 0
        axes[x.name] = [*named, guess][0] if sizes else -1
    return axes


def list_inputs(model: Any) -> dict[str, Shape]:
    """Return the sample shape of each input by name, with 0 for a dynamic size."""
    axes = find_batch_axes(model)
    inputs = (x for x in model.graph.input if x.name in axes)
    return {x.name: tuple(n for i, n in enumerate(list_sizes(x)) if i != axes[x.name]) for x in inputs}


def list_elements(values: Any) -> dict[str, str]:
    """Return the type of each of a graph's inputs or outputs: "float", "double", "int64", "bool" or "string"."""
    return {x.name: ELEMENTS.get(x.type.tensor_type.elem_type, "float") for x in values}


def _list_constants(model: Any) -> dict[str, Any]:
    constants = {node.output[0]: node.attribute[0].t for node in model.graph.node if node.op_type == "Constant"}
    return constants | {tensor.name: tensor for tensor in model.graph.initializer}


def is_exact_in_float32(model: Any) -> bool:
    """Return whether float32 suffices: integer inputs are only looked up, cast, or used with small constants."""
    constants = _list_constants(model)
    inputs = {name: kind for name, kind in list_elements(model.graph.input).items() if name not in constants}
    if {*inputs.values()} & {"double", "string"} or {*list_elements(model.graph.output).values()} - {"float", "bool"}:
        return False
    integers = {name for name, kind in inputs.items() if kind == "int64"}
    masks = set[str]()
    masked = set[str]()  # Keras selects an index as mask * a + (1 - mask) * b
    for node in model.graph.node:
        if node.op_type in (*COMPARING, "Not") or (node.op_type == "Cast" and node.input[0] in masks):
            masks.update(node.output)
        if (node.op_type == "Mul" and masks & {*node.input}) or (node.op_type == "Add" and masked >= {*node.input}):
            masked.update(node.output)
        used = [name for name in node.input if name in integers]
        is_lookup = node.op_type == "Gather" and node.input[0] not in integers
        is_cast = node.op_type == "Cast" and any(a.name == "to" and a.i in (FLOAT, BOOL) for a in node.attribute)
        if not used or is_lookup or is_cast or node.op_type in ("OneHot", "Shape"):
            continue
        if node.op_type not in MOVING and masked.isdisjoint(node.output):
            others = [constants.get(name) for name in node.input if name and name != used[0]]
            if node.op_type not in {*COMPARING, "Add", "Clip", "Max", "Min", "Sub"} or not all(map(_is_small, others)):
                return False
        if node.op_type not in COMPARING:
            integers.update(node.output)
    return True


def _is_small(tensor: Any) -> bool:
    is_tensor = tensor is not None and tensor.data_type
    return bool(is_tensor and (abs(require_onnx_package().numpy_helper.to_array(tensor)) < 2**23).all())


def find_labels(model: Any) -> tuple[Any, ...]:
    """Return the classes from which a classifier's first output is taken, or () if the file lists none."""
    onnx = require_onnx_package()
    producers = {name: node for node in model.graph.node for name in node.output}
    node = producers.get(model.graph.output[0].name)
    while node is not None and node.op_type in ("Cast", "Identity", "Reshape", "Squeeze"):
        node = producers.get(node.input[0])
    if node is None:
        return ()
    lists = [a for a in node.attribute if a.name.startswith(("classlabels_", "values_strings"))]
    labels = [label for attribute in lists for label in onnx.helper.get_attribute_value(attribute)]
    table = _list_constants(model).get(node.input[0]) if node.op_type in ("ArrayFeatureExtractor", "Gather") else None
    if table is not None and (table.data_type == STRING or node.op_type != "Gather"):
        labels = onnx.numpy_helper.to_array(table).ravel().tolist()
    return tuple(dict.fromkeys(label.decode() if isinstance(label, bytes) else label for label in labels))


def unzip_maps(model: Any) -> None:
    """Replace the maps from classes to scores that ZipMap returns by the scores (N, classes), in place."""
    maps = set[str]()
    for node in model.graph.node:
        if node.op_type == "ZipMap" or (node.op_type == "Identity" and node.input[0] in maps):
            maps.update(node.output)
            node.CopyFrom(require_onnx_package().helper.make_node("Identity", node.input, node.output))
    for value in (*model.graph.output, *model.graph.value_info):
        if value.name in maps:
            value.type.tensor_type.elem_type = FLOAT


def set_inputs(model: Any, shapes: Mapping[str, Shape]) -> None:
    """Give the inputs the order and the sample shapes of `shapes`, in place."""
    model.graph.input.sort(key=lambda x: [*shapes, x.name].index(x.name))
    for x, shape in zip(model.graph.input, shapes.values(), strict=False):
        for dimension, size in zip(x.type.tensor_type.shape.dim[1:], shape, strict=True):
            dimension.dim_value = size


def keep_output(model: Any, output: str | int) -> None:
    """Remove all outputs but the one with this name or index, and the nodes that only they need, in place."""
    names = [y.name for y in model.graph.output]
    if output not in (*names, *range(-len(names), len(names))):
        raise InvalidValueError(f"output must be one of {names} or its index; got {output!r}.")
    needed = {output if isinstance(output, str) else names[output]}
    model.graph.output.sort(key=lambda y: y.name not in needed)
    del model.graph.output[1:]
    for i, node in reversed(list(enumerate(model.graph.node))):
        if needed.isdisjoint(node.output):
            del model.graph.node[i]
        else:
            inner = (each for attribute in node.attribute for each in walk_nodes(attribute.g))
            needed.update(name for each in (node, *inner) for name in each.input if name)


def widen_scalars(model: Any) -> None:
    """Reshape an ONNX model's outputs of shape (N,) to (N, 1), in place.

    If the model's only input has the shape (N,), it is changed to (N, 1) as well.
    """
    onnx = require_onnx_package()
    if [*list_inputs(model).values()] == [()]:
        x = model.graph.input[0]
        model.graph.initializer.append(onnx.helper.make_tensor("#flat", INT64, [1], [-1]))
        model.graph.node.insert(0, onnx.helper.make_node("Reshape", [f"{x.name}#input", "#flat"], [x.name]))
        x.name += "#input"
        x.type.tensor_type.shape.dim.add(dim_value=1)
    for y in model.graph.output:
        if len(y.type.tensor_type.shape.dim) == 1:
            model.graph.node.append(onnx.helper.make_node("Flatten", [y.name], [f"{y.name}#column"]))
            y.name += "#column"
