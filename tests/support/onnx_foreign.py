"""Build ONNX graphs in the style of other exporters and run them with ONNX Runtime."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import onnxruntime
from onnx import TensorProto, helper, numpy_helper

from sparkdl._base.typing import Array

__all__ = ["Foreign", "close", "onnx_outputs"]

RNG = np.random.default_rng(12)


def onnx_outputs(model: Any, x: Array | dict[str, Array]) -> Array:
    """Run a model with ONNX Runtime. For several inputs, `x` is a dict by input name."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    session = onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])
    y: Array = session.run(None, x if isinstance(x, dict) else {model.graph.input[0].name: x})[0]
    return y


def close(a: Array, b: Array) -> None:
    assert a.shape == b.shape
    np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5 * max(1, np.abs(b).max(initial=0)))


class Foreign:
    """Builder for channels-first ONNX graphs with random weights."""

    def __init__(self, in_shape: Sequence[int | str], opset: int = 17) -> None:
        self.in_shape, self.opset = in_shape, opset
        self.nodes: list[Any] = []
        self.weights: list[Any] = []

    def weight(self, *shape: int) -> str:
        return self.constant((RNG.random(shape) - 0.3).astype(np.float32))

    def constant(self, array: Any) -> str:
        name = f"w{len(self.weights)}"
        self.weights.append(numpy_helper.from_array(np.asarray(array), name))
        return name

    def add(self, op: str, *inputs: str, outputs: int = 1, which: int = 0, **options: Any) -> str:
        names = [f"t{len(self.nodes)}_{i}" for i in range(outputs)]
        self.nodes.append(helper.make_node(op, list(inputs), names, **options))
        return names[which]

    def build(self, *outputs: str) -> Any:
        infos = [
            [helper.make_tensor_value_info(n, TensorProto.FLOAT, s) for n, s in pairs]
            for pairs in ([("in", ["N", *self.in_shape])], [(name, None) for name in outputs])
        ]
        graph = helper.make_graph(self.nodes, "foreign", *infos, self.weights)
        return helper.make_model(graph, opset_imports=[helper.make_opsetid("", self.opset)], ir_version=8)
