"""How operators are read that move, repeat or leave out numbers: `(reader, operator)` puts its outputs."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input
from sparkdl.nn.containers.graph import WHOLE
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.layers.resize import Crop2D, PadChannels, ZeroPad2D
from sparkdl.nn.layers.shape import Pad, Slice, Take
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Padded, Reader, Taker
from sparkdl.nn.onnx.tensors import MIXED, Tensor

__all__ = ["MOVES", "entries_of"]

PAD_MODES = {"reflect": "reflect", "edge": "replicate", "wrap": "circular"}


def _single(r: Reader, x: Tensor, axis: int) -> tuple[Tensor, int]:
    """The tensor with one axis of its samples for this axis, and which one, counted from 0."""
    group = x.axes[axis]
    if len(group) != 1 or 0 in group:
        x = r.tensors.axes_last(x, [axis])
    return x, x.axes[axis][0] - 1


def entries_of(r: Reader, x: Tensor, axis: int, which: Sequence[int]) -> Tensor:
    """These entries of one axis of the tensor."""
    n = r.tensors.sizes(x)[axis]
    if list(which) == list(range(n)):
        return x
    if not len(which):
        raise InvalidValueError(f"it leaves nothing of axis {axis}")
    if 0 in x.axes[axis]:
        raise InvalidValueError(f"{MIXED}. It takes some of the rows, axis {axis}.")
    x, place = _single(r, x, axis)
    step = which[1] - which[0] if len(which) > 1 else 1
    if step and list(which) == list(range(which[0], which[-1] + (1 if step > 0 else -1), step)):
        stop = which[-1] + (1 if step > 0 else -1)
        return r.tensors.layer(Slice(place, which[0] or None, None if stop in (n, -1) else stop, step), x)
    return r.tensors.layer(Take(place, which), x)


def _concat(r: Reader, op: Operator) -> None:
    computed = [r.value(op, i) for i in range(len(op.inputs)) if r.is_computed(op, i)]
    parts = [
        r.value(op, i)
        if r.is_computed(op, i)
        else r.tensors.constant(r.constant(op, i), computed[0], op.inputs[i] in r.learned)
        for i in range(len(op.inputs))
    ]
    axis = op.option("axis")
    r.put(op, r.tensors.merged("concat", r.tensors.broadcast(parts, own=[axis])) if len(parts) > 1 else parts[0])


def _split(r: Reader, op: Operator) -> None:
    x, widths = r.value(op), r.integers(op, "split")
    axis = op.option("axis") % len(x.axes)
    if widths is None:
        n = r.tensors.sizes(x)[axis]
        each = math.ceil(n / (op.option("num_outputs") or len(op.outputs)))
        widths = [min(each, n - i * each) for i in range(len(op.outputs))]
    if x.name == WHOLE and x.axes == ((0,), (1,)) and axis == 1 and r.uses[op.inputs[0]] == 1 and not r.inputs:
        for i, width in enumerate(widths):  # a record of several inputs
            r.inputs.append(Input(f"part_{i}", (width,)))
            r.put(op, Tensor(f"part_{i}", (width,), x.axes), i)
        return
    at = 0
    for i, width in enumerate(widths):
        if r.is_used(op, i):
            r.put(op, entries_of(r, x, axis, range(at, at + width)), i)
        at += width


def _transpose(r: Reader, op: Operator) -> None:
    x, perm = r.value(op), op.option("perm")
    r.put(op, x._replace(axes=tuple(x.axes[i] for i in perm) if perm else x.axes[::-1]))


def _flatten(r: Reader, op: Operator) -> None:
    x, axis = r.value(op), op.option("axis")
    sizes = r.tensors.sizes(x)
    r.put(op, r.tensors.reshaped(x, (math.prod(sizes[:axis]), math.prod(sizes[axis:]))))


def _reshape(r: Reader, op: Operator) -> None:
    x, sizes = r.value(op), r.integers(op, "shape")
    assert sizes is not None
    old = r.tensors.sizes(x)
    if not op.option("allowzero"):
        sizes = [old[i] if n == 0 else n for i, n in enumerate(sizes)]
    known = math.prod(n for n in sizes if n != -1)
    if known == 0:
        raise InvalidValueError(f"its sizes {sizes} leave nothing")
    r.put(op, r.tensors.reshaped(x, [math.prod(old) // known if n == -1 else n for n in sizes]))


def _squeeze(r: Reader, op: Operator) -> None:
    x, axes = r.value(op), r.integers(op, "axes")
    gone = {i for i, n in enumerate(r.tensors.sizes(x)) if n == 1} if not axes else {a % len(x.axes) for a in axes}
    r.put(op, x._replace(axes=tuple(group for i, group in enumerate(x.axes) if i not in gone)))


def _unsqueeze(r: Reader, op: Operator) -> None:
    x, axes = r.value(op), r.integers(op, "axes") or []
    groups = list(x.axes)
    for axis in sorted(axis % (len(x.axes) + len(axes)) for axis in axes):
        groups.insert(axis, ())
    r.put(op, x._replace(axes=tuple(groups)))


def _expand(r: Reader, op: Operator) -> None:
    x, shape = r.value(op), r.integers(op, "shape")
    wide = np.broadcast_shapes(r.tensors.sizes(x), tuple(shape or ()))
    r.put(op, r.tensors.expanded(x, wide) if wide != r.tensors.sizes(x) else x)


def _blocks(r: Reader, op: Operator) -> None:
    """Channels become pixels of larger images, or the other way round."""
    x, n, sizes = r.value(op), op.option("blocksize"), r.tensors.sizes(r.value(op))
    rows, c, h, w = sizes
    if op.kind == "SpaceToDepth":
        x = r.tensors.reshaped(x, (rows, c, h // n, n, w // n, n))
        order, shape = (0, 3, 5, 1, 2, 4), (rows, c * n * n, h // n, w // n)
    else:
        first = op.option("mode") in (None, "DCR")
        x = r.tensors.reshaped(x, (rows, *((n, n, c // n**2) if first else (c // n**2, n, n)), h, w))
        order, shape = (0, 3, 4, 1, 5, 2) if first else (0, 1, 4, 2, 5, 3), (rows, c // n**2, h * n, w * n)
    r.put(op, r.tensors.reshaped(x._replace(axes=tuple(x.axes[i] for i in order)), shape))


def _tile(r: Reader, op: Operator) -> None:
    x, repeats = r.value(op), r.integers(op, "repeats") or []
    for axis, (n, times) in enumerate(zip(r.tensors.sizes(x), repeats, strict=True)):
        x = entries_of(r, x, axis, [*range(n)] * times)
    r.put(op, x)


def _gather(r: Reader, op: Operator) -> None:
    if not r.is_computed(op, 0):
        _embedding(r, op)
        return
    x, which = r.value(op), r.constant(op, 1)
    axis, sizes = op.option("axis") % len(x.axes), r.tensors.sizes(x)
    if which.size and not -sizes[axis] <= which.min() <= which.max() < sizes[axis]:
        raise InvalidValueError(
            f"it takes entries {which.min()} to {which.max()} of axis {axis}, which has {sizes[axis]}"
        )
    which = np.where(which < 0, which + sizes[axis], which)
    y = entries_of(r, x, axis, [int(i) for i in which.ravel()])
    if which.ndim == 0 and 0 not in y.axes[axis]:  # the axis goes here as well
        y = r.tensors.rearranged(y, [(k,) for k in range(1, len(y.shape) + 1) if k not in y.axes[axis]])
    r.put(op, r.tensors.reshaped(y, (*sizes[:axis], *which.shape, *sizes[axis + 1 :])))


def _embedding(r: Reader, op: Operator) -> None:
    """Rows of a constant table. The layer refuses what is no index, so that what rounds before is not needed."""
    E, x = r.constant(op, 0), r.value(op, 1)
    x = x._replace(name=r.before_rounding.get(x.name, x.name))
    if op.option("axis") % E.ndim:
        raise InvalidValueError(
            f"it takes entries along axis {op.option('axis')} of a constant; known are rows, axis 0"
        )
    width = math.prod(E.shape[1:])
    y = r.net.layer(Embedding(len(E), width), x.samples, {"E": E.reshape(len(E), width)})
    wide = Tensor(*y, (*x.axes, (len(y.shape),)))
    r.put(op, r.tensors.reshaped(wide, (*r.tensors.sizes(x), *E.shape[1:])))


def _slice(r: Reader, op: Operator) -> None:
    x, starts, ends = r.value(op), r.integers(op, "starts") or [], r.integers(op, "ends") or []
    axes = [axis % len(x.axes) for axis in r.integers(op, "axes") or range(len(starts))]
    steps = (r.integers(op, "steps") if "steps" in op.places else None) or [1] * len(starts)
    sizes = r.tensors.sizes(x)
    which = {axis: _range(sizes[axis], *ends) for axis, *ends in zip(axes, starts, ends, steps, strict=True)}
    sides = {x.axes[a]: (i.start, sizes[a] - i.stop) for a, i in which.items() if i.step == 1 and len(i) < sizes[a]}
    parts = [i for a, i in which.items() if len(i) < sizes[a] or i.step != 1]
    if len(x.shape) == 3 and len(sides) == len(parts) > 0 and set(sides) <= {(1,), (2,)}:
        r.put(op, r.tensors.layer(Crop2D((sides.get((1,), (0, 0)), sides.get((2,), (0, 0)))), x))
        return
    for axis, entries in which.items():
        x = entries_of(r, x, axis, entries)
    r.put(op, x)


def _range(n: int, start: int, end: int, step: int) -> range:
    """The entries that the operator takes of n: limits beyond the ends are the ends."""
    return range(n)[slice(start, None if step < 0 and end < -n else end, step)]


def _pad(r: Reader, op: Operator) -> None:
    x, mode, early = r.value(op), op.option("mode"), op.version < 2
    pads = r.integers(op, "paddings" if early else "pads") or []
    value = r.number(op, "value" if op.version < 11 else "constant_value", 0.0)
    chosen = r.integers(op, "axes") if "axes" in op.places else None
    axes = [axis % len(x.axes) for axis in chosen or range(len(x.axes))]
    sides = {axis: (pads[i], pads[len(axes) + i]) for i, axis in enumerate(axes) if pads[i] or pads[len(axes) + i]}
    if any(0 in x.axes[axis] for axis in sides):
        raise InvalidValueError(f"{MIXED}. It adds rows.")
    if mode != "constant":
        y = x
        for axis, (before, after) in sides.items():
            entries: Array = np.pad(np.arange(r.tensors.sizes(x)[axis]), (before, after), mode=mode)
            y = entries_of(r, y, axis, entries.tolist())
        r.put(op, y)
        r.paddings[op.outputs[0]] = Padded(x, sides, PAD_MODES[mode])
        return
    for axis, (before, after) in sides.items():  # what is negative is cut off
        n = r.tensors.sizes(x)[axis]
        x = entries_of(r, x, axis, range(max(-before, 0), n - max(-after, 0)))
    r.put(op, _padded(r, x, {axis: (max(lo, 0), max(hi, 0)) for axis, (lo, hi) in sides.items()}, value))


def _padded(r: Reader, x: Tensor, sides: dict[int, tuple[int, int]], value: float) -> Tensor:
    for axis in sides:
        x, _ = _single(r, x, axis)
    ours = {x.axes[axis][0] - 1: side for axis, side in sides.items() if any(side)}
    last = len(x.shape) - 1
    if value == 0 and last in ours:
        x = r.tensors.layer(PadChannels(*ours.pop(last)), x)
    if value == 0 and last == 2 and ours:
        return r.tensors.layer(ZeroPad2D((ours.get(0, (0, 0)), ours.get(1, (0, 0)))), x)
    for place, (before, after) in ours.items():
        x = r.tensors.layer(Pad(place, before, after, value), x)
    return x


def _shape(r: Reader, op: Operator) -> None:
    x, start, end = r.value(op), op.option("start") or 0, op.option("end")
    r.row_count_used |= any(0 in group for group in x.axes[start:end])
    r.constants[op.outputs[0]] = np.array(r.tensors.sizes(x)[start:end], np.int64)


def _size(r: Reader, op: Operator) -> None:
    r.row_count_used = True
    r.constants[op.outputs[0]] = np.array(math.prod(r.tensors.sizes(r.value(op))), np.int64)


MOVES: dict[str, Taker] = {
    "Concat": _concat,
    "DepthToSpace": _blocks,
    "Expand": _expand,
    "Flatten": _flatten,
    "Gather": _gather,
    "Pad": _pad,
    "Reshape": _reshape,
    "Shape": _shape,
    "Size": _size,
    "Slice": _slice,
    "SpaceToDepth": _blocks,
    "Split": _split,
    "Squeeze": _squeeze,
    "Tile": _tile,
    "Transpose": _transpose,
    "Unsqueeze": _unsqueeze,
}
