"""Constant folding with ONNX's reference evaluator.

Subgraphs that depend only on weights and shapes are evaluated once, on import. Only operators with a predictable cost
are folded, so that a malicious file cannot exhaust time or memory.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import require_onnx_package
from sparkdl.interop.onnx.operator import OnnxNode

MATH_OPS = """
    Abs Add And Ceil Clip Cos CumSum Div Equal Erf Exp Floor Greater GreaterOrEqual Less LessOrEqual Log MatMul Max Min
    Mod Mul Neg Not Or Pow Reciprocal ReduceL2 ReduceMax ReduceMean ReduceMin ReduceProd ReduceSum Round Sigmoid Sign
    Sin Sqrt Sub Sum Tanh Xor
"""
SHAPE_OPS = """
    Cast CastLike Concat Constant ConstantOfShape Expand EyeLike Flatten Gather GatherElements GatherND Identity OneHot
    Range Reshape Shape Size Slice Split Squeeze Tile Transpose Trilu Unsqueeze Where
"""
FOLDABLE_OPS = frozenset(f"{MATH_OPS} {SHAPE_OPS}".split())
MAX_ELEMENTS = 1 << 27  # total size of the folded constants: 512 MiB in float32
MAX_MULTIPLY_ADDS = 1 << 34  # multiply-adds


class ConstantFolder:
    """Evaluates constant nodes within a total budget of memory and multiply-adds."""

    def __init__(self, opset: int) -> None:
        self.opset, self.entries, self.products = opset, 0, 0

    def compute_outputs(
        self, op: OnnxNode, constants: Mapping[str, Array], shapes: Mapping[str, tuple[int, ...] | None]
    ) -> Any:
        """Compute the outputs of an ONNX node whose inputs are all constants.

        `shapes` holds the inferred output shapes. Raise ValueError if the memory or multiply-add limit is exceeded.
        """
        inputs = {name: constants[name] for name in op.inputs if name}
        out_shapes = [shapes.get(name) for name in op.outputs if name]
        if any(shape is None for shape in out_shapes):
            raise InvalidValueError(
                "constant folding requires known output shapes, but shape inference failed, so the node's constant "
                "output cannot be precomputed. Export the model with fixed shapes and constant folding enabled"
            )
        self.entries += sum(math.prod(shape) for shape in out_shapes if shape)
        if op.kind == "MatMul":
            self.products += math.prod(out_shapes[0] or ()) * next(iter(inputs.values())).shape[-1]
        if self.entries > MAX_ELEMENTS or self.products > MAX_MULTIPLY_ADDS:
            raise InvalidValueError(
                f"constant folding needs {self.entries} elements and {self.products} multiply-adds; the limits are "
                f"{MAX_ELEMENTS} and {MAX_MULTIPLY_ADDS}. Nodes with only constant inputs are precomputed on import. "
                "Export the model with constant folding enabled"
            )
        names = [name for name in op.outputs if name]
        return dict(zip(names, evaluate_node(op.proto, inputs, names, self.opset), strict=True))


def evaluate_node(node: Any, inputs: Mapping[str, Array], outputs: Sequence[str], opset: int) -> list[Array]:
    """Run one node with ONNX's reference evaluator. Raise ValueError if its inputs are invalid."""
    onnx = require_onnx_package()
    version = onnx.helper.make_opsetid("", opset)
    function = onnx.helper.make_function("constant", "folded", list(inputs), list(outputs), [node], [version])
    try:
        with np.errstate(all="ignore"):
            return list(map(np.asarray, onnx.reference.ReferenceEvaluator(function).run(None, dict(inputs), {})))
    except Exception as e:  # an invalid model can cause any exception in the evaluator
        raise InvalidValueError(f"evaluating the node on its constant inputs failed ({type(e).__name__}: {e})") from e
