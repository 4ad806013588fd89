"""ONNX local functions, built from standard operators, for layers that have no operator of their own."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from sparkdl.interop.onnx.common import DOMAIN, OPSET, require_onnx_package

NodeSpec = tuple[str, list[str], str, dict[str, Any]]  # operator, inputs, output, options


def build_silu_function() -> Any:
    """Build the ONNX function y = x sigmoid(x)."""
    node_specs: list[NodeSpec] = [("Sigmoid", ["x"], "s", {}), ("Mul", ["x", "s"], "y", {})]
    return _build_onnx_function("SiLU", ["x"], node_specs)


def build_log_sigmoid_function() -> Any:
    """Build the ONNX function y = -softplus(-x)."""
    node_specs: list[NodeSpec] = [("Neg", ["x"], "a", {}), ("Softplus", ["a"], "b", {}), ("Neg", ["b"], "y", {})]
    return _build_onnx_function("LogSigmoid", ["x"], node_specs)


def make_attention_function_name(heads: int, width: int, causal: bool) -> str:
    """Return a unique ONNX function name for this attention configuration."""
    return f"MultiHeadAttention_{heads}x{width // heads}" + ("_causal" if causal else "")


def build_attention_function(heads: int, width: int, causal: bool) -> Any:
    """Build the ONNX function that computes multi-head self-attention.

    The function's inputs are x (batch, time, width), the query-key-value weight and bias, the output projection's
    weight and bias and, if `causal`, an additive mask (time, time).
    """
    d = width // heads
    node_specs: list[NodeSpec] = [
        ("MatMul", ["x", "W"], "xW", {}),
        ("Add", ["xW", "b"], "projected", {}),
        ("Constant", [], "parts", {"value_ints": [0, 0, 3, heads, d]}),
        ("Reshape", ["projected", "parts"], "split", {}),
        ("Transpose", ["split"], "heads", {"perm": [2, 0, 3, 1, 4]}),
    ]
    for i, name in enumerate("qkv"):
        node_specs.append(("Constant", [], f"i{name}", {"value_int": i}))
        node_specs.append(("Gather", ["heads", f"i{name}"], name, {"axis": 0}))
    node_specs += [
        ("Transpose", ["k"], "kT", {"perm": [0, 1, 3, 2]}),
        ("MatMul", ["q", "kT"], "products", {}),
        ("Constant", [], "factor", {"value_float": 1 / math.sqrt(d)}),
        ("Mul", ["products", "factor"], "scores", {}),
    ]
    if causal:
        node_specs.append(("Add", ["scores", "mask"], "seen", {}))
    node_specs += [
        ("Softmax", ["seen" if causal else "scores"], "P", {"axis": -1}),
        ("MatMul", ["P", "v"], "Pv", {}),
        ("Transpose", ["Pv"], "rows", {"perm": [0, 2, 1, 3]}),
        ("Constant", [], "whole", {"value_ints": [0, 0, width]}),
        ("Reshape", ["rows", "whole"], "joined", {}),
        ("MatMul", ["joined", "Wo"], "yo", {}),
        ("Add", ["yo", "bo"], "y", {}),
    ]
    inputs = ["x", "W", "b", "Wo", "bo", *(["mask"] if causal else [])]
    function_name = make_attention_function_name(heads, width, causal)
    return _build_onnx_function(function_name, inputs, node_specs, ["heads", "causal", "bias"])


def _build_onnx_function(
    name: str, inputs: Sequence[str], node_specs: Sequence[NodeSpec], attributes: Sequence[str] = ()
) -> Any:
    """Build an ONNX FunctionProto whose output is named "y".

    `attributes` do not affect the computation. `from_onnx` reads them to restore the original layer.
    """
    onnx = require_onnx_package()
    nodes = [onnx.helper.make_node(op, ins, [out], name=out, **options) for op, ins, out, options in node_specs]
    versions = [onnx.helper.make_opsetid("", OPSET)]
    return onnx.helper.make_function(DOMAIN, name, list(inputs), ["y"], nodes, versions, list(attributes))
