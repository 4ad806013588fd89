"""From ONNX to a network and its parameters."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input
from sparkdl.nn.containers.graph import WHOLE, Graph, Node
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.layer import Layer, kind_of
from sparkdl.nn.layout import Layout
from sparkdl.nn.onnx.common import DOMAIN
from sparkdl.nn.onnx.network import Samples
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Reader, Taker
from sparkdl.nn.onnx.simplify import simplified
from sparkdl.nn.onnx.source import Source, opened
from sparkdl.nn.onnx.take_choice import CHOICES
from sparkdl.nn.onnx.take_einsum import EINSUM
from sparkdl.nn.onnx.take_linear import LINEAR
from sparkdl.nn.onnx.take_math import MATH
from sparkdl.nn.onnx.take_move import MOVES
from sparkdl.nn.onnx.take_recurrent import RECURRENT, function_of
from sparkdl.nn.onnx.take_resize import RESIZES
from sparkdl.nn.onnx.take_window import WINDOWS
from sparkdl.nn.onnx.tensors import Tensor

__all__ = ["TAKERS", "Imported", "from_onnx"]

TAKERS = {**CHOICES, **EINSUM, **LINEAR, **MATH, **MOVES, **RECURRENT, **RESIZES, **WINDOWS}
PROBES = 7, 11  # numbers of rows that stand for any


class Imported(NamedTuple):
    """A network, the shape of its samples, and its parameters (size of its layout,) in float32."""

    net: Layer
    in_shape: Shape
    params: Array


def from_onnx(
    source: Any, in_shape: Shape | None = None, channels_last: bool = False, rows: int | None = 0
) -> Imported:
    """The network of an ONNX model: a file's path, its bytes, or a ModelProto.

    `rows` is the axis of the inputs that holds the samples of a batch, whatever number of them the file names: 0, or 1
    for sequences (T, N, D); None where the whole input is one sample. The network takes and gives samples along the
    first axis. `in_shape` gives the sizes of a sample, in ONNX's order of axes, where the model leaves them open.
    Samples are what they are in ONNX, unless `channels_last`: then images (C, H, W) become (H, W, C), as all layers
    here have them, and no Permute is needed. Several inputs lie side by side in a record, and several outputs too,
    each flattened, as in `Graph`.

    A chain of layers becomes a Sequential, anything else a Graph. What was written by `to_onnx` gives the same outputs
    again; stacked recurrent layers come back one by one. Weights are trained on; single numbers, and what the model
    computes from its sizes, stay as they are.

    Raises ValueError, naming the operator, for what has no counterpart here: everything that a node says is either
    used or refused. Raises ImportError where the extra `onnx` is missing.
    """
    found = opened(source, in_shape, rows)
    net, measured = _imported(found, found.rows or PROBES[0], rows, channels_last)
    if measured and not found.rows:  # what depends on sizes must not depend on the number of rows
        other, _ = _imported(found, PROBES[1], rows, channels_last)
        if other.net != net.net or not np.array_equal(other.params, net.params, equal_nan=True):
            raise InvalidValueError(
                "from_onnx: the model computes with the number of rows; samples must not know of others."
            )
    return net


def _imported(source: Source, count: int, rows: int | None, channels_last: bool) -> tuple[Imported, bool]:
    """The network for `count` rows, and whether anything depended on how many there are."""
    tensors = _inputs(source, count, rows, channels_last)
    shapes = [x.shape for x in tensors.values()]
    shape = shapes[0] if len(shapes) == 1 else (sum(map(math.prod, shapes)),)
    uses = Counter(name for node in source.graph.node for name in node.input)
    uses += Counter(output.name for output in source.graph.output)
    reader = Reader(source.weights, uses, source.opset, Samples(WHOLE, shape), count)
    reader.values |= tensors
    reader.types |= {i.name: i.type for i in source.graph.input}
    if len(tensors) > 1:
        reader.inputs += [Input(x.name, x.shape) for x in tensors.values()]
    for proto in source.graph.node:
        op = Operator(proto, source.opset)
        try:
            reader.read(op, _taker(op))
        except (ArithmeticError, LookupError, TypeError, ValueError) as e:  # a damaged model may cause any of these
            raise op.refused(str(e) if isinstance(e, ValueError) else f"{type(e).__name__}: {e}") from e
    return _built(reader, [_output(reader, o.name, rows) for o in source.graph.output]), reader.row_count_used


def _taker(op: Operator) -> Taker:
    found = function_of(op.kind) if op.domain == DOMAIN else TAKERS.get(op.kind)
    return found or _unknown


def _unknown(r: Reader, op: Operator) -> None:
    raise InvalidValueError(f"it has no counterpart here. Known: {', '.join(sorted(TAKERS))}")


def _inputs(source: Source, count: int, rows: int | None, channels_last: bool) -> dict[str, Tensor]:
    """The model's inputs. One row alone is a sample that has an axis of length 1 for it."""
    found = {}
    for i, (name, shape) in enumerate(source.inputs.items()):
        axes: list[tuple[int, ...]] = [(axis,) for axis in range(1, len(shape) + 1)]
        if channels_last and len(shape) > 1:
            shape, axes = (*shape[1:], shape[0]), [axes[-1], *axes[:-1]]
        if rows is not None:
            axes.insert(rows, (0,) if count > 1 else ())
        found[name] = Tensor(WHOLE if len(source.inputs) == 1 else f"part_{i}", shape, tuple(axes))
    return found


