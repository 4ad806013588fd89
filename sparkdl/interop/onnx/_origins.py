"""Track how each imported parameter is computed from the ONNX file's initializers."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.interop.onnx.operator import OnnxNode

MAX_DEPTH = 32
REARRANGING = ("permute", "reshape", "cat", "slice")
RESHAPING_OPS = ("Flatten", "Reshape", "Squeeze", "Unsqueeze")
SELECTING_OPS = ("Expand", "Gather", "Slice", "Split", "Tile")
# The operator of an OperatorGraph for each ONNX operator, and the arguments that follow the inputs.
MATH_OPERATORS: dict[str, tuple[Any, ...]] = {
    **{name: (name.lower(),) for name in ("Abs", "Exp", "Log", "MatMul", "Mul", "Neg", "Sigmoid", "Sqrt", "Tanh")},
    "Add": ("add", 1),
    "Div": ("div", None),
    "Sub": ("sub", 1),
}


class Origin:
    """An expression over initializers. Equal expressions have equal keys.

    Attributes:
        operator: An operator of `OperatorGraph`. For a leaf, the ONNX operator that computed it, or "".
        args: Origins, numbers and tuples of those.
        value: The value of a leaf, which is trained as it is. None for any other expression.
        name: The name of a leaf in the file.
        leaves: The leaves of the expression, by key.
        only_rearranges: Whether each element is an element of a leaf.
    """

    def __init__(self, operator: str, args: Sequence[Any], value: Array | None = None, name: str = "") -> None:
        self.operator = operator
        self.args = tuple(args)
        self.value = value
        self.name = name
        self.key = hashlib.sha256(repr((operator, self.args)).encode()).hexdigest()
        parts = [] if value is not None else list_origins(self.args)
        self.depth: int = 1 + max((part.depth for part in parts), default=0)
        self.leaves: dict[str, Origin] = {key: leaf for part in parts for key, leaf in part.leaves.items()}
        self.only_rearranges: bool = operator in REARRANGING and all(part.only_rearranges for part in parts)
        if value is not None:
            self.leaves = {self.key: self}
            self.only_rearranges = True

    def __repr__(self) -> str:
        return self.key


def list_origins(args: Sequence[Any]) -> list[Origin]:
    """Return the origins among nested arguments."""
    nested = [origin for arg in args if isinstance(arg, tuple) for origin in list_origins(arg)]
    return [arg for arg in args if isinstance(arg, Origin)] + nested


class TrackedWeight(np.ndarray[Any, Any]):
    """An array whose origin follows transposes and reshapes. The result of any other operation has no origin."""

    origin: Origin | None = None

    def transpose(self, *axes: Any) -> Any:
        order = np.ravel(axes) if axes else range(self.ndim)[::-1]
        return derive(np.asarray(self).transpose(*axes), "permute", self, tuple(map(int, order)))

    def reshape(self, *shape: Any, **options: Any) -> Any:
        result = np.asarray(self).reshape(*shape, **options)
        return self if result.shape == self.shape else derive(result, "reshape", self, result.shape)

    def ravel(self, order: Any = "C") -> Any:
        return self.reshape(-1, order=order)

    @property
    def T(self) -> Any:
        return self.transpose()


def track(value: Array, origin: Origin | None) -> Array:
    """Return a view of `value` with this origin."""
    if origin is None:
        return np.asarray(value)
    result = np.asarray(value).view(TrackedWeight)
    result.origin = origin
    return result


def get_origin(value: Array | None) -> Origin | None:
    """Return the origin of an array, or None if it is not known to come from an initializer."""
    return value.origin if isinstance(value, TrackedWeight) else None


def derive(value: Array, operator: str, source: Array, *args: Any) -> Array:
    """Track `value` as the result of an `OperatorGraph` operator on `source` and `args`."""
    origin = get_origin(source)
    return track(value, origin and Origin(operator, (origin, *args)))


def derive_leaf(value: Array, name: str, sources: Sequence[Array | None]) -> Array:
    """Track `value` as a new weight that is tied only to those computed from the same sources under the same name."""
    origins = tuple(map(get_origin, sources))
    return track(value, Origin(name, (repr(origins),), np.asarray(value), name) if any(origins) else None)


def scale(weight: Array, factor: float) -> Array:
    """Multiply a weight by a number."""
    return weight if factor == 1 else derive(factor * weight, "mul", weight, factor)


def broadcast(weight: Array, shape: Sequence[int]) -> Array:
    """Broadcast a weight to a shape."""
    result = np.broadcast_to(weight, shape)
    return weight.reshape(shape) if result.size == weight.size else derive(result, "expand", weight, result.shape)


def trace_folded_output(
    op: OnnxNode, name: str, constants: Mapping[str, Array], origins: Mapping[str, Origin]
) -> Origin:
    """Return the origin of the output `name` of a node that was evaluated on weights."""
    value = constants[name]
    args = [origins.get(i) or _describe_constant(constants[i]) if i in constants else None for i in op.inputs]
    first = args[0]
    if all(origin.depth < MAX_DEPTH for origin in list_origins(args)):
        if isinstance(first, Origin):
            if op.kind in ("Identity", "Cast", "CastLike"):
                return first
            if op.kind in RESHAPING_OPS:
                return Origin("reshape", (first, value.shape))
            if op.kind == "Slice" and op.version >= 10:
                return _trace_slice(first, *(constants[i].tolist() if i else None for i in op.inputs[1:]))
            if op.kind == "Transpose":
                return Origin("permute", (first, tuple(op.get_attribute("perm") or range(value.ndim)[::-1])))
        if op.kind == "Concat" and all(isinstance(arg, Origin) for arg in args):
            return Origin("cat", (tuple(args), op.get_attribute("axis")))
        if op.kind == "Clip" and op.version >= 11 and not any(isinstance(arg, str) for arg in args):
            return Origin("clamp", (*args, None, None)[:3])
        if op.kind in MATH_OPERATORS and not any(isinstance(arg, str) for arg in args):
            operator, *rest = MATH_OPERATORS[op.kind]
            return Origin("reshape", (Origin(operator, (*args, *rest)), value.shape))
    return Origin(op.kind, (*args, repr(op.attribute_values), op.outputs.index(name)), value, name)


def _trace_slice(origin: Origin, starts: Any, ends: Any, axes: Any = None, steps: Any = None) -> Origin:
    for bounds in zip(axes or range(len(starts)), starts, ends, steps or [1] * len(starts), strict=True):
        origin = Origin("slice", (origin, *bounds))
    return origin


def _describe_constant(value: Array) -> float | str:
    """Return a finite scalar as a number, and any other constant as a digest."""
    if value.size == 1 and np.isfinite(value).all():
        return float(value.item())
    return hashlib.sha256(repr(value.shape).encode() + value.tobytes()).hexdigest()
