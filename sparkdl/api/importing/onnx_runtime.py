"""Describing an ONNX file that runs on ONNX Runtime: its batches, and the shapes and the meaning of its outputs."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.importing.columns import LIST_LENGTH, SHAPE_REMEDY, Network
from sparkdl.api.importing.outputs import OUTPUT_REMEDY
from sparkdl.api.inference.runtime_graph import FILE, RuntimeGraph
from sparkdl.errors import InvalidRowError, InvalidValueError
from sparkdl.interop.onnx.editing import find_batch_axes, list_sizes, unzip_maps, walk_nodes
from sparkdl.nn.operators.program import Argument

MAX_FILE_BYTES = 2**31 - 1  # of a protocol buffer
ROWS = 3
MOST_PROBABLE = {"ArgMax", "LinearClassifier", "TreeEnsembleClassifier"}  # whose label has the highest score


def build_runtime_network(
    proto: Any, inputs: Sequence[Argument], labels: tuple[Any, ...], channels_last: bool
) -> Network:
    """Build the network that runs a `ModelProto`. `labels` are the classes of a classifier, or empty."""
    unzip_maps(proto)
    if others := [y.name for y in proto.graph.output if not y.type.HasField("tensor_type")]:
        raise InvalidValueError(f"The outputs must be tensors; {others[0]!r} is not. {OUTPUT_REMEDY}.")
    if sum(len(tensor.raw_data) for tensor in proto.graph.initializer) > MAX_FILE_BYTES:
        raise InvalidValueError("An ONNX file for ONNX Runtime must have at most 2 GB of weights. Quantize it.")
    content = proto.SerializeToString()
    axes = find_batch_axes(proto)
    size = max(list_sizes(x)[axes[x.name]] if axes[x.name] == 0 else 1 for x in proto.graph.input if x.name in axes)
    if any(map(_scales_by_batch, walk_nodes(proto.graph))):
        size = size or 1
    outputs = [Argument(y.name, list_sizes(y)[1:]) for y in proto.graph.output]
    options: dict[str, Any] = {"batch_axes": tuple(axes[x.name] for x in inputs), "channels_last": channels_last}
    cost = (0, 0, len(content) // 64)  # without work, the rows are not split among threads besides those of the runtime
    graph = RuntimeGraph(inputs, outputs, (), (), cost=cost, checksum=zlib.crc32(content), batch_size=size, **options)
    for node in proto.graph.node:  # so that made-up rows may have unknown categories
        for attribute in node.attribute:
            if (node.op_type, attribute.name) == ("OneHotEncoder", "zeros"):
                attribute.i = 1
    graph, ys = _probe(graph.with_arrays({FILE: np.frombuffer(proto.SerializeToString(), np.uint8)}))
    final = ""
    if labels and ys[-1].shape[1:] == (len(labels),) and len(ys) <= 2 and _are_probabilities(ys[-1]):
        operators = {node.op_type for node in proto.graph.node}
        has_choices = len(ys) == 2 and ("SVMClassifier" in operators or operators.isdisjoint(MOST_PROBABLE))
        choices = [Argument(outputs[0].name, (len(labels),))] * has_choices
        graph = replace(graph, outputs=[graph.outputs[-1], *choices], labels=labels * has_choices)
        final = "softmax"
    elif labels and (len(ys) == 2 or ys[0].dtype == object) and ys[0].size == ROWS and ys[0].dtype.kind != "f":
        graph = replace(graph, outputs=[Argument(outputs[0].name, (len(labels),))], labels=labels)
        final = "softmax"
    elif any(y.dtype == object for y in ys):
        raise InvalidValueError(f"An output of strings must be a label that the file lists. {OUTPUT_REMEDY}.")
    is_wide = any(y.dtype in (np.float64, np.int32, np.int64, np.uint32, np.uint64) for y in (ys[-1:] if final else ys))
    graph = replace(graph, output_dtype="float64" * is_wide).with_arrays({FILE: np.frombuffer(content, np.uint8)})
    sample = np.eye(len(labels)) if final else ys[0]
    return Network(graph, graph, sample, False, final_operator=final, classes=labels if final else ())


def _scales_by_batch(node: Any) -> bool:
    """Return whether an ONNX node scales by the range of the whole batch, so that each row must run alone."""
    has_axes = any(node.input[1:]) or any(attribute.name == "axes" for attribute in node.attribute)
    return "DynamicQuantize" in node.op_type or (node.op_type in ("ReduceMax", "ReduceMin") and not has_axes)


def _are_probabilities(y: Array) -> bool:
    return y.dtype.kind == "f" and bool((y > -1e-4).all()) and np.allclose(y.sum(axis=1), 1, atol=1e-4)


def _probe(graph: RuntimeGraph) -> tuple[RuntimeGraph, list[Array]]:
    """Run an ONNX graph on random rows. Return a copy with its batch size and output shapes, and the outputs."""
    size = graph.batch_size
    for least in (0, 1):
        inputs = _draw_rows(graph, least, LIST_LENGTH)
        try:
            alone = [graph.run([x[i : i + 1] for x in inputs], size) for i in (*range(ROWS), 0)]
            ys = [np.concatenate(parts[:ROWS]) for parts in zip(*alone, strict=True)]
            break
        except InvalidRowError as error:
            if least and not graph.pads_inputs and all(all(y.shape) for y in graph.outputs):
                # Only real values may be valid, as for ids that start at 1000. The file's own shapes then hold.
                return graph, [np.full((ROWS, *y.shape), np.nan) for y in graph.outputs]
            if least:
                raise InvalidValueError(f"The file does not run on made-up rows. {SHAPE_REMEDY} {error}") from error
    together: list[Array] = []
    with suppress(InvalidRowError, ValueError):
        together = graph.run(inputs, size)
    if [y.shape for y in together] != [y.shape for y in ys]:
        size = 1
    elif all(map(_are_close, alone[0], alone[-1])) and not all(map(_are_close, ys, together)):
        raise InvalidValueError("Each row's outputs must be independent of other rows. Export the batch axis first.")
    outputs = [Argument(y.name, value.shape[1:]) for y, value in zip(graph.outputs, ys, strict=True)]
    for x in [x for x in graph.inputs if x.varying_axis is not None][:1]:
        for i, longer in enumerate(graph.run(_draw_rows(graph, least, LIST_LENGTH + 1), size)):
            if axes := np.flatnonzero(np.not_equal(longer.shape[1:], outputs[i].shape)).tolist():
                if [outputs[i].shape[axis] for axis in axes] != [LIST_LENGTH]:
                    raise InvalidValueError(f"An output's size must be fixed or the length of a list. {SHAPE_REMEDY}")
                outputs[i] = replace(outputs[i], varying_axis=axes[0], length_of=x.name)
    return replace(graph, outputs=outputs, batch_size=size), ys


def _draw_rows(graph: RuntimeGraph, least: int, length: int) -> list[Array]:
    """Draw random inputs for the graph. They are integers from `least` to 1, and so also valid indices and masks."""
    rng = np.random.default_rng(0)
    shapes = (x.shape if x.varying_axis is None else (length, *x.shape[1:]) for x in graph.inputs)
    values = (rng.integers(least, 2, (ROWS, *shape)) for shape in shapes)
    return [v.astype(str) if x.dtype == "string" else v for x, v in zip(graph.inputs, values, strict=True)]


def _are_close(a: Array, b: Array) -> bool:
    if a.dtype.kind != "f":
        return True  # rounding may change a label
    return np.allclose(a, b, rtol=0, atol=1e-5 + 0.02 * np.abs(a[np.isfinite(a)]).max(initial=0), equal_nan=True)