def _output(reader: Reader, name: str, rows: int | None) -> Tensor:
    """An output, of samples whose axes are its own but for that of the rows."""
    try:
        if name in reader.constants:
            return _constant(reader, name, rows)
        if name not in reader.values:
            raise InvalidValueError("no node gives it")
        y = reader.values[name]
        held = y.axes.index((0,)) if (0,) in y.axes else rows
        return reader.tensors.axes_last(y, [i for i in range(len(y.axes)) if i != held], alone=True)
    except ValueError as e:
        raise InvalidValueError(f"from_onnx: the output {name!r} cannot be read: {str(e).rstrip('.')}.") from e


def _constant(reader: Reader, name: str, rows: int | None) -> Tensor:
    """An output that is the same for every sample."""
    value, count = reader.constants[name], reader.tensors.rows
    if rows is not None and value.shape[rows : rows + 1] != (count,):
        raise InvalidValueError("it does not depend on the input, and has no rows")
    first = value if rows is None else value.take(0, axis=rows)
    if rows is not None and (value != np.expand_dims(first, rows)).any():
        raise InvalidValueError("it is a constant that differs from row to row")
    axes = tuple((axis,) for axis in range(1, first.ndim + 1))
    return Tensor(*reader.net.parameter(first, name in reader.learned), axes)


def _built(reader: Reader, ys: Sequence[Tensor]) -> Imported:
    """The network of the nodes that ys depend on, each named after its layer."""
    net, x = reader.net, reader.net.input
    needed = {y.name for y in ys}
    for node in reversed(net.nodes.values()):
        if node.name in needed:
            needed.update(node.inputs)
    nodes = simplified([node for node in net.nodes.values() if node.name in needed], [y.name for y in ys], net.params)
    whole: Layer
    before = [x.name, *(node.name for node in nodes)]
    layers = [n.layer for n, last in zip(nodes, before, strict=False) if n.layer and n.inputs == (last,)]
    if len(layers) == len(nodes) and len(ys) == 1 and not reader.inputs:
        whole, names = Sequential(layers), _names(nodes, "{kind}_{place}")  # as Sequential has them
    else:
        if not nodes:  # an input is given out; a Graph wants a node for that
            nodes, ys = [Node("alone", ys[0].name)], [ys[0]._replace(name="alone"), *ys[1:]]
        names = _names(nodes, "{kind}_{count}")
        first = reader.inputs[0].name if reader.inputs else x.name  # constants read any input
        known = names | {x.name: first}
        nodes = [replace(node, name=names[node.name], inputs=[known.get(i, i) for i in node.inputs]) for node in nodes]
        whole = Graph(nodes, [known.get(y.name, y.name) for y in ys], reader.inputs)
    layout = Layout(whole.specs(x.shape))
    vec = np.empty(layout.size, np.float32)
    found = {f"{name}/{key}": a for node, name in names.items() for key, a in net.params.get(node, {}).items()}
    for name, view in layout.views(vec).items():
        view[...] = found[name]
    return Imported(whole, x.shape, vec)


def _names(nodes: Sequence[Node], pattern: str) -> dict[str, str]:
    """New names by the kind of a node, its place among all, or its count among those of its kind."""
    names, count = {}, Counter[str]()
    for place, node in enumerate(nodes):
        kind = node.merge if node.layer is None else kind_of(type(node.layer))
        count[kind] += 1
        names[node.name] = pattern.format(kind=kind, place=place, count=count[kind])
    return names
