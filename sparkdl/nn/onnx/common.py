"""What reading and writing share: where axes lie, what stands for a layer that ONNX has no operator for."""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Shape
from sparkdl.errors import MissingDependencyError
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import Arctan, Arctanh, Log, ReLU, Sigmoid, Softplus, Tanh
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN

__all__ = [
    "DOMAIN",
    "ELEMENTWISE",
    "FUNCTIONS",
    "LAYOUTS",
    "OPSET",
    "GateLayout",
    "Order",
    "Value",
    "channels_first",
    "decimal",
    "library",
    "plain_value",
    "steps_first",
]

OPSET = 21
DOMAIN = "sparkdl"  # of the functions that a written model brings along
Order = tuple[int, ...]

ELEMENTWISE: dict[type[Layer], str] = {
    Arctan: "Atan",
    Arctanh: "Atanh",
    Log: "Log",
    ReLU: "Relu",
    Sigmoid: "Sigmoid",
    Softplus: "Softplus",
    Tanh: "Tanh",
}


# Functions of `Elementwise` that are operators; those that round are written as a Cast there and back.
FUNCTIONS: dict[str, str] = {
    name: name.capitalize()
    for name in [
        "abs",
        "acos",
        "acosh",
        "asin",
        "asinh",
        "ceil",
        "cos",
        "cosh",
        "erf",
        "exp",
        "floor",
        "round",
        "sign",
        "sin",
        "sinh",
        "sqrt",
        "tan",
    ]
}


class GateLayout(NamedTuple):
    """A recurrent operator, its gates each by their place among ours, and the options it needs."""

    op: str
    gates: tuple[int, ...]
    options: dict[str, int]


LAYOUTS: dict[type[Layer], GateLayout] = {
    SimpleRNN: GateLayout("RNN", (0,), {}),
    LSTM: GateLayout("LSTM", (1, 0, 2, 3), {}),  # o, i, f, g here; i, o, f, c there
    GRU: GateLayout("GRU", (1, 0, 2), {"linear_before_reset": 1}),  # r, z, n here; z, r, h there
}


class Value(NamedTuple):
    """One value, whose samples have `shape` here. Axis i of its tensor in ONNX is axis order[i] of (N, *shape).

    With the order kept aside, a Transpose is written, or becomes a Permute, only where another order is called for.
    """

    name: str
    shape: Shape
    order: Order

    @property
    def tensor_shape(self) -> Shape:
        """The shape in ONNX, -1 for the rows."""
        shape = (-1, *self.shape)
        return tuple(shape[axis] for axis in self.order)

    def axis(self, ours: int) -> int:
        """The tensor's axis for ours (0 is that of the rows, -1 the last)."""
        return self.order.index(ours % len(self.order))

    @property
    def in_order(self) -> bool:
        """Whether the tensor holds its numbers in our order: axes of length 1 may stand anywhere."""
        shape = (0, *self.shape)
        moving = [axis for axis in self.order if shape[axis] != 1]
        return moving == sorted(moving)


def plain_value(shape: Shape) -> Order:
    """The order of tensors that look as they do here."""
    return tuple(range(len(shape) + 1))


def channels_first(shape: Shape) -> Order:
    """(N, C, ...) for samples (..., C), the layout of most operators on images and sequences."""
    return (0, len(shape), *range(1, len(shape)))


def steps_first(shape: Shape) -> Order:
    """(T, N, ...) for sequences (T, ...), the layout of recurrent operators."""
    return (1, 0, *range(2, len(shape) + 1))


def decimal(value: float) -> float:
    """The shortest decimal number that float32 holds as this one: 0.1 for 0.10000000149."""
    return float(str(np.float32(value))) if np.float32(value) == value else float(value)


@functools.cache
def library() -> Any:
    """The package onnx. Raises ImportError with the remedy where it is missing."""
    try:
        import onnx
        import onnx.helper
        import onnx.numpy_helper
        import onnx.reference
        import onnx.shape_inference
    except ImportError as e:
        raise MissingDependencyError("Reading and writing ONNX needs onnx: pip install 'sparkdl-train[onnx]'.") from e
    return onnx
