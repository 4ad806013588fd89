"""How operators are read that pool or reduce: `(reader, operator)` puts its outputs."""

from __future__ import annotations

import math
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv1d import AvgPool1D, MaxPool1D
from sparkdl.nn.layers.conv3d import AvgPool3D, MaxPool3D
from sparkdl.nn.layers.elementwise import Elementwise, Power
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.layers.shape import Pad, Reduce
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Reader, Taker
from sparkdl.nn.onnx.take_linear import channels_last, padding, steps
from sparkdl.nn.onnx.tensors import MIXED, Tensor

__all__ = ["WINDOWS"]


POOLS: dict[tuple[str, int], type[Layer]] = {
    ("AveragePool", 1): AvgPool1D,
    ("AveragePool", 2): AvgPool2D,
    ("AveragePool", 3): AvgPool3D,
    ("MaxPool", 1): MaxPool1D,
    ("MaxPool", 2): MaxPool2D,
    ("MaxPool", 3): MaxPool3D,
}


def _pool(r: Reader, op: Operator) -> None:
    x = channels_last(r, r.value(op))
    size, stride, dilations = win = steps(op, x.shape[:-1])
    extent = [(k - 1) * d + 1 for k, d in zip(size, dilations, strict=True)]
    op.seen.add("storage_order")  # of indices, which are no output here
    sides, ceil = padding(op, x.shape[:-1], win), bool(op.option("ceil_mode"))
    counted = op.kind == "AveragePool" and bool(op.option("count_include_pad"))
    options: dict[str, Any] = {"count_include_pad": counted} if op.kind == "AveragePool" else {}
    if any(d != 1 for d in dilations):
        if op.kind == "AveragePool":
            raise InvalidValueError(f"its dilations are {dilations}; windows of means have no gaps here")
        options["dilation"] = dilations if len(size) > 1 else dilations[0]
    if sides != "same" and any(2 * lo > k for (lo, _), k in zip(sides, extent, strict=True)):
        x, sides = _with_margin(r, op, x, sides, counted), ((0, 0),) * len(size)
    elif sides != "same" and not counted:
        # What a last window overhangs may be written as padding of more than half the size.
        inside = tuple((lo, min(hi, k // 2)) for (lo, hi), k in zip(sides, extent, strict=True))
        ceil |= inside != sides
        sides = inside
    options["ceil_mode"] = ceil
    layer: Any = POOLS[op.kind, len(size)]
    if len(size) == 1:
        layer = layer(size[0], stride[0], sides if sides == "same" else sides[0], **options)
    else:
        layer = layer(size, stride, sides, **options)
    r.put(op, r.tensors.layer(layer, x))


def _with_margin(r: Reader, op: Operator, x: Tensor, sides: Any, counted: bool) -> Tensor:
    """x with its padding written out: layers take up to half the size of a window."""
    if any(max(side) >= k for side, k in zip(sides, op.option("kernel_shape"), strict=True)):
        raise InvalidValueError(f"its padding {sides} is as wide as its windows, of which some would see nothing else")
    if op.kind == "AveragePool" and not counted:
        raise InvalidValueError(f"its padding {sides} is more than half its size, and does not count")
    for place, (before, after) in enumerate(sides):
        x = r.tensors.layer(Pad(place, before, after, 0.0 if counted else -math.inf), x)
    return x


def _reduced(r: Reader, x: Tensor, how: str, axes: list[int], keep: bool) -> Tensor:
    """The tensor without these axes, or with axes of length 1 for them."""
    ours = sorted(axis for i in axes for axis in x.axes[i])
    if 0 in ours:
        raise InvalidValueError(f"{MIXED}. It reduces the rows, axis {next(i for i in axes if 0 in x.axes[i])}.")
    y = x.samples
    if ours:
        images = how == "mean" and len(x.shape) in (2, 3) and ours == list(range(1, len(x.shape)))
        y = r.net.layer(GlobalAvgPool() if images else Reduce(how, [axis - 1 for axis in ours]), y)
    left = [axis for axis in range(len(x.shape) + 1) if axis not in ours]
    groups = [tuple(left.index(axis) for axis in group if axis in left) for group in x.axes]
    return Tensor(*y, tuple(group for i, group in enumerate(groups) if keep or i not in axes))


def _reduce(how: str, before: Layer | None = None, after: Layer | None = None) -> Taker:
    def take(r: Reader, op: Operator) -> None:
        x, axes = r.value(op), r.integers(op, "axes")
        x = x if before is None else r.tensors.layer(before, x)
        if not axes and op.option("noop_with_empty_axes"):
            chosen: list[int] = []
        else:
            chosen = sorted({axis % len(x.axes) for axis in axes or range(len(x.axes))})
        y = _reduced(r, x, how, chosen, bool(op.option("keepdims")))
        r.put(op, y if after is None else r.tensors.layer(after, y))

    return take


def _global(how: str) -> Taker:
    return lambda r, op: r.put(op, _reduced(r, r.value(op), how, [*range(2, len(r.value(op).axes))], keep=True))


WINDOWS: dict[str, Taker] = {
    "AveragePool": _pool,
    "GlobalAveragePool": _global("mean"),
    "GlobalMaxPool": _global("max"),
    "MaxPool": _pool,
    "ReduceL1": _reduce("sum", before=Elementwise("abs")),
    "ReduceL2": _reduce("sum", before=Power(2), after=Elementwise("sqrt")),
    "ReduceMax": _reduce("max"),
    "ReduceMean": _reduce("mean"),
    "ReduceMin": _reduce("min"),
    "ReduceSum": _reduce("sum"),
    "ReduceSumSquare": _reduce("sum", before=Power(2)),
}
