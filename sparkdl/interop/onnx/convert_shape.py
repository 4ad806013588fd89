"""Converters for ONNX operators that reshape, slice, gather, pad or concatenate tensors."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, FusablePadNode, GraphImportContext
from sparkdl.interop.onnx.tensors import INDEPENDENCE_RULE, SymbolicTensor
from sparkdl.nn.containers.graph import DEFAULT_INPUT
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.resize import Crop2D, PadChannels, ZeroPad2D
from sparkdl.nn.layers.shape import Pad, Slice, Take

PAD_MODES = {"reflect": "reflect", "edge": "replicate", "wrap": "circular"}


def _reshape_to_isolate_axis(reader: GraphImportContext, x: SymbolicTensor, axis: int) -> tuple[SymbolicTensor, int]:
    """Reshape the array behind an ONNX tensor, if needed, so that one array axis corresponds to the ONNX `axis`.

    Return the tensor and the index of that array axis, not counting the batch axis.
    """
    group = x.axes[axis]
    if len(group) != 1 or 0 in group:
        x = reader.tensors.move_axes_last(x, [axis])
    return x, x.axes[axis][0] - 1


def select_indices(reader: GraphImportContext, x: SymbolicTensor, axis: int, indices: Sequence[int]) -> SymbolicTensor:
    """Add a layer that selects `indices` along an axis. Evenly spaced indices use a Slice layer."""
    n = reader.tensors.get_shape(x)[axis]
    if list(indices) == list(range(n)):
        return x
    if not len(indices):
        raise InvalidValueError(f"the selection along axis {axis} is empty; empty tensors are not supported")
    if 0 in x.axes[axis]:
        raise InvalidValueError(f"{INDEPENDENCE_RULE}, but this node slices the batch axis {axis}.")
    x, place = _reshape_to_isolate_axis(reader, x, axis)
    step = indices[1] - indices[0] if len(indices) > 1 else 1
    if step and list(indices) == list(range(indices[0], indices[-1] + (1 if step > 0 else -1), step)):
        stop = indices[-1] + (1 if step > 0 else -1)
        start = -1 if n > 1 and list(indices) == [n - 1] else indices[0] or None  # operator fusion looks for the -1
        return reader.tensors.apply_layer(Slice(place, start, None if stop in (n, -1) else stop, step), x)
    return reader.tensors.apply_layer(Take(place, indices), x)


def _convert_concat(reader: GraphImportContext, op: OnnxNode) -> None:
    traced = [reader.get_tensor_input(op, i) for i in range(len(op.inputs)) if reader.is_input_dynamic(op, i)]
    parts = [
        x if isinstance(x, SymbolicTensor) else reader.tensors.add_constant(x, traced[0], name in reader.learned)
        for name, x in zip(op.inputs, reader.list_operands(op), strict=True)
    ]
    axis = op.get_attribute("axis")
    joined = parts[0]
    if len(parts) > 1:
        joined = reader.tensors.add_merge_node("concat", reader.tensors.broadcast(parts, excluded_axes=[axis]))
    reader.set_output(op, joined)


def _convert_split(reader: GraphImportContext, op: OnnxNode) -> None:
    x, widths = reader.get_tensor_input(op), reader.get_int_list_option(op, "split")
    axis = op.get_attribute("axis") % len(x.axes)
    if widths is None:
        n = reader.tensors.get_shape(x)[axis]
        each = math.ceil(n / (op.get_attribute("num_outputs") or len(op.outputs)))
        widths = [min(each, n - i * each) for i in range(len(op.outputs))]
    is_flat_input = x.name == DEFAULT_INPUT and x.axes == ((0,), (1,))
    if is_flat_input and axis == 1 and reader.uses[op.inputs[0]] == 1 and not reader.inputs:
        for i, width in enumerate(widths):  # the pieces become the Graph's named inputs
            reader.inputs.append(Input(f"part_{i}", (width,)))
            reader.set_output(op, SymbolicTensor(f"part_{i}", (width,), x.axes), i)
        return
    at = 0
    for i, width in enumerate(widths):
        if reader.is_output_used(op, i):
            reader.set_output(op, select_indices(reader, x, axis, range(at, at + width)), i)
        at += width


def _convert_transpose(reader: GraphImportContext, op: OnnxNode) -> None:
    x, perm = reader.get_tensor_input(op), op.get_attribute("perm")
    reader.set_output(op, x.transpose(perm or range(len(x.axes))[::-1]))


def _convert_flatten(reader: GraphImportContext, op: OnnxNode) -> None:
    x, axis = reader.get_tensor_input(op), op.get_attribute("axis")
    sizes = reader.tensors.get_shape(x)
    reader.set_output(op, reader.tensors.reshape(x, (math.prod(sizes[:axis]), math.prod(sizes[axis:]))))


def _convert_reshape(reader: GraphImportContext, op: OnnxNode) -> None:
    x, sizes = reader.get_tensor_input(op), reader.get_int_list_option(op, "shape")
    assert sizes is not None
    old = reader.tensors.get_shape(x)
    if not op.get_attribute("allowzero"):
        sizes = [old[i] if n == 0 else n for i, n in enumerate(sizes)]
    known = math.prod(n for n in sizes if n != -1)
    if known == 0:
        raise InvalidValueError(f"the target shape must not contain 0; got {sizes}")
    reader.set_output(op, reader.tensors.reshape(x, [math.prod(old) // known if n == -1 else n for n in sizes]))


def _convert_squeeze(reader: GraphImportContext, op: OnnxNode) -> None:
    x, axes = reader.get_tensor_input(op), reader.get_int_list_option(op, "axes")
    if axes:
        squeezed = {a % len(x.axes) for a in axes}
    else:
        squeezed = {i for i, n in enumerate(reader.tensors.get_shape(x)) if n == 1}
    reader.set_output(op, x._replace(axes=tuple(group for i, group in enumerate(x.axes) if i not in squeezed)))


def _convert_unsqueeze(reader: GraphImportContext, op: OnnxNode) -> None:
    x, axes = reader.get_tensor_input(op), reader.get_int_list_option(op, "axes") or []
    groups = list(x.axes)
    for axis in sorted(axis % (len(x.axes) + len(axes)) for axis in axes):
        groups.insert(axis, ())
    reader.set_output(op, x._replace(axes=tuple(groups)))


def _convert_expand(reader: GraphImportContext, op: OnnxNode) -> None:
    x, shape = reader.get_tensor_input(op), reader.get_int_list_option(op, "shape")
    wide = np.broadcast_shapes(reader.tensors.get_shape(x), tuple(shape or ()))
    reader.set_output(op, reader.tensors.expand(x, wide) if wide != reader.tensors.get_shape(x) else x)


def _convert_pixel_shuffle(reader: GraphImportContext, op: OnnxNode) -> None:
    """Convert DepthToSpace (pixel shuffle) or SpaceToDepth."""
    x = reader.get_tensor_input(op)
    n = op.get_attribute("blocksize")
    rows, c, h, w = reader.tensors.get_shape(x)
    if op.kind == "SpaceToDepth":
        x = reader.tensors.reshape(x, (rows, c, h // n, n, w // n, n))
        order, shape = (0, 3, 5, 1, 2, 4), (rows, c * n * n, h // n, w // n)
    else:
        first = op.get_attribute("mode") in (None, "DCR")
        x = reader.tensors.reshape(x, (rows, *((n, n, c // n**2) if first else (c // n**2, n, n)), h, w))
        order, shape = (0, 3, 4, 1, 5, 2) if first else (0, 1, 4, 2, 5, 3), (rows, c // n**2, h * n, w * n)
    reader.set_output(op, reader.tensors.reshape(x.transpose(order), shape))


def _convert_tile(reader: GraphImportContext, op: OnnxNode) -> None:
    x, repeats = reader.get_tensor_input(op), reader.get_int_list_option(op, "repeats") or []
    for axis, (n, times) in enumerate(zip(reader.tensors.get_shape(x), repeats, strict=True)):
        x = select_indices(reader, x, axis, [*range(n)] * times)
    reader.set_output(op, x)


def _convert_gather(reader: GraphImportContext, op: OnnxNode) -> None:
    if not reader.is_input_dynamic(op, 0):
        _convert_embedding(reader, op)
        return
    x, which = reader.get_tensor_input(op), reader.get_constant_input(op, 1)
    axis, sizes = op.get_attribute("axis") % len(x.axes), reader.tensors.get_shape(x)
    if which.size and not -sizes[axis] <= which.min() <= which.max() < sizes[axis]:
        raise InvalidValueError(
            f"indices {which.min()} to {which.max()} are out of range for axis {axis} of length {sizes[axis]}"
        )
    which = np.where(which < 0, which + sizes[axis], which)
    y = select_indices(reader, x, axis, [int(i) for i in which.ravel()])
    if which.ndim == 0 and 0 not in y.axes[axis]:  # a scalar index removes the axis
        groups = [(k,) for k in range(1, len(y.shape) + 1) if k not in y.axes[axis]]
        y = reader.tensors.permute_and_merge_axes(y, groups)
    reader.set_output(op, reader.tensors.reshape(y, (*sizes[:axis], *which.shape, *sizes[axis + 1 :])))


def _convert_embedding(reader: GraphImportContext, op: OnnxNode) -> None:
    """Convert an ONNX Gather from a constant table to an Embedding layer.

    Embedding validates its own indices, so they need no cast to integers.
    """
    E, x = reader.get_constant_input(op, 0), reader.get_tensor_input(op, 1)
    x = x._replace(name=reader.before_rounding.get(x.name, x.name))
    if op.get_attribute("axis") % E.ndim:
        raise InvalidValueError(f"gathering from a constant requires axis 0; got {op.get_attribute('axis')}")
    width = math.prod(E.shape[1:])
    y = reader.net.add_layer(Embedding(len(E), width), x.node_output, {"E": E.reshape(len(E), width)})
    wide = SymbolicTensor(*y, (*x.axes, (len(y.shape),)))
    reader.set_output(op, reader.tensors.reshape(wide, (*reader.tensors.get_shape(x), *E.shape[1:])))


def _convert_slice(reader: GraphImportContext, op: OnnxNode) -> None:
    x = reader.get_tensor_input(op)
    starts = reader.get_int_list_option(op, "starts") or []
    ends = reader.get_int_list_option(op, "ends") or []
    axes = [axis % len(x.axes) for axis in reader.get_int_list_option(op, "axes") or range(len(starts))]
    steps = (reader.get_int_list_option(op, "steps") if "steps" in op.places else None) or [1] * len(starts)
    sizes = reader.tensors.get_shape(x)
    which = {
        axis: _compute_slice_indices(sizes[axis], *ends) for axis, *ends in zip(axes, starts, ends, steps, strict=True)
    }
    sides = {x.axes[a]: (i.start, sizes[a] - i.stop) for a, i in which.items() if i.step == 1 and len(i) < sizes[a]}
    parts = [i for a, i in which.items() if len(i) < sizes[a] or i.step != 1]
    if len(x.shape) == 3 and len(sides) == len(parts) > 0 and set(sides) <= {(1,), (2,)}:
        reader.set_layer_output(op, Crop2D((sides.get((1,), (0, 0)), sides.get((2,), (0, 0)))), x)
        return
    for axis, entries in which.items():
        x = select_indices(reader, x, axis, entries)
    reader.set_output(op, x)


def _compute_slice_indices(n: int, start: int, end: int, step: int) -> range:
    """Return the indices that Slice selects from an axis of length n, clamping out-of-range bounds."""
    return range(n)[slice(start, None if step < 0 and end < -n else end, step)]


def _convert_pad(reader: GraphImportContext, op: OnnxNode) -> None:
    x, mode, early = reader.get_tensor_input(op), op.get_attribute("mode"), op.version < 2
    pads = reader.get_int_list_option(op, "paddings" if early else "pads") or []
    value = reader.get_float_option(op, "value" if op.version < 11 else "constant_value", 0.0)
    chosen = reader.get_int_list_option(op, "axes") if "axes" in op.places else None
    axes = [axis % len(x.axes) for axis in chosen or range(len(x.axes))]
    sides = {axis: (pads[i], pads[len(axes) + i]) for i, axis in enumerate(axes) if pads[i] or pads[len(axes) + i]}
    if any(0 in x.axes[axis] for axis in sides):
        raise InvalidValueError(f"{INDEPENDENCE_RULE}, but this node pads the batch axis.")
    if mode != "constant":
        y = x
        for axis, (before, after) in sides.items():
            entries: Array = np.pad(np.arange(reader.tensors.get_shape(x)[axis]), (before, after), mode=mode)
            y = select_indices(reader, y, axis, entries.tolist())
        reader.set_output(op, y)
        reader.paddings[op.outputs[0]] = FusablePadNode(x, sides, PAD_MODES[mode])
        return
    for axis, (before, after) in sides.items():  # negative padding crops
        n = reader.tensors.get_shape(x)[axis]
        x = select_indices(reader, x, axis, range(max(-before, 0), n - max(-after, 0)))
    added = {axis: (max(lo, 0), max(hi, 0)) for axis, (lo, hi) in sides.items()}
    reader.set_output(op, _add_constant_padding(reader, x, added, value))


def _add_constant_padding(
    reader: GraphImportContext, x: SymbolicTensor, sides: dict[int, tuple[int, int]], value: float
) -> SymbolicTensor:
    for axis in sides:
        x, _ = _reshape_to_isolate_axis(reader, x, axis)
    by_sample_axis = {x.axes[axis][0] - 1: side for axis, side in sides.items() if any(side)}
    last = len(x.shape) - 1
    if value == 0 and last in by_sample_axis:
        x = reader.tensors.apply_layer(PadChannels(*by_sample_axis.pop(last)), x)
    if value == 0 and last == 2 and by_sample_axis:
        return reader.tensors.apply_layer(ZeroPad2D((by_sample_axis.get(0, (0, 0)), by_sample_axis.get(1, (0, 0)))), x)
    for place, (before, after) in by_sample_axis.items():
        x = reader.tensors.apply_layer(Pad(place, before, after, value), x)
    return x


def _convert_shape_operator(reader: GraphImportContext, op: OnnxNode) -> None:
    x, start, end = reader.get_tensor_input(op), op.get_attribute("start") or 0, op.get_attribute("end")
    reader.row_count_used |= any(0 in group for group in x.axes[start:end])
    reader.constants[op.outputs[0]] = np.array(reader.tensors.get_shape(x)[start:end], np.int64)


def _convert_size_operator(reader: GraphImportContext, op: OnnxNode) -> None:
    reader.row_count_used = True
    size = math.prod(reader.tensors.get_shape(reader.get_tensor_input(op)))
    reader.constants[op.outputs[0]] = np.array(size, np.int64)


SHAPE_CONVERTERS: dict[str, Converter] = {
    "Concat": _convert_concat,
    "DepthToSpace": _convert_pixel_shuffle,
    "Expand": _convert_expand,
    "Flatten": _convert_flatten,
    "Gather": _convert_gather,
    "Pad": _convert_pad,
    "Reshape": _convert_reshape,
    "Shape": _convert_shape_operator,
    "Size": _convert_size_operator,
    "Slice": _convert_slice,
    "SpaceToDepth": _convert_pixel_shuffle,
    "Split": _convert_split,
    "Squeeze": _convert_squeeze,
    "Tile": _convert_tile,
    "Transpose": _convert_transpose,
    "Unsqueeze": _convert_unsqueeze,
}
