"""Preparing an ONNX model for its import: its external weights, its output, and the order and sizes of its inputs."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from pathlib import PurePosixPath
from typing import Any

from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.onnx.common import require_onnx_package
from sparkdl.nn.onnx.source import _load_model_proto


def read_model(name: str, read_file: Callable[[str], bytes]) -> Any:
    """Return a `ModelProto` with its external weights. `read_file` takes paths relative to the model's folder."""
    model = _load_model_proto(read_file(name))
    read_once = functools.cache(read_file)
    constants = (attribute.t for node in model.graph.node for attribute in node.attribute)
    for tensor in (*model.graph.initializer, *constants):
        if tensor.external_data:
            entry = require_onnx_package().external_data_helper.ExternalDataInfo(tensor)
            if (path := PurePosixPath(entry.location)).is_absolute() or ".." in path.parts:
                raise InvalidValueError(f"External weights must be in the model's folder; got {path}. Export it again.")
            start = entry.offset or 0
            tensor.raw_data = read_once(entry.location)[start : entry.length and start + entry.length]
            tensor.ClearField("data_location")
    return model


def list_inputs(model: Any) -> dict[str, Shape]:
    """Return the sample shape of each input by name, with 0 for a dynamic size."""
    weights = {tensor.name for tensor in model.graph.initializer}
    inputs = (x for x in model.graph.input if x.name not in weights)
    return {x.name: tuple(max(d.dim_value, 0) for d in x.type.tensor_type.shape.dim[1:]) for x in inputs}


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
            needed.update(filter(None, node.input))


def widen_scalar_outputs(model: Any) -> None:
    """Turn the outputs of shape (N,) into columns (N, 1), as the import of a PyTorch module does, in place."""
    for y in model.graph.output:
        if len(y.type.tensor_type.shape.dim) == 1:
            model.graph.node.append(require_onnx_package().helper.make_node("Flatten", [y.name], [f"{y.name}#column"]))
            y.name += "#column"
