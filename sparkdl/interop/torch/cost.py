"""The cost of an exported graph per sample."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch

from sparkdl.interop.torch.capture import BATCH_SIZE


def estimate_cost(nodes: Sequence[Any]) -> tuple[int, int, int]:
    """Return the multiply-adds, all operations, and the activations that are written and read."""
    madds = sum(map(_count_multiply_adds, nodes))
    written = sum(math.prod(_get_shape(node)) for node in nodes if not node.target.is_view)
    return madds // BATCH_SIZE, (2 * madds + written) // BATCH_SIZE, 2 * written // BATCH_SIZE


def _get_shape(node: Any) -> list[int]:
    value = node.meta.get("val")
    value = value[0] if isinstance(value, tuple | list) and value else value
    if not isinstance(value, torch.Tensor):
        return [0]
    return [n if isinstance(n, int) else int(n.node.hint or BATCH_SIZE) for n in value.shape]


def _count_multiply_adds(node: Any) -> int:
    name = node.target._opname
    if name in ("linear", "matmul", "mm", "bmm"):
        return math.prod(_get_shape(node)) * _get_shape(node.args[0])[-1]
    if name == "addmm":
        return math.prod(_get_shape(node)) * _get_shape(node.args[1])[-1]
    if name.startswith("conv"):
        positions = node.args[0] if "transpose" in name else node
        return math.prod(_get_shape(positions)) * math.prod(_get_shape(node.args[1])[1:])
    if name == "scaled_dot_product_attention":
        return 2 * math.prod(_get_shape(node.args[0])) * _get_shape(node.args[1])[-2]
    if name in ("lstm", "gru", "rnn_tanh", "rnn_relu"):
        weights = sum(math.prod(shape) for shape in map(_get_shape, node.args[2]) if len(shape) == 2)
        return math.prod(_get_shape(node.args[0])[:2]) * weights
    if name == "einsum" and "..." not in node.args[0]:
        terms = node.args[0].replace(" ", "").partition("->")[0].split(",")
        lengths = {
            c: n for t, x in zip(terms, node.args[1], strict=True) for c, n in zip(t, _get_shape(x), strict=True)
        }
        return math.prod(lengths.values())
    return 0
