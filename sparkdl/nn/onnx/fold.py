"""Constants that are computed from others, by the reference implementation that is part of ONNX.

Exporters leave arithmetic on shapes in their models. What depends on weights and sizes alone is computed once, when the
model is read. Only operators whose time and memory are known beforehand are: a file must not be able to ask for more.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.onnx.common import library
from sparkdl.nn.onnx.operator import Operator

__all__ = ["FOLDED", "Folder", "computed"]

MATHS = """
    Abs Add And Ceil Clip Cos CumSum Div Equal Erf Exp Floor Greater GreaterOrEqual Less LessOrEqual Log MatMul Max Min
    Mod Mul Neg Not Or Pow Reciprocal ReduceL2 ReduceMax ReduceMean ReduceMin ReduceProd ReduceSum Round Sigmoid Sign
    Sin Sqrt Sub Sum Tanh Xor
"""
MOVES = """
    Cast CastLike Concat Constant ConstantOfShape Expand EyeLike Flatten Gather GatherElements GatherND Identity OneHot
    Range Reshape Shape Size Slice Split Squeeze Tile Transpose Trilu Unsqueeze Where
"""
FOLDED = frozenset(f"{MATHS} {MOVES}".split())
ENTRIES = 1 << 27  # of all computed constants together: half a GiB in float32
PRODUCTS = 1 << 34  # multiply-adds


class Folder:
    """Computes constants, as many as the limits allow."""

    def __init__(self, opset: int) -> None:
        self.opset, self.entries, self.products = opset, 0, 0

    def outputs(
        self, op: Operator, constants: Mapping[str, Array], shapes: Mapping[str, tuple[int, ...] | None]
    ) -> Any:
        """The operator's outputs; `shapes` are those that they will have. Raises ValueError beyond the limits."""
        inputs = {name: constants[name] for name in op.inputs if name}
        found = [shapes.get(name) for name in op.outputs if name]
        if any(shape is None for shape in found):
            raise InvalidValueError("how large its constant outputs are cannot be told beforehand")
        self.entries += sum(math.prod(shape) for shape in found if shape)
        if op.kind == "MatMul":
            self.products += math.prod(found[0] or ()) * next(iter(inputs.values())).shape[-1]
        if self.entries > ENTRIES or self.products > PRODUCTS:
            raise InvalidValueError(f"constants computed so far take {self.entries} entries; at most {ENTRIES} are")
        names = [name for name in op.outputs if name]
        return dict(zip(names, computed(op.proto, inputs, names, self.opset), strict=True))


def computed(node: Any, inputs: Mapping[str, Array], outputs: Sequence[str], opset: int) -> list[Array]:
    """What one node makes of its inputs. Raises ValueError where they do not go together."""
    onnx = library()
    version = onnx.helper.make_opsetid("", opset)
    function = onnx.helper.make_function("constant", "folded", list(inputs), list(outputs), [node], [version])
    try:
        with np.errstate(all="ignore"):
            return list(map(np.asarray, onnx.reference.ReferenceEvaluator(function).run(None, dict(inputs), {})))
    except Exception as e:  # of any class: whatever a model makes of the reference implementation is the model's fault
        raise InvalidValueError(f"its constants do not go together ({type(e).__name__}: {e})") from e
