"""Load and validate an ONNX model's graph, weights and input shapes."""

from __future__ import annotations

import math
import os
import re
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._initializers import ResolvedGraph, resolve_initializers
from sparkdl.interop.onnx.common import require_onnx_package
from sparkdl.interop.onnx.operator import STANDARD
from sparkdl.nn.keras_types import reject_keras_model

MAX_NODES = 20_000  # about five times the size of large real models
MAX_SAMPLE_ELEMENTS = 1 << 28  # elements per sample in any tensor: 1 GiB in float32


class LoadedGraph(NamedTuple):
    """A loaded ONNX graph with its weights, per-sample input shapes and batch size (`rows`, 0 if dynamic)."""

    graph: Any
    opset: int
    resolved: ResolvedGraph
    inputs: dict[str, Shape]
    rows: int
    producer: str


def load_graph(source: Any, in_shape: Shape | None, batch_axis: int | None) -> LoadedGraph:
    """Load a model from a path, bytes or a ModelProto. Raise ValueError if it is corrupt or too large.

    `batch_axis` is the batch axis of the ONNX inputs, or None if they have none.
    """
    reject_keras_model(source)
    model = _load_model_proto(source)
    if len(model.graph.node) > MAX_NODES:
        raise InvalidValueError(f"from_onnx: the model has {len(model.graph.node)} nodes; the limit is {MAX_NODES}.")
    opset = next((v.version for v in model.opset_import if v.domain in STANDARD), 1)
    if not 0 < opset <= (newest := require_onnx_package().defs.onnx_opset_version()):
        raise InvalidValueError(
            f"from_onnx: the model uses opset {opset}; the installed onnx supports 1 to {newest}. Upgrade onnx."
        )
    reject_random_layers(model)
    weights = {tensor.name: _read_weight(tensor) for tensor in model.graph.initializer}
    inputs = [i for i in model.graph.input if i.name not in weights]
    names = ", ".join(str(i.name) for i in inputs)
    if not inputs:
        raise InvalidValueError("from_onnx: the model has no input.")
    if in_shape is not None and len(inputs) > 1:
        raise InvalidValueError(f"from_onnx: in_shape requires a model with one input; this one has {names}.")
    dims = {i.name: [d.dim_value for d in i.type.tensor_type.shape.dim] for i in inputs}
    counts = [
        0 if in_shape is not None and not sizes else _pop_batch_size(name, sizes, batch_axis)
        for name, sizes in dims.items()
    ]
    shapes = {name: tuple(in_shape or sizes) for name, sizes in dims.items()}
    for name, shape in shapes.items():
        if not all(n > 0 for n in shape):
            raise InvalidValueError(
                f"from_onnx: input {name} has dynamic sizes (0 in {list(shape)}). "
                "Pass in_shape, the shape of one sample."
            )
        if math.prod(shape) > MAX_SAMPLE_ELEMENTS:
            raise InvalidValueError(
                f"from_onnx: input {name} has {math.prod(shape)} elements per sample; "
                f"the limit is {MAX_SAMPLE_ELEMENTS}."
            )
    if len(set(counts) - {0}) > 1:
        raise InvalidValueError(
            f"from_onnx: the inputs {names} must have the same batch size; got {sorted(set(counts))}."
        )
    resolved = _expand_erfc(resolve_initializers(model.graph, weights, model.producer_name))
    return LoadedGraph(model.graph, opset, resolved, shapes, max(counts), model.producer_name)


def reject_random_layers(model: Any) -> None:
    """Raise ValueError for Keras's augmentation layers, which it exports in training mode unless told otherwise."""
    # An export may hold the flip of a RandomFlip layer without any random operator.
    pattern = re.compile(r"\w*Random\w* .*|ReverseSequence .*random_flip.*")
    nodes = model.graph.node if model.producer_name == "tf2onnx" else ()
    draws = (str(node.name) for node in nodes if pattern.fullmatch(f"{node.op_type} {node.name}"))
    scopes = (re.sub(r"/((stateless_)?random_(uniform|normal)|ReverseV2).*", "", name) for name in draws)
    if layers := dict.fromkeys(scopes):
        raise InvalidValueError(
            f"from_onnx: a Keras export must not draw random numbers, as layers such as RandomFlip do; got "
            f"{', '.join(layers)}. Export keras.Model(x, model(x, training=False)) for a new keras.Input x, and set "
            "training.augment."
        )


def _expand_erfc(graph: ResolvedGraph) -> ResolvedGraph:
    """Replace Erfc nodes by 1 - Erf. ONNX has no such operator, but tf2onnx writes it for the GELU of Keras."""
    make_node = require_onnx_package().helper.make_node
    nodes = []
    weights = dict(graph.weights)
    for node in graph.nodes:
        if node.op_type != "Erfc" or len(node.output) != 1:
            nodes.append(node)
            continue
        one, erf = (f"{node.output[0]}#{part}" for part in ("one", "erf"))
        weights[one] = np.ones((), np.float32)
        nodes += [make_node("Erf", node.input, [erf]), make_node("Sub", [one, erf], node.output)]
    return graph._replace(nodes=nodes, weights=weights)


def _pop_batch_size(name: str, sizes: list[int], batch_axis: int | None) -> int:
    """Remove the batch axis from `sizes` in place and return its length."""
    if batch_axis is None:
        return 1
    if not 0 <= batch_axis < len(sizes):
        raise InvalidValueError(
            f"from_onnx: input {name} {tuple(sizes)} has no batch axis {batch_axis}. "
            "For unbatched input, pass rows=None."
        )
    return sizes.pop(batch_axis)


def _load_model_proto(source: Any) -> Any:
    onnx = require_onnx_package()
    if not isinstance(source, bytes | str | os.PathLike):
        return source
    name = f"{len(source)} bytes" if isinstance(source, bytes) else str(source)
    try:
        model = onnx.load_model_from_string(source) if isinstance(source, bytes) else onnx.load(source)
    except OSError:
        raise
    except Exception as e:  # protobuf's errors have no public class
        raise InvalidValueError(f"from_onnx: {name}: not a valid ONNX model ({e}).") from e
    if not model.graph.output:
        raise InvalidValueError(f"from_onnx: {name}: not a valid ONNX model: it has no output.")
    return model


def _read_weight(tensor: Any) -> Array:
    try:
        array: Array = require_onnx_package().numpy_helper.to_array(tensor)
    except Exception as e:  # the exception type depends on the kind of corruption
        raise InvalidValueError(f"from_onnx: the weight {tensor.name!r} {tuple(tensor.dims)} is damaged ({e}).") from e
    return array
