"""Axis orders and layer-to-operator mappings shared by ONNX import and export."""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Shape
from sparkdl.errors import require_package
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import Arctan, Arctanh, Log, ReLU, Sigmoid, Softplus, Tanh
from sparkdl.nn.layers.elementwise import HardSwish
from sparkdl.nn.layers.recurrent import GRU, LSTM, SimpleRNN

OPSET = 21
DOMAIN = "sparkdl"  # ONNX domain of the local functions embedded in exported models
Order = tuple[int, ...]
FLOAT, INT64, BOOL, DOUBLE = 1, 7, 9, 11  # ONNX element types

ELEMENTWISE: dict[type[Layer], str] = {
    Arctan: "Atan",
    Arctanh: "Atanh",
    HardSwish: "HardSwish",
    Log: "Log",
    ReLU: "Relu",
    Sigmoid: "Sigmoid",
    Softplus: "Softplus",
    Tanh: "Tanh",
}


# `Elementwise` functions with an ONNX operator. Precision-reducing functions are exported as two Casts instead.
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


class RecurrentGateLayout(NamedTuple):
    """Describes how a recurrent layer maps to ONNX: the operator name, gate order and required attributes."""

    op: str
    gates: tuple[int, ...]
    options: dict[str, int]


LAYOUTS: dict[type[Layer], RecurrentGateLayout] = {
    SimpleRNN: RecurrentGateLayout("RNN", (0,), {}),
    LSTM: RecurrentGateLayout("LSTM", (1, 0, 2, 3), {}),  # sparkdl: o, i, f, g; ONNX: i, o, f, c
    GRU: RecurrentGateLayout("GRU", (1, 0, 2), {"linear_before_reset": 1}),  # sparkdl: r, z, n; ONNX: z, r, h
}


class ExportedTensor(NamedTuple):
    """A tensor in an exported ONNX graph: its name, per-sample shape and axis order.

    ONNX axis i is axis `order[i]` of sparkdl's batch-first, channels-last array. Tracking this order lets the
    exporter add a Transpose only when an operator requires another one.
    """

    name: str
    shape: Shape
    order: Order

    def to_onnx_axis(self, sparkdl_axis: int) -> int:
        """Convert a sparkdl axis (0 is the batch axis, -1 the last) to the axis of the ONNX tensor."""
        return self.order.index(sparkdl_axis % len(self.order))

    @property
    def has_sparkdl_axis_order(self) -> bool:
        """Whether the tensor's axes are in sparkdl's order (batch first, channels last), ignoring axes of length 1."""
        shape = (0, *self.shape)
        moving = [axis for axis in self.order if shape[axis] != 1]
        return moving == sorted(moving)


def identity_axis_order(shape: Shape) -> Order:
    """Return the permutation (0, 1, ...) that leaves a batch of samples of this shape untransposed."""
    return tuple(range(len(shape) + 1))


def channels_first_order(shape: Shape) -> Order:
    """Return the permutation from (batch, ..., channels) to (batch, channels, ...), as ONNX convolutions require."""
    return (0, len(shape), *range(1, len(shape)))


def time_major_order(shape: Shape) -> Order:
    """Return the permutation from (batch, time, ...) to (time, batch, ...), as ONNX recurrent operators require."""
    return (1, 0, *range(2, len(shape) + 1))


def to_shortest_decimal(value: float) -> float:
    """Return the shortest decimal that rounds to the same float32, such as 0.1 for 0.10000000149."""
    return float(str(np.float32(value))) if np.float32(value) == value else float(value)


@functools.cache
def require_onnx_package() -> Any:
    """Import and return the `onnx` package, or raise ImportError with installation advice."""
    with require_package("onnx", "Reading and writing ONNX"):
        import onnx
        import onnx.helper
        import onnx.numpy_helper
        import onnx.reference
        import onnx.shape_inference
    return onnx


class GraphOutput(NamedTuple):
    """An output of an exported graph, with its ONNX element type and the columns that it holds, if they have names."""

    tensor: ExportedTensor
    element_type: int = FLOAT
    columns: tuple[str, ...] = ()
