"""Builder for the ONNX graph of an exported network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import (
    DOMAIN,
    OPSET,
    ExportedTensor,
    GraphOutput,
    Order,
    identity_axis_order,
    require_onnx_package,
)


def build_export_error(what: object, why: str) -> ValueError:
    """Build the error for a layer, loss or column (`what`) that cannot be exported, with the reason `why`."""
    return InvalidValueError(f"to_onnx: {what} cannot be exported: {why}")


class GraphWriter:
    """Collects the inputs, nodes, weights and local functions of an ONNX graph.

    Attributes:
        parts: For a tabular model, the ONNX tensor of each preprocessed feature, by feature name.
        whole: Name of the tensor that concatenates `parts`.
    """

    def __init__(self) -> None:
        self.inputs: list[Any] = []
        self.parts: dict[str, ExportedTensor] = {}
        self.whole = ""
        self.nodes: list[Any] = []
        self.weights: dict[str, Any] = {}
        self.functions: dict[str, Any] = {}
        self._transposes: dict[tuple[str, Order], str] = {}  # (tensor, permutation) -> existing Transpose output
        self._names: Counter[str] = Counter()

    def add_input(self, name: str, shape: Shape, element_type: int = 1) -> ExportedTensor:
        """Add a graph input of shape (N, *shape). `element_type` is its ONNX element type, float32 by default."""
        self.inputs.append(require_onnx_package().helper.make_tensor_value_info(name, element_type, ["N", *shape]))
        return ExportedTensor(name, shape, identity_axis_order(shape))

    def add_node(
        self, op: str, inputs: Sequence[str], shape: Shape, order: Order | None = None, **options: Any
    ) -> ExportedTensor:
        """Add a node with one output and return that output."""
        return self.add_multi_output_node(op, inputs, [(shape, order or identity_axis_order(shape))], **options)[0]

    def add_multi_output_node(
        self, op: str, inputs: Sequence[str], output_layouts: Sequence[tuple[Shape, Order] | None], **options: Any
    ) -> list[ExportedTensor]:
        """Add an ONNX node with several outputs.

        `output_layouts` has one entry per output: its (sample shape, axis order), or None if that output is not needed.
        """
        self._names[op] += 1
        base = f"{op}_{self._names[op]}"
        names = [(f"{base}_{i}" if i else base) if kind else "" for i, kind in enumerate(output_layouts)]
        self.nodes.append(require_onnx_package().helper.make_node(op, list(inputs), names, name=base, **options))
        return [ExportedTensor(name, *kind) for name, kind in zip(names, output_layouts, strict=True) if kind]

    def add_function_call(
        self, name: str, inputs: Sequence[str], x: ExportedTensor, function: Any, **attributes: Any
    ) -> ExportedTensor:
        """Add a node that calls a function defined in the ONNX model. The output has the shape and axis order of x."""
        self.functions.setdefault(name, function)
        return self.add_node(name, inputs, x.shape, x.order, domain=DOMAIN, **attributes)

    def add_weight(self, name: str, array: Array, keep_dtype: bool = False) -> str:
        """Add a constant tensor (an ONNX initializer) to the graph and return its name.

        An existing tensor of that name is reused. Values are cast to float32 or int64 unless `keep_dtype` is true.
        """
        if name not in self.weights:
            if not keep_dtype:
                array = array.astype(np.float32) if array.dtype.kind == "f" else array.astype(np.int64)
            self.weights[name] = require_onnx_package().numpy_helper.from_array(np.ascontiguousarray(array), name)
        return name

    def add_int_constant(self, *values: int) -> str:
        """Add a constant int64 vector and return its name."""
        name = "integers_" + "_".join(map(str, values)).replace("-", "minus")
        return self.add_weight(name, np.array(values, np.int64))

    def transpose(self, x: ExportedTensor, order: Order) -> ExportedTensor:
        """Return x in the given axis order, adding a Transpose if necessary."""
        if x.order == order:
            return x
        perm = tuple(x.order.index(axis) for axis in order)
        if (x.name, perm) not in self._transposes:
            self._transposes[x.name, perm] = self.add_node("Transpose", [x.name], x.shape, order, perm=perm).name
        return ExportedTensor(self._transposes[x.name, perm], x.shape, order)

    def restore_axis_order(self, x: ExportedTensor) -> ExportedTensor:
        """Return x in sparkdl's batch-first, channels-last axis order."""
        return self.transpose(x, identity_axis_order(x.shape))

    def reshape(self, x: ExportedTensor, shape: Shape) -> ExportedTensor:
        """Add ONNX nodes that reshape each sample of x to `shape`, taking the elements in channels-last order."""
        x = x if x.has_sparkdl_axis_order else self.restore_axis_order(x)
        if x.shape == shape and x.order == identity_axis_order(shape):
            return x
        if x.order[0] != 0:  # an axis of length 1 precedes the batch axis
            return self.add_node("Reshape", [x.name, self.add_int_constant(-1, *shape)], shape)
        if len(shape) == 1:
            return self.add_node("Flatten", [x.name], shape, axis=1)
        return self.add_node("Reshape", [x.name, self.add_int_constant(0, *shape)], shape)

    def combine_elementwise(self, op: str, xs: Sequence[ExportedTensor]) -> ExportedTensor:
        """Add ONNX nodes that combine tensors of equal shape with an operator such as "Add", from left to right."""
        order = _find_common_axis_order(xs)
        y, *others = (self.transpose(x, order) for x in xs)
        for x in others:
            y = self.add_node(op, [y.name, x.name], y.shape, order)
        return y

    def concatenate(self, xs: Sequence[ExportedTensor]) -> ExportedTensor:
        """Add an ONNX Concat node along the feature axis, which is the last axis in sparkdl's layout."""
        order = _find_common_axis_order(xs)
        names = [self.transpose(x, order).name for x in xs]
        shape = (*xs[0].shape[:-1], sum(x.shape[-1] for x in xs))
        return self.add_node("Concat", names, shape, order, axis=order.index(len(shape)))

    def split_columns(self, x: ExportedTensor, widths: Sequence[int]) -> list[ExportedTensor]:
        """Split x (N, D) into consecutive parts with the given numbers of columns."""
        if len(widths) == 1:
            return [x]
        inputs = [self.restore_axis_order(x).name, self.add_int_constant(*widths)]
        return self.add_multi_output_node("Split", inputs, [((width,), (0, 1)) for width in widths], axis=1)

    def build_model_proto(self, y: ExportedTensor) -> Any:
        """Build and validate the ModelProto with the float32 output y."""
        return self.build_with_outputs({"output": GraphOutput(y)})

    def build_with_outputs(self, outputs: Mapping[str, GraphOutput]) -> Any:
        """Build and validate the ModelProto. An output that has the name of an input gets a trailing underscore."""
        onnx = require_onnx_package()
        infos = []
        for name, (y, element_type, _) in outputs.items():
            while any(x.name == name for x in self.inputs):
                name += "_"
            self.nodes.append(onnx.helper.make_node("Identity", [self.restore_axis_order(y).name], [name]))
            infos.append(onnx.helper.make_tensor_value_info(name, element_type, ["N", *y.shape]))
        nodes, used = self._prune_nodes({info.name for info in infos})
        weights = [weight for name, weight in self.weights.items() if name in used]
        graph = onnx.helper.make_graph(nodes, "sparkdl", self.inputs, infos, weights)
        versions = [onnx.helper.make_opsetid("", OPSET)]
        if self.functions:
            versions.append(onnx.helper.make_opsetid(DOMAIN, 1))
        model = onnx.helper.make_model(graph, opset_imports=versions, producer_name="sparkdl", ir_version=10)
        model.functions.extend(self.functions.values())
        onnx.checker.check_model(model)
        return model

    def _prune_nodes(self, outputs: set[str]) -> tuple[list[Any], set[str]]:
        """Return the nodes that `outputs` depend on, and the names of the tensors they use."""
        nodes = []
        used = set(outputs)
        for node in reversed(self.nodes):
            if used & set(node.output):
                used |= set(node.input)
                nodes.append(node)
        return nodes[::-1], used


def _find_common_axis_order(xs: Sequence[ExportedTensor]) -> Order:
    """Return the most frequent axis order among the tensors."""
    return Counter(x.order for x in xs).most_common(1)[0][0]
