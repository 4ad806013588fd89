"""A graph of ONNX that is being read: its constants and tensors by name, and what operators ask of them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input
from sparkdl.nn.onnx.common import DOMAIN, decimal, library
from sparkdl.nn.onnx.fold import FOLDED, Folder
from sparkdl.nn.onnx.network import Network, Samples
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.source import LARGEST
from sparkdl.nn.onnx.tensors import Tensor, Tensors

__all__ = ["Operand", "Padded", "Reader", "Taker"]

BOOL = 9  # a type of ONNX
SMALL = 1024  # entries up to which constants are shown to ONNX's inference: all that are sizes, axes or limits


Operand = Tensor | Array


class Padded(NamedTuple):
    """A tensor that has been padded, in a way that a convolution may do itself; sides by axis of its samples."""

    of: Tensor
    sides: dict[int, tuple[int, int]]
    mode: str


class Reader:
    """Tensors, constants and types so far, over the input x with so many rows; its methods add to them."""

    def __init__(
        self, weights: Mapping[str, Array], uses: Mapping[str, int], opset: int, x: Samples, rows: int
    ) -> None:
        self.constants, self.uses = dict(weights), uses
        # Single numbers are no weights, nor are masks.
        self.learned = {n for n, a in weights.items() if a.dtype.kind == "f" and a.size > 1 and np.isfinite(a).all()}
        self.net = Network(x)
        self.tensors, self.folder = Tensors(self.net, rows), Folder(opset)
        self.values: dict[str, Tensor] = {}
        self.types: dict[str, Any] = {}  # of what is computed from the model's input
        self.inputs: list[Input] = []  # the parts of the model's input, where it has several
        self.paddings: dict[str, Padded] = {}
        self.before_rounding: dict[str, str] = {}  # nodes that round to whole numbers, and what they read
        self.row_count_used = False  # whether the number of rows has been asked for
        self._held: Counter[str] = Counter()  # nodes by how many tensors show them

    def read(self, op: Operator, taker: Taker) -> None:
        """Make the operator's outputs known. Raises ValueError where there is no counterpart."""
        missing = [name for name in op.inputs if name and name not in self.constants and name not in self.values]
        if missing:
            raise InvalidValueError(
                f"no node before it gives {missing[0]!r}: nodes form a cycle, or stand out of order"
            )
        found = self._inferred(op)
        shapes = {name: _shape(found.get(name)) for name in op.outputs if name}
        if op.domain != DOMAIN and op.kind in FOLDED and not any(name in self.values for name in op.inputs):
            self.constants |= self.folder.outputs(op, self.constants, shapes)
            if any(name in self.learned for name in op.inputs):
                self.learned |= {name for name in op.outputs if self.constants[name].dtype.kind == "f"}
            return
        self.types |= found
        for shape in shapes.values():
            self._check_size(shape)
        taker(self, op)
        if rest := op.unread():
            raise InvalidValueError(f"its {rest} is not known here")
        for i, name in enumerate(op.outputs):
            sizes = self.tensors.sizes(self.values[name]) if name in self.values else None
            if sizes and shapes[name] not in (None, sizes):
                raise InvalidValueError(f"its output would be {sizes} here, and is {shapes[name]} in ONNX")
            self._check_size(sizes)
            if name and self.uses.get(name) and name not in self.values and name not in self.constants:
                raise InvalidValueError(f"its output {i} is used, which has no counterpart here")

    def value(self, op: Operator, i: int = 0) -> Tensor:
        """The i-th input, which must be computed from the model's input."""
        op.seen.add(i)
        name = op.inputs[i] if op.has(i) else ""
        if name not in self.values:
            what = f"is a constant {self.constants[name].shape}" if name in self.constants else "is missing"
            raise InvalidValueError(f"its input {i} {what}; it must be computed from the model's input")
        return self.values[name]

    def constant(self, op: Operator, i: int) -> Array:
        """The i-th input, which must be a constant."""
        op.seen.add(i)
        name = op.inputs[i] if op.has(i) else ""
        if name not in self.constants:
            what = "is computed from the model's input" if name else "is missing"
            raise InvalidValueError(f"its input {i} {what}; it must be a constant")
        return self.constants[name]

    def operand(self, op: Operator, i: int) -> Operand:
        """The i-th input, computed or constant."""
        return self.value(op, i) if self.is_computed(op, i) else self.constant(op, i)

    def setting(self, op: Operator, name: str) -> Any:
        """What early versions have as an attribute, and later ones as a constant input; None if it is absent."""
        if name in op.places:
            i = op.places[name]
            op.seen.add(i)
            return self.constant(op, i) if op.has(i) else None
        return op.option(name)

    def integers(self, op: Operator, name: str) -> list[int] | None:
        """A setting of integers."""
        value = self.setting(op, name)
        return None if value is None else [int(n) for n in np.ravel(value)]

    def number(self, op: Operator, name: str, default: float) -> float:
        """A setting of one number."""
        value = self.setting(op, name)
        return default if value is None else decimal(np.ravel(value)[0])

    def is_computed(self, op: Operator, i: int) -> bool:
        """Whether the i-th input depends on the model's input."""
        return op.has(i) and op.inputs[i] in self.values

    def is_used(self, op: Operator, i: int) -> bool:
        """Whether anybody reads the i-th output."""
        return i < len(op.outputs) and self.uses.get(op.outputs[i], 0) > 0

    def put(self, op: Operator, value: Tensor, output: int = 0) -> None:
        """Make it the operator's output."""
        self.values[op.outputs[output]] = value
        self._held[value.name] += 1

    def is_alone(self, op: Operator, i: int) -> bool:
        """Whether nothing but this operator reads the node that its i-th input comes from."""
        return self._held[self.value(op, i).name] == 1 and self.uses[op.inputs[i]] == 1

    def is_integer(self, op: Operator, i: int = 0) -> bool:
        """Whether the i-th input is of whole numbers."""
        onnx = library()
        dtype = onnx.helper.tensor_dtype_to_np_dtype(self.types[op.inputs[i]].tensor_type.elem_type)
        return dtype.kind in "iub" or dtype.name.startswith(("int", "uint"))

    def _check_size(self, sizes: Shape | None) -> None:
        each = math.prod(sizes or ()) // self.tensors.rows
        if each > LARGEST:
            raise InvalidValueError(f"its output has {each} entries a sample; at most {LARGEST} are read")

    def _inferred(self, op: Operator) -> dict[str, Any]:
        """The types of the outputs, as ONNX infers them. Raises ValueError where the inputs do not go together."""
        if op.schema is None:
            return dict.fromkeys(op.outputs, self.types[op.inputs[0]])
        onnx, types, data = library(), dict[str, Any](), dict[str, Any]()
        for name in filter(None, op.inputs):
            if name in self.values:
                elem = self.types[name].tensor_type.elem_type
                types[name] = onnx.helper.make_tensor_type_proto(elem, self.tensors.sizes(self.values[name]))
                continue
            array = self.constants[name]
            elem = onnx.helper.np_dtype_to_tensor_dtype(array.dtype)
            types[name] = onnx.helper.make_tensor_type_proto(elem, array.shape)
            if array.size <= SMALL:
                data[name] = onnx.numpy_helper.from_array(array, name)
        try:
            found: dict[str, Any] = onnx.shape_inference.infer_node_outputs(op.schema, op.proto, types, data)
        except KeyError:  # before onnx 1.17, where an input in the middle is left out
            found = {}
        except Exception as e:  # of several classes, most of them private
            shapes = ", ".join(str(_shape(t)) for t in types.values())
            raise InvalidValueError(f"its inputs {shapes} or attributes break the operator's rules ({e})") from e
        outputs = {name: i for i, name in enumerate(op.outputs) if name}
        return {name: found.get(name) or _declared(op, i, types) for name, i in outputs.items()}


Taker = Callable[[Reader, Operator], None]


def _declared(op: Operator, output: int, types: Mapping[str, Any]) -> Any:
    """The type of an output that cannot be inferred: truth, or that of the first input; of no known shape."""
    make = library().helper.make_tensor_type_proto
    if op.schema.outputs[min(output, len(op.schema.outputs) - 1)].types == {"tensor(bool)"}:
        return make(BOOL, None)
    return make(next(iter(types.values())).tensor_type.elem_type, None) if types else None


def _shape(found: Any) -> Shape | None:
    """The shape of a tensor's type, None if it is not fully known."""
    if found is None or not found.tensor_type.HasField("shape"):
        return None
    dims: Sequence[Any] = found.tensor_type.shape.dim
    return tuple(d.dim_value for d in dims) if all(d.HasField("dim_value") for d in dims) else None
