"""Track an ONNX graph's constants, computed tensors and their types while the graph is imported."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._initializers import ResolvedGraph
from sparkdl.interop.onnx._origins import Origin, trace_folded_output, track
from sparkdl.interop.onnx.common import BOOL, DOMAIN, require_onnx_package, to_shortest_decimal
from sparkdl.interop.onnx.fold import FOLDABLE_OPS, ConstantFolder
from sparkdl.interop.onnx.network import NetworkBuilder, NodeOutput
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.source import MAX_SAMPLE_ELEMENTS
from sparkdl.interop.onnx.tensors import SymbolicTensor, SymbolicTensorOps
from sparkdl.nn.layer import Layer

MAX_INFERENCE_CONSTANT = 1024  # shape inference sees constants up to this size, which covers shapes, axes and bounds


Operand = SymbolicTensor | Array


class FusablePadNode(NamedTuple):
    """An ONNX Pad node that can be merged into the padding of a following convolution.

    `sides` maps each axis to the number of elements added (before, after).
    """

    of: SymbolicTensor
    sides: dict[int, tuple[int, int]]
    mode: str


class GraphImportContext:
    """Tracks the tensors, constants and types of an ONNX graph while its nodes are converted in order."""

    def __init__(self, graph: ResolvedGraph, uses: Mapping[str, int], opset: int, x: NodeOutput, rows: int) -> None:
        self.constants = dict(graph.weights)
        self.uses = uses
        self.learned = set(graph.learned)
        self.origins = {n: Origin("", (n,), a, n) for n, a in graph.weights.items() if a.dtype.kind == "f"}
        self.net = NetworkBuilder(x)
        self.tensors, self.folder = SymbolicTensorOps(self.net, rows), ConstantFolder(opset)
        self.values: dict[str, SymbolicTensor] = {}
        self.types: dict[str, Any] = {}  # ONNX types of the non-constant tensors
        self.inputs: list[Input] = []  # empty unless the model has several inputs
        self.paddings: dict[str, FusablePadNode] = {}
        self.before_rounding: dict[str, str] = {}  # output of an integer Cast -> its input
        self.row_count_used = False  # whether a node has read the batch size
        self._view_counts: Counter[str] = Counter()  # number of ONNX tensors that are views of each node

    def convert_node(self, op: OnnxNode, converter: Converter) -> None:
        """Convert one ONNX node to layers, or evaluate it now if its inputs are constants.

        The outputs are recorded for later nodes. Raise ValueError if the node is unsupported.
        """
        missing = [name for name in op.inputs if name and name not in self.constants and name not in self.values]
        if missing:
            raise InvalidValueError(
                f"no earlier node produces the input {missing[0]!r}; the graph must be acyclic and sorted"
            )
        output_types = self._infer_types(op)
        shapes = {name: _get_static_shape(output_types.get(name)) for name in op.outputs if name}
        if op.domain != DOMAIN and op.kind in FOLDABLE_OPS and not any(name in self.values for name in op.inputs):
            self.constants |= self.folder.compute_outputs(op, self.constants, shapes)
            self.track_folded_weights(op)
            return
        self.types |= output_types
        for shape in shapes.values():
            self._check_output_size(shape)
        converter(self, op)
        if ignored_argument := op.describe_ignored_argument():
            raise InvalidValueError(f"the ONNX node's {ignored_argument} is not supported")
        for i, name in enumerate(op.outputs):
            sizes = self.tensors.get_shape(self.values[name]) if name in self.values else None
            if sizes and shapes[name] not in (None, sizes):
                raise InvalidValueError(
                    f"the converted output has shape {sizes}, but ONNX infers {shapes[name]}. sparkdl cannot import "
                    "this use of the operator"
                )
            self._check_output_size(sizes)
            if name and self.uses.get(name) and name not in self.values and name not in self.constants:
                raise InvalidValueError(
                    f"the graph uses this node's output {i}, which is not supported. "
                    "Export the model without that optional output"
                )

    def get_tensor_input(self, op: OnnxNode, i: int = 0) -> SymbolicTensor:
        """Return an ONNX node's i-th input, which must be computed from the model's input and not be a constant."""
        op.seen.add(i)
        name = op.inputs[i] if op.has_input(i) else ""
        if name not in self.values:
            problem = f"is a constant {self.constants[name].shape}" if name in self.constants else "is missing"
            raise InvalidValueError(f"the ONNX node's input {i} {problem}; it must be computed from the model's input")
        return self.values[name]

    def get_constant_input(self, op: OnnxNode, i: int) -> Array:
        """Return the node's input i, which must be a constant."""
        op.seen.add(i)
        name = op.inputs[i] if op.has_input(i) else ""
        if name not in self.constants:
            problem = "is computed from the model's input" if name else "is missing"
            raise InvalidValueError(f"the ONNX node's input {i} {problem}; it must be a constant")
        return track(self.constants[name], self.origins.get(name))

    def get_operand(self, op: OnnxNode, i: int) -> Operand:
        """Return an ONNX node's i-th input: a NumPy array if it is constant, and otherwise a symbolic tensor."""
        return self.get_tensor_input(op, i) if self.is_input_dynamic(op, i) else self.get_constant_input(op, i)

    def list_operands(self, op: OnnxNode) -> list[Operand]:
        """Return all inputs of a node, whether they are computed or constant."""
        return [self.get_operand(op, i) for i in range(len(op.inputs))]

    def get_attribute_or_input(self, op: OnnxNode, name: str) -> Any:
        """Return an ONNX node's option by name, or None if absent.

        Depending on the opset, the option is stored as an attribute or as a constant input.
        """
        if name in op.places:
            i = op.places[name]
            op.seen.add(i)
            return self.get_constant_input(op, i) if op.has_input(i) else None
        return op.get_attribute(name)

    def get_int_list_option(self, op: OnnxNode, name: str) -> list[int] | None:
        """Return an attribute or constant input as a list of integers, or None if it is absent."""
        value = self.get_attribute_or_input(op, name)
        return None if value is None else [int(n) for n in np.ravel(value)]

    def get_float_option(self, op: OnnxNode, name: str, default: float) -> float:
        """Return an attribute or constant input as a float, or `default` if it is absent."""
        value = self.get_attribute_or_input(op, name)
        return default if value is None else to_shortest_decimal(np.ravel(value)[0])

    def is_input_dynamic(self, op: OnnxNode, i: int) -> bool:
        """Return whether the node's input i depends on the model's input."""
        return op.has_input(i) and op.inputs[i] in self.values

    def is_output_used(self, op: OnnxNode, i: int) -> bool:
        """Return whether the node's output i is consumed by another node or is a graph output."""
        return i < len(op.outputs) and self.uses.get(op.outputs[i], 0) > 0

    def set_output(self, op: OnnxNode, value: SymbolicTensor, output: int = 0) -> None:
        """Record a tensor as an output of the node."""
        self.values[op.outputs[output]] = value
        self._view_counts[value.name] += 1

    def set_layer_output(
        self, op: OnnxNode, layer: Layer, x: SymbolicTensor, params: Mapping[str, Array] | None = None
    ) -> None:
        """Apply a layer to x, and record the result as the node's first output."""
        self.set_output(op, self.tensors.apply_layer(layer, x, params))

    def is_sole_consumer(self, op: OnnxNode, i: int) -> bool:
        """Return whether this node is the only consumer of its input i."""
        return self._view_counts[self.get_tensor_input(op, i).name] == 1 and self.uses[op.inputs[i]] == 1

    def is_input_integer(self, op: OnnxNode, i: int = 0) -> bool:
        """Return whether the node's input i has an integer or boolean type."""
        onnx = require_onnx_package()
        dtype = onnx.helper.tensor_dtype_to_np_dtype(self.types[op.inputs[i]].tensor_type.elem_type)
        return dtype.kind in "iub" or dtype.name.startswith(("int", "uint"))

    def track_folded_weights(self, op: OnnxNode) -> None:
        """Mark the float outputs of a folded node as learned if an input is, and record their origins."""
        inputs = op.inputs[:1] if op.kind == "CastLike" else op.inputs
        origins = {name: self.origins[name] for name in inputs if name in self.learned}
        for name in op.outputs:
            if origins and self.constants[name].dtype.kind == "f":
                self.learned.add(name)
                self.origins[name] = trace_folded_output(op, name, self.constants, origins)

    def _check_output_size(self, sizes: Shape | None) -> None:
        each = math.prod(sizes or ()) // self.tensors.rows
        if each > MAX_SAMPLE_ELEMENTS:
            raise InvalidValueError(f"the output has {each} elements per sample; the limit is {MAX_SAMPLE_ELEMENTS}")

    def _infer_types(self, op: OnnxNode) -> dict[str, Any]:
        """Run ONNX type and shape inference on a node. Raise ValueError if the node is invalid."""
        if op.schema is None:
            return dict.fromkeys(op.outputs, self.types[op.inputs[0]])
        onnx, types, data = require_onnx_package(), dict[str, Any](), dict[str, Any]()
        for name in filter(None, op.inputs):
            if name in self.values:
                elem = self.types[name].tensor_type.elem_type
                types[name] = onnx.helper.make_tensor_type_proto(elem, self.tensors.get_shape(self.values[name]))
                continue
            array = self.constants[name]
            elem = onnx.helper.np_dtype_to_tensor_dtype(array.dtype)
            types[name] = onnx.helper.make_tensor_type_proto(elem, array.shape)
            if array.size <= MAX_INFERENCE_CONSTANT:
                data[name] = onnx.numpy_helper.from_array(array, name)
        try:
            output_types: dict[str, Any] = onnx.shape_inference.infer_node_outputs(op.schema, op.proto, types, data)
        except KeyError:  # raised by onnx < 1.17 if an optional input in the middle is omitted
            output_types = {}
        except Exception as e:  # onnx raises several private exception types
            shapes = ", ".join(str(_get_static_shape(t)) for t in types.values())
            raise InvalidValueError(f"the input shapes {shapes} or attributes are invalid ({e})") from e
        outputs = {name: i for i, name in enumerate(op.outputs) if name}
        return {name: output_types.get(name) or _guess_output_type(op, i, types) for name, i in outputs.items()}


Converter = Callable[[GraphImportContext, OnnxNode], None]


def _guess_output_type(op: OnnxNode, output: int, types: Mapping[str, Any]) -> Any:
    """Guess the element type of an ONNX node's output, leaving its shape unknown.

    The guess is bool if the operator's schema requires bool, and otherwise the type of the first input.
    """
    make = require_onnx_package().helper.make_tensor_type_proto
    if op.schema.outputs[min(output, len(op.schema.outputs) - 1)].types == {"tensor(bool)"}:
        return make(BOOL, None)
    return make(next(iter(types.values())).tensor_type.elem_type, None) if types else None


def _get_static_shape(onnx_type: Any) -> Shape | None:
    """Return the shape in an ONNX type, or None if any dimension is unknown."""
    if onnx_type is None or not onnx_type.tensor_type.HasField("shape"):
        return None
    dims: Sequence[Any] = onnx_type.tensor_type.shape.dim
    return tuple(d.dim_value for d in dims) if all(d.HasField("dim_value") for d in dims) else None
